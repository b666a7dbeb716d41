//! The first stage of forwarding: decides whether a packet may be forwarded with its session. The frame is not changed.
//!
//! A session with direct server return is *one-way*: the backend's packets go straight to the client and bypass the
//! directors. Sessions with full NAT or `dnat` are *two-way*.

use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::proxy_guard;
use crate::core::admission::handshake::check_handshake;
use crate::core::admission::lost_backend::{check_tenure, is_dead_end};
use crate::core::context::{Context, Found};
use crate::core::packet::Packet;
use crate::core::packet::local_reply::IcmpError;
use crate::core::packet::packet_meta::Segment;
use crate::core::protection::Protection;
use crate::core::recovery::tcp_probe::handle_expiring;
use crate::core::sequence::handshake::{is_of_earlier_connection, may_belong_to_duplicate};
use crate::core::sequence::matching::{acknowledges_syn, continues_stream};
use crate::core::step::Obstacle;
use crate::drop_reason::DropReason;
use crate::session::{Session, Side};
use crate::wire::TcpFlags;
use crate::wire::checksum::frame_ok;

/// The findings about an admitted packet that the later stages need.
#[derive(Clone, Copy)]
pub(super) struct Admitted {
    /// The session's flags before the packet.
    pub(super) flags: SessionFlags,
    pub(super) mode: ForwardingMode,
    /// The client's initial sequence number. It is set only for SYNs and during the handshake.
    pub(super) isn: u32,
    /// Whether the segment belongs to a different handshake than the session's.
    pub(super) foreign: bool,
    /// Whether the session is a TCP connection whose handshake is incomplete.
    pub(super) half_open: bool,
    /// Whether the session is half-open and has a duplicate.
    pub(super) undecided: bool,
    /// Whether a listener's options may require changes to the segment.
    pub(super) needs_edit: bool,
}

/// Whether a backend's SYN-ACK accepts a different connection from the one that opened the session.
#[cold]
fn accepts_other_syn(session: &Session<'_>, side: Side, segment: &Segment) -> bool {
    side == Side::Backend
        && segment.flags.has(TcpFlags::ACK)
        && !acknowledges_syn(session, segment.ack)
}

/// Whether a client's segment belongs to a new connection whose SYN was forwarded using this older session. With direct
/// server return, such a segment is the only evidence that the backend has accepted the new connection.
#[inline]
fn continues_foreign_syn(session: &Session<'_>, segment: &Segment) -> bool {
    let ends = segment.flags.has(TcpFlags::RST) || segment.flags.has(TcpFlags::FIN);
    session.had_foreign_syn()
        && segment.flags.has(TcpFlags::ACK)
        && !ends
        && !continues_stream(session, segment)
}

/// If a client still acknowledges data this many milliseconds after its FIN, the connection is only half-closed.
pub(super) const HALF_CLOSED_MS: u64 = 3_000;

/// Whether a client's segment proves that a connection with direct server return is only half-closed. Directors never
/// see the backend's FIN, so they treat the session as closed, and stop replicating it, as soon as the client sends its
/// FIN. If the connection is only half-closed, a new session with the same backend replaces the closed session. The new
/// session is replicated and expires like any other.
#[cold]
fn is_half_closed(session: &Session<'_>, now_ms: u64, segment: &Segment) -> bool {
    // If the acknowledgement number advances by exactly 1, the client acknowledges only the backend's FIN and no data.
    let advances = |(_, ack): (u32, u32)| segment.ack.wrapping_sub(ack).cast_signed() > 1;
    segment.flags.has(TcpFlags::ACK)
        && !segment.flags.has(TcpFlags::RST)
        && !session.flags().has(SessionFlags::RESET)
        && !session.is_detached()
        && session.cluster_idle_ms(Side::Client, now_ms) >= HALF_CLOSED_MS
        && session.seq_numbers(Side::Client).is_some_and(advances)
        && continues_stream(session, segment)
}

/// Whether a SYN-ACK for a SYN other than the session's may be genuine, rather than a late duplicate or a forgery. The
/// SYN-ACK may be genuine if the session is closing or expiring, if this director has forwarded such a SYN, or if another
/// director may have forwarded one.
#[cold]
fn may_be_port_reuse(now_ms: u64, found: Found) -> bool {
    let session = &found.session;
    let (flags, expiring) = session.flags_and_expiring();
    let ending = flags.ending() || expiring;
    // With `dnat`, a director may receive only the replies. Reopening a session counts as seeing its SYN.
    let saw_only_syn =
        flags.established() && session.seq_numbers(Side::Client).is_some_and(|(_, ack)| ack == 0);
    let misses_syns = session.mode() == ForwardingMode::Dnat
        && (saw_only_syn || session.local_idle_ms(Side::Client, now_ms) == u64::MAX);
    !session.is_detached()
        && (ending || misses_syns || session.had_foreign_syn() || found.is_remotely_learned(now_ms))
}

