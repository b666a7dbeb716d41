//! Provides the API through which the daemon starts a director, installs new forwarding tables and answers queries.
//!
//! ```text
//! Director::start(config, tables)   allocates sessions, attaches the programs, starts the workers
//!   on_queries(), take_queries(..) ──▶ query other directors ──▶ answer(worker, answer)
//!   take_young(..)     ──▶ register new sessions with their witnesses
//!   install(tables)                   every worker switches to the new tables between two batches
//! ```

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use holdfast_schema::cluster::{DirectorId, ListenerId};
use holdfast_schema::config::XdpMode;
use holdfast_schema::protection::CommitLink;
use parking_lot::Mutex;

use crate::capture::{Capture, CaptureError};
use crate::core::{CoreConfig, Count, Counters, MissQuery, QueryLimits, Resolution};
use crate::fast_lane::{FastLane, FastLaneCounters};
use crate::hook::Hook;
use crate::inspect::{Filter, Journal};
use crate::reach::ReachCheck;
use crate::session::{Probe, SessionTable, Slot};
use crate::steering::{RequestMaps, SteerCounters, SynMaps};
use crate::tables::ForwardingTables;
use crate::worker::{
    DEFAULT_CHUNKS, Forwarder, Incoming, InterfaceState, Pool, PoolConfig, QueueCounters,
    RingConsumer, Shared, Waker, rings,
};
use crate::xdp::monotonic_ns;

/// The error returned when a director cannot start or cannot install new tables.
pub use crate::xdp::XdpError as DirectorError;

/// Identifies a worker.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct WorkerId(pub u16);

/// The configuration of a director.
pub struct DirectorConfig {
    /// The interface that carries VIP and LIP traffic.
    pub interface: String,
    /// See [`PoolConfig::other_interfaces`].
    pub other_interfaces: Vec<String>,
    /// See [`PoolConfig::loops_back`].
    pub loops_back: bool,
    /// See [`PoolConfig::translates_vips`].
    pub translates_vips: bool,
    /// Number of workers.
    pub workers: u16,
    /// The mode in which to attach the XDP program.
    pub mode: XdpMode,
    /// Maximum number of sessions.
    pub max_sessions: u32,
    /// Maximum number of half-open sessions; by default a quarter of `max_sessions`.
    pub max_half_open: u32,
    /// This director's ID.
    pub own_id: DirectorId,
    /// This director's boot count.
    pub incarnation: u64,
    /// The number of packet buffers (frames) per worker. It must be a power of two.
    pub frames: u32,
    /// The nice value for the worker threads. `None` leaves the nice value unchanged.
    pub worker_nice: Option<i32>,
    /// Each worker's heartbeat cell in the memory shared with the guard. Workers without an entry use a private cell.
    pub heartbeats: Vec<&'static AtomicU64>,
    /// Rate limits for queries to other directors about unknown sessions. Ignored if `core` is set.
    pub query_limits: QueryLimits,
    /// Whether the XDP program forwards established sessions by itself.
    pub fast_lane: bool,
    /// The limits of each worker's packet core. `None` selects the limits from [`CoreConfig::for_workers`].
    pub core: Option<CoreConfig>,
    /// A previous process's [`Director::link`]. Its program keeps forwarding
    /// until this director's program replaces it.
    pub previous_link: Option<OwnedFd>,
    /// An existing session table, for callers that need the table before the director starts. `None` creates a new one.
    pub sessions: Option<Arc<SessionTable>>,
}

impl DirectorConfig {
    /// Creates a configuration with one worker on `interface`, a million sessions, and defaults for everything else.
    pub fn new(
        interface: impl Into<String>,
        own_id: DirectorId,
        incarnation: u64,
    ) -> DirectorConfig {
        DirectorConfig {
            interface: interface.into(),
            other_interfaces: Vec::new(),
            loops_back: false,
            translates_vips: false,
            workers: 1,
            mode: XdpMode::Auto,
            max_sessions: 1 << 20,
            max_half_open: 1 << 18,
            own_id,
            incarnation,
            frames: DEFAULT_CHUNKS,
            worker_nice: None,
            heartbeats: Vec::new(),
            query_limits: QueryLimits::default(),
            fast_lane: true,
            core: None,
            previous_link: None,
            sessions: None,
        }
    }

