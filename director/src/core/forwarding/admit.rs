//! The first stage of forwarding: decides whether a packet may be forwarded with its session. The frame is not changed.
//!
//! With direct server return, the backend's packets go straight to the client and bypass the directors.

use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::forward::Obstacle;
use super::proxy_guard;
use crate::core::packet::frame::Frame;
use crate::core::packet::local_reply::IcmpError;
use crate::core::packet::packet_meta::{Meta, Segment};
use crate::core::recovery::duplicate_session;
use crate::core::recovery::revalidation::{acknowledges_syn, continues_stream};
use crate::core::recovery::tcp_probe::ExpiryAction;
use crate::core::{BatchContext, Core};
use crate::drop_reason::DropReason;
use crate::session::{Session, Side, Slot};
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
    /// Whether the session is half-open and has a duplicate.
    pub(super) undecided: bool,
    /// Whether a listener's options may require changes to the segment.
    pub(super) needs_edit: bool,
    /// Whether the segment may be a reply to the probe that directors send when a session expires. Such a reply does
    /// not count as activity.
    pub(super) is_at_rest: bool,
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

impl Core {
    /// Whether a SYN-ACK for a SYN other than the session's may be genuine, rather than a late duplicate or a forgery.
    /// The SYN-ACK may be genuine if the session is closing or expiring, if this director has forwarded such a SYN, or
    /// if another director may have forwarded one.
    #[cold]
    fn may_be_port_reuse(&self, now_ms: u64, found: (Slot, Side)) -> bool {
        let session = self.table.session(found.0);
        let (flags, expiring) = session.flags_and_expiring();
        let ending = flags.ending() || expiring;
        // With `dnat`, a director may receive only the replies. Reopening a session counts as seeing its SYN.
        let saw_only_syn = flags.established()
            && session.seq_numbers(Side::Client).is_some_and(|(_, ack)| ack == 0);
        let misses_syns = session.mode() == ForwardingMode::Dnat
            && (saw_only_syn || session.local_idle_ms(Side::Client, now_ms) == u64::MAX);
        !session.is_detached()
            && (ending
                || misses_syns
                || session.had_foreign_syn()
                || self.is_remotely_learned(now_ms, found))
    }

