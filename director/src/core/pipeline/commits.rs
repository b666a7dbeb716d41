//! Releases the packets whose commits have ended, and has the due commits sent.

use super::Pipeline;
use crate::core::config::BATCH;
use crate::core::context::Context;
use crate::core::packet::Packet;
use crate::core::packet::frame::{Frame, Release, Verdict, emit};
use crate::core::packet::packet_meta::{Class, classify};
use crate::core::protection::{Fate, SendCommits, Settled};
use crate::core::step::Step;
use crate::drop_reason::DropReason;
use crate::session::{Side, Slot};

impl Pipeline {
    pub(crate) fn advance_commits(
        &mut self,
        ctx: &Context,
        release: &mut Release<'_>,
        send: &mut SendCommits<'_>,
    ) {
        self.support.protection.prefetch_released(ctx);
        for _ in 0..self.support.protection.inbox().verdicts.len() {
            let Some((ticket, verdict)) = self.support.protection.inbox().verdicts.pop() else {
                break;
            };
            if let Some(settled) = self.support.protection.apply_verdict(ctx, ticket, &verdict) {
                self.release_held(ctx, settled, release);
            }
        }
        for _ in 0..BATCH {
            let Some(settled) = self.support.protection.give_up_oldest(ctx) else { break };
            self.release_held(ctx, settled, release);
        }
        self.support.protection.review_updates(ctx);
        if let Some(limit) = self.support.protection.begin_sending(ctx) {
            for _ in 0..limit {
                let Some(due) = self.support.protection.next_due(ctx.now_ns) else { break };
                if let Some(settled) = self.support.protection.add_to_batch(ctx, due) {
                    self.release_held(ctx, settled, release);
                }
            }
            self.support.protection.send_batch(ctx, send);
        }
        self.support.protection.publish_held(ctx);
    }

    /// Drops a held packet or processes it again, followed by the later packets of its session.
    fn release_held(&mut self, ctx: &Context, settled: Settled, release: &mut Release<'_>) {
        let ctx = &Context { has_given_way: settled.fate == Fate::GiveWay, ..*ctx };
        let mut opened = self.support.protection.opened_by(ctx.sessions, settled.ticket);
        match (opened, settled.fate) {
            (Some(session), Fate::Drop(_)) => ctx.sessions.commits().abandon(session.slot()),
            (Some(session), _) => session.restart_age(ctx.now_ms),
            (None, _) => {}
        }
        let mut buffer = self.support.protection.lend_buffer();
        let mut next = Some(settled.ticket);
        while let Some(ticket) = next
            && let Some((mut frame, following)) = self.support.protection.take(ticket, &mut buffer)
        {
            let verdict = match settled.fate {
                Fate::Drop(reason) => ctx.drop(reason),
                _ => {
                    self.process_held(ctx, &mut frame, opened.take().map(|session| session.slot()))
                }
            };
            emit(release, &mut frame, verdict);
            next = following;
        }
        self.support.protection.recycle(buffer);
    }

    /// Processes a packet that was held. `opened` is the session that it has opened, if any.
    fn process_held(
        &mut self,
        ctx: &Context,
        frame: &mut Frame<'_>,
        opened: Option<Slot>,
    ) -> Verdict {
        let (key, meta) = match classify(frame.packet()) {
            Ok(Class::Flow(key, meta)) => (key, meta),
            Ok(Class::Fragment) => return self.process_fragment(ctx, frame),
            _ => return ctx.drop(DropReason::Internal),
        };
        let packet = &mut Packet { frame, key: &key, meta };
        // The first datagram must not queue behind its successors in the waiting room.
        if let Some(slot) = opened.filter(|_| !packet.is_tcp()) {
            return self.follow(ctx, packet, Step::Forward(slot, Side::Client));
        }
        let known = opened.filter(|slot| ctx.sessions.verify(*slot, Side::Client, &key).is_some());
        self.process(ctx, packet, known.map(|slot| (slot, Side::Client)))
    }
}