    /// Sets the session limit, and sets the half-open limit to a quarter of it.
    #[must_use]
    pub fn with_max_sessions(mut self, max_sessions: u32) -> DirectorConfig {
        self.max_sessions = max_sessions;
        self.max_half_open = (max_sessions / 4).max(1);
        self
    }
}

/// A snapshot of all counters of a director.
#[derive(Clone, Debug, Default)]
pub struct CounterSnapshot {
    /// Packet counters, summed over all workers and the fast lane.
    pub packets: Counters,
    /// The packet core's counters, per worker.
    pub by_worker: Vec<Counters>,
    /// The ring and socket counters of each worker, including those that the kernel keeps.
    pub queues: Vec<QueueCounters>,
    /// The XDP program's counters.
    pub steer: SteerCounters,
    /// Traffic that the fast lane forwarded.
    pub fast_lane: FastLaneCounters,
    /// The number of answers to queries that were dropped because a worker's answer queue was full.
    pub answers_refused: u64,
    /// The number of probes that were dropped because a worker's probe queue was full.
    pub probes_refused: u64,
}

/// A running director. Dropping this value stops the director.
pub struct Director {
    fast_lane: Arc<FastLane>,
    syns: Arc<Mutex<SynMaps>>,
    requests: Arc<Mutex<RequestMaps>>,
    /// The filter of the running capture.
    captured: Mutex<Weak<Filter>>,
    pool: Pool,
    tables: Arc<ArcSwap<ForwardingTables>>,
    sessions: Arc<SessionTable>,
    workers: Vec<(Arc<Shared>, Waker)>,
    /// The receiving ends of the ring buffers through which each worker hands over queries and young sessions.
    incoming: Mutex<Vec<Incoming>>,
    consumer: Arc<RingConsumer>,
    answers_refused: AtomicU64,
    probes_refused: AtomicU64,
}

impl std::fmt::Debug for Director {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Director")
            .field("pool", &self.pool)
            .field("revision", &self.tables().revision)
            .finish_non_exhaustive()
    }
}