/// Checks a segment or datagram against the state of its session.
#[inline]
pub(super) fn admit(
    ctx: &Context,
    protection: &mut Protection,
    packet: &Packet,
    found: Found,
) -> Result<Admitted, Obstacle> {
    let session = &found.session;
    let segment = &packet.meta.segment;
    let (flags, expiring) = session.flags_and_expiring();
    let tcp = packet.is_tcp();
    let opens = segment.flags.opens();
    // Verify the backend's checksums until the session is established. If a backend leaves its checksums unfinished, the
    // drop counter then shows why its connections fail.
    if !found.is_from_client() && !flags.established() && !frame_ok(packet.bytes()) {
        return Err(Obstacle::Drop(DropReason::TransportChecksum));
    }
    if ctx.tables.has_endings() || !tcp && found.is_from_client() {
        check_tenure(ctx, packet, found)?;
    }
    if expiring && !opens && handle_expiring(ctx, found, segment) {
        return Err(Obstacle::PeerGone);
    }
    let syn = segment.flags.has(TcpFlags::SYN);
    if (!tcp || syn) && session.awaits_commit() && protection.must_wait(session) {
        return Err(Obstacle::Uncommitted);
    }
    let half_open = tcp && !flags.established();
    let isn = if opens || half_open { session.incarnation().isn } else { 0 };
    let mut foreign = opens && found.is_from_client() && segment.seq != isn;
    if foreign && (flags.closing() || expiring) {
        return Err(Obstacle::Reopen);
    }
    if syn {
        foreign |= check_syn(ctx, segment, found, flags)?;
    }
    let mode = session.mode();
    let client_midstream = tcp && found.is_from_client() && !opens;
    if half_open {
        if found.is_from_client() && packet.meta.is_midstream() && is_dead_end(ctx, session) {
            return Err(Obstacle::Duplicate);
        }
        if !mode.is_direct() {
            check_two_way_handshake(ctx, segment, found)?;
        }
        check_handshake(ctx, found, segment)?;
    } else if mode.is_direct() && client_midstream {
        check_one_way_stream(ctx, segment, found, flags)?;
    }
    let undecided = half_open && session.has_duplicate();
    if packet.meta.ttl <= 1 {
        return Err(Obstacle::SendError(IcmpError::TtlExceeded));
    }
    let proxied = flags.has(SessionFlags::PROXY_HEADER);
    if client_midstream && proxied {
        proxy_guard::check_segment(ctx, packet, session)?;
    }
    let needs_edit = tcp && (ctx.tables.edits_segments() || proxied);
    Ok(Admitted { flags, mode, isn, foreign, half_open, undecided, needs_edit })
}

/// Checks a SYN or a SYN-ACK. Returns whether it is a SYN-ACK that belongs to a different handshake than the session's.
#[inline(never)]
fn check_syn(
    ctx: &Context,
    segment: &Segment,
    found: Found,
    flags: SessionFlags,
) -> Result<bool, Obstacle> {
    if flags.has(SessionFlags::PROXY_HEADER) {
        proxy_guard::check_syn(ctx, found, segment)?;
    }
    if !accepts_other_syn(&found.session, found.side, segment) {
        return Ok(false);
    }
    if may_be_port_reuse(ctx.now_ms, found) {
        return Err(Obstacle::PortReuse);
    }
    // A director with a stale record has forwarded a new SYN, but a newer session has the client's key by now. No session
    // would lead the client's segments to this connection, so the client must not accept it.
    // The same holds if the session's connection was in use here a moment ago, because no witness would have the new
    // connection. If the backend has really accepted it, the repeated SYN-ACK finds the session idle.
    if found.session.is_detached() || flags.established() {
        return Err(Obstacle::Drop(DropReason::OtherBackend));
    }
    Ok(true)
}

/// Checks that a client's segment belongs to its established session with direct server return.
#[inline]
fn check_one_way_stream(
    ctx: &Context,
    segment: &Segment,
    found: Found,
    flags: SessionFlags,
) -> Result<(), Obstacle> {
    // A SYN and the segments after it can be forged, so they must never replace the session of a connection that is in use.
    if continues_foreign_syn(&found.session, segment) && found.is_remotely_learned(ctx.now_ms)
        || flags.closing() && is_half_closed(&found.session, ctx.now_ms, segment)
    {
        return Err(Obstacle::PortReuse);
    }
    Ok(())
}

/// Checks that a segment belongs to the handshake of its half-open session with full NAT or `dnat`.
fn check_two_way_handshake(ctx: &Context, segment: &Segment, found: Found) -> Result<(), Obstacle> {
    let session = &found.session;
    let full_nat = session.mode() == ForwardingMode::FullNat;
    if !found.is_from_client() {
        // The data of the port's earlier connection are meant for another client.
        if full_nat && segment.has_data && is_of_earlier_connection(session, segment) {
            return Err(Obstacle::Drop(DropReason::OtherBackend));
        }
        return Ok(());
    }
    // Only full NAT needs a search for duplicates. In other modes the backend sees the client's address and port, so both
    // copies of a SYN open the same connection. With `dnat`, they can still get different backends if a flood evicted the
    // first session, so a duplicate that a witness has reported is checked.
    let reported_duplicate_matches = || {
        session.has_duplicate() && ctx.sessions.duplicates().expects_ack(found.slot(), segment.ack)
    };
    if (full_nat || reported_duplicate_matches())
        && ctx.sessions.duplicates().are_checked()
        && may_belong_to_duplicate(session, ctx.now_ms, segment)
    {
        return Err(Obstacle::Duplicate);
    }
    Ok(())
}
