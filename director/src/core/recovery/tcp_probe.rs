//! Probes both endpoints (the client and the backend) of a TCP connection that has been idle too long, and resets an
//! endpoint whose peer is gone.
//!
//! An endpoint accepts a RST only with exactly the sequence number that it expects (RFC 5961 section 3.2), and the
//! director's recorded numbers may be one packet behind. So the director first sends a probe, which is a bare ACK with
//! an old sequence number. The endpoint drops the probe as unacceptable and replies with an ACK that carries its
//! current numbers (RFC 9293 section 3.10.7.4).
//!
//! If the reply's numbers equal the recorded ones, that endpoint is idle: it has sent and received nothing over any
//! path since the numbers were recorded. A reply with any other numbers shows that the connection is in use.
//! `session/lifecycle/idle_expiry.rs` describes what follows.
//!
//! The same probe is sent to a backend when a client's segment is far from the recorded numbers. The reply updates the
//! record, so the client's retransmission matches the record if the segment belongs to the session's connection.
#![forbid(unsafe_code)]

use holdfast_schema::session::SessionFlags;

use crate::core::context::{Context, Found};
use crate::core::counters::Count;
use crate::core::egress::resets::write_reset;
use crate::core::packet::frame::{Frame, Release, Verdict};
use crate::core::packet::packet_meta::Segment;
use crate::core::packet::{Packet, local_reply};
use crate::core::sequence::idle::{idle_numbers, later};
use crate::drop_reason::DropReason;
use crate::session::{Probe, Session, Side};
use crate::syn_cookie::write_segment;
use crate::wire::TcpFlags;
use crate::wire::emit::{BARE_FRAME, BareSegment, bare_frame};

/// The timestamp option for the second copy of a probe. Probes are sent with and without it, because a strict endpoint
/// drops a segment without timestamps (RFC 7323 section 3.2), whereas others may drop a segment with an old timestamp.
/// The zeros are harmless, because an endpoint does not record the timestamp of an old segment.
const ZERO_TIMESTAMPS: [[u8; 4]; 3] = [[1, 1, 8, 10], [0; 4], [0; 4]];

/// Builds the probe that makes one endpoint report its sequence numbers. The probe acknowledges `ack`, or by default
/// the endpoint's next sequence number. Returns `None` if the session's sequence numbers are not even roughly known.
fn build_probe(session: &Session<'_>, side: Side, ack: Option<u32>) -> Option<BareSegment> {
    // With direct server return, only the client's own packets are sent to the backend.
    if side == Side::Backend && session.mode().is_direct() {
        return None;
    }
    // The probe's addresses and ports are the reverse of those in the endpoint's own packets.
    let key = match side {
        Side::Client => session.key(),
        Side::Backend => session.reply(),
    };
    let idle = idle_numbers(session, side);
    let flags = session.flags();
    let unanswered = session.cookie().filter(|cookie| !cookie.is_answered());
    let seq = match (side, flags.has(SessionFlags::PROXY_HEADER)) {
        (Side::Backend, true) if flags.has(SessionFlags::PROXY_HEADER_ACKED) => {
            // Prefer the number that the backend has acknowledged. If client data were lost, the client's last sequence
            // number lies inside the backend's window, so a probe with that number would get no reply.
            let [sent, acknowledged] = idle.expected;
            acknowledged.or(sent)?.wrapping_add(session.shift().header_len().into()).wrapping_sub(1)
        }
        // Use the SYN's sequence number. If the backend uses SYN cookies, a probe with a later number could open a
        // connection whose stream starts after the PROXY header.
        (Side::Backend, true) => session.incarnation().isn,
        // No director knows the backend's numbers, but almost every number lies outside the client's window.
        (Side::Client, _) if !flags.is_verified() && idle.expected == [None; 2] => {
            session.incarnation().isn.wrapping_add(1 << 31)
        }
        _ => unanswered.map(|cookie| cookie.delta).or(later(idle.expected))?.wrapping_sub(1),
    };
    let cookie = session.cookie().filter(|_| side == Side::Backend);
    if cookie.is_some_and(|cookie| !cookie.is_answered()) {
        return None;
    }
    Some(BareSegment {
        src: (key.dst, key.dst_port),
        dst: (key.src, key.src_port),
        seq,
        // If the endpoint no longer has the connection, it replies with a reset whose sequence number is this
        // acknowledgement number.
        ack: ack.or(later(idle.next))?.wrapping_sub(cookie.map_or(0, |cookie| cookie.delta)),
        flags: TcpFlags::ACK,
    })
}

/// Builds the probe for a client whose backend may be dead. If that backend's last data were lost, their end lies inside
/// the client's window, where a probe gets no reply.
fn build_client_probe(session: &Session<'_>) -> Option<BareSegment> {
    let mut segment = build_probe(session, Side::Client, None)?;
    if session.flags().established()
        && let [_, Some(acknowledged)] = idle_numbers(session, Side::Client).expected
    {
        segment.seq = acknowledged.wrapping_sub(1);
    }
    Some(segment)
}

/// Sends the probes for an expired session, unless the session was revived or freed in the meantime.
pub(crate) fn send_probes(ctx: &Context, probe: &Probe, release: &mut Release<'_>) {
    if probe.client {
        send_probe(ctx, probe, Side::Client, release);
    }
    if probe.backend {
        send_probe(ctx, probe, Side::Backend, release);
    }
}

