//! Reads the table in which the BPF program remembers the clients of UDP requests. Only the program assigns request
//! ports. Workers need the table for the replies that the program cannot forward. The layouts are those of
//! `bpf/request_table.h` and `bpf/requests.h`.

use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_schema::config::UdpRequests;
use holdfast_schema::flow::{Addr, FlowKey, Protocol};
use zerocopy::{FromBytes, Immutable, IntoBytes, transmute};

use super::FastLane;
use crate::counter_slots::CounterSlot;

/// The number of requests in the table, and the words of each.
pub(super) const REQUESTS: usize = 65_536;
pub(super) const REQUEST_WORDS: usize = 16;

/// The words of a set of port numbers.
pub(super) const PORT_WORDS: usize = 1_024;

/// The bit that is set in every request port.
pub(super) const REQUEST_PORT: u16 = 0x200;

/// The time for which a port is reserved for a reply, and after it.
pub(crate) const AWAIT_MS: u32 = 10_000;
pub(super) const LINGER_MS: u32 = 1_000;

/// The flags of a request.
const AWAITED: u8 = 1;
const EXPECTED: u8 = 2;
const HELD: u8 = 4;

const DNS: u8 = 1;
const NTP: u8 = 2;
const ANY: u8 = 3;

/// The offsets of the fractions of NTP's timestamps.
const NTP_ORIGIN: usize = 28;
const NTP_TRANSMIT: usize = 44;

/// The number by which the program knows a kind of request.
pub(crate) fn kind_number(kind: UdpRequests) -> u8 {
    match kind {
        UdpRequests::Dns => DNS,
        UdpRequests::Ntp => NTP,
        UdpRequests::Any => ANY,
    }
}

/// Whether a local port is reserved for requests, if the backend's port is marked.
#[inline]
pub(crate) fn is_request_port(port: u16) -> bool {
    port & REQUEST_PORT != 0 && port >= 2 * REQUEST_PORT
}

/// The second word of `struct request`, which a reply changes.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Reservation {
    due_ms: u32,
    counter_slot: u16,
    kind: u8,
    flags: u8,
}

/// `struct request`.
#[derive(Clone, Copy, FromBytes)]
#[repr(C)]
struct Stored {
    claims: u32,
    published: u32,
    reservation: Reservation,
    identifiers: [[u8; 4]; 2],
    last_words: [[u8; 4]; 2],
    ports: [[u8; 2]; 2],
    endpoint: u32,
    _for_the_program: [u64; 3],
    prefixes: [[u8; 16]; 2],
    _padding: [u32; 8],
}

/// A copy of a request.
pub(crate) struct Request<'r> {
    stored: Stored,
    reservation: &'r AtomicU64,
    /// The key of the client's datagram.
    pub(crate) key: FlowKey,
}

impl Request<'_> {
    pub(crate) fn counter_slot(&self) -> CounterSlot {
        CounterSlot(self.stored.reservation.counter_slot)
    }

    pub(crate) fn is_answered(&self) -> bool {
        self.stored.reservation.flags & AWAITED == 0
    }

    /// The time since the reply, or since the request if it has had none.
    pub(crate) fn age_ms(&self, now_ms: u64) -> u64 {
        let reserved_ms = if self.is_answered() { LINGER_MS } else { AWAIT_MS };
        let since_ms = self.stored.reservation.due_ms.wrapping_sub(reserved_ms);
        (now_ms as u32).wrapping_sub(since_ms).into()
    }

    /// Whether a payload has the request's identifier. NTP has it at the given offset.
    fn has_identifier(&self, payload: &[u8], ntp_offset: usize) -> bool {
        let identifiers = &self.stored.identifiers;
        match self.stored.reservation.kind {
            DNS => {
                let id = u32::from_ne_bytes(identifiers[0]) as u16;
                payload.first_chunk::<4>().is_some_and(|head| head[..2] == id.to_ne_bytes())
            }
            NTP => {
                let timestamp = payload.get(ntp_offset..).and_then(<[u8]>::first_chunk);
                timestamp.is_some_and(|timestamp| identifiers.contains(timestamp))
            }
            kind => kind == ANY,
        }
    }

    /// Whether a backend's payload is a reply to this request.
    pub(crate) fn is_answered_by(&self, payload: &[u8]) -> bool {
        self.has_identifier(payload, NTP_ORIGIN)
    }

    /// Whether the payload that an ICMP error quotes is that of this request.
    pub(crate) fn is_quoted_by(&self, payload: &[u8]) -> bool {
        self.has_identifier(payload, NTP_TRANSMIT)
    }

    /// Whether the port has been kept for the later fragments of a reply.
    pub(crate) fn awaits_fragments(&self) -> bool {
        self.stored.reservation.flags & (HELD | AWAITED) == HELD
    }

    /// Records a reply. A first fragment keeps other requests from the port, because later fragments have no identifier.
    /// Returns whether this was the first reply to a client that was served before.
    pub(crate) fn record_reply(&self, is_fragment: bool, now_ms: u64) -> bool {
        let old = self.stored.reservation;
        if old.flags & AWAITED == 0 && !is_fragment {
            return false;
        }
        let new = Reservation {
            due_ms: (now_ms as u32).wrapping_add(LINGER_MS),
            flags: old.flags & !AWAITED | if is_fragment { HELD } else { 0 },
            ..old
        };
        let relaxed = Ordering::Relaxed;
        let exchanged =
            self.reservation.compare_exchange(transmute!(old), transmute!(new), relaxed, relaxed);
        exchanged.is_ok() && old.flags & (AWAITED | EXPECTED) == AWAITED | EXPECTED
    }
}

