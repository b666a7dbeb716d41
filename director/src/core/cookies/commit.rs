//! Commits a cookie to its session before the backend's handshake completes.
//!
//! The first claim only reserves a cookie, because the claiming director may fail before any other director has the
//! session. The cookie is committed after a witness has acknowledged the session. Until the commit, the
//! backend has accepted no connection, so another session may safely take over the cookie.

use super::backend::end_if_overdue;
use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::egress::resets::repeat_reset;
use crate::core::packet::Packet;
use crate::core::packet::frame::Verdict;
use crate::core::query::kinds::MissKind;
use crate::core::query::miss::{ClaimResult, MissQuery};
use crate::core::query::outcome::CookieOutcome;
use crate::core::support::Support;
use crate::core::waiting_room::{Flow, WaitFor};
use crate::drop_reason::DropReason;
use crate::session::{Lookup, Session, Side};
use crate::syn_cookie::Cookie;

/// Holds back a client's segment until the cookie is committed, if that segment could complete the backend's
/// handshake. Returns `None` if the segment may be forwarded now.
pub(super) fn await_commit(
    ctx: &Context,
    support: &mut Support,
    packet: &mut Packet,
    session: &Session<'_>,
) -> Option<Verdict> {
    if let Some(verdict) = support.protection.await_witness(ctx, packet, session) {
        return Some(verdict);
    }
    let ack = packet.meta.segment.ack;
    let key = session.key();
    let incarnation = session.incarnation();
    let expected = session.seq_numbers(Side::Backend).map_or(ack, |(end, _)| end);
    let first = incarnation.isn.wrapping_add(1);
    let own = ctx.sessions.cookie_keys.own();
    // If the client acknowledges more than the SYN-ACK, a backend has sent data. The cookie is therefore already
    // committed to some session. If another director created this session, it must be the committed session, so
    // forward the segment. No other session can have taken over the cookie, because a takeover begins with a lookup
    // that would have found this director's copy. The session's creator cannot draw this conclusion, because a
    // lookup may miss the creator's copy.
    if ack != expected && !ctx.has_created(session)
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
        Some(_) if ack == expected && end_if_overdue(ctx, session) => {
            return Some(repeat_reset(ctx, packet));
        }
        Some(_) => return Some(ctx.drop(DropReason::CookieHandshake)),
    };
    let query = MissQuery { known: Some(incarnation), ..MissQuery::new(key, kind) };
    // A commit bypasses the rate limiter and may use the whole waiting room. Otherwise, segments waiting for a
    // silent backend could crowd out commits.
    let flow = ctx.flow(query, WaitFor::Answer);
    Some(ctx.park_or_drop(support.waiting.enter(ctx, packet.bytes(), &flow)))
}

/// Converts the result of a commit into the outcome for the waiting segments. If the commit has failed, the
/// client's next segment retries it.
pub(super) fn finish_commit(
    ctx: &Context,
    query: &MissQuery,
    result: ClaimResult,
) -> Option<CookieOutcome> {
    let failure = match result {
        ClaimResult::Granted => return Some(CookieOutcome::Committed(query.known?.stamp)),
        ClaimResult::Undecided => Count::CookiesUndecided,
        ClaimResult::Refused | ClaimResult::Reserved => Count::CookiesRepeated,
    };
    ctx.count(failure);
    query.kind.cookie().map(CookieOutcome::Undecided)
}

/// Whether a flow is waiting for a commit that it no longer needs, because another director has completed the
/// handshake.
pub(crate) fn is_commit_obsolete(ctx: &Context, flow: &Flow) -> bool {
    matches!(flow.query.kind, MissKind::Commit(_))
        && matches!(ctx.sessions.lookup(&flow.key), Lookup::Found(slot, _) if ctx.session(slot).flags().established())
}
