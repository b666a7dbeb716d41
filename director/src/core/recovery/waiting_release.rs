//! Releases waiting packets when their query has a result, or when the event that they wait for has occurred.
//!
//! A released packet is processed again, with the [`Outcome`] of its wait in the context.

use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{SessionFlags, SessionRecord};

use super::kinds::Silence;
use super::limiter::sender_key;
use super::miss::{MissAnswer, Resolution};
use super::tuning::{BATCH_NS, CLAIM_NS, HOLD_NS};
use super::waiting_room::{Flow, WaitFor};
use crate::core::cookies::CookieOutcome;
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, HEADROOM, Verdict};
use crate::core::packet::packet_meta::{self, Class, Content};
use crate::core::{BatchContext, Core, Release};
use crate::drop_reason::DropReason;
use crate::session::Lookup;
use crate::tables::ForwardingTables;

/// The result of the query that a released packet has waited for. The first five variants correspond to the variants of
/// [`MissAnswer`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::core) enum Outcome {
    Found,
    Denied,
    Unknown,
    Unanswered,
    Unreachable,
    /// The packet has waited for the choice of its backend.
    Placed(Placed),
}

/// The result of waiting for the choice of a backend.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::core) enum Placed {
    /// The other directors have answered, and any session or binding that they have is now known locally.
    Answered,
    /// The backend has already been chosen. Either another director chose it for a session that could not be installed
    /// here, or this director chose it before querying for the reply key.
    On(BackendId),
    /// The query was inconclusive.
    Unanswered,
}

impl BatchContext<'_> {
    /// The reason to drop the packet if its lookup was inconclusive.
    pub(in crate::core) fn failure(&self) -> Option<DropReason> {
        match self.outcome? {
            Outcome::Unknown | Outcome::Unreachable => Some(DropReason::MissUnknown),
            Outcome::Unanswered => Some(DropReason::MissTimeout),
            _ => None,
        }
    }

    /// Whether the lookup ruled out a replicated session, but could not rule out a young session.
    pub(in crate::core) fn is_unfound(&self) -> bool {
        let is_fetch = self.waited.is_some_and(|flow| flow.query.is_fetch);
        self.failure().is_some() && !(is_fetch && self.outcome == Some(Outcome::Unanswered))
    }

    pub(in crate::core) fn placed(&self) -> Option<Placed> {
        if let Some(Outcome::Placed(placed)) = self.outcome { Some(placed) } else { None }
    }
}

/// Whether a flow has waited so long that either its query's result was lost or the worker has stalled.
fn is_overdue(flow: &Flow, now_ns: u64) -> bool {
    let claim_ns = flow.query.kind.cookie().map_or(0, |_| CLAIM_NS);
    now_ns >= flow.since_ns.max(flow.queried_ns) + HOLD_NS + claim_ns
}

impl Core {
    /// Handles the result of a query: installs the session, if any, and releases the waiting packets in order.
    pub fn answer(
        &mut self,
        tables: &ForwardingTables,
        now_ns: u64,
        result: &Resolution,
        release: &mut Release<'_>,
    ) {
        let ctx = &self.begin_batch(tables, now_ns);
        match self.room.by_id(result.id()).copied().filter(|flow| !is_overdue(flow, now_ns)) {
            Some(flow) => self.resolve(ctx, &flow, result, release),
            None => {
                self.counters.add(Count::AnswersLate, 1);
                // The answer is too late for the packets that waited, but the sender's next packet can use the session.
                if let Resolution::Lookup(MissAnswer::Found { record, .. }) = result {
                    self.install(ctx, record);
                }
            }
        }
        self.end_batch();
    }

    fn resolve(
        &mut self,
        ctx: &BatchContext<'_>,
        flow: &Flow,
        result: &Resolution,
        release: &mut Release<'_>,
    ) {
        let key = &flow.key;
        let outcome = match result {
            _ if flow.query.kind.is_placement() => {
                Some(Outcome::Placed(self.backend_choice(ctx, flow.query.kind, result)))
            }
            Resolution::Claim(_, result) => return self.finish_claim(ctx, flow, *result, release),
            Resolution::Lookup(MissAnswer::Found { record, .. }) => {
                self.denials.remove(key);
                self.unreachable.remove(key);
                if key.is_fragment() {
                    self.table.learn_fragment(key, record);
                }
                if self.install(ctx, record) {
                    self.credit(ctx, flow);
                } else if flow.query.known.is_some_and(|known| record.incarnation > known) {
                    // A newer session exists but could not be installed. Drop the packets, because the stale local
                    // record would send them to the wrong backend.
                    return self.discard(key, DropReason::MissUnknown, release);
                }
                Some(Outcome::Found)
            }
            Resolution::Lookup(answer) => self.note_futile(ctx, flow, answer),
        };
        match flow.query.kind.row().on_silence {
            Silence::Repeat => self.continue_connecting(ctx, flow),
            _ => self.release(ctx, flow, outcome, release),
        }
    }

