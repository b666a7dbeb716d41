//! Answers SYNs with cookies, and accepts the segments that acknowledge them.
//!
//! A cookie stays valid for up to a minute, and every copy of the client's first segments carries it. A director
//! therefore *claims* a cookie from the other directors before it opens a session. Only the first claim is granted.
//! Until the first session [commits](super::commit) the cookie, another session can still take it over.

use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::ForwardingMode;

use super::pending::Stage;
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::packet_meta::{Content, Meta, Segment};
use crate::core::packet::tcp_edit::segment_of;
use crate::core::recovery::kinds::Priority;
use crate::core::recovery::revalidation::is_beyond;
use crate::core::recovery::tcp_probe::idle_numbers;
use crate::core::recovery::waiting_release::Outcome;
use crate::core::recovery::waiting_room::Flow;
use crate::core::tuning::CLAIM_NS;
use crate::core::{BatchContext, ClaimResult, Core, MissKind, MissQuery, Release};
use crate::drop_reason::DropReason;
use crate::session::{Side, Slot};
use crate::syn_cookie::{Cookie, CookieKeys, SynOptions, write_segment};
use crate::tables::ListenerEntry;
use crate::wire::TcpFlags;
use crate::wire::emit::BareSegment;

/// A segment belongs to an open session if its acknowledgement number is within this distance of the session's sequence
/// numbers. This holds even if the segment happens to carry a valid cookie.
const SAME_CONNECTION_DISTANCE: u32 = 1 << 16;

/// The result of claiming a SYN cookie. It applies to the segments that waited for the claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::core) enum CookieOutcome {
    /// This director may open one session with the cookie.
    Granted(Cookie),
    /// This director or another one has used the cookie.
    Spent(Cookie),
    /// An unreachable director may have used the cookie.
    Undecided(Cookie),
    /// A director has reserved the cookie, and may have failed before it registered a session.
    Reserved(Cookie),
    /// The session may complete its handshake with the backend. The value is the session's incarnation stamp.
    Committed(u64),
}

impl CookieOutcome {
    /// Turns `Granted` into `Spent`, after an attempt to open the cookie's session.
    pub(in crate::core) fn used(self) -> CookieOutcome {
        if let CookieOutcome::Granted(cookie) = self { CookieOutcome::Spent(cookie) } else { self }
    }
}

impl Core {
    /// Counts a SYN that would open a session, and answers it with a cookie if its listener issues cookies.
    pub(in crate::core) fn defend_against_syn(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (key, meta, segment): (&FlowKey, &Meta, &Segment),
        listener: &ListenerEntry,
    ) -> Option<Verdict> {
        let issues = listener.has_stateless_syns() && listener.mode == ForwardingMode::FullNat;
        let Some(keys) = issues.then(|| self.table.cookie_keys.issuing()).flatten() else {
            if ctx.waited.is_none() && listener.mode == ForwardingMode::FullNat {
                listener.flood.count_syn();
            }
            return None;
        };
        let options = SynOptions::parse(segment_of(frame, meta)?);
        let reply = BareSegment {
            src: (key.dst, key.dst_port),
            dst: (key.src, key.src_port),
            seq: keys.issue(key, segment.seq, options),
            ack: segment.seq.wrapping_add(1),
            flags: TcpFlags(TcpFlags::SYN.0 | TcpFlags::ACK.0),
        };
        let is_known = self.take_credit(ctx, &key.src);
        if is_known || !listener.flood.is_heavy() {
            let stage = if is_known { Stage::Verified } else { Stage::Issued };
            let id = (*key, reply.seq.wrapping_add(1));
            self.remember_cookie(ctx.now_ms, frame, (id, reply.ack), stage);
        }
        // Send the reply to the MAC address from which the SYN came, so that forged source addresses trigger no
        // neighbour resolution.
        let [own, sender] = *frame.packet().as_chunks().0.first_chunk()?;
        let options = options.reply(ctx.tables.cookie_mss(listener)).bytes();
        if write_segment(frame, [sender, own], &reply, listener.flood.offer.window(), &options)
            .is_none()
        {
            return Some(self.drop(DropReason::Internal));
        }
        let overloads = self.is_overloaded(ctx.now_ns) && listener.flood.note_overload();
        if listener.flood.count_stateless(1) || overloads {
            self.table.hooks.flood.call();
        }
        self.counters.add(Count::AnsweredCookie, 1);
        Some(Verdict::Transmit)
    }

