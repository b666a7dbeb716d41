//! The packet core decides what happens to each packet. It does no I/O, reads no clock and never blocks.
//!
//! Each worker has one [`Core`]. It takes frames and the current time, and returns rewritten frames and verdicts.
//! Queries for other directors come out of [`Core::take_queries`], and their answers go into [`Core::answer`]. After
//! startup, the packet path neither allocates nor panics. A batch is processed in four steps:
//!
//! 1. Packets of sessions in the fast lane are forwarded using their flow entries, if they need no further processing.
//! 2. Every other frame is parsed (`packet`). Malformed frames are dropped, echo requests are answered, and the rest
//!    yield a flow key.
//! 3. All keys are looked up together in the worker's own flow cache (L1), and those not found there in the session
//!    index that all workers share (L2).
//! 4. Packets of known sessions are admitted, rewritten (`crate::rewrite`) and tracked (`forwarding`). The first packet of a
//!    flow opens a session (`admission`), and waits for its copy (`commit`).
//!    Any other packet waits while the other directors are queried for its session
//!    (`recovery`).
//!
//! Later fragments use the session of their first fragment. Packets that exceed the next hop's MTU are fragmented if
//! their DF flag is clear.
//!
//! Every packet is counted once ([`counters`]): as forwarded, answered, dropped for one
//! [`DropReason`], or waiting.
#![forbid(unsafe_code)]

mod access;
mod admission;
mod commit;
mod config;
mod cookies;
pub mod counters;
mod forwarding;
mod hop_cache;
mod packet;
mod probes;
mod recovery;

use std::ops::ControlFlow;
use std::sync::Arc;

use ahash::RandomState;
use holdfast_schema::flow::{Addr, FlowKey};
use holdfast_schema::session::SessionFlags;

pub use crate::drop_reason::DropReason;
pub use crate::rewrite::tunnel::overhead as tunnel_bytes;
pub use admission::prediction::{Forecast, Inquiry};
pub use commit::SendCommits;
pub use config::{CoreConfig, QueryLimits};
pub use counters::{Count, Counters, SharedCounters};
pub use packet::frame::{Frame, HEADROOM, Verdict};
pub use probes::delivery_probe::DELIVERY_PROBE_MAGIC;
pub use recovery::kinds::{Audience, MissKind, Priority, Proof, Row, Silence};
pub use recovery::miss::{ClaimResult, MissAnswer, MissQuery, Resolution};
pub use recovery::tuning;

use crate::counter_slots::Path;
use crate::counter_slots::traffic::Traffic;
use crate::fast_lane::Notice;
use crate::rate_limit::{PrefixBudget, Rate, TokenBucket};
use crate::session::{FlowCache, Lookup, SessionTable, Side, Slot, WorkerHandle};
use crate::tables::{ForwardingTables, SynCopy};
use commit::Committer;
use cookies::{CookieOutcome, PendingCookies};
use hop_cache::HopCache;
use packet::packet_meta::{Class, Meta};
use recovery::denials::DenialCache;
use recovery::limiter::Limiter;
use recovery::waiting_release::Outcome;
use recovery::waiting_room::{Flow, WaitingRoom};

/// The maximum number of frames that are looked up together.
pub const BATCH: usize = 64;

/// The maximum number of young sessions that wait for [`Core::take_young`].
const MAX_PENDING_YOUNG: usize = 4_096;

/// A callback for packets that leave the waiting room. The callback borrows the frame and receives the frame's verdict
/// ([`Verdict::Transmit`] or [`Verdict::Drop`]).
pub type Release<'r> = dyn FnMut(&mut Frame<'_>, Verdict) + 'r;

/// The forwarding tables and the time of the current batch. If the packet was released from the waiting room, the
/// context also holds the result of its wait.
#[derive(Clone, Copy)]
struct BatchContext<'t> {
    tables: &'t ForwardingTables,
    now_ns: u64,
    now_ms: u64,
    /// If the packet was held in the waiting room, the entry of its flow there.
    waited: Option<&'t Flow>,
    outcome: Option<Outcome>,
    /// The result of claiming the packet's SYN cookie.
    claim: Option<CookieOutcome>,
}