impl Director {
    /// Allocates the session table, loads and attaches the XDP program, and starts the workers. All of this happens in
    /// the network namespace of the calling thread. If a step fails, the earlier steps are undone.
    pub fn start(
        config: DirectorConfig,
        tables: Arc<ForwardingTables>,
    ) -> Result<Director, DirectorError> {
        let sessions = config.sessions.unwrap_or_else(|| {
            Arc::new(SessionTable::new(
                config.max_sessions,
                config.max_half_open,
                config.own_id,
                config.incarnation,
            ))
        });
        let ended = sessions.removal().configure(tables.configured());
        log_ended_sessions(ended, tables.revision);
        let pool_config = PoolConfig {
            interface: config.interface,
            other_interfaces: config.other_interfaces,
            tcx: true,
            loops_back: config.loops_back,
            translates_vips: config.translates_vips,
            direct: tables.direct.clone(),
            workers: config.workers,
            mode: config.mode,
            chunks: config.frames,
            nice: config.worker_nice,
            fast_lane_sessions: config.max_sessions,
            heartbeats: config.heartbeats,
        };
        let core = match config.core {
            Some(core) => core,
            None => CoreConfig {
                // The waiting room holds packets until their query is answered. Any received frame must fit in it.
                waiting_bytes: pool_config.frame_layout().frame_bytes,
                ..CoreConfig::for_workers(config.max_sessions, config.workers)
                    .with_query_limits(&config.query_limits, config.workers)
            },
        };
        let vips = tables.vips();
        let lips = tables.lips();
        let initial_tables = tables.clone();
        let tables = Arc::new(ArcSwap::new(tables));
        let mut workers = Vec::new();
        let mut incoming = Vec::new();
        let consumer = Arc::new(RingConsumer::default());
        let pool = Pool::start_replacing(
            config.previous_link,
            &pool_config,
            vips,
            lips,
            |_queue, waker| {
                let shared = Arc::new(Shared::new());
                let (outgoing, receiver) = rings(consumer.clone());
                incoming.push(receiver);
                let forwarder = Forwarder::new(
                    &sessions,
                    tables.clone(),
                    core.clone(),
                    shared.clone(),
                    outgoing,
                );
                for hook in [&shared.tap.wake, &sessions.hooks.reset, forwarder.on_verdicts()] {
                    let waker = waker.clone();
                    hook.set(move || waker.wake());
                }
                workers.push((shared, waker));
                forwarder
            },
        )?;
        pool.set_sources(initial_tables.dnat_sources())?;
        let fast_lane = pool.fast_lane();
        fast_lane.prepare(&initial_tables);
        fast_lane.activate(&initial_tables);
        sessions.flow_entries().set_fast_lane(fast_lane.clone());
        if !config.fast_lane {
            fast_lane.close("it is disabled in the node file");
        }
        // The workers enforce the lists from their first packet, so a long list need not delay their start.
        if let Err(error) = pool.set_access(initial_tables.access()) {
            tracing::warn!(%error, "cannot write all access lists to the XDP program");
        }
        let director = Director {
            fast_lane,
            syns: pool.syns(),
            requests: pool.requests(),
            captured: Mutex::default(),
            pool,
            tables,
            sessions,
            workers,
            incoming: Mutex::new(incoming),
            consumer,
            answers_refused: AtomicU64::new(0),
            probes_refused: AtomicU64::new(0),
        };
        director.update_requests();
        Ok(director)
    }

    /// Installs new tables. First each worker switches to them, between two batches of packets. Then the session table
    /// ends the sessions of removed listeners and backends, and removes outdated flow entries. The XDP program is updated
    /// last, so that it never steers a packet to a worker whose tables lack the packet's address.
    ///
    /// After an error the workers have the new tables, but the XDP program may lack new addresses or access lists.
    pub fn install(&self, tables: Arc<ForwardingTables>) -> Result<(), DirectorError> {
        let vips = tables.vips();
        let lips = tables.lips();
        self.fast_lane.prepare(&tables);
        self.tables.store(tables.clone());
        self.fast_lane.activate(&tables);
        self.update_syn_maps();
        self.update_requests();
        log_ended_sessions(self.sessions.removal().configure(tables.configured()), tables.revision);
        self.sessions.flow_entries().revalidate(&tables);
        self.pool.set_direct(&tables.direct)?;
        self.pool.set_addresses(vips, lips)?;
        self.pool.set_sources(tables.dnat_sources())?;
        self.pool.set_access(tables.access())?;
        self.update_requests();
        Ok(())
    }

    /// The current forwarding tables.
    pub fn tables(&self) -> Arc<ForwardingTables> {
        self.tables.load_full()
    }

    /// The session table.
    pub fn sessions(&self) -> &Arc<SessionTable> {
        &self.sessions
    }

    /// The hook that is called when a worker has queued a query. In [dormant](Director::set_dormant) mode, the hook is
    /// also called when a worker has queued a young session. Otherwise the daemon must poll often for young sessions.
    /// If a worker's ring of young sessions overflows, a counter records each session that did not fit.
    pub fn on_queries(&self) -> &Hook {
        &self.consumer.wake
    }

    /// If `dormant` is true, workers also call the hook [`Director::on_queries`] when they queue a young session. After
    /// enabling this, poll once more before a long wait, because a worker may just have queued a session.
    pub fn set_dormant(&self, dormant: bool) {
        self.consumer.dormant.store(dormant, Ordering::Relaxed);
    }

