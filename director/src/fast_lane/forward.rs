//! Implements the fast lane's forwarding in Rust, for the worker threads.
//!
//! The *fast lane* forwards a packet of an established session by using only the packet's *flow entry*, which holds the
//! key to match and the rewrite to apply for one direction of the session. Normally the XDP program
//! (`bpf/fast_lane.h`) does so inside the kernel. A packet is *eligible* if it may be forwarded like this. Workers use
//! this module for the eligible packets that the XDP program passes to them, which may be all eligible packets.
//!
//! A worker processes a batch in two passes, so that the cache misses of all packets overlap: first
//! [`ParsedHeaders::parse`] and [`FastLane::prefetch`], then [`FastLane::translate`].
//!
//! A *counter slot* holds the counters of one pair of listener and backend.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering, fence};

use super::FastLane;
use holdfast_schema::flow::{Addr, FlowKey, Protocol};

use super::layout::{ENTRY_WORDS, GENERATIONS, HOP_WORDS, HOPS, route, state, word};
use crate::counter_slots::CounterSlot;
use crate::memory_hints::prefetch;
use crate::wire::checksum::fold;
use crate::wire::tcp::has_usual_options;

/// The maximum distance of a segment's sequence and acknowledgement numbers from those of the previous segment in the
/// same direction. This constant must match `bpf/fast_lane.h`.
const MAX_SEQ_DISTANCE: u32 = 1 << 24;

/// The length of the Ethernet header and an IPv4 header without options.
const IP_END: usize = 34;
/// The length of the Ethernet, IPv4 and UDP headers.
const UDP_HEADERS_LEN: usize = 42;
/// The length of the Ethernet, IPv4 and TCP headers without options.
const TCP_HEADERS_LEN: usize = 54;

const TCP: u8 = 6;
const UDP: u8 = 17;

/// The parsed header fields that the fast lane needs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ParsedHeaders {
    source: u32,
    destination: u32,
    ports: u32,
    hash: u32,
    seq: u32,
    ack: u32,
    /// The sequence number that follows the segment.
    end: u32,
    length: u16,
    protocol: u8,
    /// Whether the packet's TTL and TCP flags permit forwarding in the fast lane.
    eligible: bool,
}

#[inline]
fn read_u32(head: &[u8; UDP_HEADERS_LEN], offset: usize) -> u32 {
    u32::from_ne_bytes([head[offset], head[offset + 1], head[offset + 2], head[offset + 3]])
}

impl ParsedHeaders {
    /// Parses a frame. Returns `None` for packets that never use the fast lane.
    #[inline]
    pub(crate) fn parse(frame: &[u8]) -> Option<ParsedHeaders> {
        let head: &[u8; UDP_HEADERS_LEN] = frame.first_chunk()?;
        let be16 = |offset: usize| u16::from_be_bytes([head[offset], head[offset + 1]]);
        if [head[12], head[13], head[14]] != [8, 0, 0x45] || be16(20) & 0x3fff != 0 {
            return None;
        }
        let (length, protocol) = (be16(16), head[23]);
        if usize::from(length) + 14 > frame.len() {
            return None;
        }
        let mut headers = ParsedHeaders {
            source: read_u32(head, 26),
            destination: read_u32(head, 30),
            ports: read_u32(head, 34),
            length,
            protocol,
            eligible: head[22] > 1,
            ..ParsedHeaders::default()
        };
        if protocol == TCP {
            let tcp: &[u8; TCP_HEADERS_LEN] = frame.first_chunk()?;
            let be32 = |offset: usize| {
                u32::from_be_bytes([tcp[offset], tcp[offset + 1], tcp[offset + 2], tcp[offset + 3]])
            };
            let (header, flags) = (u16::from(tcp[46] >> 4) * 4 + 20, tcp[47]);
            if flags & 2 != 0 || header < 40 || header > length {
                return None;
            }
            headers.eligible &= flags & 0x35 == 0x10;
            (headers.seq, headers.ack) = (be32(38), be32(42));
            headers.end = headers.seq.wrapping_add(u32::from(length - header));
        } else if protocol != UDP || be16(38) < 8 || be16(38).saturating_add(20) > length {
            return None;
        }
        Some(headers)
    }
}

impl ParsedHeaders {
    /// The packet's length in bytes, including its Ethernet header.
    pub(super) fn bytes(&self) -> u64 {
        u64::from(self.length) + 14
    }

    /// Returns `flow_bit` if the packet is a TCP segment that may end its connection, and 0 otherwise.
    #[inline]
    pub(crate) fn closing_bit(&self) -> u64 {
        if self.protocol == TCP && !self.eligible { self.flow_bit() } else { 0 }
    }

    /// Returns a 64-bit mask in which one bit is set. The hash of the packet's flow selects the bit.
    #[inline]
    pub(crate) fn flow_bit(&self) -> u64 {
        1 << (self.hash >> 26)
    }

