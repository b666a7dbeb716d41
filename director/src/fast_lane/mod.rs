//! Manages the fast lane, in which the XDP program forwards the packets of known sessions without a worker thread.
//!
//! A worker adds a session to the fast lane when the session becomes eligible, and the session is removed as soon as it
//! is no longer eligible ([`SessionTable`](crate::session::SessionTable) decides both). Each direction of the session
//! has a *flow entry* with the key to match, the rewrite to apply, and the time and sequence numbers of the last
//! packet. The XDP program (`bpf/fast_lane.h`) looks up the flow entry of each packet. A packet that has no entry, or
//! that fails any check, is passed to the worker.
//!
//! - A thread becomes the only owner of a flow entry by a compare-and-swap on the entry's state word. A reuse counter
//!   in that word lets readers detect that the entry changed while they read it.
//! - Next hops are in a separate array, whose version is called its *generation*. When that array is full, the
//!   generation changes. A session's packets are then passed to the worker until the worker adds the session again.
//! - Packet order is preserved. A packet that is passed to the worker carries a serial number, its *ticket*. Later
//!   packets of the same direction also go to the worker, until the worker reports that it has finished that ticket.
//! - The XDP program also forwards the handshakes after the SYN. It records their steps in a *progress cell*, and sends a
//!   worker a *notice* of each.
//! - The XDP program forwards only while its *lease*, a deadline in the shared memory, has not expired. The daemon's
//!   threads renew the lease.
//!
//! Without the daemon, the program would not learn that a session has ended, so its lease lasts one second. The guard
//! keeps the program attached for half a second after the daemon dies, while the routers move the traffic. The director
//! disables the fast lane if the driver's `XDP_TX` does not transmit. On veth, it transmits only if the peer uses NAPI.
//!
//! A UDP flow has one entry until its first reply, and enters the fast lane again only if it continues. The program
//! reads no payload, so GUE over IPv6 derives its checksum from the inner one. A damaged payload therefore fails both
//! checksums.
//!
//! # Packet order
//!
//! The program prepends the ticket to the frame, because some kernels refuse the helper for XDP metadata. An idle
//! period cannot replace tickets, because a busy stream would never be idle long enough to enter the fast lane. Despite
//! the tickets, a packet in the fast lane can overtake one that a worker handles in these cases:
//!
//! - An overloaded worker returns TCP connections to the fast lane at once, because reordering costs TCP less than
//!   loss.
//! - After 1,024 consecutive packets through the worker, a flow enters the fast lane even if some are still queued.
//!   Otherwise a stream that never pauses could never enter the fast lane.
//! - Fragments and packets with IP options or extension headers get no ticket.
//! - One worker holds packets in its waiting room while another worker inserts their session into the fast lane.
//! - A server sends a greeting after a Fast Open SYN without data.
#![deny(unsafe_code)]

mod entries;
mod forward;
mod intake;
pub(crate) mod layout;
mod model;
mod notices;
mod parse;
mod ports;
mod progress;
pub(crate) mod requests;
pub(crate) mod syns;
#[cfg(test)]
pub(crate) mod tests;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use crossbeam_utils::CachePadded;

use crate::counter_slots::COUNTER_SLOTS;
use crate::counter_slots::traffic::{SLOT_WORDS, Traffic};
use crate::tables::{ForwardingTables, NextHop};
use crate::xdp::SharedWords;
pub(crate) use entries::{FlowEntrySpec, StoredRewrite};
pub(crate) use forward::WorkerOutcome;
use layout::{
    CONTROL_WORDS, CPU_STATS_WORDS, DONE, ENTRY_WORDS, GROUP, HOP_WORDS, HOPS, QUEUE_WORDS,
    control, state,
};
pub use model::XdpOutcome;
pub use notices::NOTICES;
pub(crate) use notices::Notice;
pub(crate) use parse::ParsedHeaders;
pub(crate) use ports::PortEntry;
pub(crate) use progress::{Opening, Progress, event};

/// The default time, in milliseconds, for which the XDP program keeps forwarding after the workers stop. The guard (the
/// process that withdraws the routes of a crashed or hung daemon) may need this long to act.
const LEASE_MS: u64 = 1_000;

/// The table is half full at `max_sessions`, which keeps a lookup to one or two entries.
const ENTRIES_PER_SESSION: usize = 4;

const TICKET_BYTES: usize = 8;

/// The number of bytes that the kernel keeps free in front of a received frame.
const HEADROOM: u32 = 256;

