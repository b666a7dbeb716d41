//! Connects the packet core to a worker. This module supplies the core with the current forwarding tables, passes its
//! queries on to the node, and delivers the answers to those queries.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use arc_swap::{ArcSwap, Cache};
use crossbeam_queue::ArrayQueue;
use holdfast_schema::protection::CommitLink;

use super::observer::Observer;
use super::{PacketCore, SendPacket};
use crate::capture::TapSlot;
use crate::core::{
    BATCH, Core, CoreConfig, Count, DropReason, Frame, MissQuery, Resolution, SharedCounters,
    Verdict,
};
use crate::hook::Hook;
use crate::inspect::Journal;
use crate::reach::ReachCheck;
use crate::session::{Probe, SessionTable, Slot};
use crate::tables::ForwardingTables;
use crate::xdp::monotonic_ns;

/// Maximum number of answers handled per loop iteration under load, so that packets of known sessions are not delayed.
const ANSWERS_PER_ITERATION: usize = 64;

/// Capacity of a worker's answer queue. It exceeds the number of queries that can be outstanding.
const ANSWER_QUEUE_CAPACITY: usize = 4096;

/// Capacity of a worker's probe queue and of its health check queue. Neither queue ever needs this many entries.
const PROBE_QUEUE_CAPACITY: usize = 1024;

/// How often the offset between the wall clock and the monotonic clock is refreshed.
const CLOCK_INTERVAL_NS: u64 = 1_000_000_000;

/// The interval in which notices accumulate. No packet waits for them.
const NOTICE_INTERVAL_NS: u64 = 1_000_000;

/// Capacities of a worker's outgoing rings of queries and of young sessions.
const QUERY_RING_CAPACITY: usize = 4_096;
const YOUNG_RING_CAPACITY: usize = 16_384;

/// The worker's end of the rings to the node. Pushing to the rings neither allocates nor blocks.
pub(crate) struct Outgoing {
    queries: rtrb::Producer<MissQuery>,
    young: rtrb::Producer<Slot>,
    consumer: Arc<RingConsumer>,
}

/// The thread that consumes the workers' outgoing rings.
#[derive(Debug, Default)]
pub(crate) struct RingConsumer {
    pub(crate) wake: Hook,
    /// Whether the thread polls so rarely that a young session must wake it.
    pub(crate) dormant: AtomicBool,
    /// Whether the workers have opened a session in the last few seconds. Otherwise the next one must wake the thread.
    pub(crate) opens_sessions: AtomicBool,
    /// Commits bypass this thread, because packets wait for them.
    pub(crate) commit_link: OnceLock<Arc<dyn CommitLink>>,
}

/// The node's end of a worker's rings.
pub(crate) struct Incoming {
    pub(crate) queries: rtrb::Consumer<MissQuery>,
    pub(crate) young: rtrb::Consumer<Slot>,
}

pub(crate) fn rings(consumer: Arc<RingConsumer>) -> (Outgoing, Incoming) {
    let (query_producer, queries) = rtrb::RingBuffer::new(QUERY_RING_CAPACITY);
    let (young_producer, young) = rtrb::RingBuffer::new(YOUNG_RING_CAPACITY);
    (
        Outgoing { queries: query_producer, young: young_producer, consumer },
        Incoming { queries, young },
    )
}

/// The state that a worker's forwarder shares with other threads.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) answers: ArrayQueue<Resolution>,
    pub(crate) probes: ArrayQueue<Probe>,
    pub(crate) checks: ArrayQueue<ReachCheck>,
    pub(crate) counters: Arc<SharedCounters>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) tap: Arc<TapSlot>,
    query_udp: AtomicBool,
}

impl Shared {
    pub(crate) fn new() -> Shared {
        Shared {
            answers: ArrayQueue::new(ANSWER_QUEUE_CAPACITY),
            probes: ArrayQueue::new(PROBE_QUEUE_CAPACITY),
            checks: ArrayQueue::new(PROBE_QUEUE_CAPACITY),
            counters: Arc::default(),
            journal: Arc::default(),
            tap: Arc::default(),
            query_udp: AtomicBool::new(false),
        }
    }

    /// Sets whether every datagram of an unknown UDP flow causes a query to the other directors.
    pub(crate) fn set_query_udp(&self, enabled: bool) {
        self.query_udp.store(enabled, Ordering::Relaxed);
    }
}