/// The UDP requests that have no session.
#[derive(Clone, Copy)]
pub(crate) struct Requests<'r> {
    lane: &'r FastLane,
}

impl FastLane {
    #[inline]
    pub(crate) fn requests(&self) -> Requests<'_> {
        Requests { lane: self }
    }
}

impl<'r> Requests<'r> {
    /// A port's word and bit in the set that begins at the word `first`.
    #[inline]
    fn port_bit(self, first: usize, port: u16) -> Option<(&'r AtomicU64, u64)> {
        let word = self.lane.memory.request_ports.get().get(first + usize::from(port / 64))?;
        Some((word, 1 << (port % 64)))
    }

    fn mark(self, first: usize, port: u16) -> bool {
        let was_clear =
            |(word, bit): (&AtomicU64, u64)| word.fetch_or(bit, Ordering::Relaxed) & bit == 0;
        self.port_bit(first, port).is_some_and(was_clear)
    }

    #[inline]
    fn is_marked(self, first: usize, port: u16) -> bool {
        self.port_bit(first, port)
            .is_some_and(|(word, bit)| word.load(Ordering::Relaxed) & bit != 0)
    }

    /// Makes the program look for requests to this port of a VIP.
    pub(crate) fn mark_listener_port(self, port: u16) {
        self.mark(0, port);
    }

    /// Whether the program looks for requests to this port of a VIP.
    pub(crate) fn has_listener_port(self, port: u16) -> bool {
        self.is_marked(0, port)
    }

    /// Reserves the request ports towards this port of all backends. The mark stays, because replies may still arrive.
    /// Returns whether it is new.
    pub(crate) fn mark_backend_port(self, port: u16) -> bool {
        self.mark(PORT_WORDS, port)
    }

    /// Whether the request ports are reserved for the flows whose replies have this source port and protocol.
    #[inline]
    pub(crate) fn reserves_ports_of(self, reply: &FlowKey) -> bool {
        reply.protocol == Protocol::Udp && self.is_marked(PORT_WORDS, reply.src_port)
    }

    /// The request that has the port to which a backend's datagram is addressed.
    pub(crate) fn find(self, reply: &FlowKey, now_ms: u64) -> Option<Request<'r>> {
        let endpoint = self.lane.hash(&FlowKey { dst_port: 0, ..*reply });
        let port = reply.dst_port;
        let position = port / (2 * REQUEST_PORT) * REQUEST_PORT + port % REQUEST_PORT;
        let index = endpoint.wrapping_add(position.into()) as usize % REQUESTS;
        let request = self.read(index, reply.src.is_v4())?;
        let left_ms = request.stored.reservation.due_ms.wrapping_sub(now_ms as u32);
        let is_reserved = (1..=AWAIT_MS + LINGER_MS).contains(&left_ms);
        (is_reserved && request.stored.endpoint == endpoint).then_some(request)
    }

    /// The requests that have not been overwritten, from a client's address to a VIP's port. This scans the table.
    pub(crate) fn like(self, key: FlowKey) -> impl Iterator<Item = Request<'r>> {
        let all = (0..REQUESTS).filter_map(move |index| self.read(index, key.src.is_v4()));
        all.filter(move |request| FlowKey { src_port: key.src_port, ..request.key } == key)
    }

    /// Copies a request of the given address family, unless it is being written.
    fn read(self, index: usize, is_v4: bool) -> Option<Request<'r>> {
        let words = self.lane.memory.requests.get().as_chunks::<REQUEST_WORDS>().0.get(index)?;
        let copy = words.each_ref().map(|word| word.load(Ordering::Acquire));
        let stored: Stored = transmute!(copy);
        if words[0].load(Ordering::Relaxed) != copy[0] || stored.claims != stored.published {
            return None;
        }
        let [src, dst] = [0, 1].map(|end| {
            if is_v4 {
                return Addr::from_v4_octets(stored.last_words[end]);
            }
            let mut address = stored.prefixes[end];
            address[12..].copy_from_slice(&stored.last_words[end]);
            Addr(address)
        });
        let [src_port, dst_port] = stored.ports.map(u16::from_be_bytes);
        let key = FlowKey { src, dst, src_port, dst_port, protocol: Protocol::Udp };
        Some(Request { stored, reservation: &words[1], key })
    }
}