    /// The packet's flow key.
    pub(crate) fn key(&self) -> FlowKey {
        let [a, b, c, d] = self.ports.to_ne_bytes();
        FlowKey {
            src: Addr::from_v4_octets(self.source.to_ne_bytes()),
            dst: Addr::from_v4_octets(self.destination.to_ne_bytes()),
            src_port: u16::from_be_bytes([a, b]),
            dst_port: u16::from_be_bytes([c, d]),
            protocol: if self.protocol == UDP { Protocol::Udp } else { Protocol::Tcp },
        }
    }
}

/// A snapshot of a flow entry.
#[derive(Clone, Copy)]
pub(super) struct FlowEntry<'l> {
    pub(super) words: &'l [AtomicU64; ENTRY_WORDS],
    state: u64,
    route: u64,
    new_addresses: u64,
    new_ports: u64,
}

impl FlowEntry<'_> {
    /// Whether a PROXY header was inserted before the client's data. The backend then sees the client's sequence
    /// numbers shifted by the length of that header.
    fn has_proxy_header(&self) -> bool {
        self.route & route::HAS_PROXY_HEADER != 0
    }

    fn proxy_header_len(&self) -> u32 {
        u32::from((self.state >> state::PROXY_LEN_SHIFT) as u8)
    }

    /// Returns a segment's acknowledgement number as the client sees it, without the shift for a PROXY header.
    fn acked(&self, headers: &ParsedHeaders) -> u32 {
        let by_backend = self.has_proxy_header() && self.route & route::FROM_BACKEND != 0;
        headers.ack.wrapping_sub(if by_backend { self.proxy_header_len() } else { 0 })
    }

    /// The generation (version) of the next-hop array to which this entry refers.
    pub(super) fn generation(&self) -> u32 {
        (self.state >> state::GENERATION_SHIFT) as u32
    }
}

/// Whether a segment has no TCP options other than timestamps. Such a segment has no SACK blocks, whose sequence
/// numbers would have to be translated.
fn has_only_timestamps(frame: &[u8]) -> bool {
    match frame.get(46).map(|offset| offset >> 4) {
        Some(5) => true,
        Some(8) => frame.get(TCP_HEADERS_LEN..TCP_HEADERS_LEN + 4) == Some(&[1, 1, 8, 10]),
        _ => false,
    }
}

impl FastLane {
    /// Computes a packet's hash and prefetches its flow entry.
    #[inline]
    pub(crate) fn prefetch(&self, headers: &mut ParsedHeaders) {
        let ParsedHeaders { source, destination, ports, protocol, .. } = *headers;
        headers.hash = self.hash(source, destination, ports, protocol);
        // Prefetch two entries, because the second entry is the matching one in a third of the lookups.
        for entry in self.probe_sequence(headers.hash).take(2).filter_map(|index| self.entry(index))
        {
            prefetch(entry);
        }
    }