    /// Handles a client's segment if it acknowledges a cookie that has not been used. `replaces` identifies any earlier
    /// session with the same flow key.
    pub(in crate::core) fn accept_cookie(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (key, meta, segment): (&FlowKey, &Meta, &Segment),
        listener: &ListenerEntry,
        replaces: Option<Slot>,
    ) -> Option<Verdict> {
        // One in 17 million arbitrary segments has a valid cookie by chance, so cookies are accepted only if a director
        // has recently issued them for this listener.
        let accepts = listener.expects_stateless_handshakes(ctx.now_ms) || ctx.claim.is_some();
        if !accepts || listener.mode != ForwardingMode::FullNat || !meta.is_midstream() {
            return None;
        }
        let id = (*key, segment.ack);
        if let Some(first) = self.pending.granted(&id) {
            let cookie = Cookie::new(segment.ack.wrapping_sub(1));
            if segment.seq != first || ctx.claim == Some(CookieOutcome::Spent(cookie)) {
                return Some(self.drop(DropReason::CookieHandshake));
            }
            return Some(self.open_granted(
                ctx,
                frame,
                (key, meta, segment),
                (listener, replaces),
                cookie,
            ));
        }
        let verify = |keys: Option<CookieKeys>| keys?.verify(key, segment.seq, segment.ack);
        let shared = verify(self.table.cookie_keys.get());
        // If this director's claim to the cookie was granted, accept the cookie even if it no longer verifies. The keys
        // may have changed while the claim was pending.
        let claimed = Some(Cookie::new(segment.ack.wrapping_sub(1)));
        let granted = claimed.filter(|cookie| ctx.claim == Some(CookieOutcome::Granted(*cookie)));
        let Some(cookie) = shared.or(granted).or_else(|| verify(self.table.cookie_keys.own()))
        else {
            if replaces.is_none() && ctx.waited.is_none() && listener.has_stateless_syns() {
                listener.flood.count_rejected();
            }
            return None;
        };
        if ctx.claim == Some(CookieOutcome::Spent(cookie))
            || replaces.is_some() && self.pending.has_failed(&id)
        {
            return None;
        }
        if ctx.claim != Some(CookieOutcome::Granted(cookie)) {
            let earlier = replaces.map(|slot| self.table.session(slot));
            let (known, is_free) = match earlier {
                Some(session) => (Some(session.incarnation()), session.flags().closing()),
                None => (None, ctx.outcome != Some(Outcome::Found)),
            };
            let [is_undecided, is_reserved] = [CookieOutcome::Undecided, CookieOutcome::Reserved]
                .map(|claim| ctx.claim == Some(claim(cookie)));
            let kind = match ctx.outcome {
                // Do not take over a reserved cookie if the key has a live session. The cookie's handshake may have
                // failed, and the client may have reused its port for a later connection.
                _ if is_reserved && !is_free => return None,
                None if is_undecided || is_reserved => MissKind::Reset,
                // If it is unknown whether the cookie was used, the client is normally reset, because a new session
                // could run its request twice. Here a director has not answered and may have the session, so just drop
                // the segment.
                Some(Outcome::Unanswered) if is_undecided => {
                    return Some(self.drop(DropReason::MissTimeout));
                }
                _ if is_undecided => {
                    self.pending.fail(&id);
                    return Some(self.repeat_reset(ctx, frame, key));
                }
                _ => {
                    // Validate the segment before claiming its cookie, which can be used only once. An invalid segment
                    // would otherwise spend the cookie, and its retransmission could not open the session.
                    if let Some(refusal) = self.check_first_packet(ctx, frame, key, meta) {
                        return Some(refusal);
                    }
                    self.remember_cookie(ctx.now_ms, frame, (id, segment.seq), Stage::Verified);
                    match is_reserved {
                        true => MissKind::AbandonedCookie(cookie),
                        false => shared.map_or(MissKind::OwnCookie(cookie), MissKind::Cookie),
                    }
                }
            };
            let query = MissQuery { known, ..MissQuery::new(*key, kind) };
            let refusal = self.query_as(ctx, frame, (key, query), Priority::Verified).err();
            if refusal.is_some() {
                self.count_stateless_ack(listener, key, cookie.delta);
            }
            return Some(refusal.map_or(Verdict::Parked, |reason| self.drop(reason)));
        }
        self.remember_cookie(ctx.now_ms, frame, (id, segment.seq), Stage::Granted);
        Some(self.open_granted(ctx, frame, (key, meta, segment), (listener, replaces), cookie))
    }

