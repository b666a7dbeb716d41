//! Answers SYNs with cookies, and accepts the segments that acknowledge them.
//!
//! A cookie stays valid for up to a minute, and every copy of the client's first segments carries it. A director therefore
//! *claims* a cookie from the other directors before it opens a session. Only the first claim is granted.

use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::ForwardingMode;

use super::pending::Stage;
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::packet_meta::{Content, Meta, Segment};
use crate::core::packet::tcp_edit::segment_of;
use crate::core::recovery::revalidation::is_beyond;
use crate::core::recovery::tcp_probe::idle_numbers;
use crate::core::recovery::waiting_room::WaitFor;
use crate::core::{BatchContext, Core, MissKind, Release};
use crate::drop_reason::DropReason;
use crate::session::{Side, Slot};
use crate::syn_cookie::{Cookie, SynOptions, write_segment};
use crate::tables::ListenerEntry;
use crate::wire::TcpFlags;
use crate::wire::emit::BareSegment;

/// An acknowledgement that is this close to an open session's numbers belongs to that session, even if it happens to be a
/// valid cookie.
const SAME_CONNECTION_DISTANCE: u32 = 1 << 16;

/// The result of claiming the cookie of a flow's waiting segments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::core) enum Claim {
    /// This director may open one session with the cookie.
    Granted(Cookie),
    /// This director or another one has used the cookie.
    Spent(Cookie),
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
        let Some(keys) = issues.then(|| self.table.cookie_keys.get()).flatten() else {
            if self.waited_since_ns.is_none() && listener.mode == ForwardingMode::FullNat {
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
        // The reply returns to the sending MAC address, so that forged sources start no neighbour resolution.
        let [own, sender] = *frame.packet().as_chunks().0.first_chunk()?;
        let options = options.reply(ctx.tables.cookie_mss(listener)).bytes();
        if write_segment(frame, [sender, own], &reply, listener.flood.offer.window(), &options)
            .is_none()
        {
            return Some(self.drop(DropReason::Internal));
        }
        if listener.flood.count_stateless(1) {
            self.table.hooks.flood.call();
        }
        self.counters.add(Count::AnsweredCookie, 1);
        Some(Verdict::Transmit)
    }

    /// Handles a client's segment if it acknowledges a cookie that has not been used. `replaces` is an earlier session
    /// with the same key.
    pub(in crate::core) fn accept_cookie(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (key, meta, segment): (&FlowKey, &Meta, &Segment),
        listener: &ListenerEntry,
        replaces: Option<Slot>,
    ) -> Option<Verdict> {
        // Any segment is a valid cookie by chance once in 17 million, so none is accepted unless a director has issued some.
        let accepts = listener.expects_stateless_handshakes(ctx.now_ms) || self.claim.is_some();
        if !accepts || listener.mode != ForwardingMode::FullNat || !meta.is_midstream() {
            return None;
        }
        let id = (*key, segment.ack);
        if let Some(first) = self.pending.granted(&id) {
            let cookie = Cookie::new(segment.ack.wrapping_sub(1));
            if segment.seq != first || self.claim == Some(Claim::Spent(cookie)) {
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
        let Some(cookie) = self.table.cookie_keys.get()?.verify(key, segment.seq, segment.ack)
        else {
            if replaces.is_none() && self.waited_since_ns.is_none() && listener.has_stateless_syns()
            {
                listener.flood.count_rejected();
            }
            return None;
        };
        if self.claim == Some(Claim::Spent(cookie)) {
            return None;
        }
        if self.claim != Some(Claim::Granted(cookie)) {
            // A segment that cannot open a session must not spend the cookie of its retransmission.
            let refusal = self.check_first_packet(ctx, frame, key, meta);
            return refusal.or_else(|| {
                self.remember_cookie(ctx.now_ms, frame, (id, segment.seq), Stage::Verified);
                Some(self.park_verified(ctx, frame, key, MissKind::Cookie(cookie)))
            });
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
        self.claim = Some(Claim::Granted(cookie));
        let seq = segment.seq.wrapping_sub(1);
        let syn = Segment { flags: TcpFlags::SYN, seq, ack: 0, len: 1, has_data: false };
        let verdict = self.open(ctx, frame, key, meta, &syn, listener, replaces);
        if verdict != Verdict::Parked || self.room.kind_of(key) == Some(MissKind::Connect) {
            self.claim = Some(Claim::Spent(cookie));
        }
        // Only the packets that are being released share a claim.
        if let Some(claim) = self.claim.take_if(|_| self.waited_since_ns.is_none()) {
            self.room.set_claim(key, claim);
        }
        verdict
    }

    /// Like `accept_cookie`, for a client's segment whose key has a session. The SYN may have been
    /// answered without a lookup, so that session may belong to an earlier connection or to an earlier copy of the SYN.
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
        // A guessed cookie would end an open connection, so the number of attempts is limited.
        let is_limited = is_open && self.claim.is_none();
        if is_limited && self.guess_budget.take(Some(&key.src), ctx.now_ns).is_err() {
            return None;
        }
        self.accept_cookie(ctx, frame, (key, meta, segment), listener, Some(slot))
    }

    /// Whether a handshake must not enter the waiting room, a quarter of which is left to takeovers.
    pub(super) fn is_room_reserved(&self) -> bool {
        self.waited_since_ns.is_none() && self.room.is_fuller_than(3, 4)
    }

    /// Parks a segment whose sender has proved its address. Such a segment needs no query budget.
    pub(super) fn park_verified(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &Frame<'_>,
        key: &FlowKey,
        kind: MissKind,
    ) -> Verdict {
        if self.is_room_reserved() {
            return self.drop(DropReason::WaitingRoomFull);
        }
        match self.room.park(key, kind, WaitFor::Answer, ctx.now_ns, frame.packet()) {
            Ok(()) => {
                self.counters.add(Count::Parked, 1);
                Verdict::Parked
            }
            Err(reason) => self.drop(reason),
        }
    }

    /// Releases the segments that waited for the claim of their cookie.
    pub(in crate::core) fn finish_claim(
        &mut self,
        ctx: &BatchContext<'_>,
        key: &FlowKey,
        claim: Claim,
        release: &mut Release<'_>,
    ) {
        let listener = ctx.tables.listener(&key.dst, key.dst_port, key.protocol);
        match (claim, listener) {
            (Claim::Granted(_), Some(listener)) => {
                listener.flood.count_accepted();
                self.count_completed(ctx, listener, &key.src);
            }
            (Claim::Granted(_), None) => {}
            (Claim::Spent(_), _) => self.counters.add(Count::CookiesRepeated, 1),
        }
        self.room.set_claim(key, claim);
        self.room.restart_wait(key, ctx.now_ns);
        self.release(ctx, key, false, release);
    }

    /// The cookie of the session that a packet is about to open: the cookie that the packet acknowledges, or that of the
    /// session whose SYN is sent to another backend.
    pub(in crate::core) fn cookie_to_open(
        &self,
        (meta, segment): (&Meta, &Segment),
        replaces: Option<Slot>,
    ) -> Option<Cookie> {
        match self.claim {
            Some(Claim::Granted(cookie)) if meta.is_midstream() => Some(cookie),
            _ => {
                let old = self.table.session(replaces?);
                old.cookie().filter(|c| !c.is_answered() && old.incarnation().isn == segment.seq)
            }
        }
    }
}
