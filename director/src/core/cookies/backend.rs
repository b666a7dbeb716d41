//! Connects a session that began with a SYN cookie to its backend.
//!
//! The client's segments wait while the director sends and retransmits a SYN in the client's place. The backend's
//! SYN-ACK determines the session's [`Splice`](crate::rewrite::Splice). The waiting segments then complete the
//! backend's handshake as in any other session, with a TOA option or a PROXY header if the listener has one.
//!
//! If the waiting room is crowded, the client's segments are dropped. The sweep then probes the session's client, whose
//! ACK resumes the handshake.

use std::ops::ControlFlow::{self, Break, Continue};

use holdfast_schema::flow::FlowKey;
use holdfast_schema::protection::Mode;
use holdfast_schema::session::SessionFlags;

use super::segments::exceeded_len;
use super::{CONNECT_TIMEOUT_MS, CookieOutcome};
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, HEADROOM, Verdict};
use crate::core::packet::packet_meta::{Class, Content, Meta, Segment, classify};
use crate::core::packet::tcp_edit::segment_of;
use crate::core::recovery::duplicate_session::belongs_to_handshake;
use crate::core::recovery::kinds::Priority;
use crate::core::recovery::waiting_release::Outcome;
use crate::core::recovery::waiting_room::{Flow, WaitFor};
use crate::core::tuning::{HOLD_NS, MARGIN_NS, REGISTRATION_NS};
use crate::core::{BatchContext, Core, MissKind, MissQuery, Release};
use crate::counter_slots::Failure;
use crate::drop_reason::DropReason;
use crate::session::{Lookup, Session, Side, Slot};
use crate::syn_cookie::{Cookie, SynOptions, WINDOW_SCALE, write_segment};
use crate::wire::TcpFlags;
use crate::wire::emit::{BARE_FRAME, BareSegment};
use crate::wire::tcp_fields::{MAX_OPTIONS, SEQUENCE, WINDOW, overwrite};

/// The shortest and the longest interval between two SYNs. In between, the interval equals the time waited so far.
const SYN_INTERVAL_NS: (u64, u64) = (250_000_000, 2_000_000_000);

/// Once a session is this old, no more SYNs are sent to its backend. The limit exists because another director may have
/// completed the handshake and then failed. If that connection has since ended, a late SYN would open a second
/// connection and deliver the client's request again.
const SYN_TIMEOUT_MS: u64 = 15_000;

/// For a session that another director created, how long to wait for an updated record that shows the backend's
/// SYN-ACK. The client is then reset. The session's creator uses `SYN_TIMEOUT_MS` instead.
const TAKEOVER_TIMEOUT_MS: u64 = 40_000;

/// The time limit for held segments while the waiting room is at least half full. It keeps segments for an unresponsive
/// backend from filling the room.
const CROWDED_WAIT_NS: u64 = 100_000_000;

/// The window that the SYN to the backend advertises. The backend learns the real window from the client's first
/// segment.
const SYN_WINDOW: u16 = 64_240;

/// Overwrites a frame with the client's SYN, reconstructed from the session and the options in its cookie.
pub(in crate::core) fn write_syn(frame: &mut Frame<'_>, session: &Session<'_>) -> Option<()> {
    let key = session.key();
    let syn = BareSegment {
        src: (key.src, key.src_port),
        dst: (key.dst, key.dst_port),
        seq: session.incarnation().isn,
        ack: 0,
        flags: TcpFlags::SYN,
    };
    let options = session.cookie()?.client_options(!key.src.is_v4());
    write_segment(frame, [[0; 6]; 2], &syn, SYN_WINDOW, &options.bytes())
}

fn window_of(segment: &[u8]) -> Option<u16> {
    Some(u16::from_be_bytes(*segment.get(WINDOW..)?.first_chunk()?))
}