    /// Whether the workers have opened a session in the last few seconds. While this is false, the next session makes
    /// its worker call the hook [`Director::on_queries`].
    pub fn opens_sessions(&self) -> bool {
        self.consumer.opens_sessions.load(Ordering::Acquire)
    }

    /// Sets the result of [`Director::opens_sessions`], and returns whether it has changed.
    pub fn set_opens_sessions(&self, opens: bool) -> bool {
        self.consumer.opens_sessions.swap(opens, Ordering::AcqRel) != opens
    }

    /// Sets the link through which the workers send their commits, unless it is set already.
    pub fn set_commit_link(&self, link: Arc<dyn CommitLink>) {
        let _ = self.consumer.commit_link.set(link);
    }

    /// Takes up to `max` queries from the workers, and returns whether there may be more. If a query did not fit in a
    /// worker's ring, the worker repeats the query later.
    pub fn take_queries(&self, max: usize, take: impl FnMut(WorkerId, MissQuery)) -> bool {
        self.take(max, |from| &mut from.queries, take)
    }

    /// Takes up to `max` young sessions that must be registered with their witnesses, and returns whether there may be
    /// more.
    pub fn take_young(&self, max: usize, mut take: impl FnMut(Slot)) -> bool {
        self.take(max, |from| &mut from.young, |_, slot| take(slot))
    }

    /// Takes an equal share of items from each worker's `ring`.
    fn take<T>(
        &self,
        max: usize,
        ring: fn(&mut Incoming) -> &mut rtrb::Consumer<T>,
        mut take: impl FnMut(WorkerId, T),
    ) -> bool {
        let mut incoming = self.incoming.lock();
        let share = max.div_ceil(incoming.len().max(1));
        let mut more = false;
        for (worker, from) in (0..).zip(incoming.iter_mut()) {
            let mut left = share;
            while left > 0
                && let Ok(item) = ring(from).pop()
            {
                take(WorkerId(worker), item);
                left -= 1;
            }
            more |= left == 0;
        }
        more
    }

    /// Delivers the answer to a worker's query. If the worker's queue is full or the worker does not exist, drops the
    /// answer, counts the drop and returns false. Never blocks.
    pub fn answer(&self, worker: WorkerId, answer: impl Into<Resolution>) -> bool {
        let accepted = match self.workers.get(usize::from(worker.0)) {
            Some((shared, waker)) => {
                let pushed = shared.answers.push(answer.into()).is_ok();
                waker.wake();
                pushed
            }
            None => false,
        };
        if !accepted {
            self.answers_refused.fetch_add(1, Ordering::Relaxed);
        }
        accepted
    }

    /// Asks a worker to probe the endpoints of an expired session. If the worker's queue is full, drops the request,
    /// counts the drop and returns false. The sweep then asks again. Never blocks.
    pub fn probe(&self, probe: Probe) -> bool {
        let worker = probe.slot().index() as usize % self.workers.len().max(1);
        let Some((shared, waker)) = self.workers.get(worker) else { return false };
        let accepted = shared.probes.push(probe).is_ok();
        waker.wake();
        if !accepted {
            self.probes_refused.fetch_add(1, Ordering::Relaxed);
        }
        accepted
    }

    /// Asks a worker to send a health check to a backend over the path that client packets take.
    /// The result appears in [`SessionTable::reach`]. Returns false if the worker's queue is full. Never blocks.
    pub fn check_reach(&self, check: ReachCheck) -> bool {
        let worker = usize::from(check.local_port()) % self.workers.len().max(1);
        let Some((shared, waker)) = self.workers.get(worker) else { return false };
        let accepted = shared.checks.push(check).is_ok();
        waker.wake();
        accepted
    }

