//! The packet core decides what happens to each packet. It does no I/O, reads no clock and never blocks.
//!
//! Each worker has one [`Core`]. It takes frames and the current time, and returns rewritten frames and verdicts.
//! Queries for other directors come out of [`Core::take_queries`], and their answers go into [`Core::answer`]. After
//! startup, the packet path neither allocates nor panics. `docs/internals/packet-path.md` describes a packet's phases.
//!
//! Every packet is counted once ([`counters`]): as forwarded, answered, dropped for one [`DropReason`], or waiting.
//!
//! Each *part* of the core owns its state:
//!
//! | part | decides | owns |
//! |---|---|---|
//! | `admission` | whether a new flow is admitted, and its backend and local port | the next LIP, the journal |
//! | `cookies` | handshakes with SYN cookies | pending cookies, the budget for guesses |
//! | `recovery` | what to ask other directors about unknown, stale and duplicate sessions | cached denials |
//! | `forwarding` | whether and how a known session's packet passes | the capture's filter, the fast lane's notices |
//! | `protection` | when a session has its second copy | held first packets, commits |
//! | `waiting` | whether a packet may wait for a query, a lock or capacity | the waiting room, the budget for queries |
//! | `egress` | the next hop, and whether an ICMP error may be sent | cached hops, ICMP budgets, traffic counters |
//!
//! A part receives one `Packet` and a `Context` with the tables, the time and the counters. The first four parts also
//! borrow the last three (`Support`). A part returns a `Verdict` or a `Step`, and only `pipeline` calls the part that
//! takes the step.
#![forbid(unsafe_code)]

mod admission;
mod config;
mod context;
mod cookies;
pub mod counters;
mod duties;
mod egress;
mod evidence;
mod forwarding;
mod outcomes;
mod packet;
mod pipeline;
mod probes;
mod protection;
mod query;
mod recovery;
mod sequence;
mod step;
mod support;
mod waiting;
mod waiting_room;

pub use crate::drop_reason::DropReason;
pub use crate::rewrite::tunnel::overhead as tunnel_bytes;
pub use admission::prediction::{Forecast, Inquiry};
pub use config::{BATCH, CoreConfig, QueryLimits};
pub use counters::{Count, Counters, SharedCounters};
pub use packet::frame::{Frame, HEADROOM, Release, Verdict};
pub use probes::echo::DELIVERY_PROBE_MAGIC;
pub use protection::SendCommits;
pub use query::kinds::{Audience, MissKind, Priority, Proof, Row, Silence};
pub use query::miss::{ClaimResult, MissAnswer, MissQuery, Resolution};
pub use query::tuning;

use std::cell::Cell;
use std::sync::Arc;

use super::inspect::{Filter, Journal};
use super::session::{SessionTable, WorkerHandle};
use super::tables::ForwardingTables;
use context::Context;
use pipeline::Pipeline;

/// The packet core of one worker.
pub struct Core {
    table: Arc<SessionTable>,
    worker: WorkerHandle,
    pipeline: Pipeline,
    counters: Counters,
    shared: Arc<SharedCounters>,
    /// The values of a [`Context`] that outlive a batch.
    unix_ms_at_zero: u64,
    backlog_since_ns: Option<u64>,
    has_replaced: Cell<bool>,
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
        Core {
            pipeline: Pipeline::new(&table, &config, seed),
            counters: Counters::default(),
            unix_ms_at_zero: config.unix_ms_at_zero,
            backlog_since_ns: None,
            has_replaced: Cell::new(false),
            table,
            worker,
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
        self.batch(tables, now_ns, |pipeline, ctx| {
            for (frames, verdicts) in frames.chunks_mut(BATCH).zip(verdicts.chunks_mut(BATCH)) {
                pipeline.process_batch(ctx, frames, verdicts);
            }
        });
    }

    /// Does work that may read sessions, and then publishes the counters.
    #[inline]
    fn batch(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        work: impl FnOnce(&mut Pipeline, &Context),
    ) {
        let (pipeline, ctx) = self.begin_batch(tables, now_ns);
        work(pipeline, &ctx);
        self.end_batch();
    }

    fn begin_batch<'c>(
        &'c mut self,
        tables: &'c ForwardingTables,
        now_ns: u64,
    ) -> (&'c mut Pipeline, Context<'c>) {
        let now_ms = now_ns / 1_000_000;
        self.table.tick(now_ms);
        let pipeline = &mut self.pipeline;
        pipeline.support.egress.begin_batch();
        pipeline.support.protection.follow_plan(&self.table, now_ns);
        pipeline.support.protection.follow_membership(tables, now_ms);
        pipeline.admission.follow_settings(tables, now_ms);
        let ctx = Context {
            sessions: &self.table,
            tables,
            tally: self.counters.lend(),
            has_replaced: &self.has_replaced,
            now_ns,
            now_ms,
            unix_ms: self.unix_ms_at_zero.wrapping_add(now_ms),
            backlog_since_ns: self.backlog_since_ns,
            waited: None,
            outcome: None,
            claim: None,
            has_given_way: false,
        };
        (pipeline, ctx)
    }

    fn end_batch(&mut self) {
        self.worker.quiescent();
        self.counters.set_parked((self.parked() + self.held()).into());
        self.shared.publish(&self.counters);
    }

    /// Records the number of frames that a worker has received in one iteration. A partial batch means that the receive
    /// rings are now empty.
    pub fn note_received(&mut self, now_ns: u64, frames: usize) {
        self.backlog_since_ns = (frames >= BATCH).then(|| self.backlog_since_ns.unwrap_or(now_ns));
    }

    /// Sets the journal that receives the reason for each new session's backend.
    pub fn set_journal(&mut self, journal: Arc<Journal>) {
        self.pipeline.admission.set_journal(journal);
    }

    /// Sets the filter of the sessions that must not enter the fast lane, because a capture needs their packets.
    pub fn set_captured(&mut self, filter: Option<Filter>) {
        self.pipeline.forwarding.set_captured(filter);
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
        if self.table.duplicates().has_resets()
            || self.pipeline.cookies.has_pending()
            || self.updates() > 0
        {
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
        self.pipeline.recovery.set_query_udp(enabled);
    }

    /// Corrects the Unix time, in milliseconds, at which the monotonic clock was 0.
    pub fn set_unix_ms_at_zero(&mut self, unix_ms: u64) {
        self.unix_ms_at_zero = unix_ms;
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