    /// Checks a segment or datagram against the state of its session.
    #[inline]
    pub(super) fn admit(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &Frame<'_>,
        key: &FlowKey,
        (meta, segment): (&Meta, &Segment),
        (slot, side): (Slot, Side),
    ) -> Result<Admitted, Obstacle> {
        let (flags, expiring) = self.table.session(slot).flags_and_expiring();
        let tcp = key.protocol == Protocol::Tcp;
        let opens = tcp && segment.flags.opens();
        // Verify the backend's checksums until the session is established. If a backend leaves its checksums
        // unfinished, the drop counter then shows why its connections fail.
        if side == Side::Backend && !flags.established() && !frame_ok(frame.packet()) {
            return Err(Obstacle::Drop(DropReason::TransportChecksum));
        }
        if ctx.tables.has_fences() {
            self.check_fence(ctx, key.protocol, opens, (slot, side))?;
        }
        let mut is_at_rest = false;
        if expiring && !opens {
            match self.classify_expiring(ctx, (slot, side), segment) {
                ExpiryAction::Forward => {}
                ExpiryAction::Wait => is_at_rest = true,
                ExpiryAction::Query => return Err(Obstacle::PeerSilent),
                ExpiryAction::Reset => return Err(Obstacle::PeerGone),
            }
        }
        let session = self.table.session(slot);
        let may_connect = !tcp || segment.flags.has(TcpFlags::SYN);
        if may_connect && session.awaits_commit() && self.commits.must_wait(&session) {
            return Err(Obstacle::Uncommitted);
        }
        // The client's initial sequence number (ISN) is needed only for SYNs and during the handshake.
        let isn = if opens || tcp && !flags.established() { session.incarnation().isn } else { 0 };
        let ending = flags.closing() || expiring;
        // Whether the segment belongs to a different handshake than the session's.
        let mut foreign = opens && side == Side::Client && segment.seq != isn;
        if foreign && ending {
            return Err(Obstacle::Reopen);
        }
        let may_open = opens || !tcp;
        if may_open
            && side == Side::Client
            && ctx.tables.has_dead()
            && self.should_leave_dead_backend(ctx, key, segment, slot)
        {
            return Err(Obstacle::Reopen);
        }
        if !tcp
            && side == Side::Client
            && (flags.closing() || ctx.tables.has_vanished())
            && self.should_leave_draining_backend(ctx, slot)
        {
            return Err(Obstacle::Reopen);
        }
        if !may_open
            && side == Side::Client
            && ctx.tables.has_dead()
            && ctx.tables.resets_dead_backend(session.listener(), session.backend(), ctx.now_ms)
        {
            return Err(Obstacle::DeadBackend);
        }
        let syn = tcp && segment.flags.has(TcpFlags::SYN);
        let proxied = flags.has(SessionFlags::PROXY_HEADER);
        if proxied && syn {
            proxy_guard::check_syn(ctx, (&session, side), segment)?;
        }
        if syn && accepts_other_syn(&session, side, segment) {
            if self.may_be_port_reuse(ctx.now_ms, (slot, side)) {
                return Err(Obstacle::PortReuse);
            }
            // A director with a stale record has forwarded a new SYN, but a newer session has the client's key by now.
            // No session would lead the client's segments to this connection, so the client must not accept it.
            // The same holds if the session's connection was in use here a moment ago, because no witness would have the
            // new connection. If the backend has really accepted it, the repeated SYN-ACK finds the session idle.
            if session.is_detached() || flags.established() {
                return Err(Obstacle::Drop(DropReason::OtherBackend));
            }
            foreign = true;
        }
        let half_open = tcp && !flags.established();
        let mode = session.mode();
        let client_midstream = tcp && side == Side::Client && !may_open;
        // A SYN and the segments after it can be forged, so they must never replace the session of a connection that is
        // in use.
        if mode.is_direct()
            && client_midstream
            && !half_open
            && (continues_foreign_syn(&session, segment)
                && self.is_remotely_learned(ctx.now_ms, (slot, side))
                || flags.closing() && is_half_closed(&session, ctx.now_ms, segment))
        {
            return Err(Obstacle::PortReuse);
        }
        // Only full NAT needs a search for duplicates. In other modes the backend sees the client's address and port,
        // so both copies of a SYN open the same connection. With `dnat`, they can still get different backends if a
        // flood evicted the first session, so a duplicate that a witness has reported is checked.
        let reported_duplicate_matches = || {
            mode == ForwardingMode::Dnat
                && session.has_duplicate()
                && self.table.duplicate_expects_ack(slot, segment.ack)
        };
        if half_open
            && side == Side::Client
            && (mode == ForwardingMode::FullNat || reported_duplicate_matches())
            && self.table.checks_duplicates()
            && duplicate_session::may_belong_to_duplicate(&session, ctx.now_ms, segment)
        {
            return Err(Obstacle::Duplicate);
        }
        if half_open {
            // The data of the port's earlier connection are meant for another client.
            if side == Side::Backend
                && segment.has_data
                && mode == ForwardingMode::FullNat
                && duplicate_session::is_of_earlier_connection(&session, segment)
            {
                return Err(Obstacle::Drop(DropReason::OtherBackend));
            }
            self.check_handshake(ctx, (slot, side), segment)?;
        }
        let undecided = half_open && session.has_duplicate();
        if meta.ttl <= 1 {
            return Err(Obstacle::SendError(IcmpError::TtlExceeded));
        }
        if client_midstream && proxied {
            proxy_guard::check_segment(ctx, frame, &session, segment)?;
        }
        let needs_edit = tcp && (ctx.tables.edits_segments() || proxied);
        Ok(Admitted { flags, mode, isn, foreign, undecided, needs_edit, is_at_rest })
    }
}