fn send_probe(ctx: &Context, probe: &Probe, side: Side, release: &mut Release<'_>) -> Option<()> {
    let session = ctx.sessions.expiry().session_to_probe(probe)?;
    let segment = if side == Side::Client && !probe.is_for_expiry() {
        build_client_probe(&session)?
    } else {
        build_probe(&session, side, None)?
    };
    let (key, count) = match side {
        Side::Client => (session.key(), Count::ProbesToClient),
        Side::Backend => (session.reply(), Count::ProbesToBackend),
    };
    let hop = ctx.tables.routes().reply_hop(&key)?;
    let (mut bytes, len) = bare_frame(&segment, hop.dst_mac, hop.src_mac);
    ctx.count(count);
    release(&mut Frame::new(&mut bytes, 0, len), Verdict::Transmit);
    if probe.is_for_expiry() {
        let mut bytes = [0; BARE_FRAME + size_of_val(&ZERO_TIMESTAMPS)];
        let mut stamped = Frame::new(&mut bytes, 0, 0);
        write_segment(&mut stamped, [hop.dst_mac, hop.src_mac], &segment, 0, &ZERO_TIMESTAMPS)?;
        release(&mut stamped, Verdict::Transmit);
    }
    Some(())
}

/// Overwrites a frame with a probe for a session's backend.
fn write_probe(
    ctx: &Context,
    frame: &mut Frame<'_>,
    session: &Session<'_>,
    ack: Option<u32>,
) -> Option<()> {
    let probe = build_probe(session, Side::Backend, ack)?;
    local_reply::bare_segment(frame, &probe, &ctx.tables.routes().reply_hop(&session.reply())?)
}

/// Sends the backend a probe in place of a client's segment that contradicts the recorded sequence numbers, or
/// that may belong to another backend's connection.
///
/// If no director saw the SYN-ACK, the probe carries the client's acknowledgement number. The backend that sent
/// the SYN-ACK then replies with its numbers, even if its handshake is incomplete. Any other backend replies with
/// a reset that the client would accept, so directors never forward that reset
/// ([`denies_handshake`](crate::core::packet::tcp_state::denies_handshake)). The right backend also sends a reset
/// if it used a SYN cookie and kept no state (RFC 4987 section 3.6). Such a connection is lost.
///
/// A session's segments that carry no data or FIN cause at most one probe in total. Without this limit, the
/// client's ACK of the backend's reply would cause another probe, and so on in a loop.
#[cold]
pub(super) fn probe_on_mismatch(
    ctx: &Context,
    packet: &mut Packet,
    session: &Session<'_>,
    otherwise: DropReason,
) -> Verdict {
    let segment = packet.meta.segment;
    let may_probe = segment.len > 0 || !session.was_probed();
    let ack = (!session.flags().established()).then_some(segment.ack);
    if !may_probe || write_probe(ctx, packet.frame, session, ack).is_none() {
        return ctx.drop(otherwise);
    }
    session.note_probed(ctx.now_ms);
    ctx.answer(Count::AnsweredProbe)
}

/// Sends the backend a probe in place of a client's segment that could forge a PROXY header. The probe contains nothing
/// from that segment.
#[cold]
pub(crate) fn probe_backend(ctx: &Context, packet: &mut Packet, session: &Session<'_>) -> Verdict {
    match write_probe(ctx, packet.frame, session, None) {
        Some(()) => ctx.answer(Count::AnsweredProbe),
        None => ctx.drop(DropReason::ProxyHeader),
    }
}

/// Answers a client's segment with a probe.
#[cold]
pub(crate) fn probe_client(ctx: &Context, packet: &mut Packet, session: &Session<'_>) -> Verdict {
    let Some(hop) = ctx.tables.routes().reply_hop(packet.key) else {
        return ctx.drop(DropReason::NoRoute);
    };
    let probe = build_client_probe(session);
    match probe.and_then(|probe| local_reply::bare_segment(packet.frame, &probe, &hop)) {
        Some(()) => ctx.answer(Count::AnsweredProbe),
        None => ctx.drop(DropReason::OtherBackend),
    }
}

/// Handles a segment of an expiring session, and returns whether its sender must be reset.
///
/// A reply to a probe is otherwise forwarded, because it cannot be distinguished from a window update.
#[cold]
pub(crate) fn handle_expiring(ctx: &Context, found: Found, segment: &Segment) -> bool {
    let session = &found.session;
    if segment.flags.has(TcpFlags::RST) {
        return false;
    }
    let is_idle = idle_numbers(session, found.side).matches_reply(segment)
        || !ctx.sessions.expiry().can_cancel();
    if is_idle && session.is_given_up() {
        return true;
    }
    if is_idle && !found.is_from_client() {
        session.note_backend_alive();
    } else {
        ctx.count(if is_idle { Count::IdleKept } else { Count::ExpiriesRefuted });
        session.revive();
    }
    false
}

/// Turns an endpoint's probe reply into a reset for that endpoint.
#[cold]
pub(crate) fn reset_end(ctx: &Context, packet: &mut Packet, found: Found) -> Verdict {
    if let Err(reason) = write_reset(ctx, packet, DropReason::Internal) {
        return ctx.drop(reason);
    }
    ctx.count_own_reset(found.slot());
    found.session.note_reset(found.side);
    ctx.answer(match found.side {
        Side::Client => Count::ExpiredClientsReset,
        Side::Backend => Count::ExpiredBackendsReset,
    })
}