/// The memory that the program and the workers share.
#[derive(Debug)]
pub(crate) struct Memory {
    pub(crate) entries: SharedWords,
    pub(crate) hops: SharedWords,
    pub(crate) control: SharedWords,
    pub(crate) ports: SharedWords,
    pub(crate) port_of_index: SharedWords,
    pub(crate) queues: SharedWords,
    pub(crate) gates: SharedWords,
    pub(crate) notice_rings: SharedWords,
    pub(crate) progress: SharedWords,
    pub(crate) cpu_stats: SharedWords,
    pub(crate) syn_notes: SharedWords,
    pub(crate) counter_slots: Arc<Traffic>,
    pub(crate) requests: SharedWords,
    pub(crate) request_ports: SharedWords,
    pub(crate) request_counts: Arc<Traffic>,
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
    /// The packets to backends that were UDP requests without a session.
    pub requests: u64,
}

/// The time and sequence numbers of a direction's last packet.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct LastPacket {
    /// The time in milliseconds of `CLOCK_MONOTONIC`, or 0 if no packet was seen.
    pub(crate) seen_ms: u64,
    /// The sequence number that follows the packet, and the packet's acknowledgement number.
    pub(crate) seq_ack: (u32, u32),
}

/// The daemon's side of the fast lane.
#[derive(Debug)]
pub struct FastLane {
    memory: Memory,
    setup: layout::Setup,
    unread: CachePadded<intake::SharedUnread>,
    closed: OnceLock<&'static str>,
    /// The time, in milliseconds, for which the XDP program keeps forwarding after the workers stop.
    lease_ms: AtomicU64,
    /// See [`FastLane::set_limit`].
    limit_ms: AtomicU64,
    #[cfg(feature = "simulation")]
    skip_sequence_check: std::sync::atomic::AtomicBool,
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
        let entries = (max_sessions as usize * ENTRIES_PER_SESSION).max(GROUP);
        let groups = entries.div_ceil(GROUP);
        let max_ticket_frame = chunk_bytes.saturating_sub(HEADROOM + TICKET_BYTES as u32);
        [
            key[0],
            key[1],
            key[2],
            key[3],
            groups as u32,
            max_ticket_frame,
            enabled.into(),
            1,
            0,
            1,
            0,
            0,
        ]
    }

    /// Creates the fast lane over memory that was allocated for `setup`.
    pub(crate) fn new(memory: Memory, setup: layout::Setup) -> FastLane {
        FastLane {
            memory,
            setup,
            unread: CachePadded::default(),
            closed: OnceLock::new(),
            lease_ms: AtomicU64::new(LEASE_MS),
            limit_ms: AtomicU64::new(u64::MAX),
            #[cfg(feature = "simulation")]
            skip_sequence_check: std::sync::atomic::AtomicBool::new(false),
        }
    }

    fn workers(&self) -> u32 {
        self.setup[9]
    }

    /// Writes the next hops of new forwarding tables. Call this method before the workers switch to those tables.
    pub fn prepare(&self, tables: &ForwardingTables) {
        let hop_ids = tables.routes().hop_ids();
        self.set_hops(hop_ids.generation(), hop_ids.hops().iter());
    }

    /// Switches to the next hops of `tables`. Packets of sessions that were added with another generation are then
    /// passed to the workers.
    pub fn activate(&self, tables: &ForwardingTables) {
        self.set_generation(tables.routes().hop_ids().generation());
    }

    /// Writes the next hops of a generation. A next hop consists of a destination MAC address, a source MAC address and
    /// an MTU.
    pub(crate) fn set_hops<'h>(&self, generation: u32, hops: impl Iterator<Item = &'h NextHop>) {
        let first = generation as usize % layout::GENERATIONS * HOPS * HOP_WORDS;
        let cells = self.memory.hops.get().get(first..first + HOPS * HOP_WORDS).unwrap_or(&[]);
        for (cell, hop) in cells.as_chunks::<HOP_WORDS>().0.iter().zip(hops) {
            let [a, b, c, d, e, f] = hop.dst_mac;
            let [g, h, i, j, k, l] = hop.src_mac;
            cell[0].store(u64::from_ne_bytes([a, b, c, d, e, f, g, h]), Ordering::Relaxed);
            cell[1].store(
                u64::from(u32::from_ne_bytes([i, j, k, l]))
                    | u64::from(hop.mtu) << 32
                    | u64::from(hop.port()) << 48,
                Ordering::Relaxed,
            );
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
        self.write_control(control::GENERATION, (generation & state::GENERATION_MASK).into());
    }

    /// Renews the lease, which shows that the daemon is running.
    #[inline]
    pub(crate) fn renew_lease(&self, now_ms: u64) {
        if self.closed.get().is_none() {
            let until_ms = now_ms + self.lease_ms.load(Ordering::Relaxed);
            self.write_control(control::LEASE, until_ms.min(self.limit_ms()));
        }
    }

    /// Sets the time, in milliseconds, at which the fast lane stops using all flow entries. This keeps entries from
    /// outlasting the [lease for an active backend](crate::tables::Lease), even if the thread that should remove them
    /// hangs.
    pub fn set_limit(&self, until_ms: u64) {
        self.limit_ms.store(until_ms, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn limit_ms(&self) -> u64 {
        self.limit_ms.load(Ordering::Relaxed)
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

    /// The program's counts of UDP requests by counter slot.
    pub(crate) fn request_counts(&self) -> &Arc<Traffic> {
        &self.memory.request_counts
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
            sum.requests += get(16);
        }
        sum
    }
}

/// The serial number of a packet among those of its receive queue or bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Ticket {
    pub(crate) queue: u32,
    pub(crate) number: u32,
}

/// Returns the ticket that the XDP program has prepended to a frame, if any, and the ticket's length in bytes.
#[inline]
pub(crate) fn ticket(frame: &[u8]) -> Option<(Ticket, usize)> {
    let [a, b, c, d, number @ ..] = *frame.first_chunk::<TICKET_BYTES>()?;
    let ticket =
        Ticket { queue: u16::from_ne_bytes([c, d]).into(), number: u32::from_ne_bytes(number) };
    (u16::from_ne_bytes([a, b]) == layout::TICKET).then_some((ticket, TICKET_BYTES))
}

/// Maps a hash to an index below `count`, like `scale_hash` in `bpf/flow_table.h`.
#[inline]
pub(crate) fn scale_hash(hash: u32, count: u32) -> u32 {
    ((u64::from(hash) * u64::from(count)) >> 32) as u32
}

/// The number of progress cells, which is the number of sessions that the flow entries were sized for.
pub(crate) fn progress_cells(setup: &layout::Setup) -> u32 {
    setup[4] * (GROUP / ENTRIES_PER_SESSION) as u32
}

impl Memory {
    /// Allocates the memory for `setup`. `share` is called for each array, with the name of the array's BPF map in
    /// `bpf/flow_table.h` and its length in words.
    pub(crate) fn allocate<E>(
        setup: &layout::Setup,
        cpus: usize,
        mut share: impl FnMut(&'static str, usize) -> Result<SharedWords, E>,
    ) -> Result<Memory, E> {
        let groups = setup[4] as usize;
        Ok(Memory {
            entries: share("lines", groups * GROUP * ENTRY_WORDS)?,
            hops: share("hops", HOPS * layout::GENERATIONS * HOP_WORDS)?,
            control: share("control", CONTROL_WORDS)?,
            ports: share("ports", layout::PORTS * 2)?,
            port_of_index: share("port_of_index", layout::INDEXES)?,
            queues: share(
                "queues",
                (layout::CARD_QUEUES + layout::BUCKETS) as usize * QUEUE_WORDS,
            )?,
            gates: share(
                "gates",
                (layout::CARD_QUEUES + crate::xdp::MAX_QUEUES) as usize * intake::GATE_WORDS,
            )?,
            notice_rings: share("notice_rings", cpus * setup[9] as usize * notices::RING_WORDS)?,
            progress: share(
                "progress_cells",
                progress_cells(setup) as usize * progress::CELL_WORDS,
            )?,
            syn_notes: SharedWords::owned(groups * syns::NOTES_PER_GROUP),
            requests: share("requests", requests::REQUESTS * requests::REQUEST_WORDS)?,
            request_ports: share("request_ports", 2 * requests::PORT_WORDS)?,
            request_counts: Arc::new(Traffic::new(share(
                "request_counts",
                cpus * COUNTER_SLOTS * SLOT_WORDS,
            )?)),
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
        FastLane::without_program_for_workers(max_sessions, key, 1)
    }

    /// Like `without_program_for`, with rings of notices for several workers.
    pub fn without_program_for_workers(max_sessions: u32, key: [u32; 4], workers: u32) -> FastLane {
        let mut setup = FastLane::setup(max_sessions, 2_048, key, true);
        setup[9] = workers;
        FastLane::in_process(setup)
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
