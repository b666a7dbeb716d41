//! Manages the fast lane, in which the XDP program forwards packets of established sessions without a worker thread.
//!
//! A worker adds a session to the fast lane when the session becomes eligible, and the session is removed as soon as it
//! is no longer eligible ([`SessionTable`](crate::session::SessionTable) decides both). Each direction of the session
//! has a *flow entry* with the key to match, the rewrite to apply, and the time and sequence numbers of the last
//! packet. The XDP program (`bpf/fast_lane.h`) looks up the flow entry of each packet. A packet that has no entry, or
//! that fails any check, is passed to the worker.
//!
//! - A thread becomes the only owner of a flow entry by a compare-and-swap on the entry's state word. A reuse counter
//!   in that word lets readers detect that the entry changed while they read it.
//! - Next hops are in a separate array, whose version is called its *generation*. When a next hop changes, the
//!   generation changes. A session's packets are then passed to the worker until the worker adds the session again.
//! - Packet order is preserved. A packet that is passed to the worker carries a serial number, its *ticket*. Later
//!   packets of the same direction also go to the worker, until the worker reports that it has finished that ticket.
//! - The XDP program forwards only while its *lease*, a deadline in the shared memory, has not expired. The workers
//!   renew the lease.
//!
//! A *counter slot* holds the counters of one pair of listener and backend.
#![deny(unsafe_code)]

mod forward;
pub(crate) mod layout;
mod model;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicU64, Ordering, fence};
use std::sync::{Arc, OnceLock};

use holdfast_schema::flow::{FlowKey, Protocol};

use crate::counter_slots::traffic::{SLOT_WORDS, Traffic};
use crate::counter_slots::{COUNTER_SLOTS, CounterSlot};
use crate::tables::{ForwardingTables, NextHop};
use crate::wire::checksum::fold;
use crate::xdp::SharedWords;
pub(crate) use forward::ParsedHeaders;
use layout::{
    CONTROL_WORDS, CPU_STATS_WORDS, DONE, ENTRY_WORDS, GROUP, HOP_WORDS, HOPS, QUEUE_WORDS,
    TICKETED, control, route, state, word,
};
pub use model::XdpOutcome;

/// The default time, in milliseconds, for which the XDP program keeps forwarding after the workers stop. The guard (the
/// process that withdraws the routes of a crashed or hung daemon) may need this long to act.
const LEASE_MS: u64 = 1_000;

/// The maximum number of flow entries (256 MiB). Sessions that get no entry are forwarded by a worker.
const MAX_ENTRIES: usize = 1 << 22;

/// The index of the per-CPU counter of packets sent by the second interface.
const SECOND_INTERFACE_PACKETS: usize = 6;

/// The length of a ticket in bytes.
const TICKET_BYTES: usize = 8;

/// The number of bytes that the kernel keeps free in front of a received frame.
const HEADROOM: u32 = 256;

/// The memory that the program and the workers share.
#[derive(Debug)]
pub(crate) struct Memory {
    pub(crate) entries: SharedWords,
    pub(crate) hops: SharedWords,
    pub(crate) control: SharedWords,
    pub(crate) queues: SharedWords,
    pub(crate) cpu_stats: SharedWords,
    pub(crate) counter_slots: Arc<Traffic>,
}

/// Counts of the packets that the XDP program has forwarded by itself.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct FastLaneCounters {
    /// Packets to backends.
    pub to_backend_packets: u64,
    /// The bytes of the packets to backends, Ethernet headers included.
    pub to_backend_bytes: u64,
    /// Packets to clients.
    pub to_client_packets: u64,
    /// The bytes of the packets to clients.
    pub to_client_bytes: u64,
}

/// The time and sequence numbers of a direction's last packet.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct LastPacket {
    /// The time in milliseconds of `CLOCK_MONOTONIC`, or 0 if no packet was seen.
    pub(crate) seen_ms: u64,
    /// The sequence number that follows the packet, and the packet's acknowledgement number.
    pub(crate) seq_ack: (u32, u32),
}

