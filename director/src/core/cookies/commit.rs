//! Commits a cookie to its session before the backend's handshake completes.
//!
//! The first claim only reserves a cookie, because its director may fail before another has the session. The commit follows
//! the registration of the backend's answer. Until then the backend has accepted nothing, so another session may replace this one.

use super::CookieOutcome;
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::recovery::waiting_room::{Flow, WaitFor};
use crate::core::{BatchContext, ClaimResult, Core, MissKind, MissQuery};
use crate::drop_reason::DropReason;
use crate::session::{Lookup, Side, Slot};
use crate::syn_cookie::Cookie;

impl Core {
    /// Holds a client's segment that could complete the backend's handshake. Returns `None` if it may do so.
    pub(super) fn await_commit(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        slot: Slot,
        ack: u32,
    ) -> Option<Verdict> {
        let session = self.table.session(slot);
        let (key, incarnation) = (session.key(), session.incarnation());
        let expected = session.seq_numbers(Side::Backend).map_or(ack, |(end, _)| end);
        let (first, own) = (incarnation.isn.wrapping_add(1), self.table.cookie_keys.own());
        // A later number shows that some session is committed. A failover would have found any copy but the creator's.
        if ack != expected && incarnation.creator != self.table.me()
            || ctx.claim == Some(CookieOutcome::Committed(incarnation.stamp))
            || own.is_some_and(|keys| keys.verify(&key, first, expected).is_some())
        {
            return None;
        }
        let cookie = Cookie::new(expected.wrapping_sub(1));
        let kind = match ctx.outcome {
            _ if ctx.claim != Some(CookieOutcome::Undecided(cookie)) => MissKind::Commit(cookie),
            // The commit has failed, and another director may have the established session.
            None => MissKind::Reset,
            Some(_) if ack == expected && self.end_if_overdue(ctx, slot) => {
                return Some(self.repeat_reset(ctx, frame, &key));
            }
            Some(_) => return Some(self.drop(DropReason::CookieHandshake)),
        };
        let query = MissQuery { known: Some(incarnation), ..MissQuery::new(key, kind) };
        // A commit may use the whole room, so that the clients of a silent backend cannot block it.
        let refusal = self.enter(ctx, frame.packet(), &ctx.flow(query, WaitFor::Answer)).err();
        Some(refusal.map_or(Verdict::Parked, |reason| self.drop(reason)))
    }

    /// The state of the segments that waited for a commit. After a failure, the client's next segment repeats it.
    pub(super) fn finish_commit(
        &mut self,
        query: &MissQuery,
        result: ClaimResult,
    ) -> Option<CookieOutcome> {
        let failure = match result {
            ClaimResult::Granted => return Some(CookieOutcome::Committed(query.known?.stamp)),
            ClaimResult::Undecided => Count::CookiesUndecided,
            ClaimResult::Refused | ClaimResult::Reserved => Count::CookiesRepeated,
        };
        self.counters.add(failure, 1);
        query.kind.cookie().map(CookieOutcome::Undecided)
    }

    /// Whether a flow waits for a commit although another director has completed the handshake.
    pub(in crate::core) fn is_commit_obsolete(&self, flow: &Flow) -> bool {
        matches!(flow.query.kind, MissKind::Commit(_))
            && matches!(self.table.lookup(&flow.key), Lookup::Found(slot, _) if self.table.session(slot).flags().established())
    }
}
