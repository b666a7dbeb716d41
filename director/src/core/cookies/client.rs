//! Answers SYNs with cookies, and accepts the segments that acknowledge them.
//!
//! A cookie stays valid for up to a minute, and every copy of the client's first segments carries it. A director
//! therefore *claims* a cookie from the other directors before it opens a session. Only the first claim is granted.
//! Until the first session [commits](super::commit) the cookie, another session can still take it over.
//!
//! A replayed cookie thus opens no second connection, provided that no director handles over 30,000 claims a second.
//! The keys of cookies are derived from the CA's key every 30 s, and are never stored or sent. A correctly guessed
//! cookie with the addresses and ports of an open connection would end that connection. Each worker therefore checks
//! only 100 such guesses a second from each /24 or /56.
//!
//! The session can get a local port on which the backend still has an earlier connection. In a pair, or while a
//! director is down, about one in 4,096 such handshakes fails, because the director mistakes the earlier connection's
//! ACK for part of the new connection.

use holdfast_schema::session::ForwardingMode;

use super::Cookies;
use super::commit::finish_commit;
use super::pending::Stage;
use crate::core::admission::open_session::check_first_packet;
use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::egress::resets::repeat_reset;
use crate::core::evidence::{add_credits, count_stateless_ack, take_credit};
use crate::core::packet::Packet;
use crate::core::packet::frame::Verdict;
use crate::core::packet::packet_meta::{Meta, Segment};
use crate::core::query::kinds::{MissKind, Priority};
use crate::core::query::miss::{ClaimResult, MissQuery};
use crate::core::query::outcome::{CookieOutcome, Outcome};
use crate::core::query::tuning::CLAIM_NS;
use crate::core::sequence::idle::idle_numbers;
use crate::core::sequence::matching::is_beyond;
use crate::core::step::Step;
use crate::core::support::Support;
use crate::core::waiting_room::Flow;
use crate::drop_reason::DropReason;
use crate::session::{Session, Side, Slot};
use crate::syn_cookie::{Cookie, CookieKeys, SynOptions, write_segment};
use crate::tables::ListenerEntry;
use crate::wire::TcpFlags;
use crate::wire::emit::BareSegment;

/// A segment belongs to an open session if its acknowledgement number is within this distance of the session's sequence
/// numbers. This holds even if the segment happens to carry a valid cookie.
const SAME_CONNECTION_DISTANCE: u32 = 1 << 16;

/// A valid cookie that this director has yet to claim.
struct Unclaimed<'u> {
    cookie: Cookie,
    /// Whether the cluster's shared keys verify the cookie, and not only those of this process.
    is_shared: bool,
    listener: &'u ListenerEntry,
    /// An earlier session with the same flow key.
    earlier: Option<&'u Session<'u>>,
}

impl Cookies {
    /// Counts a SYN that would open a session, and answers it with a cookie if its listener issues cookies.
    pub(crate) fn defend_against_syn(
        &mut self,
        ctx: &Context,
        packet: &mut Packet,
        listener: &ListenerEntry,
    ) -> Option<Verdict> {
        let issues = listener.has_stateless_syns() && listener.mode == ForwardingMode::FullNat;
        let Some(keys) = issues.then(|| ctx.sessions.cookie_keys.issuing()).flatten() else {
            if ctx.waited.is_none() && listener.mode == ForwardingMode::FullNat {
                listener.flood.count_syn();
            }
            return None;
        };
        let key = packet.key;
        let isn = packet.meta.segment.seq;
        let options = SynOptions::parse(packet.transport()?);
        let reply = BareSegment {
            src: (key.dst, key.dst_port),
            dst: (key.src, key.src_port),
            seq: keys.issue(key, isn, options),
            ack: isn.wrapping_add(1),
            flags: TcpFlags(TcpFlags::SYN.0 | TcpFlags::ACK.0),
        };
        let is_known = take_credit(ctx, &key.src);
        if is_known || !listener.flood.is_heavy() {
            let stage = if is_known { Stage::Verified } else { Stage::Issued };
            self.remember(ctx, packet, reply.seq.wrapping_add(1), reply.ack, stage);
        }
        // Send the reply to the MAC address from which the SYN came, so that forged source addresses trigger no
        // neighbour resolution.
        let [own, sender] = *packet.bytes().as_chunks().0.first_chunk()?;
        let options = options.reply(ctx.tables.cookie_mss(listener)).bytes();
        let window = listener.flood.offer.window();
        if write_segment(packet.frame, [sender, own], &reply, window, &options).is_none() {
            return Some(ctx.drop(DropReason::Internal));
        }
        let overloads = ctx.is_overloaded() && listener.flood.note_overload();
        if listener.flood.count_stateless(1) || overloads {
            ctx.sessions.hooks.flood.call();
        }
        Some(ctx.answer(Count::AnsweredCookie))
    }