/// The parameters of a new flow entry, for one direction of a session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlowEntrySpec {
    /// The flow key of this direction's packets.
    pub(crate) key: FlowKey,
    /// The flow key of the other direction's packets.
    pub(crate) other: FlowKey,
    /// Whether this direction's packets come from the backend.
    pub(crate) from_backend: bool,
    /// The length of the PROXY header that the backend has received before the client's data, or 0 if there is none.
    pub(crate) proxy_header_len: u8,
    /// The index and generation of this direction's next hop.
    pub(crate) hop: (u16, u32),
    /// The counter slot for this direction's packets.
    pub(crate) counter_slot: CounterSlot,
    /// The time and sequence numbers of this direction's last packet.
    pub(crate) last_packet: LastPacket,
    /// Set if no packet of this direction can be on its way to a worker. If this flag is clear, the next packet is
    /// passed to the worker to preserve packet order, unless the worker's queue is empty.
    pub(crate) none_in_flight: bool,
}

/// The daemon's side of the fast lane.
#[derive(Debug)]
pub struct FastLane {
    memory: Memory,
    setup: layout::Setup,
    closed: OnceLock<&'static str>,
    /// The time, in milliseconds, for which the XDP program keeps forwarding after the workers stop.
    lease_ms: AtomicU64,
    #[cfg(feature = "simulation")]
    skip_sequence_check: std::sync::atomic::AtomicBool,
}

/// Converts four packet bytes to a word in native byte order, as the program reads them.
fn native_word(bytes: [u8; 4]) -> u64 {
    u64::from(u32::from_ne_bytes(bytes))
}

/// The index of the control word that holds an interface's MAC address.
fn mac_word(port: usize) -> usize {
    if port == 0 { control::MAC } else { control::SECOND_MAC }
}

fn addresses(key: &FlowKey) -> Option<[[u8; 4]; 2]> {
    Some([key.src.v4_octets()?, key.dst.v4_octets()?])
}

fn ports(key: &FlowKey) -> [u8; 4] {
    let ([a, b], [c, d]) = (key.src_port.to_be_bytes(), key.dst_port.to_be_bytes());
    [a, b, c, d]
}

/// Computes the checksum delta (RFC 1624) for pairs of old and new bytes, in the packet's byte order.
fn delta(changes: &[([u8; 4], [u8; 4])]) -> u16 {
    let sum = |(old, new): &([u8; 4], [u8; 4])| {
        u64::from(!u32::from_ne_bytes(*old)) + u64::from(u32::from_ne_bytes(*new))
    };
    fold(changes.iter().map(sum).sum())
}

impl FastLane {
    /// Computes the XDP program's load-time parameters. `key` is the hash key, which must be random in production.
    /// `chunk_bytes` is the size of a receive buffer, and `enabled` sets whether the program forwards anything.
    pub(crate) fn setup(
        max_sessions: u32,
        chunk_bytes: u32,
        key: [u32; 4],
        enabled: bool,
    ) -> layout::Setup {
        // The table is half full at `max_sessions`, which keeps a lookup to one or two entries.
        let entries = (max_sessions as usize * 4).clamp(GROUP, MAX_ENTRIES);
        let groups = (entries / GROUP).next_power_of_two();
        let max_ticket_frame = chunk_bytes.saturating_sub(HEADROOM + TICKET_BYTES as u32);
        [key[0], key[1], key[2], key[3], groups as u32 - 1, max_ticket_frame, enabled.into(), 0]
    }

    /// Creates the fast lane over memory that was allocated for `setup`.
    pub(crate) fn new(memory: Memory, setup: layout::Setup) -> FastLane {
        FastLane {
            memory,
            setup,
            closed: OnceLock::new(),
            lease_ms: AtomicU64::new(LEASE_MS),
            #[cfg(feature = "simulation")]
            skip_sequence_check: std::sync::atomic::AtomicBool::new(false),
        }
    }