/// The data that the steps of a batch pass to each other. The vectors are reused to avoid allocation.
#[derive(Default)]
struct Batch {
    keys: Vec<FlowKey>,
    metas: Vec<(usize, Meta)>,
    found: Vec<Option<(Slot, Side)>>,
}

/// The packet core of one worker.
pub struct Core {
    table: Arc<SessionTable>,
    worker: WorkerHandle,
    cache: FlowCache,
    config: CoreConfig,
    query_udp: bool,
    /// The `settings_version` of the forwarding tables during the latest batch of packets.
    settings_version: Option<u64>,
    /// Until this time, in milliseconds, a SYN may repeat one that was placed under an earlier configuration.
    reconfigured_until_ms: u64,
    /// The membership during the latest batch, and the time from which only its witnesses matter.
    membership_epoch: Option<u64>,
    witnesses_settled_ms: u64,
    /// Whether the cluster had no other director during the latest batch.
    is_sole_director: bool,
    /// The time at which the current backlog in the receive rings began, or `None` if there is no backlog.
    backlog_since_ns: Option<u64>,
    batch: Batch,
    room: WaitingRoom,
    commits: Committer,
    pending: PendingCookies,
    young: Vec<Slot>,
    /// The buffer of [`Core::collect_notices`], and the ring at which its next call begins.
    notices: Vec<Notice>,
    next_ring: usize,
    handshake_ns: u64,
    /// The SYNs that wait for [`Core::repeat_syns`].
    repeats: Vec<(Slot, SynCopy)>,
    denials: DenialCache,
    /// The flows whose session exists at most on an unreachable director.
    unreachable: DenialCache,
    limiter: Limiter,
    /// Limits how many SYN cookies are verified for flow keys that already have an open session.
    guess_budget: PrefixBudget,
    /// Limits ICMP packet-too-big errors. Path MTU discovery depends on them, so they have their own budget, which
    /// neither other ICMP errors nor a single prefix can use up.
    too_big_budget: PrefixBudget,
    icmp_rate: Rate,
    icmp_bucket: TokenBucket,
    /// Counts session replacements. A change invalidates the lookups already made for the current batch.
    replaced: u64,
    next_lip: usize,
    hops: HopCache,
    counters: Counters,
    /// The packet counts for each listener and backend, without the packets of established sessions.
    traffic: Arc<Traffic>,
    /// The same counts for the packets of established sessions.
    established_traffic: Arc<Traffic>,
    shared: Arc<SharedCounters>,
    inspection: admission::inspection::Inspection,
}

impl Core {
    /// Creates a core for `table`, and allocates all the memory that the core will need. Through `worker`, the thread
    /// reports when it no longer reads any session, so that the table can reuse session memory. `seed` must be random
    /// in production, because clients choose the hashed keys. The counters are published to `shared`.
    pub fn new(
        table: Arc<SessionTable>,
        worker: WorkerHandle,
        config: CoreConfig,
        seed: u64,
        shared: Arc<SharedCounters>,
    ) -> Core {
        let hasher = |n: u64| RandomState::with_seeds(seed, seed.rotate_left(17), !seed, n);
        let query_rate = Rate::new(config.queries_per_second, config.query_burst);
        let icmp_rate = Rate::new(config.icmp_errors_per_second, config.icmp_error_burst);
        let too_big_rate = Rate::new(config.too_big_per_second, config.too_big_burst);
        Core {
            cache: FlowCache::new(config.flow_cache_sessions, seed),
            query_udp: false,
            settings_version: None,
            reconfigured_until_ms: 0,
            membership_epoch: None,
            witnesses_settled_ms: 0,
            is_sole_director: false,
            backlog_since_ns: None,
            batch: Batch {
                keys: Vec::with_capacity(BATCH),
                metas: Vec::with_capacity(BATCH),
                found: vec![None; BATCH],
            },
            room: WaitingRoom::new(&config, hasher(1)),
            commits: Committer::new(&table, &config),
            pending: PendingCookies::new(config.pending_cookies as usize, hasher(9)),
            young: Vec::with_capacity(MAX_PENDING_YOUNG),
            notices: Vec::with_capacity(forwarding::notices::MAX_NOTICES),
            next_ring: 0,
            handshake_ns: 0,
            repeats: Vec::with_capacity(admission::time_wait::MAX_REPEATS),
            denials: DenialCache::new(hasher(2)),
            unreachable: DenialCache::new(hasher(2)),
            limiter: Limiter::new(&config, hasher(3)),
            guess_budget: PrefixBudget::new(query_rate, Rate::new(100, 1_000), hasher(6)),
            too_big_budget: PrefixBudget::new(too_big_rate, icmp_rate, hasher(5)),
            icmp_rate,
            icmp_bucket: TokenBucket::default(),
            replaced: 0,
            next_lip: 0,
            inspection: Default::default(),
            hops: HopCache::new(),
            counters: Counters::default(),
            traffic: table.counter_slots().register_worker(None),
            established_traffic: table.counter_slots().register_worker(Some(Path::Worker)),
            table,
            worker,
            config,
            shared,
        }
    }

