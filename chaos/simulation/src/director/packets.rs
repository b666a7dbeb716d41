//! Simulates a director's packet path: the receive queues, and the product's own packet core behind each queue.

use std::collections::VecDeque;
use std::sync::Arc;

use holdfast_director::core::{
    Core, CoreConfig, Counters, DropReason, Frame, HEADROOM, MissQuery, Resolution, SharedCounters,
    Verdict,
};
use holdfast_director::fast_lane::{FastLane, XdpOutcome};
use holdfast_director::session::{Probe, SessionTable, Slot};
use holdfast_director::tables::ForwardingTables;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::protection::Datagram;
use holdfast_schema::session::{SessionLookup, SessionRecord, SessionSink};

use super::frame::{self, HEADER_LEN};
use crate::rng::mix;

/// Capacity of a receive queue in frames. Further frames are lost.
const QUEUE_FRAMES: usize = 256;

/// Tailroom of a frame, so that a reply can be built in place.
const TAILROOM_BYTES: usize = 128;

/// Capacity of a director's session table, unless the traffic is steady.
pub const MAX_SESSIONS: u32 = 1_024;

/// The outcome of processing a packet.
pub struct PacketOutcome {
    /// The received IP packet. If the packet had been parked, this field is set only when the packet was then dropped.
    pub original: Option<Vec<u8>>,
    /// Whether the packet had been parked.
    pub was_parked: bool,
    /// The director's record of the session at the time when the director dropped or parked the packet.
    pub record: Option<Box<SessionRecord>>,
    /// The transmitted packet.
    pub packet: Option<Vec<u8>>,
    /// The destination backend, if any.
    pub backend: Option<u32>,
    /// The reason for a drop. If `dropped` and `packet` are both `None`, the packet is parked.
    pub dropped: Option<DropReason>,
}

struct Worker {
    core: Core,
    queue: VecDeque<Vec<u8>>,
    /// The latest ticket that the XDP program issued for a queued frame. A ticket is a number that identifies a frame
    /// passed to the worker. After processing the queue, the worker reports the ticket to the fast lane as done.
    ticket: Option<u32>,
    notices_due_ns: u64,
}

impl Worker {
    /// Reads the fast lane's notices at most once a millisecond, as the daemon does. Between packets, they wait for the
    /// next turn.
    fn collect_notices(&mut self, tables: &ForwardingTables, now_ns: u64, number: u32) {
        if now_ns >= self.notices_due_ns && !self.core.collect_notices(tables, now_ns, number) {
            self.notices_due_ns = now_ns + 1_000_000;
        }
    }
}

/// All workers of a director.
pub struct PacketPath {
    table: Arc<SessionTable>,
    fast_lane: Arc<FastLane>,
    is_fast_lane_enabled: bool,
    workers: Vec<Worker>,
    seed: u64,
    queries: Vec<MissQuery>,
    chunks: Vec<Vec<u8>>,
    /// Whether new connections are refused while the number of half-open sessions is at its limit.
    refuses_when_full: bool,
}

/// Returns a core configuration with the limits of a small director.
fn config(max_sessions: u32, workers: u16, unix_ms_at_zero: u64) -> CoreConfig {
    CoreConfig {
        flow_cache_sessions: max_sessions,
        waiting_packets: 64,
        waiting_flows: 32,
        waiting_packets_per_flow: 8,
        waiting_bytes: 2_304,
        pending_cookies: 4_096,
        unix_ms_at_zero,
        ..CoreConfig::for_workers(max_sessions, workers)
    }
}

impl PacketPath {
    /// Creates workers that share `table`.
    pub fn new(
        table: &Arc<SessionTable>,
        workers: u16,
        seed: u64,
        unix_ms_at_zero: u64,
    ) -> PacketPath {
        let max_sessions = table.stats().capacity;
        let key = [1, 2, 3, 4].map(|n| mix(seed ^ n) as u32);
        let fast_lane =
            Arc::new(FastLane::without_program_for_workers(max_sessions, key, workers.into()));
        let worker = |n: u16| {
            let config = config(max_sessions, workers, unix_ms_at_zero);
            let shared = Arc::new(SharedCounters::default());
            let handle = table.register_worker();
            let seed = mix(seed ^ u64::from(n));
            Worker {
                core: Core::new(table.clone(), handle, config, seed, shared),
                queue: VecDeque::new(),
                ticket: None,
                notices_due_ns: 0,
            }
        };
        PacketPath {
            table: table.clone(),
            fast_lane,
            is_fast_lane_enabled: false,
            workers: (0..workers).map(worker).collect(),
            seed,
            queries: Vec::with_capacity(64),
            chunks: Vec::new(),
            refuses_when_full: false,
        }
    }

    /// If `off` is true, half-open sessions are not evicted to make room for new connections.
    pub fn set_without_eviction(&mut self, off: bool) {
        self.refuses_when_full = off;
    }

