//! Releases waiting packets when their query has a result, or when the event that they wait for has occurred.
//!
//! A released packet is processed again, with the [`Outcome`] of its wait in the context.

use holdfast_schema::flow::FlowKey;

use super::Pipeline;
use crate::core::admission::backend_choice::placement_of;
use crate::core::admission::holding::held_until_ns;
use crate::core::context::Context;
use crate::core::cookies::backend::{Connecting, check_connecting, continue_connecting};
use crate::core::cookies::client::finish_claim;
use crate::core::cookies::commit::is_commit_obsolete;
use crate::core::cookies::segments::{MAX_FRAME, part_len, split_leading};
use crate::core::counters::Count;
use crate::core::packet::Packet;
use crate::core::packet::frame::{Frame, HEADROOM, Release, Verdict, emit};
use crate::core::packet::packet_meta::{Class, classify};
use crate::core::query::kinds::Silence;
use crate::core::query::miss::{MissAnswer, Resolution};
use crate::core::query::outcome::{CookieOutcome, Outcome};
use crate::core::recovery::answers::{has_session_arrived, install};
use crate::core::recovery::revalidation::has_backend_replied;
use crate::core::waiting_room::{Flow, WaitFor};
use crate::drop_reason::DropReason;
use crate::wire::emit::BARE_FRAME;
use crate::wire::tcp_fields::MAX_OPTIONS;

impl Pipeline {
    /// Handles the result of a query.
    pub(crate) fn answer(&mut self, ctx: &Context, result: &Resolution, release: &mut Release<'_>) {
        let waiting = &mut self.support.waiting;
        if let Some(flow) = waiting.flow(result.id()).filter(|flow| !flow.is_overdue(ctx.now_ns)) {
            return self.resolve(ctx, &flow, result, release);
        }
        ctx.count(Count::AnswersLate);
        // The answer is too late for the packets that waited, but the sender's next packet can use the session.
        if let Resolution::Lookup(MissAnswer::Found { record, .. }) = result {
            install(ctx, waiting, record);
        }
    }

    fn resolve(
        &mut self,
        ctx: &Context,
        flow: &Flow,
        result: &Resolution,
        release: &mut Release<'_>,
    ) {
        let waiting = &mut self.support.waiting;
        let kind = flow.query.kind;
        let outcome = match result {
            _ if kind.is_placement() => Some(Outcome::Placed(placement_of(ctx, kind, result))),
            Resolution::Claim(_, result) => {
                let mut claimed = *flow;
                claimed.claim = finish_claim(ctx, flow, *result);
                return self.release_afresh(ctx, claimed, release);
            }
            Resolution::Lookup(MissAnswer::Found { record, .. }) => {
                if !self.recovery.note_found(ctx, waiting, flow, record) {
                    return waiting.discard(ctx, &flow.key, DropReason::MissUnknown, release);
                }
                Some(Outcome::Found)
            }
            Resolution::Lookup(answer) => self.recovery.note_futile(ctx, waiting, flow, answer),
        };
        match kind.row().on_silence {
            Silence::Repeat => continue_connecting(ctx, waiting, flow),
            _ => self.release(ctx, flow, outcome, release),
        }
    }

    /// Checks whether the event that a flow waits for has occurred.
    pub(crate) fn check(&mut self, ctx: &Context, flow: &Flow, release: &mut Release<'_>) {
        let waiting = &mut self.support.waiting;
        let kind = flow.query.kind;
        let is_overdue = flow.is_overdue(ctx.now_ns);
        match flow.wait_for {
            WaitFor::Capacity(backend) => match held_until_ns(ctx, flow, backend) {
                Some(until_ns) => waiting.check_by(flow, until_ns),
                None => self.release_afresh(ctx, *flow, release),
            },
            WaitFor::Backend if has_backend_replied(ctx, flow) => {
                self.release(ctx, flow, None, release)
            }
            WaitFor::Backend => {}
            WaitFor::Lock if is_overdue => {
                waiting.discard(ctx, &flow.key, DropReason::Contended, release)
            }
            WaitFor::Lock => self.release(ctx, flow, None, release),
            WaitFor::Answer if kind.row().on_silence == Silence::Repeat => {
                self.connect(ctx, flow, release)
            }
            WaitFor::Answer if is_overdue => {
                self.resolve(ctx, flow, &Resolution::unanswered(&flow.query), release)
            }
            WaitFor::Answer
                if !kind.is_placement()
                    && kind.cookie().is_none()
                    && has_session_arrived(ctx, flow) =>
            {
                waiting.credit(ctx, flow);
                self.release(ctx, flow, None, release);
            }
            WaitFor::Answer if is_commit_obsolete(ctx, flow) => {
                self.release_afresh(ctx, *flow, release)
            }
            WaitFor::Answer => {}
        }
    }