    /// Tries to open the session of a cookie that was granted to this director.
    fn open_granted(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (key, meta, segment): (&FlowKey, &Meta, &Segment),
        (listener, replaces): (&ListenerEntry, Option<Slot>),
        cookie: Cookie,
    ) -> Verdict {
        let ctx = &BatchContext { claim: Some(CookieOutcome::Granted(cookie)), ..*ctx };
        let seq = segment.seq.wrapping_sub(1);
        let syn = Segment { flags: TcpFlags::SYN, seq, ack: 0, len: 1, has_data: false };
        self.open(ctx, frame, key, meta, &syn, listener, replaces)
    }

    /// Like `accept_cookie`, for a client's segment whose key already has a session. A director may answer a SYN with a
    /// cookie without looking for a session. The existing session may therefore belong to an earlier connection, or to
    /// an earlier copy of the SYN.
    pub(in crate::core) fn accept_cookie_over(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (key, meta): (&FlowKey, &Meta),
        slot: Slot,
    ) -> Option<Verdict> {
        let Content::Transport(segment) = &meta.content else { return None };
        let session = self.table.session(slot);
        let (flags, expected) = (session.flags(), idle_numbers(&session, Side::Client).expected);
        let is_open = flags.established() && !flags.ending();
        if expected.contains(&Some(segment.ack))
            || is_open && !is_beyond(SAME_CONNECTION_DISTANCE, segment.ack, expected)
            || flags.is_verified() && segment.seq == session.incarnation().isn.wrapping_add(1)
        {
            return None;
        }
        let listener = ctx.tables.listener(&key.dst, key.dst_port, key.protocol)?;
        if listener.mode != ForwardingMode::FullNat {
            return None;
        }
        // Rate-limit cookie checks while the connection is open. An attacker who guessed a valid cookie would end that
        // connection.
        let is_limited = is_open && ctx.claim.is_none();
        if is_limited && self.guess_budget.take(Some(&key.src), ctx.now_ns).is_err() {
            return None;
        }
        self.accept_cookie(ctx, frame, (key, meta, segment), listener, Some(slot))
    }

    /// Releases the segments that waited for the claim of their cookie.
    pub(in crate::core) fn finish_claim(
        &mut self,
        ctx: &BatchContext<'_>,
        flow: &Flow,
        result: ClaimResult,
        release: &mut Release<'_>,
    ) {
        let (key, mut flow) = (&flow.key, *flow);
        let listener = ctx.tables.listener(&key.dst, key.dst_port, key.protocol);
        if matches!(result, ClaimResult::Granted | ClaimResult::Undecided)
            && !matches!(flow.query.kind, MissKind::Commit(_))
            && let Some((listener, cookie)) = listener.zip(flow.query.kind.cookie())
        {
            self.count_stateless_ack(listener, key, cookie.delta);
        }
        let claim = match result {
            _ if matches!(flow.query.kind, MissKind::Commit(_)) => {
                flow.claim = self.finish_commit(&flow.query, result);
                return self.release_afresh(ctx, flow, release);
            }
            ClaimResult::Granted => {
                if let Some(listener) = listener {
                    listener.flood.count_accepted();
                    self.add_credits(ctx, listener, &key.src);
                }
                CookieOutcome::Granted
            }
            ClaimResult::Reserved if matches!(flow.query.kind, MissKind::Cookie(_)) => {
                CookieOutcome::Reserved
            }
            ClaimResult::Refused | ClaimResult::Reserved => {
                self.counters.add(Count::CookiesRepeated, 1);
                CookieOutcome::Spent
            }
            ClaimResult::Undecided => {
                self.counters.add(Count::CookiesUndecided, 1);
                // A timeout means that some directors did not answer. `Undecided` would try to reset the client, but a
                // reset needs answers from all directors. Use `Spent` instead: it applies only to the waiting segments,
                // so a later segment can claim the cookie again.
                let was_unanswered = ctx.now_ns >= flow.queried_ns + CLAIM_NS;
                if was_unanswered { CookieOutcome::Spent } else { CookieOutcome::Undecided }
            }
        };
        flow.claim = flow.query.kind.cookie().map(claim);
        self.release_afresh(ctx, flow, release);
    }

    /// The cookie for the session that a packet is about to open. This is normally the cookie that the packet
    /// acknowledges. If a SYN is being retried with another backend, it is the cookie of the replaced session.
    pub(in crate::core) fn cookie_to_open(
        &self,
        ctx: &BatchContext<'_>,
        (meta, segment): (&Meta, &Segment),
        replaces: Option<Slot>,
    ) -> Option<Cookie> {
        match ctx.claim {
            Some(CookieOutcome::Granted(cookie)) if meta.is_midstream() => Some(cookie),
            _ => {
                let old = self.table.session(replaces?);
                old.cookie().filter(|c| !c.is_answered() && old.incarnation().isn == segment.seq)
            }
        }
    }
}