impl Core {
    /// Handles the handshake packets of a session that began with a SYN cookie. For any other packet, returns the
    /// metadata with the sequence number that the client will see.
    #[inline(never)]
    pub(in crate::core) fn check_cookie_session(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (key, meta): (&FlowKey, &Meta),
        (slot, side): (Slot, Side),
    ) -> ControlFlow<Verdict, Meta> {
        let session = self.table.session(slot);
        let (flags, isn) = (session.flags(), session.incarnation().isn);
        let (Content::Transport(segment), Some(cookie)) = (&meta.content, session.cookie()) else {
            return Continue(*meta);
        };
        let answers_syn = side == Side::Backend
            && segment.flags.has(TcpFlags::ACK)
            && segment.ack == isn.wrapping_add(1);
        if segment.flags.has(TcpFlags::SYN) {
            return match side {
                // Drop a late copy of the client's SYN, because it would offer the backend options that the cookie's
                // SYN-ACK has declined.
                Side::Client if segment.seq == isn => Break(self.drop(DropReason::CookieHandshake)),
                // Drop any other SYN until the backend has answered. A delayed SYN of an earlier connection could
                // otherwise reach the backend first, and replace this session.
                Side::Client if flags.awaits_backend() && !flags.closing() => {
                    Break(self.drop(DropReason::CookieHandshake))
                }
                _ if !answers_syn => Continue(*meta),
                _ if flags.has(SessionFlags::RESET) => Break(self.repeat_reset(ctx, frame, key)),
                _ => match self.accept_syn_ack(ctx, frame, (meta, segment), slot, cookie) {
                    Some(verdict) => Break(verdict),
                    None => Break(self.drop(DropReason::CookieHandshake)),
                },
            };
        }
        let refuses = answers_syn && meta.is_reset() && segment.seq == 0;
        if flags.awaits_backend() && !refuses {
            let is_first_flight =
                side == Side::Client && meta.is_midstream() && segment.ack == cookie.delta;
            return Break(match (is_first_flight, flags.closing()) {
                (true, true) => self.repeat_reset(ctx, frame, key),
                (true, false) => self.await_backend(ctx, frame, key, slot, false),
                (false, true) if meta.is_reset() => self.drop(DropReason::CookieHandshake),
                (false, _) => {
                    self.handle_untranslatable(ctx, frame, (key, meta, segment), (slot, side))
                }
            });
        }
        if side == Side::Client && exceeded_len(cookie, frame, meta).is_some() {
            return Break(self.park(ctx, frame, key));
        }
        let is_lost = flags.has(SessionFlags::RESET) && !flags.established();
        if is_lost
            && side == Side::Client
            && meta.is_midstream()
            && segment.seq == isn.wrapping_add(1)
        {
            return Break(self.repeat_reset(ctx, frame, key));
        }
        let mut seq =
            segment.seq.wrapping_add(if side == Side::Backend { cookie.delta } else { 0 });
        let completes = side == Side::Client && !flags.established() && meta.is_midstream();
        let is_exact =
            session.seq_numbers(Side::Backend) == Some((segment.ack, isn.wrapping_add(1)));
        if completes && let Some(verdict) = self.await_commit(ctx, frame, slot, segment.ack) {
            return Break(verdict);
        }
        // Rewrite an empty ACK to carry the client's first sequence number. If the client has already sent data, its
        // reply to a probe has a higher number, even if that data was lost. A backend that uses SYN cookies itself
        // would answer that number with a reset.
        if completes && is_exact && !is_lost && segment.len == 0 {
            seq = isn.wrapping_add(1);
            let bytes = segment_of(frame, meta);
            if bytes.and_then(|bytes| overwrite(bytes, SEQUENCE, &seq.to_be_bytes())).is_none() {
                return Break(self.drop(DropReason::CookieHandshake));
            }
        }
        Continue(Meta { content: Content::Transport(Segment { seq, ..*segment }), ..*meta })
    }

    /// Learns the MSS and the window from a backend's SYN-ACK for use with later cookies. A cookie's SYN-ACK must
    /// announce both values before a backend has been chosen.
    #[inline(never)]
    pub(in crate::core) fn learn_offer(
        &self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (meta, segment): (&Meta, &Segment),
        slot: Slot,
    ) {
        let session = self.table.session(slot);
        if let Some(bytes) = segment_of(frame, meta)
            && let Some(window) = window_of(bytes)
            && segment.ack == session.incarnation().isn.wrapping_add(1)
            && let Some(listener) = ctx.tables.listener_by_id(session.listener())
            && listener.flood.offer.learn(session.backend(), SynOptions::parse(bytes).mss, window)
        {
            self.table.hooks.flood.call();
        }
    }