    /// The hash that locates a flow entry. All arguments are in the packet's byte order.
    #[inline]
    fn hash(&self, source: u32, destination: u32, ports: u32, protocol: u8) -> u32 {
        let [k0, k1, k2, k3, ..] = self.setup;
        let widening_mul = |a: u32, b: u32| u64::from(a) * u64::from(b);
        let mut hash = widening_mul(source.wrapping_add(k0), destination.wrapping_add(k1));
        hash = hash.wrapping_add(widening_mul(
            ports.wrapping_add(k2),
            u32::from(protocol).wrapping_add(k3),
        ));
        hash ^= hash >> 32;
        hash = hash.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        hash ^= hash >> 29;
        hash as u32
    }

    fn entry(&self, index: u32) -> Option<&[AtomicU64; ENTRY_WORDS]> {
        let first = index as usize * ENTRY_WORDS;
        self.memory.entries.get().get(first..first + ENTRY_WORDS)?.try_into().ok()
    }

    /// The indexes of the flow entries that may hold a key, in lookup order.
    fn probe_sequence(&self, hash: u32) -> impl Iterator<Item = u32> + use<> {
        let group = (hash >> 4 & self.setup[4]) * GROUP as u32;
        (0..GROUP as u32).map(move |i| group + (hash.wrapping_add(i) & (GROUP as u32 - 1)))
    }

    /// Adds a flow entry for one direction. Returns its index, or `None` if no entry is free or an address is not IPv4.
    pub(crate) fn insert(&self, spec: &FlowEntrySpec) -> Option<u32> {
        let (old, new) = (addresses(&spec.key)?, addresses(&spec.other)?);
        // The translated packet has the reverse of the other direction's key.
        let (new, old_ports) = ([new[1], new[0]], ports(&spec.key));
        let [a, b, c, d] = ports(&spec.other);
        let new_ports = [c, d, a, b];
        let protocol = spec.key.protocol.number();
        let [source, destination, ports] = [old[0], old[1], old_ports].map(u32::from_ne_bytes);
        let hash = self.hash(source, destination, ports, protocol);
        let (index, taken) = self.probe_sequence(hash).find_map(|index| {
            let cell = &self.entry(index)?[word::STATE];
            let before = cell.load(Ordering::Relaxed);
            let free = matches!(before & state::MASK, state::NEVER_USED | state::TOMBSTONE);
            let claimed =
                (before & !state::MASK).wrapping_add(state::REUSE_INCREMENT) | state::WRITING;
            let take = || {
                cell.compare_exchange(before, claimed, Ordering::AcqRel, Ordering::Relaxed).is_ok()
            };
            (free && take()).then_some((index, claimed))
        })?;
        let entry = self.entry(index)?;
        fence(Ordering::Release);
        let put = |at: usize, value: u64| entry[at].store(value, Ordering::Relaxed);
        let both = |low: u64, high: u64| low | high << 32;
        let (hop, generation) = spec.hop;
        put(word::ADDRESSES, both(native_word(old[0]), native_word(old[1])));
        let mut route_bits = u64::from(hop) << route::SHIFT;
        route_bits |= u64::from(spec.counter_slot.0) << route::COUNTER_SLOT_SHIFT;
        if spec.key.protocol == Protocol::Udp {
            route_bits |= route::IS_UDP;
        }
        if spec.from_backend {
            route_bits |= route::FROM_BACKEND;
        }
        if spec.proxy_header_len != 0 {
            route_bits |= route::HAS_PROXY_HEADER;
        }
        put(word::ROUTE, native_word(old_ports) | route_bits);
        put(word::NEW_ADDRESSES, both(native_word(new[0]), native_word(new[1])));
        let moved = [(old[0], new[0]), (old[1], new[1])];
        let ip = delta(&[moved[0], moved[1], ([1, protocol, 0, 0], [0, protocol, 0, 0])]);
        let transport = delta(&[moved[0], moved[1], (old_ports, new_ports)]);
        put(
            word::NEW_PORTS,
            both(native_word(new_ports), u64::from(ip) | u64::from(transport) << 16),
        );
        self.set_last_packet(index, &spec.last_packet);
        put(word::ORDER, if spec.none_in_flight { layout::CLEAR } else { 0 });
        let uses = taken & !(state::REUSE_INCREMENT - 1);
        let live = uses
            | u64::from(spec.proxy_header_len) << state::PROXY_LEN_SHIFT
            | u64::from(generation) << state::GENERATION_SHIFT
            | state::LIVE;
        entry[word::STATE].store(live, Ordering::Release);
        Some(index)
    }

