//! Commits a cookie to its session before the backend's handshake completes.
//!
//! The first claim only reserves a cookie, because the claiming director may fail before any other director has the
//! session. The cookie is committed after a witness has acknowledged the session, or before format 11 after its
//! registration was sent. Until the commit, the backend has accepted no connection, so another session may safely take
//! over the cookie.

use super::CookieOutcome;
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::recovery::waiting_room::{Flow, WaitFor};
use crate::core::{BatchContext, ClaimResult, Core, MissKind, MissQuery};
use crate::drop_reason::DropReason;
use crate::session::{Lookup, Side, Slot};
use crate::syn_cookie::Cookie;

impl Core {
    /// Holds back a client's segment until the cookie is committed, if that segment could complete the backend's
    /// handshake. Returns `None` if the segment may be forwarded now.
    pub(super) fn await_commit(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        slot: Slot,
        ack: u32,
    ) -> Option<Verdict> {
        if let Some(verdict) = self.await_witness(ctx, frame, slot) {
            return Some(verdict);
        }
        let session = self.table.session(slot);
        let (key, incarnation) = (session.key(), session.incarnation());
        let expected = session.seq_numbers(Side::Backend).map_or(ack, |(end, _)| end);
        let (first, own) = (incarnation.isn.wrapping_add(1), self.table.cookie_keys.own());
        // If the client acknowledges more than the SYN-ACK, a backend has sent data. The cookie is therefore already
        // committed to some session. If another director created this session, it must be the committed session, so
        // forward the segment. No other session can have taken over the cookie, because a takeover begins with a lookup
        // that would have found this director's copy. The session's creator cannot draw this conclusion, because a
        // lookup may miss the creator's copy.
        if ack != expected && incarnation.creator != self.table.me()
            || ctx.claim == Some(CookieOutcome::Committed(incarnation.stamp))
            || own.is_some_and(|keys| keys.verify(&key, first, expected).is_some())
        {
            return None;
        }
        let cookie = Cookie::new(expected.wrapping_sub(1));
        let kind = match ctx.outcome {
            _ if ctx.claim != Some(CookieOutcome::Undecided(cookie)) => MissKind::Commit(cookie),
            // The commit has failed. Look up the session, because another director may have established it.
            None => MissKind::Reset,
            Some(_) if ack == expected && self.end_if_overdue(ctx, slot) => {
                return Some(self.repeat_reset(ctx, frame, &key));
            }
            Some(_) => return Some(self.drop(DropReason::CookieHandshake)),
        };
        let query = MissQuery { known: Some(incarnation), ..MissQuery::new(key, kind) };
        // A commit bypasses the rate limiter and may use the whole waiting room. Otherwise, segments waiting for a
        // silent backend could crowd out commits.
        let refusal = self.enter(ctx, frame.packet(), &ctx.flow(query, WaitFor::Answer)).err();
        Some(refusal.map_or(Verdict::Parked, |reason| self.drop(reason)))
    }

    /// Converts the result of a commit into the outcome for the waiting segments. If the commit has failed, the
    /// client's next segment retries it.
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

    /// Whether a flow is waiting for a commit that it no longer needs, because another director has completed the
    /// handshake.
    pub(in crate::core) fn is_commit_obsolete(&self, flow: &Flow) -> bool {
        matches!(flow.query.kind, MissKind::Commit(_))
            && matches!(self.table.lookup(&flow.key), Lookup::Found(slot, _) if self.table.session(slot).flags().established())
    }
}