    /// Installs a session that a lookup has found, unless a local session takes precedence or the table is full.
    fn install(&mut self, ctx: &BatchContext<'_>, record: &SessionRecord) -> bool {
        self.counters.add(Count::AnswersFound, 1);
        self.room.wake(&record.key);
        self.room.wake(&record.reply);
        self.table.learn(record, ctx.now_ms)
            || self.is_acknowledged(record) && self.table.learn_acknowledged(record, ctx.now_ms)
    }

    /// Whether the client's waiting segment completes the handshake of a half-open session.
    fn is_acknowledged(&self, record: &SessionRecord) -> bool {
        let waiting = self.room.first_packet(&record.key).map(packet_meta::classify);
        let Some(Ok(Class::Flow(_, meta))) = waiting else { return false };
        let Content::Transport(segment) = &meta.content else { return false };
        meta.is_midstream()
            && !record.flags.established()
            && record.flags.has(SessionFlags::BACKEND_ANSWERED)
            && segment.ack == record.backend_seen.seq
    }

    /// Adds tokens to the query rate limiter, because this flow's query has found a session.
    fn credit(&mut self, ctx: &BatchContext<'_>, flow: &Flow) {
        let sender = sender_key(&flow.key);
        if !flow.query.has_record() && !self.table.was_registered(&sender) {
            self.limiter.on_found(ctx, &flow.query);
        }
        // Each further fragmented packet of this sender needs a query of its own. Mark the sender as registered, so
        // that those queries are exempt from the limit on queries that find nothing.
        if flow.key.is_fragment() {
            self.table.note_registration(&sender);
        }
    }

    /// Records a lookup that has found nothing. Returns `None` if the result is out of date.
    fn note_futile(
        &mut self,
        ctx: &BatchContext<'_>,
        flow: &Flow,
        answer: &MissAnswer,
    ) -> Option<Outcome> {
        let is_unanswered = matches!(answer, MissAnswer::Unanswered { .. });
        self.limiter.on_futile(ctx, flow, is_unanswered);
        let is_outdated = self.table.registered_since(&flow.key, flow.queried_ns / 1_000_000);
        if !is_unanswered && !is_outdated {
            self.table.forget_registration(&sender_key(&flow.key));
        }
        if !matches!(answer, MissAnswer::Denied { .. }) {
            self.counters.add(Count::AnswersUnknown, 1);
            if matches!(answer, MissAnswer::Unreachable { .. }) && !is_outdated {
                self.unreachable.insert(&flow.key, ctx.now_ns);
                return Some(Outcome::Unreachable);
            }
            return Some(if is_unanswered { Outcome::Unanswered } else { Outcome::Unknown });
        }
        self.counters.add(Count::AnswersDenied, 1);
        if is_outdated {
            return None;
        }
        self.denials.insert(&flow.key, ctx.now_ns);
        Some(Outcome::Denied)
    }

    /// Checks the waiting flows that are due. While [`Core::parked`] is not 0, call this method after [`Core::process`]
    /// and every millisecond.
    pub fn poll(&mut self, tables: &ForwardingTables, now_ns: u64, release: &mut Release<'_>) {
        for _ in 0..self.room.len() {
            let Some(flow) =
                self.room.checks.pop(now_ns).and_then(|id| self.room.by_id(id).copied())
            else {
                break;
            };
            // Poll the flow again later, because other threads do not notify this worker when they change the session
            // table. The interval grows with the time that the flow has waited.
            let interval_ns = BATCH_NS.max(now_ns.saturating_sub(flow.since_ns) / 4);
            self.room.checks.set(flow.query.id, now_ns + interval_ns);
            let ctx = self.begin_batch(tables, now_ns);
            self.check(&ctx, &flow, release);
        }
        self.end_batch();
    }