    /// Handles a client's segment if it acknowledges a cookie that has not been used. `earlier` is any earlier session with
    /// the same flow key.
    pub(crate) fn accept(
        &mut self,
        ctx: &Context,
        support: &mut Support,
        packet: &mut Packet,
        listener: &ListenerEntry,
        earlier: Option<&Session<'_>>,
    ) -> Option<Step> {
        // One in 17 million arbitrary segments has a valid cookie by chance, so cookies are accepted only if a director
        // has recently issued them for this listener.
        let accepts = listener.expects_stateless_handshakes(ctx.now_ms) || ctx.claim.is_some();
        if !accepts || listener.mode != ForwardingMode::FullNat || !packet.meta.is_midstream() {
            return None;
        }
        let Segment { seq, ack, .. } = packet.meta.segment;
        let id = (*packet.key, ack);
        let acknowledged = Cookie::new(ack.wrapping_sub(1));
        let replaces = earlier.map(Session::slot);
        if let Some(first) = self.pending.granted(&id) {
            if seq != first || ctx.claim == Some(CookieOutcome::Spent(acknowledged)) {
                return Some(ctx.drop(DropReason::CookieHandshake).into());
            }
            return Some(Step::OpenGranted(acknowledged, replaces));
        }
        let verify = |keys: Option<CookieKeys>| keys?.verify(packet.key, seq, ack);
        let shared = verify(ctx.sessions.cookie_keys.get());
        // If this director's claim to the cookie was granted, accept the cookie even if it no longer verifies. The keys
        // may have changed while the claim was pending.
        let granted =
            (ctx.claim == Some(CookieOutcome::Granted(acknowledged))).then_some(acknowledged);
        let Some(cookie) = shared.or(granted).or_else(|| verify(ctx.sessions.cookie_keys.own()))
        else {
            if earlier.is_none() && ctx.waited.is_none() && listener.has_stateless_syns() {
                listener.flood.count_rejected();
            }
            return None;
        };
        if ctx.claim == Some(CookieOutcome::Spent(cookie))
            || earlier.is_some() && self.pending.has_failed(&id)
        {
            return None;
        }
        if ctx.claim != Some(CookieOutcome::Granted(cookie)) {
            let unclaimed = Unclaimed { cookie, is_shared: shared.is_some(), listener, earlier };
            return self.claim(ctx, support, packet, &unclaimed).map(Step::Done);
        }
        self.remember(ctx, packet, ack, seq, Stage::Granted);
        Some(Step::OpenGranted(cookie, replaces))
    }

    /// Holds a segment for the next query that its cookie needs. Returns `None` if the cookie must not be used.
    fn claim(
        &mut self,
        ctx: &Context,
        support: &mut Support,
        packet: &mut Packet,
        unclaimed: &Unclaimed<'_>,
    ) -> Option<Verdict> {
        let Unclaimed { cookie, is_shared, listener, earlier } = *unclaimed;
        let key = packet.key;
        let Segment { seq, ack, .. } = packet.meta.segment;
        let is_free = earlier.map_or(ctx.outcome != Some(Outcome::Found), |s| s.flags().closing());
        let is_undecided = ctx.claim == Some(CookieOutcome::Undecided(cookie));
        let is_reserved = ctx.claim == Some(CookieOutcome::Reserved(cookie));
        let kind = match ctx.outcome {
            // Do not take over a reserved cookie if the key has a live session. The cookie's handshake may have failed, and
            // the client may have reused its port for a later connection.
            _ if is_reserved && !is_free => return None,
            None if is_undecided || is_reserved => MissKind::Reset,
            // If it is unknown whether the cookie was used, the client is normally reset, because a new session could run
            // its request twice. Here a director has not answered and may have the session, so just drop the segment.
            Some(Outcome::Unanswered) if is_undecided => {
                return Some(ctx.drop(DropReason::MissTimeout));
            }
            _ if is_undecided => {
                self.pending.fail(&(*key, ack));
                return Some(repeat_reset(ctx, packet));
            }
            _ => {
                // Validate the segment before claiming its cookie, which can be used only once. An invalid segment would
                // otherwise spend the cookie, and its retransmission could not open the session.
                if let Some(refusal) = check_first_packet(ctx, &mut support.egress, packet) {
                    return Some(refusal);
                }
                self.remember(ctx, packet, ack, seq, Stage::Verified);
                if is_reserved {
                    MissKind::AbandonedCookie(cookie)
                } else if is_shared {
                    MissKind::Cookie(cookie)
                } else {
                    MissKind::OwnCookie(cookie)
                }
            }
        };
        let query =
            MissQuery { known: earlier.map(Session::incarnation), ..MissQuery::new(*key, kind) };
        let entered = support.waiting.query_as(ctx, packet, query, Priority::Verified);
        if entered.is_err() {
            count_stateless_ack(ctx, listener, key, cookie.delta);
        }
        Some(ctx.park_or_drop(entered))
    }