/// The packet core of one worker.
pub(crate) struct Forwarder {
    core: Core,
    observer: Observer,
    tables: Cache<Arc<ArcSwap<ForwardingTables>>, Arc<ForwardingTables>>,
    shared: Arc<Shared>,
    queries: Vec<MissQuery>,
    outgoing: Outgoing,
    clock_read_ns: u64,
    notices_due_ns: u64,
    /// The number of sessions that the core had opened by the last iteration.
    opened: u64,
    verdict_socket: Option<RawFd>,
}

/// The Unix time, in milliseconds, at which the monotonic clock was 0.
fn unix_ms_at_zero(now_ns: u64) -> u64 {
    // A wall clock before 1970 counts as 0, which only makes new sessions look older than all others.
    let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    (unix.as_millis() as u64).saturating_sub(now_ns / 1_000_000)
}

impl Forwarder {
    pub(crate) fn new(
        sessions: &Arc<SessionTable>,
        tables: Arc<ArcSwap<ForwardingTables>>,
        mut config: CoreConfig,
        shared: Arc<Shared>,
        outgoing: Outgoing,
    ) -> Forwarder {
        let now_ns = monotonic_ns();
        config.unix_ms_at_zero = unix_ms_at_zero(now_ns);
        let queries = Vec::with_capacity(config.waiting_flows as usize);
        // The standard library's keys come from the operating system's random numbers.
        let seed = RandomState::new().build_hasher().finish();
        let handle = sessions.register_worker();
        let mut core = Core::new(sessions.clone(), handle, config, seed, shared.counters.clone());
        core.set_journal(shared.journal.clone());
        Forwarder {
            core,
            observer: Observer::new(sessions.clone(), shared.journal.clone(), shared.tap.clone()),
            tables: Cache::new(tables),
            shared,
            queries,
            outgoing,
            clock_read_ns: now_ns,
            notices_due_ns: 0,
            opened: 0,
            verdict_socket: None,
        }
    }

    /// See [`Core::on_verdicts`].
    pub(crate) fn on_verdicts(&self) -> &Hook {
        self.core.on_verdicts()
    }

    /// Passes the new registrations and queries to the consumer, and wakes it if necessary.
    #[inline]
    fn pass_to_consumer(&mut self, now_ns: u64) {
        let young = &mut self.outgoing.young;
        let mut any_young = false;
        self.core.take_young(|slot| {
            any_young = true;
            young.push(slot).is_ok()
        });
        let consumer = &self.outgoing.consumer;
        let counters = self.core.counters();
        let opened =
            counters.count(Count::SessionsOpenedTcp) + counters.count(Count::SessionsOpenedUdp);
        let has_opened = std::mem::replace(&mut self.opened, opened) != opened;
        if any_young && consumer.dormant.load(Ordering::Relaxed)
            || has_opened && !consumer.opens_sessions.load(Ordering::Relaxed)
        {
            consumer.wake.call();
        }
        if self.core.parked() > 0 {
            self.core.take_queries(now_ns, &mut self.queries);
            // Queries always wake the consumer, because packets are waiting for the answers.
            if !self.queries.is_empty() {
                for query in self.queries.drain(..) {
                    if self.outgoing.queries.push(query).is_err() {
                        self.core.query_refused(now_ns, &query);
                    }
                }
                self.outgoing.consumer.wake.call();
            }
        }
    }

    fn count_unsent(&mut self, unsent: &[u32; DropReason::COUNT]) {
        for (reason, count) in DropReason::ALL.iter().zip(unsent) {
            for _ in 0..*count {
                self.core.count_unsent(*reason);
            }
        }
    }
}