    /// Removes a flow entry and returns the data of its last packet. Only the entry's owner may remove it, and only
    /// once.
    pub(crate) fn remove(&self, index: u32) -> LastPacket {
        let Some(entry) = self.entry(index) else { return LastPacket::default() };
        let before = entry[word::STATE].load(Ordering::Relaxed);
        // After the store below, lookups no longer find the entry. A thread that has already found the entry may still
        // update it.
        let last_packet = self.last_packet(index);
        entry[word::STATE].store(before & !state::MASK | state::TOMBSTONE, Ordering::Release);
        self.clear_tombstones(index);
        last_packet
    }

    /// Turns tombstones (removed entries) at the end of a lookup chain back into never-used entries, so that lookups
    /// stop earlier. As a result, lookups may miss an entry that another thread claims at the same moment. The worker
    /// then forwards the packets of that entry.
    fn clear_tombstones(&self, mut index: u32) {
        let neighbour = |index: u32, by: u32| {
            index & !(GROUP as u32 - 1) | index.wrapping_add(by) & (GROUP as u32 - 1)
        };
        let state_of = |index| self.entry(index).map(|entry| &entry[word::STATE]);
        let has_state =
            |cell: &AtomicU64, expected| cell.load(Ordering::Relaxed) & state::MASK == expected;
        if !state_of(neighbour(index, 1)).is_some_and(|next| has_state(next, state::NEVER_USED)) {
            return;
        }
        for _ in 0..GROUP {
            let Some(cell) = state_of(index) else { return };
            let before = cell.load(Ordering::Relaxed);
            let new = before & !state::MASK | state::NEVER_USED;
            if before & state::MASK != state::TOMBSTONE
                || cell.compare_exchange(before, new, Ordering::AcqRel, Ordering::Relaxed).is_err()
            {
                return;
            }
            index = neighbour(index, GROUP as u32 - 1);
        }
    }

    /// Whether a flow entry uses the next hops of this generation.
    pub(crate) fn has_generation(&self, index: u32, generation: u32) -> bool {
        self.entry(index).is_some_and(|entry| {
            (entry[word::STATE].load(Ordering::Relaxed) >> state::GENERATION_SHIFT) as u32
                == generation
        })
    }

    /// The time and sequence numbers of a flow entry's last packet.
    pub(crate) fn last_packet(&self, index: u32) -> LastPacket {
        let Some(entry) = self.entry(index) else { return LastPacket::default() };
        let seq_ack = entry[word::SEQ_ACK].load(Ordering::Relaxed);
        LastPacket {
            seen_ms: entry[word::SEEN].load(Ordering::Relaxed),
            seq_ack: (seq_ack as u32, (seq_ack >> 32) as u32),
        }
    }

    /// Stores the time and sequence numbers of a packet that a worker forwarded.
    pub(crate) fn set_last_packet(&self, index: u32, last_packet: &LastPacket) {
        let Some(entry) = self.entry(index) else { return };
        let (end, ack) = last_packet.seq_ack;
        entry[word::SEQ_ACK].store(u64::from(end) | u64::from(ack) << 32, Ordering::Relaxed);
        entry[word::SEEN].store(last_packet.seen_ms, Ordering::Relaxed);
    }

    /// Writes the next hops of new forwarding tables. Call this method before the workers switch to those tables.
    pub fn prepare(&self, tables: &ForwardingTables) {
        let hop_ids = tables.hop_ids();
        self.set_hops(hop_ids.generation(), hop_ids.hops().iter());
    }