    /// Records a backend's SYN-ACK, and replaces it by a segment for the client. The segment is a window update if the
    /// client's ACK is waiting on this director. Otherwise it is a probe, which makes the client repeat its ACK.
    fn accept_syn_ack(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (meta, segment): (&Meta, &Segment),
        slot: Slot,
        cookie: Cookie,
    ) -> Option<Verdict> {
        self.learn_offer(ctx, frame, (meta, segment), slot);
        let (session, bytes) = (self.table.session(slot), segment_of(frame, meta)?);
        let (window, options) = (window_of(bytes)?, SynOptions::parse(bytes));
        (!session.is_detached()).then_some(())?;
        let listener = ctx.tables.listener_by_id(session.listener());
        let limit = listener.and_then(|listener| ctx.tables.segment_limit(listener, options.mss));
        session.learn_cookie(cookie.answered(segment.seq, options.scale).with_segment_limit(limit));
        let (key, is_first) = (session.key(), session.flags().awaits_backend());
        let seq = segment.seq.wrapping_add(session.cookie()?.delta);
        let is_awaited = is_first && session.incarnation().creator == self.table.me();
        if is_first {
            session.touch(Side::Backend, ctx.now_ms, seq.wrapping_add(1), segment.ack);
            if self.commits.plan.mode != Mode::Off && !session.is_never_replicated() {
                session.mark_uncommitted();
            }
            session.set_flags(SessionFlags::BACKEND_ANSWERED);
            self.queue_registration(slot);
            self.room.wake(&key);
            // The client's ACK may go to another director, so the SYN-ACK waits in its place.
            if !is_awaited && let Some(verdict) = self.await_witness(ctx, frame, slot) {
                return Some(verdict);
            }
        }
        let reply = BareSegment {
            src: (key.dst, key.dst_port),
            dst: (key.src, key.src_port),
            seq: seq.wrapping_add(is_awaited.into()),
            ack: segment.ack,
            flags: TcpFlags::ACK,
        };
        // Scale the backend's window down. It comes from a SYN-ACK, whose window is never scaled, but the client will
        // apply the window scale to this ACK.
        let scale = cookie.client_options(!key.src.is_v4()).scale.map_or(0, |_| WINDOW_SCALE);
        let hop = self.hops.get(ctx, &key)?;
        write_segment(frame, [hop.dst_mac, hop.src_mac], &reply, window.div_ceil(1 << scale), &[])?;
        self.count_forwarded((slot, Side::Backend), frame.len() as u64, false);
        Some(Verdict::Transmit)
    }

    /// Handles a segment that cannot be translated, because this director lacks the backend's initial sequence number.
    /// Another director may know that number.
    fn handle_untranslatable(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (key, meta, segment): (&FlowKey, &Meta, &Segment),
        (slot, side): (Slot, Side),
    ) -> Verdict {
        let session = self.table.session(slot);
        let (flags, incarnation) = (session.flags(), session.incarnation());
        // An empty ACK from the backend may be a challenge ACK: a backend that still has an earlier connection on this
        // port answers the SYN with that connection's sequence numbers. A reset ends the earlier connection (RFC 9293
        // section 3.5.1), so that the next SYN succeeds.
        let may_challenge = side == Side::Backend
            && meta.is_midstream()
            && segment.len == 0
            && incarnation.creator == self.table.me();
        let Some(waited) = ctx.waited else {
            let kind = if may_challenge {
                MissKind::Challenge
            } else {
                self.lookup_of(ctx, key, meta).kind
            };
            let query = MissQuery { known: Some(incarnation), ..MissQuery::new(*key, kind) };
            let refusal = self.query_as(ctx, frame, (key, query), Priority::Established).err();
            return refusal.map_or(Verdict::Parked, |reason| self.drop(reason));
        };
        let is_denied =
            waited.query.kind == MissKind::Challenge && ctx.outcome == Some(Outcome::Denied);
        match may_challenge && (is_denied || !belongs_to_handshake(flags, incarnation.isn, segment))
        {
            true => self.repeat_reset(ctx, frame, key),
            false => self.drop(DropReason::CookieHandshake),
        }
    }

    /// Holds a client's segment until the backend has answered. A new session sends its SYN at once. An existing
    /// session first queries whether another director has received the SYN-ACK. If the waiting room is too full, the
    /// director discards the segment and sends the backend a SYN instead.
    pub(in crate::core) fn await_backend(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        slot: Slot,
        is_new: bool,
    ) -> Verdict {
        if self.limiter.check(ctx, &self.room, key, MissKind::Connect.row().priority).is_err() {
            return match self.end_if_overdue(ctx, slot) {
                true => self.repeat_reset(ctx, frame, key),
                false if self.table.session(slot).age_ms(ctx.now_ms) >= SYN_TIMEOUT_MS => {
                    self.drop(DropReason::CookieHandshake)
                }
                false => self.send_syn(ctx, frame, slot),
            };
        }
        let known = Some(self.table.session(slot).incarnation());
        let query = MissQuery { known, ..MissQuery::new(*key, MissKind::Connect) };
        let mut flow = Flow::new(query, WaitFor::Answer, ctx.now_ns);
        (flow.claim, flow.next_syn_ns) = (ctx.claim.map(CookieOutcome::used), is_new.then_some(0));
        match self.enter(ctx, frame.packet(), &flow) {
            Ok(Some(id)) if is_new => self.room.queries.set(id, ctx.now_ns + REGISTRATION_NS),
            Ok(_) => {}
            Err(reason) => return self.drop(reason),
        }
        Verdict::Parked
    }