    /// Processes and rewrites a batch of frames. `verdicts` must be as long as `frames`. `now_ns` is the current time
    /// of CLOCK_MONOTONIC. Afterwards, keep calling [`Core::poll`] for as long as packets are in the waiting room.
    pub fn process(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        frames: &mut [Frame<'_>],
        verdicts: &mut [Verdict],
    ) {
        debug_assert_eq!(frames.len(), verdicts.len());
        let ctx = self.begin_batch(tables, now_ns);
        for (frames, verdicts) in frames.chunks_mut(BATCH).zip(verdicts.chunks_mut(BATCH)) {
            self.process_batch(&ctx, frames, verdicts);
        }
        self.end_batch();
    }

    fn begin_batch<'t>(&mut self, tables: &'t ForwardingTables, now_ns: u64) -> BatchContext<'t> {
        self.hops.invalidate();
        let now_ms = now_ns / 1_000_000;
        self.table.tick(now_ms);
        self.commits.follow_plan(&self.table, now_ns);
        let version = tables.settings_version;
        if self.settings_version.replace(version).is_some_and(|last| last != version) {
            self.reconfigured_until_ms =
                now_ms + u64::from(holdfast_schema::session::HALF_OPEN_LINGER_MS);
        }
        self.follow_membership(tables, now_ms);
        BatchContext { tables, now_ns, now_ms, waited: None, outcome: None, claim: None }
    }

    #[inline]
    fn follow_membership(&mut self, tables: &ForwardingTables, now_ms: u64) {
        if self.membership_epoch.replace(tables.membership_epoch) != Some(tables.membership_epoch) {
            self.witnesses_settled_ms = now_ms + holdfast_schema::witness::TRANSITION_MS;
        }
        self.is_sole_director = tables.directors() == 1;
    }

    fn process_batch(
        &mut self,
        ctx: &BatchContext<'_>,
        frames: &mut [Frame<'_>],
        verdicts: &mut [Verdict],
    ) {
        // The batch is temporarily moved out of `self`. The empty placeholder does not allocate.
        let mut batch = std::mem::take(&mut self.batch);
        batch.keys.clear();
        batch.metas.clear();
        let (mut bytes, mut fragments) = (0, 0u64);
        let fast_mask = self.forward_by_flow_entries(ctx, frames);
        for (index, (frame, verdict)) in frames.iter_mut().zip(verdicts.iter_mut()).enumerate() {
            bytes += frame.len() as u64;
            if fast_mask >> index & 1 != 0 {
                *verdict = Verdict::Transmit;
                continue;
            }
            *verdict = match packet::packet_meta::classify(frame.packet()) {
                Ok(Class::Flow(key, meta)) => {
                    batch.keys.push(key);
                    batch.metas.push((index, meta));
                    continue;
                }
                Ok(Class::Echo(src, dst)) if probes::delivery_probe::is_probe(frame.packet()) => {
                    self.answer_delivery_probe(ctx, frame, &src, &dst)
                }
                Ok(Class::Echo(src, dst)) => self.answer_echo(ctx, frame, &src, &dst),
                Ok(Class::TunnelError) => self.handle_tunnel_error(ctx, frame),
                Ok(Class::Fragment) => {
                    fragments |= 1 << index;
                    continue;
                }
                Err(reason) => self.drop(reason),
            };
        }
        self.counters.add(Count::ReceivedPackets, frames.len().min(verdicts.len()) as u64);
        self.counters.add(Count::ReceivedBytes, bytes);
        if !ctx.tables.access().is_empty() {
            self.filter_batch(ctx, &mut batch, verdicts);
        }
        if let Some(found) = batch.found.get_mut(..batch.keys.len()) {
            self.cache.lookup_batch(&self.table, &batch.keys, found);
        }
        let flows = batch.keys.iter().zip(&batch.metas).zip(&batch.found);
        let replaced = self.replaced;
        for ((key, (index, meta)), found) in flows {
            // An earlier packet of this batch may have replaced the session that was found.
            let stale = self.replaced != replaced;
            let found = if stale { &None } else { found };
            if let (Some(frame), Some(verdict)) = (frames.get_mut(*index), verdicts.get_mut(*index))
            {
                *verdict = self.process_flow(ctx, frame, key, meta, *found);
            }
        }
        // Fragments are processed last, so that a reset earlier in the batch has already taken effect on their session.
        while fragments != 0 {
            let index = fragments.trailing_zeros() as usize;
            fragments &= fragments - 1;
            if let (Some(frame), Some(verdict)) = (frames.get_mut(index), verdicts.get_mut(index)) {
                *verdict = self.process_fragment(ctx, frame);
            }
        }
        self.batch = batch;
    }

    fn end_batch(&mut self) {
        self.worker.quiescent();
        self.counters.set_parked((self.parked() + self.held()).into());
        self.shared.publish(&self.counters);
    }

    /// Processes a packet of a flow, or an ICMP error about it.
    #[inline]
    fn process_flow(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        cached: Option<(Slot, Side)>,
    ) -> Verdict {
        // Queue behind the flow's waiting packets to preserve order. A SYN starts a new connection and need not wait.
        if self.room.len() > 0 && ctx.waited.is_none() && !meta.opens() && self.room.contains(key) {
            match self.defer(ctx, frame.packet(), key) {
                Ok(()) => return Verdict::Parked,
                // The packet could not be queued. If this director has a session or a record for the flow, process the
                // packet out of order rather than drop it.
                Err(_)
                    if self.room.get(key).is_some_and(|flow| {
                        flow.query.known.is_some() || self.has_session_arrived(flow)
                    }) => {}
                Err(reason) => return self.drop(reason),
            }
        }
        let found = match cached {
            Some(found) => found,
            None => {
                self.counters.add(Count::SharedLookups, 1);
                match self.table.lookup(key) {
                    Lookup::Found(slot, side) => {
                        self.cache.insert(key, slot, side);
                        (slot, side)
                    }
                    Lookup::Absent => return self.process_unknown(ctx, frame, key, meta),
                    Lookup::Contended => {
                        self.counters.add(Count::ContendedLookups, 1);
                        return self.park(ctx, frame, key);
                    }
                }
            }
        };
        if self.table.take_from_fast_lane(found.0) {
            // This packet may end the session before its notices are read.
            self.report_events(ctx, Notice { slot: found.0.index(), offer: (0, 0) });
        }
        let (flags, may_be_stale) =
            (self.table.session(found.0).flags(), self.may_be_stale(ctx.now_ms, found));
        if found.1 == Side::Client && meta.is_midstream() {
            if let Some(verdict) = self.accept_cookie_over(ctx, frame, (key, meta), found.0) {
                return verdict;
            }
            if (may_be_stale || !flags.established())
                && let Some(verdict) = self.accept_hashed_over(ctx, frame, (key, meta), found.0)
            {
                return verdict;
            }
            if !flags.established()
                && let Some(verdict) =
                    self.restore_hidden_connection(ctx, frame, (key, meta), found.0)
            {
                return verdict;
            }
        }
        let (spliced, translated);
        let meta = if flags.has(SessionFlags::SYN_COOKIE) {
            spliced = match self.check_cookie_session(ctx, frame, (key, meta), found) {
                ControlFlow::Continue(meta) => meta,
                ControlFlow::Break(verdict) => return verdict,
            };
            &spliced
        } else {
            meta
        };
        let has_proxy_header = found.1 == Side::Backend && flags.has(SessionFlags::PROXY_HEADER);
        let meta = if has_proxy_header {
            translated =
                packet::proxy_header::in_client_numbering(meta, &self.table.session(found.0));
            &translated
        } else {
            meta
        };
        if !flags.has(SessionFlags::BACKEND_ANSWERED)
            && let Some(verdict) = self.clear_blocked_port(ctx, frame, (key, meta), found)
        {
            return verdict;
        }
        if may_be_stale && self.needs_revalidation(ctx.now_ms, key, meta, found) {
            if ctx.waited.is_none() {
                return self.revalidate(ctx, frame, key, meta, found);
            }
            return self.handle_mismatch(ctx, frame, key, meta, found, DropReason::MissUnknown);
        }
        self.process_known(ctx, frame, key, meta, found)
    }

    #[inline]
    fn drop(&mut self, reason: DropReason) -> Verdict {
        self.counters.drop(reason);
        Verdict::Drop(reason)
    }

    fn answer_echo(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        src: &Addr,
        dst: &Addr,
    ) -> Verdict {
        let tables = ctx.tables;
        if !tables.is_vip(dst) && !tables.is_lip(dst) {
            return self.drop(DropReason::NotOurs);
        }
        if !tables.vip_pingable(dst) {
            return self.drop(DropReason::EchoUnserved);
        }
        if !recovery::unknown_session::may_be_client(tables, src) {
            return self.drop(DropReason::BadSource);
        }
        let Some(&hop) = tables.hops_between(dst, src).first() else {
            return self.drop(DropReason::NoRoute);
        };
        match packet::local_reply::echo(frame, &hop) {
            Some(()) => {
                self.counters.add(Count::AnsweredEcho, 1);
                Verdict::Transmit
            }
            None => self.drop(DropReason::Internal),
        }
    }

    /// Queues a session for registration with its witnesses, because it is new or its handshake has advanced. A
    /// director that joins a sole one gets the existing sessions in a resync.
    fn queue_registration(&mut self, slot: Slot) {
        if self.is_sole_director {
            return;
        }
        if self.young.len() < MAX_PENDING_YOUNG {
            self.young.push(slot);
        } else {
            self.counters.add(Count::RegistrationsDropped, 1);
        }
    }

    /// Passes each session that awaits registration with its witnesses to `take`, which returns false if it has no
    /// room. Call this method at least once per batch.
    pub fn take_young(&mut self, mut take: impl FnMut(Slot) -> bool) {
        let dropped = self.young.drain(..).filter(|slot| !take(*slot)).count();
        self.counters.add(Count::RegistrationsDropped, dropped as u64);
    }

    /// The number of packets in the waiting room.
    pub fn parked(&self) -> u32 {
        self.room.len() as u32
    }

    /// This worker's counters.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// The session table that this core uses.
    pub fn table(&self) -> &Arc<SessionTable> {
        &self.table
    }

    /// Prepares for a long sleep, so that the reuse of session memory does not wait for this worker. Returns false if
    /// resets, probes or updates are pending. Otherwise the next call must be [`Core::resume`].
    pub fn suspend(&mut self) -> bool {
        if self.table.has_resets() || !self.pending.is_empty() || self.updates() > 0 {
            return false;
        }
        self.end_batch();
        self.worker.offline();
        true
    }

    /// Ends a long sleep.
    pub fn resume(&mut self) {
        self.worker.online();
    }

    /// Sets whether a datagram of an unknown flow causes a query even if its listener does not set `new-udp = "ask"`.
    /// Such queries are enabled for a while after the cluster's members or their route announcements change.
    pub fn set_query_udp(&mut self, enabled: bool) {
        self.query_udp = enabled;
    }

    /// Corrects the Unix time, in milliseconds, at which the monotonic clock was 0.
    pub fn set_unix_ms_at_zero(&mut self, unix_ms: u64) {
        self.config.unix_ms_at_zero = unix_ms;
    }

    /// Counts `frames` frames, of `bytes` bytes in total, that were discarded without being parsed.
    pub fn count_discarded(&mut self, reason: DropReason, frames: u64, bytes: u64) {
        self.counters.add(Count::ReceivedPackets, frames);
        self.counters.add(Count::ReceivedBytes, bytes);
        self.counters.drop_many(reason, frames);
        self.shared.publish(&self.counters);
    }

    /// Counts a frame whose transmission failed.
    pub fn count_unsent(&mut self, reason: DropReason) {
        if let Some(fast_lane) = self.table.fast_lane() {
            fast_lane.count_lost(1);
        }
        self.counters.add(Count::Unsent, 1);
        self.counters.drop_many(reason, 1);
    }
}