impl PacketCore for Forwarder {
    fn process(&mut self, now_ns: u64, frames: &mut [Frame<'_>], verdicts: &mut [Verdict]) {
        let tables = self.tables.load();
        self.observer.before_batch(frames);
        self.core.process(tables, now_ns, frames, verdicts);
        self.observer.after_batch(tables, now_ns, frames, verdicts);
    }

    fn collect_notices(&mut self, now_ns: u64, worker: u32) -> u64 {
        if now_ns >= self.notices_due_ns
            && !self.core.collect_notices(self.tables.load(), now_ns, worker)
        {
            self.notices_due_ns = now_ns + NOTICE_INTERVAL_NS;
        }
        self.core.handshake_ns()
    }

    fn close_notices(&mut self, now_ns: u64, worker: u32) {
        self.core.close_notices(self.tables.load(), now_ns, worker);
    }

    fn run_pending(&mut self, now_ns: u64, received: usize, send: &mut SendPacket<'_>) {
        self.core.note_received(now_ns, received);
        self.observer.follow_capture(&mut self.core);
        let (tables, observer) = (&**self.tables.load(), &mut self.observer);
        let mut unsent = [0; DropReason::COUNT];
        let parked = self.core.parked() + self.core.held();
        let release = &mut |frame: &mut Frame<'_>, verdict: Verdict| {
            observer.released(tables, now_ns, frame.packet(), verdict);
            if verdict == Verdict::Transmit
                && let Err(reason) = send(frame.packet())
            {
                unsent[reason.index()] += 1;
            }
        };
        // Answers must not delay received packets. If there were no packets, there is time for all answers.
        let max_answers = if received == 0 { ANSWER_QUEUE_CAPACITY } else { ANSWERS_PER_ITERATION };
        for _ in 0..self.shared.answers.len().min(max_answers) {
            let Some(answer) = self.shared.answers.pop() else { break };
            self.core.answer(tables, now_ns, &answer, release);
        }
        // Freed sessions are reclaimed only after each worker has passed a point at which it references no session.
        // Processing a batch is such a point. If there was no batch, the `poll` below provides that point.
        if self.core.parked() > 0 || received == 0 {
            self.core.poll(tables, now_ns, release);
        }
        let link = self.outgoing.consumer.commit_link.get();
        self.verdict_socket = link.and_then(|link| self.core.receive_verdicts(&**link));
        self.core.advance_commits(tables, now_ns, release, &mut |to, origin, commits| {
            link.inspect(|link| link.send(to, origin, commits));
        });
        let probes = self.shared.probes.len().min(BATCH);
        for _ in 0..probes {
            let Some(probe) = self.shared.probes.pop() else { break };
            self.core.probe(tables, now_ns, &probe, release);
        }
        let checks = self.shared.checks.len().min(BATCH);
        for _ in 0..checks {
            let Some(check) = self.shared.checks.pop() else { break };
            self.core.check_reach(tables, now_ns, &check, release);
        }
        // Ignore failures to send these resets and probes. If one is lost, a timer handles the session later.
        let send_once = &mut |frame: &mut Frame<'_>, verdict| {
            observer.released(tables, now_ns, frame.packet(), verdict);
            let _ = send(frame.packet());
        };
        self.core.repeat_syns(tables, now_ns, send_once);
        self.core.reset_half_open(tables, now_ns, send_once);
        self.core.probe_pending(tables, now_ns, send_once);
        // Only parked packets, probes and checks can have been counted as unsent above.
        if parked > 0 || probes > 0 || checks > 0 {
            self.count_unsent(&unsent);
        }
        self.pass_to_consumer(now_ns);
        self.core.set_query_udp(self.shared.query_udp.load(Ordering::Relaxed));
        if now_ns.saturating_sub(self.clock_read_ns) >= CLOCK_INTERVAL_NS {
            self.clock_read_ns = now_ns;
            self.core.set_unix_ms_at_zero(unix_ms_at_zero(now_ns));
        }
    }

    fn has_waiting_packets(&self) -> bool {
        self.core.parked() > 0
    }

    fn awaits_commits(&self) -> bool {
        self.core.held() > 0
    }

    fn verdict_socket(&self) -> Option<RawFd> {
        self.verdict_socket.filter(|_| self.awaits_commits())
    }

    fn suspend(&mut self) -> bool {
        let Shared { answers, probes, checks, .. } = &*self.shared;
        answers.is_empty() && probes.is_empty() && checks.is_empty() && self.core.suspend()
    }

    fn resume(&mut self) {
        self.core.resume();
        self.notices_due_ns = 0;
        self.core.set_query_udp(self.shared.query_udp.load(Ordering::Relaxed));
    }

    fn on_unsent(&mut self, reason: DropReason) {
        self.core.count_unsent(reason);
    }

    fn on_discarded(&mut self, frames: u64, bytes: u64) {
        self.core.count_discarded(DropReason::Stale, frames, bytes);
        // The worker has stalled, so other directors may have taken over this director's traffic. Also discard the
        // parked packets, and the queued answers, which may predate that failover.
        self.core.discard_waiting(DropReason::Stale);
        for _ in 0..self.shared.answers.len() {
            if self.shared.answers.pop().is_none() {
                break;
            }
        }
    }
}