    /// Schedules the next query and the next SYN of a flow that waits for its backend.
    pub(in crate::core) fn continue_connecting(&mut self, ctx: &BatchContext<'_>, flow: &Flow) {
        let pause_ns = MARGIN_NS.max(ctx.now_ns.saturating_sub(flow.since_ns) / 2);
        self.room.queries.set(flow.query.id, ctx.now_ns + pause_ns);
        self.schedule_syn(flow, flow.next_syn_ns.unwrap_or(ctx.now_ns));
    }

    fn schedule_syn(&mut self, flow: &Flow, due_ns: u64) {
        if let Some(waiting) = self.room.by_id(flow.query.id) {
            waiting.next_syn_ns = Some(due_ns);
            self.room.checks.advance(flow.query.id, due_ns);
        }
    }

    fn send_syn(&mut self, ctx: &BatchContext<'_>, frame: &mut Frame<'_>, slot: Slot) -> Verdict {
        match write_syn(frame, &self.table.session(slot)).map(|()| classify(frame.packet())) {
            Some(Ok(Class::Flow(key, meta))) => {
                self.process_known(ctx, frame, &key, &meta, (slot, Side::Client))
            }
            _ => self.drop(DropReason::Internal),
        }
    }

    /// Ends a cookie session whose handshake with the backend has taken too long. Returns whether it did.
    pub(in crate::core) fn end_if_overdue(&self, ctx: &BatchContext<'_>, slot: Slot) -> bool {
        let session = self.table.session(slot);
        let timeout_ms = match session.flags().awaits_backend() {
            true if session.incarnation().creator == self.table.me() => SYN_TIMEOUT_MS,
            true => TAKEOVER_TIMEOUT_MS,
            // A session opened by a cookie cannot be evicted while it waits at a connection limit. Time it out sooner
            // if the pool of half-open sessions is crowded.
            false if self.table.is_pool_crowded() => SYN_TIMEOUT_MS,
            false => CONNECT_TIMEOUT_MS,
        };
        let is_overdue = session.cookie().is_some() && session.age_ms(ctx.now_ms) >= timeout_ms;
        if is_overdue {
            session.set_flags(SessionFlags::RESET);
            let failure =
                if session.flags().awaits_backend() { Failure::Unanswered } else { Failure::Limit };
            self.table.counter_slots().count_failure(self.table.counter_slot(slot), failure);
        }
        is_overdue
    }

    /// Retransmits the SYN until the backend answers, and then releases the flow's held segments.
    pub(in crate::core) fn check_connecting(
        &mut self,
        ctx: &BatchContext<'_>,
        flow: &Flow,
        release: &mut Release<'_>,
    ) {
        let (key, waited_ns) = (&flow.key, ctx.now_ns.saturating_sub(flow.since_ns));
        let is_connecting = |flags: SessionFlags| flags.awaits_backend() && !flags.closing();
        let session = match self.table.lookup(key) {
            Lookup::Contended => return,
            Lookup::Found(slot, _) if is_connecting(self.table.session(slot).flags()) => {
                self.table.session(slot)
            }
            Lookup::Found(..) | Lookup::Absent => {
                return self.release_afresh(ctx, *flow, release);
            }
        };
        let due_ns = flow.next_syn_ns.unwrap_or(flow.since_ns + HOLD_NS);
        let is_due = ctx.now_ns >= due_ns;
        if is_due && self.end_if_overdue(ctx, session.slot()) {
            // The session has just been ended. Wake the flow, so that the next check releases its segments, which are
            // then answered with resets.
            return self.room.wake(key);
        }
        let has_timed_out = is_due && session.age_ms(ctx.now_ms) >= SYN_TIMEOUT_MS;
        if has_timed_out || !is_due && waited_ns >= CROWDED_WAIT_NS && self.room.is_filled(2) {
            self.discard(key, DropReason::CookieHandshake, release);
        } else if is_due {
            let (slot, mut bytes) = (session.slot(), [0; HEADROOM + BARE_FRAME + MAX_OPTIONS]);
            let mut frame = Frame::new(&mut bytes, HEADROOM, 0);
            let interval_ns = waited_ns.clamp(SYN_INTERVAL_NS.0, SYN_INTERVAL_NS.1);
            self.schedule_syn(flow, ctx.now_ns + interval_ns);
            self.counters.add(Count::CookieSyns, 1);
            match self.send_syn(ctx, &mut frame, slot) {
                Verdict::Parked => {}
                verdict => release(&mut frame, verdict),
            }
        } else {
            self.room.checks.advance(flow.query.id, due_ns);
        }
    }
}
