//! Records the results of lookups, and installs the sessions that they have found.

use holdfast_schema::session::{SessionFlags, SessionRecord};

use super::Recovery;
use super::duplicate_session::may_await_duplicate;
use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::packet::packet_meta::{Class, classify};
use crate::core::query::miss::MissAnswer;
use crate::core::query::outcome::Outcome;
use crate::core::waiting::Waiting;
use crate::core::waiting_room::Flow;
use crate::session::Lookup;

impl Recovery {
    /// Records a lookup that has found a session. Returns false if the waiting packets must be dropped.
    pub(crate) fn note_found(
        &mut self,
        ctx: &Context,
        waiting: &mut Waiting,
        flow: &Flow,
        record: &SessionRecord,
    ) -> bool {
        self.denials.remove(&flow.key);
        self.unreachable.remove(&flow.key);
        if flow.key.is_fragment() {
            ctx.sessions.fragments().learn(&flow.key, record);
        }
        if install(ctx, waiting, record) {
            waiting.credit(ctx, flow);
            return true;
        }
        // If a newer session exists but could not be installed, the stale local record would send the packets to the wrong
        // backend.
        flow.query.known.is_none_or(|known| record.incarnation <= known)
    }

    /// Records a lookup that has found nothing. Returns `None` if the result is out of date.
    pub(crate) fn note_futile(
        &mut self,
        ctx: &Context,
        waiting: &mut Waiting,
        flow: &Flow,
        answer: &MissAnswer,
    ) -> Option<Outcome> {
        let is_unanswered = matches!(answer, MissAnswer::Unanswered { .. });
        let is_outdated = waiting.charge(ctx, flow, is_unanswered);
        if !matches!(answer, MissAnswer::Denied { .. }) {
            ctx.count(Count::AnswersUnknown);
            if matches!(answer, MissAnswer::Unreachable { .. }) && !is_outdated {
                self.unreachable.insert(&flow.key, ctx.now_ns);
                return Some(Outcome::Unreachable);
            }
            return Some(if is_unanswered { Outcome::Unanswered } else { Outcome::Unknown });
        }
        ctx.count(Count::AnswersDenied);
        if is_outdated {
            return None;
        }
        self.denials.insert(&flow.key, ctx.now_ns);
        Some(Outcome::Denied)
    }
}

/// Installs a session that a lookup has found, unless a local session takes precedence or the table is full.
pub(crate) fn install(ctx: &Context, waiting: &mut Waiting, record: &SessionRecord) -> bool {
    ctx.count(Count::AnswersFound);
    waiting.wake(&record.key);
    waiting.wake(&record.reply);
    ctx.sessions.duplicates().learn(record, ctx.now_ms)
        || is_acknowledged(waiting, record)
            && ctx.sessions.duplicates().learn_acknowledged(record, ctx.now_ms)
}

/// Whether the client's waiting segment completes the handshake of a half-open session.
fn is_acknowledged(waiting: &Waiting, record: &SessionRecord) -> bool {
    let Some(Ok(Class::Flow(_, meta))) = waiting.room().first_packet(&record.key).map(classify)
    else {
        return false;
    };
    meta.is_midstream()
        && !record.flags.established()
        && record.flags.has(SessionFlags::BACKEND_ANSWERED)
        && meta.segment.ack == record.backend_seen.seq
}

/// Whether the session that a flow waits for is now in the table.
pub(crate) fn has_session_arrived(ctx: &Context, flow: &Flow) -> bool {
    if flow.key.is_fragment() {
        return ctx.sessions.fragments().flow_of(&flow.key).is_some();
    }
    let Lookup::Found(slot, side) = ctx.sessions.lookup(&flow.key) else { return false };
    let found = ctx.found(slot, side);
    flow.query.known != Some(found.session.incarnation()) && !may_await_duplicate(ctx, flow, found)
}