    /// Starts a capture, which ends when the result is dropped. Blocks until the workers capture and the matching
    /// sessions have left the fast lane.
    pub fn capture(&self, filter: &Filter, snap_length: usize) -> Result<Capture, CaptureError> {
        let slots = self.workers.iter().map(|(shared, _)| shared.tap.clone()).collect();
        let capture = Capture::start(slots, filter, snap_length, &self.sessions, &self.tables())?;
        *self.captured.lock() = capture.running_filter();
        self.update_requests();
        Ok(capture)
    }

    /// Each worker's record of recent drops and new sessions.
    pub fn journals(&self) -> impl Iterator<Item = &Journal> {
        self.workers.iter().map(|(shared, _)| &*shared.journal)
    }

    /// Calls [`Pool::supervise`], and advances the session table's clock, which also renews the fast lane's lease.
    pub fn supervise(&self, now_ns: u64) {
        self.pool.supervise(now_ns);
        self.sessions.tick(now_ns / 1_000_000);
    }

    /// Decides which listeners are under a SYN flood. Call this every second, when a flood begins, and when the tables or
    /// the keys of SYN cookies have changed.
    pub fn review_floods(&self, now_ms: u64) {
        self.syns.lock().report_counts();
        let mut received = 0;
        let mut unread = self.fast_lane.unread();
        for counters in self.workers.iter().map(|(shared, _)| shared.counters.read()) {
            received += counters.count(Count::ReceivedPackets);
            unread.waiting += counters.parked();
        }
        for listener in self.tables.load().listeners() {
            listener.flood.review_with(now_ms, received, unread);
        }
        self.update_syn_maps();
        self.update_requests();
    }

    /// Sets whether the routers send packets for this director's LIPs to other directors. UDP requests then get
    /// sessions, with which any director can forward their replies.
    pub fn set_lips_bypassed(&self, is_bypassed: bool) {
        self.requests.lock().is_bypassed = is_bypassed;
        self.update_requests();
    }

    fn update_requests(&self) {
        let mut requests = self.requests.lock();
        let now_ms = monotonic_ns() / 1_000_000;
        let filter = self.captured.lock().upgrade();
        let is_captured = |id| filter.as_ref().is_some_and(|f| f.may_match_datagrams(id));
        let slots = self.sessions.counters().slots();
        if let Err(error) = requests.update(self.tables(), slots, is_captured, now_ms) {
            tracing::warn!(%error, "cannot update the BPF program, so all UDP requests get sessions");
        }
    }

    fn update_syn_maps(&self) {
        // Read the tables only after taking the lock, so that a concurrent call cannot overwrite the maps with older
        // tables.
        let mut syns = self.syns.lock();
        let keys = self.sessions.cookie_keys.issuing();
        if let Err(error) = syns.update(self.tables(), keys, self.sessions.counters().slots()) {
            tracing::warn!(%error, "cannot update the XDP program, so the workers handle all SYNs");
        }
    }

    /// Call this when an interface has changed. The XDP program ignores frames for a new MAC address until then.
    pub fn check_interfaces(&self) {
        self.pool.check_interfaces();
    }

    /// Discards the frames in the receive rings. Workers do so themselves when they notice that the process was paused
    /// for a long time. This method is for a caller that detects a pause that the workers missed.
    pub fn discard_rings(&self) {
        self.pool.discard_rings();
    }

    /// Sets whether every datagram of an unknown UDP flow causes a query to the other directors. The daemon enables
    /// these queries for a while after the cluster's membership or its route announcements change.
    pub fn set_query_udp(&self, enabled: bool) {
        self.workers.iter().for_each(|(shared, _)| shared.set_query_udp(enabled));
    }

    /// Returns the packet counters, summed over all workers and the fast lane. Cheap: it makes no system call.
    pub fn packets(&self) -> Counters {
        let mut packets = Counters::default();
        self.workers.iter().for_each(|(shared, _)| packets += &shared.counters.read());
        packets.add_fast_lane(&self.fast_lane.forwarded(), self.fast_lane.answered_syns());
        packets
    }

