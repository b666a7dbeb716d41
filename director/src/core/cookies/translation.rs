//! Checks the segments of a session that began with a SYN cookie. The backend's sequence numbers differ from those that the
//! client knows, and no segment can be translated until the backend's SYN-ACK shows the difference.

use holdfast_schema::protection::Mode;
use holdfast_schema::session::SessionFlags;

use super::backend::await_backend;
use super::commit::await_commit;
use super::segments::exceeded_len;
use crate::core::context::{Context, Found};
use crate::core::egress::resets::repeat_reset;
use crate::core::evidence::learn_offer;
use crate::core::packet::Packet;
use crate::core::packet::cookie_syn::window_of;
use crate::core::packet::frame::Verdict;
use crate::core::query::kinds::MissKind;
use crate::core::query::miss::MissQuery;
use crate::core::query::outcome::Outcome;
use crate::core::sequence::handshake::belongs_to_handshake;
use crate::core::step::Step;
use crate::core::support::Support;
use crate::core::waiting::Waiting;
use crate::drop_reason::DropReason;
use crate::session::{Session, Side};
use crate::syn_cookie::{Cookie, SynOptions, WINDOW_SCALE, write_segment};
use crate::wire::TcpFlags;
use crate::wire::emit::BareSegment;
use crate::wire::tcp_fields::{SEQUENCE, overwrite};

/// Handles the handshake segments of a cookie session. For any other packet, returns `None` and gives the packet's metadata
/// the sequence number that the client will see.
#[inline(never)]
pub(crate) fn check_cookie_session(
    ctx: &Context,
    support: &mut Support,
    packet: &mut Packet,
    found: Found,
) -> Option<Step> {
    let session = &found.session;
    let meta = packet.meta;
    let segment = meta.segment;
    let cookie = session.cookie().filter(|_| !meta.is_icmp_error)?;
    let flags = session.flags();
    let first = session.incarnation().isn.wrapping_add(1);
    let answers_syn =
        !found.is_from_client() && segment.flags.has(TcpFlags::ACK) && segment.ack == first;
    if segment.flags.has(TcpFlags::SYN) {
        let verdict = match found.side {
            // Drop a late copy of the client's SYN, because it would offer the backend options that the cookie's SYN-ACK
            // has declined.
            Side::Client if segment.seq.wrapping_add(1) == first => None,
            // Drop any other SYN until the backend has answered. A delayed SYN of an earlier connection could otherwise
            // reach the backend first, and replace this session.
            Side::Client if flags.awaits_backend() && !flags.closing() => None,
            _ if !answers_syn => return None,
            _ if flags.has(SessionFlags::RESET) => Some(repeat_reset(ctx, packet)),
            _ => accept_syn_ack(ctx, support, packet, found, cookie),
        };
        return Some(verdict.unwrap_or_else(|| ctx.drop(DropReason::CookieHandshake)).into());
    }
    let refuses = answers_syn && meta.is_reset() && segment.seq == 0;
    let client_midstream = found.is_from_client() && meta.is_midstream();
    if flags.awaits_backend() && !refuses {
        let is_first_flight = client_midstream && segment.ack == cookie.delta;
        return Some(match (is_first_flight, flags.closing()) {
            (true, true) => repeat_reset(ctx, packet).into(),
            (true, false) => await_backend(ctx, &mut support.waiting, packet, session, false),
            (false, true) if meta.is_reset() => ctx.drop(DropReason::CookieHandshake).into(),
            (false, _) => handle_untranslatable(ctx, &mut support.waiting, packet, found),
        });
    }
    if !found.is_from_client() {
        packet.meta.segment.seq = segment.seq.wrapping_add(cookie.delta);
        return None;
    }
    if exceeded_len(cookie, packet.frame, &meta).is_some() {
        return Some(support.waiting.park(ctx, packet).into());
    }
    if client_midstream && !flags.established() {
        return complete_handshake(ctx, support, packet, session).map(Step::Done);
    }
    None
}