    /// Whether the packet opens a new connection for which there is no room.
    fn is_refused(&self, packet: &[u8]) -> bool {
        let full = || {
            let stats = self.table.stats();
            stats.half_open >= stats.max_half_open
        };
        let unknown = || key(packet).is_some_and(|key| self.table.find(&key).session().is_none());
        self.refuses_when_full && frame::is_syn(packet) && full() && unknown()
    }

    /// Enables the fast lane for the session table.
    pub fn enable_fast_lane(&mut self) {
        self.is_fast_lane_enabled = true;
        self.table.flow_entries().set_fast_lane(self.fast_lane.clone());
    }

    /// The fast lane.
    pub fn fast_lane(&self) -> &Arc<FastLane> {
        &self.fast_lane
    }

    /// Receives a frame. The XDP program either forwards the frame or passes it to a worker. Returns false if the
    /// worker's queue is full.
    pub fn receive(
        &mut self,
        now_ms: u64,
        mut frame: Vec<u8>,
        on_outcome: impl FnOnce(PacketOutcome),
    ) -> bool {
        let packet = frame.get(HEADER_LEN..).unwrap_or(&[]);
        if self.is_refused(packet) {
            return false;
        }
        let hash = frame::flow_hash(packet, self.seed);
        let number = hash % self.workers.len() as u64;
        let original = packet.to_vec();
        let ticket = match self.fast_lane.run_model(number as u32, &mut frame, now_ms) {
            XdpOutcome::Forwarded => {
                let (packet, backend) = frame::parse_outgoing(&frame);
                let (original, was_parked) = (Some(original), false);
                on_outcome(PacketOutcome {
                    original,
                    was_parked,
                    record: None,
                    packet,
                    backend,
                    dropped: None,
                });
                return true;
            }
            XdpOutcome::ToWorker(ticket) => ticket,
        };
        let worker = &mut self.workers[number as usize];
        let has_room = worker.queue.len() < QUEUE_FRAMES;
        if has_room {
            worker.queue.push_back(frame);
            worker.ticket = ticket.or(worker.ticket);
        }
        has_room
    }

    /// Lets every worker process its receive queue.
    pub fn process(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        mut on_outcome: impl FnMut(PacketOutcome),
    ) {
        let table = &self.table;
        for (number, worker) in (0..).zip(&mut self.workers) {
            if worker.queue.is_empty() {
                continue;
            }
            worker.collect_notices(tables, now_ns, number);
            let chunks = &mut self.chunks;
            chunks.clear();
            chunks.extend(worker.queue.drain(..));
            let originals: Vec<Vec<u8>> = chunks.iter().map(|f| f[HEADER_LEN..].to_vec()).collect();
            let mut frames: Vec<Frame<'_>> = chunks
                .iter_mut()
                .map(|chunk| {
                    let len = chunk.len();
                    *chunk = [&[0; HEADROOM][..], &chunk[..], &[0; TAILROOM_BYTES][..]].concat();
                    Frame::new(chunk, HEADROOM, len)
                })
                .collect();
            let mut verdicts = vec![Verdict::Parked; frames.len()];
            let incarnation =
                |packet: &Vec<u8>| Some(table.find(&key(packet)?).session()?.incarnation);
            let mut before = Vec::from_iter(originals.iter().map(incarnation)).into_iter();
            worker.core.process(tables, now_ns, &mut frames, &mut verdicts);
            for ((original, frame), verdict) in originals.into_iter().zip(&frames).zip(verdicts) {
                let (mut outcome, known) =
                    (outcome(table, Some(original), frame, verdict), before.next());
                // Report a dropped packet's session only if it existed before the batch. A later packet of the same
                // batch may have opened the session after the drop.
                outcome
                    .record
                    .take_if(|r| outcome.dropped.is_some() && known != Some(Some(r.incarnation)));
                on_outcome(outcome);
            }
            if let Some(ticket) = worker.ticket.take() {
                self.fast_lane.report_done(number, ticket, worker.core.parked() > 0);
            }
        }
    }