    /// Switches to the next hops of `tables`. Packets of sessions that were added with another generation are then
    /// passed to the workers.
    pub fn activate(&self, tables: &ForwardingTables) {
        self.set_generation(tables.hop_ids().generation());
    }

    /// Writes the next hops of a generation. A next hop consists of a destination MAC address, a source MAC address and
    /// an MTU.
    pub(crate) fn set_hops<'h>(&self, generation: u32, hops: impl Iterator<Item = &'h NextHop>) {
        let first = generation as usize % layout::GENERATIONS * HOPS * HOP_WORDS;
        let cells = self.memory.hops.get().get(first..first + HOPS * HOP_WORDS).unwrap_or(&[]);
        for (cell, hop) in cells.as_chunks::<HOP_WORDS>().0.iter().zip(hops) {
            let ([a, b, c, d, e, f], [g, h, i, j, k, l]) = (hop.dst_mac, hop.src_mac);
            cell[0].store(u64::from_ne_bytes([a, b, c, d, e, f, g, h]), Ordering::Relaxed);
            cell[1].store(native_word([i, j, k, l]) | u64::from(hop.mtu) << 32, Ordering::Relaxed);
        }
    }

    fn write_control(&self, index: usize, value: u64) {
        if let Some(cell) = self.memory.control.get().get(index) {
            cell.store(value, Ordering::Release);
        }
    }

    /// Sets the current generation of next hops. Packets of sessions that were added with another generation are then
    /// passed to the workers.
    pub(crate) fn set_generation(&self, generation: u32) {
        self.write_control(control::GENERATION, generation.into());
    }

    /// Sets an interface's MAC address. Frames that arrive on the interface for another address are left to the kernel.
    pub(crate) fn set_mac_address(&self, port: usize, [a, b, c, d, e, f]: [u8; 6]) {
        self.write_control(mac_word(port), u64::from_ne_bytes([a, b, c, d, e, f, 0, 0]));
    }

    /// The MAC address of an interface.
    pub(crate) fn mac_address(&self, port: usize) -> [u8; 6] {
        let control_word = self.memory.control.get().get(mac_word(port));
        let [a, b, c, d, e, f, ..] =
            control_word.map_or(0, |cell| cell.load(Ordering::Relaxed)).to_ne_bytes();
        [a, b, c, d, e, f]
    }

    /// Renews the lease, which shows that the workers are running.
    #[inline]
    pub(crate) fn renew_lease(&self, now_ms: u64) {
        if self.closed.get().is_none() {
            self.write_control(control::LEASE, now_ms + self.lease_ms.load(Ordering::Relaxed));
        }
    }

    /// Sets how long the program keeps forwarding after the workers stop. `None` selects the default, `LEASE_MS`.
    pub(crate) fn set_lease(&self, lease: Option<std::time::Duration>) {
        let lease_ms = lease.map_or(LEASE_MS, |p| p.as_millis() as u64);
        self.lease_ms.store(lease_ms, Ordering::Relaxed);
    }

    /// Permanently stops forwarding by the XDP program. The workers then forward all packets.
    pub(crate) fn close(&self, reason: &'static str) {
        let _ = self.closed.set(reason);
        self.write_control(control::LEASE, 0);
        tracing::warn!("the fast lane is closed, so workers forward all packets: {reason}");
    }

    /// Disables the check of sequence numbers.
    #[cfg(feature = "simulation")]
    pub fn disable_sequence_check(&self) {
        self.skip_sequence_check.store(true, Ordering::Relaxed);
    }

    /// Returns the reason that was given to `close`, or `None` if the fast lane is still open.
    pub fn closed_reason(&self) -> Option<&'static str> {
        self.closed.get().copied()
    }

    /// Reports that the worker has finished a queue's packets up to `ticket`. `parked` means that the worker is holding
    /// back some packets until their sessions are found.
    pub fn report_done(&self, queue: u32, ticket: u32, parked: bool) {
        if let Some(cell) = self.memory.queues.get().get(queue as usize * QUEUE_WORDS + DONE) {
            cell.store(u64::from(parked) << 32 | u64::from(ticket), Ordering::Release);
        }
    }

    /// The program's packet and byte counts by counter slot.
    pub(crate) fn traffic(&self) -> &Arc<Traffic> {
        &self.memory.counter_slots
    }

    /// Returns the number of packets that the XDP program has sent on the interface with the index `port`.
    pub(crate) fn sent_by(&self, port: usize) -> u64 {
        let cpu_stats = self.memory.cpu_stats.get().as_chunks::<CPU_STATS_WORDS>().0.iter();
        let second = cpu_stats
            .map(|per_cpu| per_cpu[SECOND_INTERFACE_PACKETS].load(Ordering::Relaxed))
            .sum();
        let FastLaneCounters { to_backend_packets, to_client_packets, .. } = self.forwarded();
        let all = to_backend_packets + to_client_packets;
        if port == 0 { all.saturating_sub(second) } else { second }
    }

    /// The program's packet and byte counts, summed over all CPUs.
    pub(crate) fn forwarded(&self) -> FastLaneCounters {
        let mut sum = FastLaneCounters::default();
        for per_cpu in self.memory.cpu_stats.get().as_chunks::<CPU_STATS_WORDS>().0 {
            let get = |at: usize| per_cpu[at].load(Ordering::Relaxed);
            sum.to_backend_packets += get(0);
            sum.to_client_packets += get(1);
            sum.to_backend_bytes += get(2);
            sum.to_client_bytes += get(3);
        }
        sum
    }
}

