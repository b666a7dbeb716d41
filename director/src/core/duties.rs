//! Offers the work that a worker does between batches: queries and their results, commits, notices, and the segments that
//! the director sends by itself.

use std::os::fd::RawFd;

use holdfast_schema::protection::CommitLink;

use super::Core;
use super::config::BATCH;
use super::counters::Count;
use super::packet::frame::Release;
use super::probes::reach_check::send_check;
use super::protection::SendCommits;
use super::query::miss::{MissQuery, Resolution};
use super::recovery::duplicate_session::reset_backend;
use super::recovery::tcp_probe::send_probes;
use super::support::Support;
use crate::drop_reason::DropReason;
use crate::hook::Hook;
use crate::reach::ReachCheck;
use crate::session::{Probe, Slot};
use crate::tables::ForwardingTables;

/// The maximum number of half-open backend connections that are reset per worker iteration.
const MAX_RESETS: usize = 16;

/// The waiting room.
impl Core {
    /// The number of packets in the waiting room.
    pub fn parked(&self) -> u32 {
        self.pipeline.support.waiting.room().len() as u32
    }

    /// Appends the queries that are due to `out`. Their number is at most
    /// [`CoreConfig::waiting_flows`](super::CoreConfig::waiting_flows), so a vector of that capacity never grows.
    pub fn take_queries(&mut self, now_ns: u64, out: &mut Vec<MissQuery>) {
        let taken = self.pipeline.support.waiting.take_queries(now_ns, out);
        self.counters.add(Count::Questions, taken as u64);
    }

    /// Handles a query from `take_queries` that did not fit into the caller's queue: counts the failure, and offers the
    /// query again later.
    pub fn query_refused(&mut self, now_ns: u64, query: &MissQuery) {
        self.counters.add(Count::QuestionsRefused, 1);
        self.pipeline.support.waiting.postpone_query(now_ns, query.id);
    }

    /// Handles the result of a query: installs the session, if any, and releases the waiting packets in order.
    pub fn answer(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        result: &Resolution,
        release: &mut Release<'_>,
    ) {
        self.batch(tables, now_ns, |pipeline, ctx| pipeline.answer(ctx, result, release));
    }

    /// Checks the waiting flows that are due. While [`Core::parked`] is not 0, call this method after [`Core::process`]
    /// and every millisecond.
    pub fn poll(&mut self, tables: &ForwardingTables, now_ns: u64, release: &mut Release<'_>) {
        for _ in 0..self.parked() {
            let Some(flow) = self.pipeline.support.waiting.next_check(now_ns) else { break };
            let (pipeline, ctx) = self.begin_batch(tables, now_ns);
            pipeline.check(&ctx, &flow, release);
        }
        self.end_batch();
    }

    /// Drops all packets that wait, in the waiting room or for commits.
    pub fn discard_waiting(&mut self, reason: DropReason) {
        let Support { waiting, protection, .. } = &mut self.pipeline.support;
        let discarded = waiting.discard_all() + protection.discard_all(&self.table);
        self.counters.drop_many(reason, discarded as u64);
        self.end_batch();
    }
}

/// Second copies.
impl Core {
    /// The number of packets that wait for commits.
    #[inline]
    pub fn held(&self) -> u32 {
        self.pipeline.support.protection.held() as u32
    }

    /// The number of updates that are queued or unacknowledged.
    pub fn updates(&self) -> u32 {
        self.pipeline.support.protection.updates() as u32
    }

    /// The hook that is called when verdicts have arrived.
    pub fn on_verdicts(&self) -> &Hook {
        &self.pipeline.support.protection.inbox().wake
    }

    /// Takes the verdicts from this worker's socket, if it awaits any. Returns the socket that must then wake the worker.
    pub(crate) fn receive_verdicts(&self, link: &dyn CommitLink) -> Option<RawFd> {
        let inbox = self.pipeline.support.protection.inbox();
        if self.held() + self.updates() == 0 {
            return None;
        }
        link.receive(inbox.origin, &mut |ticket, verdict| inbox.push(ticket, verdict))
    }

    /// Releases the packets whose wait has ended, and sends the commits that are due. Call this method after each batch,
    /// after [`Core::on_verdicts`] was called, and every millisecond while packets are held.
    pub fn advance_commits(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        release: &mut Release<'_>,
        send: &mut SendCommits<'_>,
    ) {
        if !self.pipeline.support.protection.is_idle() {
            self.batch(tables, now_ns, |pipeline, ctx| {
                pipeline.advance_commits(ctx, release, send)
            });
        }
    }