/// Checks a client's segment that could complete the backend's handshake. Returns `None` if it may be forwarded.
fn complete_handshake(
    ctx: &Context,
    support: &mut Support,
    packet: &mut Packet,
    session: &Session<'_>,
) -> Option<Verdict> {
    let segment = packet.meta.segment;
    let first = session.incarnation().isn.wrapping_add(1);
    let is_lost = session.flags().has(SessionFlags::RESET);
    if is_lost && segment.seq == first {
        return Some(repeat_reset(ctx, packet));
    }
    let is_exact = session.seq_numbers(Side::Backend) == Some((segment.ack, first));
    if let Some(verdict) = await_commit(ctx, support, packet, session) {
        return Some(verdict);
    }
    // Rewrite an empty ACK to carry the client's first sequence number. If the client has already sent data, its reply to a
    // probe has a higher number, even if that data was lost. A backend that uses SYN cookies itself would answer that
    // number with a reset.
    if is_exact && !is_lost && segment.len == 0 {
        if packet
            .transport()
            .and_then(|bytes| overwrite(bytes, SEQUENCE, &first.to_be_bytes()))
            .is_none()
        {
            return Some(ctx.drop(DropReason::CookieHandshake));
        }
        packet.meta.segment.seq = first;
    }
    None
}

/// Records a backend's SYN-ACK, and replaces it by a segment for the client. The segment is a window update if the client's
/// ACK is waiting on this director. Otherwise it is a probe, which makes the client repeat its ACK.
fn accept_syn_ack(
    ctx: &Context,
    support: &mut Support,
    packet: &mut Packet,
    found: Found,
    cookie: Cookie,
) -> Option<Verdict> {
    let session = &found.session;
    let segment = packet.meta.segment;
    learn_offer(ctx, packet, session);
    let bytes = packet.transport()?;
    let window = window_of(bytes)?;
    let options = SynOptions::parse(bytes);
    if session.is_detached() {
        return None;
    }
    let limit = ctx
        .listener_of(session)
        .and_then(|listener| ctx.tables.segment_limit(listener, options.mss));
    session.learn_cookie(cookie.answered(segment.seq, options.scale).with_segment_limit(limit));
    let key = session.key();
    let is_first = session.flags().awaits_backend();
    let seq = segment.seq.wrapping_add(session.cookie()?.delta);
    let is_awaited = is_first && ctx.has_created(session);
    if is_first {
        session.touch(Side::Backend, ctx.now_ms, seq.wrapping_add(1), segment.ack);
        if support.protection.plan().mode != Mode::Off && !session.is_never_replicated() {
            session.mark_uncommitted();
        }
        session.set_flags(SessionFlags::BACKEND_ANSWERED);
        ctx.count_connect_time(session);
        support.protection.register(ctx, found.slot());
        support.waiting.wake(&key);
        // The client's ACK may go to another director, so the SYN-ACK waits in its place.
        if !is_awaited && let Some(verdict) = support.protection.await_witness(ctx, packet, session)
        {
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
    // Scale the backend's window down. It comes from a SYN-ACK, whose window is never scaled, but the client will apply the
    // window scale to this ACK.
    let scale = cookie.client_options(!key.src.is_v4()).scale.map_or(0, |_| WINDOW_SCALE);
    let hop = support.egress.hop_to_source(ctx, &key)?;
    write_segment(
        packet.frame,
        [hop.dst_mac, hop.src_mac],
        &reply,
        window.div_ceil(1 << scale),
        &[],
    )?;
    support.egress.count_forwarded(ctx, found, packet.frame.len(), false);
    Some(Verdict::Transmit)
}

/// Handles a segment that cannot be translated, because this director lacks the backend's initial sequence number. Another
/// director may know that number.
fn handle_untranslatable(
    ctx: &Context,
    waiting: &mut Waiting,
    packet: &mut Packet,
    found: Found,
) -> Step {
    let session = &found.session;
    let segment = packet.meta.segment;
    let incarnation = session.incarnation();
    // An empty ACK from the backend may be a challenge ACK: a backend that still has an earlier connection on this port
    // answers the SYN with that connection's sequence numbers. A reset ends the earlier connection (RFC 9293 section
    // 3.5.1), so that the next SYN succeeds.
    let may_challenge = !found.is_from_client()
        && packet.meta.is_midstream()
        && segment.len == 0
        && ctx.has_created(session);
    let Some(waited) = ctx.waited else {
        if !may_challenge {
            return Step::FindSynAck(found.slot());
        }
        let query = MissQuery {
            known: Some(incarnation),
            ..MissQuery::new(*packet.key, MissKind::Challenge)
        };
        return ctx.park_or_drop(waiting.query(ctx, packet, query)).into();
    };
    let is_denied =
        waited.query.kind == MissKind::Challenge && ctx.outcome == Some(Outcome::Denied);
    if may_challenge
        && (is_denied || !belongs_to_handshake(session.flags(), incarnation.isn, &segment))
    {
        return repeat_reset(ctx, packet).into();
    }
    ctx.drop(DropReason::CookieHandshake).into()
}