    /// Looks up a packet's flow entry.
    #[inline]
    pub(super) fn find(&self, headers: &ParsedHeaders) -> Option<FlowEntry<'_>> {
        let addresses = u64::from(headers.source) | u64::from(headers.destination) << 32;
        let udp = if headers.protocol == UDP { route::IS_UDP } else { 0 };
        let key = u64::from(headers.ports) | udp;
        for index in self.probe_sequence(headers.hash) {
            let words = self.entry(index)?;
            let get = |word: usize| words[word].load(Ordering::Relaxed);
            let before = words[word::STATE].load(Ordering::Acquire);
            match before & state::MASK {
                state::NEVER_USED => return None,
                state::LIVE => {}
                _ => continue,
            }
            let route = get(word::ROUTE);
            if get(word::ADDRESSES) != addresses
                || route & (route::IS_UDP | u64::from(u32::MAX)) != key
            {
                continue;
            }
            let (new_addresses, new_ports) = (get(word::NEW_ADDRESSES), get(word::NEW_PORTS));
            // If the state word changed during the reads above, the entry may now belong to another session.
            fence(Ordering::Acquire);
            let unchanged = get(word::STATE) == before;
            return unchanged.then_some(FlowEntry {
                words,
                state: before,
                route,
                new_addresses,
                new_ports,
            });
        }
        None
    }

    /// Returns the packet's next hop if the packet is eligible for the fast lane.
    #[inline]
    pub(super) fn eligible_hop(
        &self,
        headers: &ParsedHeaders,
        entry: &FlowEntry<'_>,
        frame: &[u8],
    ) -> Option<[u64; HOP_WORDS]> {
        let hop_index = entry.generation() as usize % GENERATIONS * HOPS
            + (entry.route >> route::SHIFT) as usize % HOPS;
        let hop =
            self.memory.hops.get().get(hop_index * HOP_WORDS..)?.first_chunk::<HOP_WORDS>()?;
        let hop = [hop[0].load(Ordering::Relaxed), hop[1].load(Ordering::Relaxed)];
        let head: &[u8; UDP_HEADERS_LEN] = frame.first_chunk()?;
        let word = |offset| u64::from(read_u32(head, offset));
        let sum = word(14) + word(18) + word(22) + word(26) + word(30);
        let seq_ack = entry.words[word::SEQ_ACK].load(Ordering::Relaxed);
        #[cfg(feature = "simulation")]
        let seq_ack = match self.skip_sequence_check.load(Ordering::Relaxed) {
            true => u64::from(headers.seq) | u64::from(headers.ack) << 32,
            false => seq_ack,
        };
        let near = |number: u32, last: u32| {
            number.wrapping_sub(last).wrapping_add(MAX_SEQ_DISTANCE) <= 2 * MAX_SEQ_DISTANCE
        };
        let eligible = headers.eligible
            && u64::from(headers.length) <= hop[1] >> 32
            && fold(sum) == 0xffff
            && (headers.protocol != TCP
                || near(headers.seq, seq_ack as u32)
                    && near(entry.acked(headers), (seq_ack >> 32) as u32)
                    && match entry.route & route::FROM_BACKEND {
                        // A client may forge the client-address option (TOA), which the slow path must remove.
                        0 => frame.get(IP_END..).is_some_and(has_usual_options),
                        _ => !entry.has_proxy_header() || has_only_timestamps(frame),
                    });
        eligible.then_some(hop)
    }

    /// Rewrites a packet and updates its flow entry. Returns whether the packet comes from the backend, and the counter
    /// slot in which to count the packet.
    #[inline]
    pub(super) fn apply(
        headers: &ParsedHeaders,
        entry: &FlowEntry<'_>,
        [head, tail]: [u64; HOP_WORDS],
        frame: &mut [u8],
        now_ms: u64,
    ) -> Option<(bool, CounterSlot)> {
        let (ip, transport) = ((entry.new_ports >> 32) as u16, (entry.new_ports >> 48) as u16);
        let adjusted = |old: [u8; 2], delta: u16| {
            !fold(u64::from(!u16::from_ne_bytes(old)) + u64::from(delta))
        };
        if headers.protocol == TCP {
            let tcp: &mut [u8; TCP_HEADERS_LEN] = frame.first_chunk_mut()?;
            let acked = entry.acked(headers);
            let mut changed = u64::from(transport);
            if entry.has_proxy_header() {
                let from_client = entry.route & route::FROM_BACKEND == 0;
                let (offset, new) = match from_client {
                    true => (38, headers.seq.wrapping_add(entry.proxy_header_len())),
                    false => (42, acked),
                };
                if let Some(number) = tcp[offset..].first_chunk_mut::<4>() {
                    let old = std::mem::replace(number, new.to_be_bytes());
                    changed += u64::from(!u32::from_ne_bytes(old));
                    changed += u64::from(u32::from_ne_bytes(*number));
                }
            }
            let new = !fold(u64::from(!u16::from_ne_bytes([tcp[50], tcp[51]])) + changed);
            [tcp[50], tcp[51]] = new.to_ne_bytes();
            let seq_ack = u64::from(headers.end) | u64::from(acked) << 32;
            entry.words[word::SEQ_ACK].store(seq_ack, Ordering::Relaxed);
        }
        let bytes: &mut [u8; UDP_HEADERS_LEN] = frame.first_chunk_mut()?;
        if headers.protocol == UDP && [bytes[40], bytes[41]] != [0, 0] {
            // A zero checksum field means "no checksum", so a computed zero is sent as 0xffff (RFC 768).
            let new = match adjusted([bytes[40], bytes[41]], transport) {
                0 => 0xffff,
                new => new,
            };
            [bytes[40], bytes[41]] = new.to_ne_bytes();
        }
        bytes[..8].copy_from_slice(&head.to_ne_bytes());
        bytes[8..12].copy_from_slice(&(tail as u32).to_ne_bytes());
        bytes[22] = bytes[22].wrapping_sub(1);
        let new = adjusted([bytes[24], bytes[25]], ip);
        [bytes[24], bytes[25]] = new.to_ne_bytes();
        bytes[26..34].copy_from_slice(&entry.new_addresses.to_ne_bytes());
        bytes[34..38].copy_from_slice(&(entry.new_ports as u32).to_ne_bytes());
        // Never move the time backwards. The XDP program's clock and the worker's clock may differ by a tick.
        if entry.words[word::SEEN].load(Ordering::Relaxed) < now_ms {
            entry.words[word::SEEN].store(now_ms, Ordering::Relaxed);
        }
        let counter_slot = CounterSlot((entry.route >> route::COUNTER_SLOT_SHIFT) as u16);
        Some((entry.route & route::FROM_BACKEND != 0, counter_slot))
    }

    /// Rewrites a packet that is eligible for the fast lane. Returns whether the packet comes from the backend, and its
    /// counter slot. If the packet is not eligible, leaves it unchanged and returns `None`.
    #[inline]
    pub(crate) fn translate(
        &self,
        headers: &ParsedHeaders,
        frame: &mut [u8],
        generation: u32,
        now_ms: u64,
    ) -> Option<(bool, CounterSlot)> {
        let entry = self.find(headers).filter(|entry| entry.generation() == generation)?;
        let hop = self.eligible_hop(headers, &entry, frame)?;
        FastLane::apply(headers, &entry, hop, frame, now_ms)
    }
}