    /// Returns the fast lane's traffic counters and, if the fast lane has been switched off, the reason.
    pub fn fast_lane(&self) -> (FastLaneCounters, Option<&'static str>) {
        (self.fast_lane.forwarded(), self.fast_lane.closed_reason())
    }

    /// Returns one packet core counter, summed over all workers. Intended for frequent polling.
    pub fn count(&self, count: Count) -> u64 {
        self.workers.iter().map(|(shared, _)| shared.counters.count(count)).sum()
    }

    /// Returns a snapshot of all counters.
    pub fn counters(&self) -> Result<CounterSnapshot, DirectorError> {
        let pool = self.pool.counters()?;
        let by_worker: Vec<Counters> =
            self.workers.iter().map(|(shared, _)| shared.counters.read()).collect();
        let mut packets = Counters::default();
        for worker in by_worker.iter() {
            packets += worker;
        }
        let fast_lane = self.fast_lane.forwarded();
        packets.add_fast_lane(&fast_lane, self.fast_lane.answered_syns());
        Ok(CounterSnapshot {
            packets,
            by_worker,
            queues: pool.queues,
            steer: pool.steer,
            fast_lane,
            answers_refused: self.answers_refused.load(Ordering::Relaxed),
            probes_refused: self.probes_refused.load(Ordering::Relaxed),
        })
    }

    /// Returns the number of packets that the XDP program and the workers have dropped, for each listener with an
    /// `allow` or `deny` list.
    pub fn denied_packets(&self) -> Result<BTreeMap<ListenerId, u64>, DirectorError> {
        let mut denied = self.pool.denied_packets()?;
        for (listener, packets) in self.tables().access().dropped_by_workers() {
            *denied.entry(listener).or_default() += packets;
        }
        Ok(denied)
    }

    /// Duplicates the descriptor that keeps the programs attached. If another process holds the
    /// descriptor when this process exits, the fast lane keeps forwarding for the time set by `set_fast_lane_lease`.
    pub fn link(&self) -> Option<OwnedFd> {
        self.pool.link()
    }

    /// Sets how long the fast lane keeps forwarding after the workers stop. `None` selects the default, which is the
    /// longest time that the guard may need to withdraw the routes.
    pub fn set_fast_lane_lease(&self, lease: Option<Duration>) {
        self.fast_lane.set_lease(lease);
    }

    /// The state of each data interface.
    pub fn interfaces(&self) -> Arc<Vec<InterfaceState>> {
        self.pool.interfaces()
    }

    /// Returns the reason why a worker exited unexpectedly, if any worker did. Such a worker sends no more heartbeats.
    pub fn failure(&self) -> Option<String> {
        self.pool.failure()
    }

    /// The hook that is called when the director fails. [`Director::failure`] then returns the reason.
    pub fn on_failure(&self) -> &Hook {
        self.pool.on_failure()
    }

    /// Stops the workers and detaches the programs.
    pub fn stop(&self) {
        self.pool.stop();
    }

    /// See [`Pool::hand_over`].
    pub fn hand_over(&self) {
        self.pool.hand_over();
    }
}

/// Logs the sessions that a configuration change ended, so that operators can trace the broken connections.
fn log_ended_sessions(sessions: usize, revision: u64) {
    if sessions > 0 {
        tracing::warn!(sessions, revision, "closed the sessions of a removed listener or backend");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn director_is_send_and_sync() {
        fn shared<T: Send + Sync>() {}
        shared::<Director>();
        shared::<DirectorConfig>();
    }

    #[test]
    fn half_open_limit_defaults_to_quarter_of_max_sessions() {
        let config = DirectorConfig::new("eth0", DirectorId(1), 1);
        assert_eq!(config.max_half_open * 4, config.max_sessions);
        let small = config.with_max_sessions(2);
        assert_eq!((small.max_sessions, small.max_half_open), (2, 1));
    }
}