    fn check(&mut self, ctx: &BatchContext<'_>, flow: &Flow, release: &mut Release<'_>) {
        let (kind, is_overdue) = (flow.query.kind, is_overdue(flow, ctx.now_ns));
        match flow.wait_for {
            WaitFor::Capacity(backend) => self.check_held(ctx, flow, backend, release),
            WaitFor::Lock if is_overdue => self.discard(&flow.key, DropReason::Contended, release),
            WaitFor::Lock => self.release(ctx, flow, None, release),
            WaitFor::Answer if kind.row().on_silence == Silence::Repeat => {
                self.check_connecting(ctx, flow, release)
            }
            WaitFor::Answer if is_overdue => {
                self.resolve(ctx, flow, &Resolution::unanswered(&flow.query), release)
            }
            WaitFor::Answer
                if !kind.is_placement()
                    && kind.cookie().is_none()
                    && self.has_session_arrived(flow) =>
            {
                self.credit(ctx, flow);
                self.release(ctx, flow, None, release);
            }
            WaitFor::Answer if self.is_commit_obsolete(flow) => {
                self.release_afresh(ctx, *flow, release)
            }
            WaitFor::Answer => {}
        }
    }

    /// Whether the session that a flow waits for is now in the table.
    pub(in crate::core) fn has_session_arrived(&self, flow: &Flow) -> bool {
        if flow.key.is_fragment() {
            return self.table.flow_of_fragment(&flow.key).is_some();
        }
        let Lookup::Found(slot, side) = self.table.lookup(&flow.key) else { return false };
        flow.query.known != Some(self.table.session(slot).incarnation())
            && !self.is_half_open(flow, (slot, side))
    }

    /// Like `release`, but resets the packets' waiting time and their count of queries.
    pub(in crate::core) fn release_afresh(
        &mut self,
        ctx: &BatchContext<'_>,
        mut flow: Flow,
        release: &mut Release<'_>,
    ) {
        (flow.since_ns, flow.queries) = (ctx.now_ns, 0);
        self.release(ctx, &flow, None, release);
    }

    fn release(
        &mut self,
        ctx: &BatchContext<'_>,
        flow: &Flow,
        outcome: Option<Outcome>,
        release: &mut Release<'_>,
    ) {
        let (key, Some(mut chain)) = (&flow.key, self.room.detach(&flow.key)) else { return };
        let ctx = &mut BatchContext { waited: Some(flow), outcome, claim: flow.claim, ..*ctx };
        let mut parked_again = false;
        while let Some(mut packet) = self.room.take(&mut chain) {
            self.counters.add(Count::Released, 1);
            let mut frame = Frame::new(&mut packet.data, HEADROOM, packet.len);
            // A packet that is held for a commit has left the waiting room, and its successors must follow it.
            let mut held = self.held();
            while !parked_again
                && let Some(verdict) = self.release_leading(ctx, &mut frame, key, release)
            {
                parked_again = verdict == Verdict::Parked && self.held() == held;
                held = self.held();
            }
            let verdict = match packet_meta::classify(frame.packet()) {
                // The previous packet was parked again, and this one must not overtake it.
                Ok(Class::Flow(key, _)) if parked_again => self.park(ctx, &frame, &key),
                Ok(Class::Flow(key, meta)) => self.process_flow(ctx, &mut frame, &key, &meta, None),
                Ok(Class::Fragment) => self.process_fragment(ctx, &mut frame),
                // Only fragments and packets of flows are ever parked.
                Ok(Class::Echo(..) | Class::TunnelError) | Err(_) => {
                    self.drop(DropReason::Internal)
                }
            };
            match verdict {
                Verdict::Parked => parked_again = self.held() == held,
                verdict => release(&mut frame, verdict),
            }
            self.room.recycle(packet);
            // Only the first packet may use a granted cookie.
            ctx.claim = ctx.claim.map(CookieOutcome::used);
        }
    }

    /// Drops the waiting packets of a flow.
    pub(in crate::core) fn discard(
        &mut self,
        key: &FlowKey,
        reason: DropReason,
        release: &mut Release<'_>,
    ) {
        let Some(mut chain) = self.room.detach(key) else { return };
        while let Some(mut packet) = self.room.take(&mut chain) {
            let verdict = self.drop(reason);
            release(&mut Frame::new(&mut packet.data, HEADROOM, packet.len), verdict);
            self.room.recycle(packet);
        }
    }

    /// Drops all packets that wait.
    pub fn discard_waiting(&mut self, reason: DropReason) {
        while let Some(flow) =
            self.room.checks.pop(u64::MAX - 1).and_then(|id| self.room.by_id(id).copied())
        {
            self.discard(&flow.key, reason, &mut |_, _| {});
        }
        self.discard_all_held(reason);
        self.end_batch();
    }
}