    /// Passes each session that awaits registration with its witnesses to `take`, which returns false if it has no
    /// room. Call this method at least once per batch.
    pub fn take_young(&mut self, take: impl FnMut(Slot) -> bool) {
        let dropped = self.pipeline.support.protection.take_young(take);
        self.counters.add(Count::RegistrationsDropped, dropped as u64);
    }
}

/// The fast lane's notices.
impl Core {
    /// Handles a worker's notices, and returns whether more are waiting. The fast lane forwards handshakes only while
    /// this method is called every few milliseconds. Between calls, the events of a short connection accumulate, and
    /// then need only one update.
    pub fn collect_notices(&mut self, tables: &ForwardingTables, now_ns: u64, worker: u32) -> bool {
        // An idle worker begins no batch, but must notice when a change of the membership has happened.
        self.pipeline.support.protection.follow_membership(tables, now_ns / 1_000_000);
        for ring in self.table.fast_lane().into_iter().flat_map(|lane| lane.notice_rings(worker)) {
            ring.accept(now_ns / 1_000_000);
        }
        self.read_notices(tables, now_ns, worker)
    }

    /// Handles a stopping worker's last notices, because the next process does not see the progress cells.
    pub fn close_notices(&mut self, tables: &ForwardingTables, now_ns: u64, worker: u32) {
        while self.table.fast_lane().is_some_and(|lane| !lane.close_notice_rings(worker)) {
            self.read_notices(tables, now_ns, worker);
        }
    }

    fn read_notices(&mut self, tables: &ForwardingTables, now_ns: u64, worker: u32) -> bool {
        let Some(fast_lane) = self.table.fast_lane() else { return false };
        let has_more = self.pipeline.forwarding.read_notices(fast_lane, worker);
        if self.pipeline.forwarding.has_notices() {
            self.batch(tables, now_ns, |pipeline, ctx| {
                pipeline.forwarding.report_notices(ctx, &mut pipeline.support.protection)
            });
        }
        has_more
    }

    /// The last time at which this worker read a notice, or left a handshake to the fast lane.
    pub fn handshake_ns(&self) -> u64 {
        self.pipeline.forwarding.handshake_ns()
    }
}

/// The director's own segments.
impl Core {
    /// Repeats the SYNs that have met an earlier connection. Call this method once per worker iteration, after the
    /// batch with the resets has been transmitted.
    pub fn repeat_syns(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        release: &mut Release<'_>,
    ) {
        while let Some((slot, copy)) = self.pipeline.admission.next_repeat() {
            self.batch(tables, now_ns, |pipeline, ctx| {
                pipeline.repeat_syn(ctx, slot, &copy, release)
            });
        }
    }

    /// Probes the clients whose SYN cookies have no session yet. Call this method once per worker iteration.
    pub fn probe_pending(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        release: &mut Release<'_>,
    ) {
        for _ in 0..BATCH {
            let Some(due) = self.pipeline.cookies.next_due(now_ns / 1_000_000) else { return };
            self.batch(tables, now_ns, |pipeline, ctx| pipeline.cookies.probe(ctx, &due, release));
        }
    }

    /// Resets the half-open backend connections of sessions that were replaced by a duplicate. Call this method once
    /// per worker iteration. The call is cheap when there is nothing to reset.
    pub fn reset_half_open(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        release: &mut Release<'_>,
    ) {
        for _ in 0..MAX_RESETS {
            let Some(reset) = self.table.duplicates().next_reset() else { return };
            self.batch(tables, now_ns, |_, ctx| reset_backend(ctx, &reset, release));
        }
    }

    /// Sends the probes for an expired session, unless the session was revived or freed in the meantime.
    pub fn probe(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        probe: &Probe,
        release: &mut Release<'_>,
    ) {
        self.batch(tables, now_ns, |_, ctx| send_probes(ctx, probe, release));
    }

    /// Sends the SYN or the datagram of a health check, or records that it could not be sent.
    pub fn check_reach(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        check: &ReachCheck,
        release: &mut Release<'_>,
    ) {
        self.batch(tables, now_ns, |_, ctx| send_check(ctx, check, release));
    }
}