/// Returns the ticket that the XDP program has prepended to a frame, if any, and the ticket's length in bytes.
#[inline]
pub(crate) fn ticket(frame: &[u8]) -> Option<(u32, usize)> {
    let [a, b, c, d, e, f, g, h] = *frame.first_chunk::<TICKET_BYTES>()?;
    let marked = u32::from_ne_bytes([a, b, c, d]) == layout::TICKET;
    marked.then(|| (u32::from_ne_bytes([e, f, g, h]), TICKET_BYTES))
}

impl Memory {
    /// Allocates the memory for `setup`. `share` is called for each array, with the name of the array's BPF map in
    /// `bpf/fast_lane.h` and its length in words.
    pub(crate) fn allocate<E>(
        setup: &layout::Setup,
        cpus: usize,
        mut share: impl FnMut(&'static str, usize) -> Result<SharedWords, E>,
    ) -> Result<Memory, E> {
        let groups = setup[4] as usize + 1;
        Ok(Memory {
            entries: share("lines", groups * GROUP * ENTRY_WORDS)?,
            hops: share("hops", HOPS * layout::GENERATIONS * HOP_WORDS)?,
            control: share("control", CONTROL_WORDS)?,
            queues: share("queues", layout::QUEUES * QUEUE_WORDS)?,
            cpu_stats: share("tallies", cpus * CPU_STATS_WORDS)?,
            counter_slots: Arc::new(Traffic::new(share(
                "accounts",
                cpus * COUNTER_SLOTS * SLOT_WORDS,
            )?)),
        })
    }
}

impl FastLane {
    /// Creates a fast lane in private memory, without an XDP program.
    pub fn without_program_for(max_sessions: u32, key: [u32; 4]) -> FastLane {
        FastLane::in_process(FastLane::setup(max_sessions, 2_048, key, true))
    }

    /// Creates the smallest possible fast lane, with a single hash group of flow entries.
    #[cfg(test)]
    fn simulated_group() -> FastLane {
        FastLane::without_program_for(1, [7; 4])
    }

    /// Creates a fast lane that hashes keys to the same entries as `other`.
    #[cfg(test)]
    fn simulated_as(other: &FastLane) -> FastLane {
        FastLane::in_process(other.setup)
    }

    fn in_process(setup: layout::Setup) -> FastLane {
        let memory = Memory::allocate(&setup, 1, |_, words| {
            Ok::<_, std::convert::Infallible>(SharedWords::owned(words))
        });
        match memory {
            Ok(memory) => FastLane::new(memory, setup),
            Err(never) => match never {},
        }
    }
}
