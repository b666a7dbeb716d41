//! Keeps clients from writing the PROXY header themselves.
//!
//! A backend expects the director's PROXY header at the start of each connection, and trusts the client address in it.
//! A client could control those first bytes in three ways:
//!
//! - **Directly**, with a segment that starts before the client's first byte, or with data in the SYN
//!   ([`listener_edits`](super::listener_edits) removes such data).
//! - **By a second handshake** on the same session. Directors add an offset to the client's sequence numbers to leave
//!   room for the header, and after a second handshake that offset would no longer skip the header. So a session
//!   forwards SYNs of only one initial sequence number, and no SYNs once the handshake is complete.
//! - **By a SYN cookie.** A backend that uses cookies opens a connection for any segment whose sequence and
//!   acknowledgement numbers differ by the right amount, whatever the sequence number is. So until the backend has
//!   acknowledged the header, the client must acknowledge exactly the SYN-ACK. Also, the client may not send data after
//!   the connection has ended.
//!
//! If a SYN, reset or keep-alive might not belong to the connection, the director replaces it with an empty segment,
//! which the backend answers with its sequence numbers. A backend's reset is accepted even if it is off by 1 MiB, so
//! that a client cannot keep a session open after its connection has ended.
//!
//! One attack remains (`docs/concepts/security.md`). If a client overflows the listen queue, then for two minutes Linux
//! opens a connection for any segment with a valid cookie. A director cannot distinguish such a segment from ordinary
//! data. After its connection has ended at the backend, the client can thus open a new connection with a forged header,
//! until the director sees the end of the old connection. That takes one round trip, or longer if replies pass through
//! another director or the backend drops the connection silently. Refusing the numbers of the session's own handshake
//! would not help, because the cookies of earlier sessions on the same local port are valid too.

use holdfast_schema::session::SessionFlags;

use crate::core::context::{Context, Found};
use crate::core::packet::Packet;
use crate::core::packet::packet_meta::Segment;
use crate::core::sequence::matching::acknowledges_syn;
use crate::core::step::Obstacle;
use crate::drop_reason::DropReason;
use crate::session::{Session, Side};
use crate::wire::TcpFlags;

const REFUSED: Result<(), Obstacle> = Err(Obstacle::Drop(DropReason::ProxyHeader));

/// Whether the backend's segments of a session pass through this director, so that the backend's sequence numbers
/// recorded here are current.
pub(super) fn sees_backend(ctx: &Context, session: &Session<'_>) -> bool {
    session.local_idle_ms(Side::Backend, ctx.now_ms) != u64::MAX
        && ctx.tables.own_lips().contains(&session.reply().dst)
}

/// Whether the backend may have forgotten the connection. This is false if the backend closed first. Such a backend may
/// still be reading, and afterwards its TIME_WAIT state prevents a SYN cookie from opening a new connection.
pub(super) fn has_ended(flags: SessionFlags) -> bool {
    flags.has(SessionFlags::RESET)
        || flags.closing() && !flags.has(SessionFlags::BACKEND_CLOSED_FIRST)
}

/// Checks a SYN or SYN-ACK from the client or the backend.
#[cold]
pub(super) fn check_syn(ctx: &Context, found: Found, segment: &Segment) -> Result<(), Obstacle> {
    let session = &found.session;
    let flags = session.flags();
    let acknowledged = flags.has(SessionFlags::PROXY_HEADER_ACKED);
    if found.side == Side::Backend {
        // A SYN-ACK after the header was acknowledged means that the client replayed its SYN, and that a director with
        // an outdated copy of the session forwarded the replay.
        let replayed = acknowledged && acknowledges_syn(session, segment.ack);
        return if replayed { REFUSED } else { Ok(()) };
    }
    if !segment.flags.opens() {
        return Err(Obstacle::Drop(DropReason::TcpFlags));
    }
    if flags.has(SessionFlags::RESET) {
        return Err(Obstacle::Reopen);
    }
    if segment.seq == session.incarnation().isn {
        return if acknowledged || flags.established() { REFUSED } else { Ok(()) };
    }
    let answered = flags.established() || flags.has(SessionFlags::BACKEND_ANSWERED);
    // The backend's FIN may have passed through another director.
    let closed = flags.has(SessionFlags::CLIENT_FIN) && !sees_backend(ctx, session);
    if !answered || closed {
        return Err(Obstacle::Reopen);
    }
    // The SYN may be forged, so the session is kept and the backend is probed. If the old connection is gone, the probe
    // causes a reset from the backend or the client. The client's retransmitted SYN then opens a new session.
    session.note_foreign_syn(ctx.now_ms);
    Err(Obstacle::Probe)
}

/// Checks a client's segment without the SYN flag.
#[inline(never)]
pub(super) fn check_segment(
    ctx: &Context,
    packet: &Packet,
    session: &Session<'_>,
) -> Result<(), Obstacle> {
    let segment = &packet.meta.segment;
    let flags = session.flags();
    if segment.flags.has(TcpFlags::RST) {
        return Ok(());
    }
    if flags.has(SessionFlags::RESET) {
        return Err(Obstacle::Reset);
    }
    if has_ended(flags) {
        let has_data = segment.has_data || packet.is_fragment();
        return if has_data { REFUSED } else { Ok(()) };
    }
    if flags.has(SessionFlags::PROXY_HEADER_ACKED) {
        return Ok(());
    }
    // Fragments are refused at this stage, because routers may send them to a director with an older copy of the
    // session.
    if packet.is_fragment() {
        return Err(Obstacle::Drop(DropReason::FragmentGrows));
    }
    let shift = session.shift();
    if shift.precedes_stream(segment.seq) {
        // The segment may be a keep-alive from a connection in which the ACK of the header was lost. A keep-alive needs
        // a reply, so the backend is probed.
        return Err(Obstacle::Probe);
    }
    let acknowledges_more =
        session.seq_numbers(Side::Backend).is_some_and(|(end, _)| end != segment.ack);
    if acknowledges_more && !shift.carries_header(segment.seq) && sees_backend(ctx, session) {
        // The client acknowledges something other than the backend's last segment, so the backend is probed. If the
        // backend has received the header after all, its reply shows this, and the client's retransmission is then
        // forwarded.
        return Err(Obstacle::Probe);
    }
    Ok(())
}

/// Adjusts the two values that are recorded for a segment that follows the client's FIN: the segment's end sequence
/// number, and the session's new flags.
///
/// The client's recorded end sequence number stays at the client's earliest FIN. The acknowledgement in the backend's
/// FIN then shows whether the backend had received all data, and later segments of the client cannot falsify that.
#[cold]
pub(super) fn after_client_fin(
    found: Found,
    segment: &Segment,
    end: u32,
    after: SessionFlags,
) -> (u32, SessionFlags) {
    let Found { session, side } = found;
    let Some((fin_end, _)) = session.seq_numbers(Side::Client) else { return (end, after) };
    let before_fin = |number: u32| number.wrapping_sub(fin_end).cast_signed() < 0;
    let closes = segment.flags.has(TcpFlags::FIN);
    let first_fin = closes && !session.flags().has(SessionFlags::BACKEND_FIN);
    match side {
        Side::Client if closes && before_fin(end) => (end, after),
        Side::Client => (fin_end, after),
        Side::Backend if first_fin && before_fin(segment.ack) => {
            (end, after.with(SessionFlags::BACKEND_CLOSED_FIRST))
        }
        Side::Backend => (end, after),
    }
}