    /// Like `accept`, for a client's segment whose key already has a session. A director may answer a SYN with a cookie
    /// without looking for a session. The existing session may therefore belong to an earlier connection, or to an earlier
    /// copy of the SYN.
    #[inline]
    pub(crate) fn accept_over(
        &mut self,
        ctx: &Context,
        support: &mut Support,
        packet: &mut Packet,
        session: &Session<'_>,
    ) -> Option<Step> {
        let segment = &packet.meta.segment;
        let flags = session.flags();
        let expected = idle_numbers(session, Side::Client).expected;
        let is_open = flags.established() && !flags.ending();
        if expected.contains(&Some(segment.ack))
            || is_open && !is_beyond(SAME_CONNECTION_DISTANCE, segment.ack, expected)
            || flags.is_verified() && segment.seq == session.incarnation().isn.wrapping_add(1)
        {
            return None;
        }
        let listener = ctx.listener_at(packet.key).filter(|l| l.mode == ForwardingMode::FullNat)?;
        // Rate-limit cookie checks while the connection is open. An attacker who guessed a valid cookie would end that
        // connection.
        let is_limited = is_open && ctx.claim.is_none();
        if is_limited && self.guess_budget.take(Some(&packet.key.src), ctx.now_ns).is_err() {
            return None;
        }
        self.accept(ctx, support, packet, listener, Some(session))
    }
}

/// Converts the result of a claim into the outcome for the segments that have waited for it.
pub(crate) fn finish_claim(
    ctx: &Context,
    flow: &Flow,
    result: ClaimResult,
) -> Option<CookieOutcome> {
    let kind = flow.query.kind;
    if matches!(kind, MissKind::Commit(_)) {
        return finish_commit(ctx, &flow.query, result);
    }
    let listener = ctx.listener_at(&flow.key);
    if matches!(result, ClaimResult::Granted | ClaimResult::Undecided)
        && let Some((listener, cookie)) = listener.zip(kind.cookie())
    {
        count_stateless_ack(ctx, listener, &flow.key, cookie.delta);
    }
    let outcome = match result {
        ClaimResult::Granted => {
            if let Some(listener) = listener {
                listener.flood.count_accepted();
                add_credits(ctx, listener, &flow.key.src);
            }
            CookieOutcome::Granted
        }
        ClaimResult::Reserved if matches!(kind, MissKind::Cookie(_)) => CookieOutcome::Reserved,
        ClaimResult::Refused | ClaimResult::Reserved => {
            ctx.count(Count::CookiesRepeated);
            CookieOutcome::Spent
        }
        ClaimResult::Undecided => {
            ctx.count(Count::CookiesUndecided);
            // A timeout means that some directors did not answer. `Undecided` would try to reset the client, but a reset
            // needs answers from all directors. Use `Spent` instead: it applies only to the waiting segments, so a later
            // segment can claim the cookie again.
            let was_unanswered = ctx.now_ns >= flow.queried_ns + CLAIM_NS;
            if was_unanswered { CookieOutcome::Spent } else { CookieOutcome::Undecided }
        }
    };
    kind.cookie().map(outcome)
}

/// The cookie for the session that a packet is about to open. This is normally the cookie that the packet acknowledges. If
/// a SYN is being retried with another backend, it is the cookie of the replaced session.
pub(crate) fn cookie_to_open(ctx: &Context, meta: &Meta, replaces: Option<Slot>) -> Option<Cookie> {
    match ctx.claim {
        Some(CookieOutcome::Granted(cookie)) if meta.is_midstream() => Some(cookie),
        _ => {
            let old = ctx.session(replaces?);
            old.cookie().filter(|c| !c.is_answered() && old.incarnation().isn == meta.segment.seq)
        }
    }
}