    /// Delivers the result of a session query to the worker that asked.
    pub fn answer(
        &mut self,
        worker: usize,
        tables: &ForwardingTables,
        now_ns: u64,
        answer: &Resolution,
        mut on_outcome: impl FnMut(PacketOutcome),
    ) {
        let table = &self.table;
        if let Some(worker) = self.workers.get_mut(worker) {
            let on_frame = &mut |frame: &mut Frame<'_>, verdict| {
                on_outcome(outcome(table, None, frame, verdict))
            };
            worker.core.answer(tables, now_ns, answer, on_frame);
        }
    }

    /// Sends probe packets to the endpoints of an expired session, to check whether the connection still exists.
    pub fn probe(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        probe: &Probe,
        mut on_outcome: impl FnMut(PacketOutcome),
    ) {
        let table = &self.table;
        let workers = self.workers.len().max(1);
        if let Some(worker) = self.workers.get_mut(probe.slot().index() as usize % workers) {
            let on_frame = &mut |frame: &mut Frame<'_>, verdict| {
                on_outcome(generated_outcome(table, frame, verdict))
            };
            worker.core.probe(tables, now_ns, probe, on_frame);
        }
    }

    /// Releases parked packets and collects the queries that are due.
    pub fn turn(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        mut on_outcome: impl FnMut(PacketOutcome),
        mut send_query: impl FnMut(usize, MissQuery),
    ) {
        let table = &self.table;
        for (n, worker) in self.workers.iter_mut().enumerate() {
            worker.collect_notices(tables, now_ns, n as u32);
            let on_frame = &mut |frame: &mut Frame<'_>, verdict| {
                on_outcome(outcome(table, None, frame, verdict))
            };
            worker.core.poll(tables, now_ns, on_frame);
            let on_frame = &mut |frame: &mut Frame<'_>, verdict| {
                on_outcome(generated_outcome(table, frame, verdict))
            };
            worker.core.repeat_syns(tables, now_ns, on_frame);
            worker.core.reset_half_open(tables, now_ns, on_frame);
            worker.core.probe_pending(tables, now_ns, on_frame);
            if worker.core.parked() > 0 {
                worker.core.take_queries(now_ns, &mut self.queries);
                self.queries.drain(..).for_each(|query| send_query(n, query));
            }
        }
    }

    /// Releases the packets that no longer wait for commits, and collects the commits that are due.
    pub fn advance_commits(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        mut on_outcome: impl FnMut(PacketOutcome),
        mut send: impl FnMut(DirectorId, Datagram),
    ) {
        let table = &self.table;
        for worker in &mut self.workers {
            let on_frame = &mut |frame: &mut Frame<'_>, verdict| {
                on_outcome(outcome(table, None, frame, verdict))
            };
            worker.core.advance_commits(tables, now_ns, on_frame, &mut |to, origin, commits| {
                send(to, Datagram::Commits(origin, commits.cloned().collect()));
            });
        }
    }

    /// Number of packets that wait for commits.
    pub fn held(&self) -> u32 {
        self.workers.iter().map(|worker| worker.core.held()).sum()
    }

    /// Number of updates that are queued or unacknowledged.
    pub fn updates(&self) -> u32 {
        self.workers.iter().map(|worker| worker.core.updates()).sum()
    }

    /// Calls `take` for each session that was opened since the last call.
    pub fn drain_opened(&mut self, mut take: impl FnMut(Slot)) {
        for worker in &mut self.workers {
            worker.core.take_young(|slot| {
                take(slot);
                true
            });
        }
    }

    /// Number of parked packets.
    pub fn parked(&self) -> u32 {
        self.workers.iter().map(|worker| worker.core.parked()).sum()
    }

    /// Discards all queued and parked packets, because other directors have taken over their connections.
    pub fn discard(&mut self) {
        for worker in &mut self.workers {
            let bytes: usize = worker.queue.iter().map(Vec::len).sum();
            let frames = worker.queue.drain(..).count();
            worker.core.count_discarded(DropReason::Stale, frames as u64, bytes as u64);
            worker.core.discard_waiting(DropReason::Stale);
        }
    }

    /// The sum of all workers' counters.
    pub fn counters(&self) -> Counters {
        let mut all = Counters::default();
        self.workers.iter().for_each(|worker| all += worker.core.counters());
        all
    }

    /// Sets whether a packet of an unknown UDP flow always causes a query to the other directors.
    pub fn set_udp_ask(&mut self, send_query: bool) {
        self.workers.iter_mut().for_each(|worker| worker.core.set_query_udp(send_query));
    }

    /// Updates the workers' wall clock.
    pub fn set_unix_ms_at_zero(&mut self, unix_ms: u64) {
        self.workers.iter_mut().for_each(|worker| worker.core.set_unix_ms_at_zero(unix_ms));
    }
}

fn outcome(
    table: &SessionTable,
    original: Option<Vec<u8>>,
    frame: &Frame<'_>,
    verdict: Verdict,
) -> PacketOutcome {
    let content = || frame.packet().get(HEADER_LEN..).map(<[u8]>::to_vec);
    let ((packet, backend), dropped) = match verdict {
        Verdict::Transmit => (frame::parse_outgoing(frame.packet()), None),
        Verdict::Drop(reason) => ((None, None), Some(reason)),
        Verdict::Parked => ((None, None), None),
    };
    let was_parked = original.is_none();
    let original = original.or_else(|| dropped.and_then(|_| content()));
    let unsent = original.as_deref().filter(|_| packet.is_none());
    let record = unsent.and_then(key).map(|key| table.find(&key));
    let record = record.and_then(SessionLookup::session).map(Box::new);
    PacketOutcome { original, was_parked, record, packet, backend, dropped }
}

/// The outcome for a packet that the director generates itself, not in response to a received one.
fn generated_outcome(table: &SessionTable, frame: &Frame<'_>, verdict: Verdict) -> PacketOutcome {
    PacketOutcome { was_parked: false, ..outcome(table, None, frame, verdict) }
}

/// The flow of a packet.
pub(super) fn key(packet: &[u8]) -> Option<FlowKey> {
    let (src, dst, protocol) = frame::sockets(packet)?;
    Some(FlowKey::new(Protocol::from_number(protocol)?, src, dst))
}