    /// Retransmits a cookie session's SYN until the backend answers, and then releases the client's segments.
    fn connect(&mut self, ctx: &Context, flow: &Flow, release: &mut Release<'_>) {
        let waiting = &mut self.support.waiting;
        match check_connecting(ctx, waiting, flow) {
            Connecting::Wait => {}
            Connecting::Release => self.release_afresh(ctx, *flow, release),
            Connecting::Discard => {
                waiting.discard(ctx, &flow.key, DropReason::CookieHandshake, release)
            }
            Connecting::SendSyn(slot) => {
                let mut bytes = [0; HEADROOM + BARE_FRAME + MAX_OPTIONS];
                let frame = &mut Frame::new(&mut bytes, HEADROOM, 0);
                let verdict = self.send_syn(ctx, frame, slot);
                emit(release, frame, verdict);
            }
        }
    }

    /// Like `release`, but resets the packets' waiting time and their count of queries.
    fn release_afresh(&mut self, ctx: &Context, mut flow: Flow, release: &mut Release<'_>) {
        flow.since_ns = ctx.now_ns;
        flow.queries = 0;
        self.release(ctx, &flow, None, release);
    }

    /// Processes a flow's packets again, in order.
    fn release(
        &mut self,
        ctx: &Context,
        flow: &Flow,
        outcome: Option<Outcome>,
        release: &mut Release<'_>,
    ) {
        let Some(mut chain) = self.support.waiting.detach(&flow.key) else { return };
        let ctx = &mut Context { waited: Some(flow), outcome, claim: flow.claim, ..*ctx };
        let mut parked_again = false;
        while let Some(mut buffer) = self.support.waiting.take(&mut chain) {
            ctx.count(Count::Released);
            let frame = &mut Frame::new(&mut buffer.data, HEADROOM, buffer.len);
            // A packet that is held for a commit has left the waiting room, and its successors must follow it.
            let mut held = self.support.protection.held();
            while !parked_again
                && let Some(verdict) = self.release_leading(ctx, frame, &flow.key, release)
            {
                parked_again = verdict == Verdict::Parked && self.support.protection.held() == held;
                held = self.support.protection.held();
            }
            let verdict = match classify(frame.packet()) {
                // The previous packet was parked again, and this one must not overtake it.
                Ok(Class::Flow(key, meta)) if parked_again => {
                    self.support.waiting.park(ctx, &Packet { frame, key: &key, meta })
                }
                Ok(Class::Flow(key, meta)) => {
                    self.process(ctx, &mut Packet { frame, key: &key, meta }, None)
                }
                Ok(Class::Fragment) => self.process_fragment(ctx, frame),
                // Only fragments and packets of flows are ever parked.
                Ok(Class::Echo(..) | Class::TunnelError) | Err(_) => ctx.drop(DropReason::Internal),
            };
            match verdict {
                Verdict::Parked => parked_again = self.support.protection.held() == held,
                verdict => release(frame, verdict),
            }
            self.support.waiting.recycle(buffer);
            // Only the first packet may use a granted cookie.
            ctx.claim = ctx.claim.map(CookieOutcome::used);
        }
    }

    /// Splits off the first part of a segment that exceeds its backend's MSS, and processes that part. Returns `None` if
    /// the frame is unchanged.
    fn release_leading(
        &mut self,
        ctx: &Context,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        release: &mut Release<'_>,
    ) -> Option<Verdict> {
        let max_len = part_len(ctx, frame, key)?;
        let mut bytes = [0; HEADROOM + MAX_FRAME];
        let leading = &mut Frame::new(&mut bytes, HEADROOM, 0);
        let meta = split_leading(ctx, frame, leading, max_len)?;
        let verdict = self.process(ctx, &mut Packet { frame: leading, key, meta }, None);
        emit(release, leading, verdict);
        Some(verdict)
    }
}
