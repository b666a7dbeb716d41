//! The last stage of forwarding: records a rewritten packet's time, sequence numbers and TCP state in its session.
//!
//! A failover occurs when a director starts to forward a session that another director created.

use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::admit::{Admitted, HALF_CLOSED_MS};
use super::confirmation::confirm_if_tentative;
use super::{Forwarding, proxy_guard};
use crate::core::admission::backend_choice::confirm_binding;
use crate::core::context::{Context, Found};
use crate::core::counters::Count;
use crate::core::evidence::count_completed;
use crate::core::outcomes;
use crate::core::packet::packet_meta::Segment;
use crate::core::packet::{Packet, tcp_state};
use crate::core::protection::Protection;
use crate::core::sequence::handshake::{belongs_to_handshake, completes_handshake};
use crate::core::sequence::matching::{
    continues_stream, contradicts_record, follows_syn, resets_other_connection,
};
use crate::core::step::Obstacle;
use crate::core::support::Support;
use crate::counter_slots::Failure;
use crate::drop_reason::DropReason;
use crate::session::{Session, Side};
use crate::wire::TcpFlags;

impl Forwarding {
    /// Updates a session from a segment or datagram, unless the segment may be forged. Returns an `Obstacle` only for a
    /// reset or for a segment of another connection.
    #[inline]
    pub(super) fn track(
        &self,
        ctx: &Context,
        support: &mut Support,
        packet: &Packet,
        found: Found,
        admitted: &Admitted,
    ) -> Result<(), Obstacle> {
        let Admitted { flags, isn, .. } = *admitted;
        let Found { session, side } = found;
        let segment = &packet.meta.segment;
        let numbers = |sender| session.seq_numbers(sender);
        if packet.meta.is_reset()
            && !tcp_state::is_plausible_reset(flags, side, segment, isn, numbers)
        {
            return handle_implausible_reset(ctx, &mut support.protection, segment, found, flags);
        }
        if admitted.foreign {
            // Only the backend's reply shows whether a new connection begins. This segment may be forged, so its
            // sequence numbers are not recorded.
            if side == Side::Client {
                session.note_foreign_syn(ctx.now_ms);
                if admitted.needs_edit {
                    ctx.sessions.flow_entries().pause(found.slot());
                }
            }
            return Ok(());
        }
        let believed = if admitted.mode.is_direct() {
            one_way_flags(ctx, packet, found, admitted)
        } else {
            two_way_flags(ctx, packet, found, admitted)?
        };
        let Some(believed) = believed else { return Ok(()) };
        let after = record(ctx, packet, found, admitted, believed);
        if after != flags {
            self.report_new_flags(ctx, support, found, admitted, after);
        }
        confirm_if_tentative(ctx, &mut support.protection, found, flags);
        Ok(())
    }

    /// Informs the witnesses, the counters and the fast lane that a session's flags have changed to `after`.
    fn report_new_flags(
        &self,
        ctx: &Context,
        support: &mut Support,
        found: Found,
        admitted: &Admitted,
        after: SessionFlags,
    ) {
        let Admitted { flags, mode, half_open, undecided, .. } = *admitted;
        let slot = found.slot();
        let tcp = found.session.key().protocol == Protocol::Tcp;
        let newly_set = |flag| after.has(flag) && !flags.has(flag);
        if tcp && newly_set(SessionFlags::BACKEND_ANSWERED) && !after.established() {
            ctx.count_connect_time(&found.session);
            let first = found.session.seq_numbers(Side::Backend).map(|(end, _)| end);
            outcomes::note_answer(ctx, &found.session, first);
            // The backend's sequence number lets other directors distinguish this session from a duplicate.
            support.protection.update(ctx, slot);
        }
        if half_open && !found.is_from_client() && newly_set(SessionFlags::RESET) {
            ctx.count_failure(slot, Failure::Refused);
        }
        if tcp && flags.established() && after.ending() && !flags.ending() {
            outcomes::note_end(ctx, &found.session, found.side);
        }
        let has_ended =
            |flags: SessionFlags| if mode.is_direct() { flags.ending() } else { flags.closing() };
        if flags.established() && has_ended(after) && !has_ended(flags) {
            // If this director fails, the witnesses would otherwise replicate the session as an open one.
            support.protection.update(ctx, slot);
        }
        if !tcp && !found.is_from_client() && newly_set(SessionFlags::BACKEND_ANSWERED) {
            outcomes::note_reply(ctx, &found.session);
            if flags.established() {
                // The flow has no flow entry for its replies yet.
                ctx.sessions.flow_entries().pause(slot);
            }
        }
        if newly_set(SessionFlags::ESTABLISHED) {
            if tcp {
                report_connected(ctx, &found.session);
            }
            // Update the witnesses, because a director that takes the session over will not see the handshake.
            support.protection.update(ctx, slot);
            if undecided {
                ctx.sessions.duplicates().note_won(slot);
            } else if tcp && found.is_from_client() {
                self.enter_after_handshake(ctx, support, &found.session);
            }
        }
    }
}

/// Writes a packet's time and sequence numbers, and the flags `after`, into its session. Returns the flags as written.
#[inline]
fn record(
    ctx: &Context,
    packet: &Packet,
    found: Found,
    admitted: &Admitted,
    mut after: SessionFlags,
) -> SessionFlags {
    let Admitted { flags, mode, half_open, .. } = *admitted;
    let Found { session, side } = found;
    let segment = &packet.meta.segment;
    let mut end = segment.seq.wrapping_add(segment.len);
    let mut seen_ms = ctx.now_ms;
    if flags.has(SessionFlags::CLIENT_FIN) {
        if flags.has(SessionFlags::PROXY_HEADER) {
            (end, after) = proxy_guard::after_client_fin(found, segment, end, after);
        } else if mode.is_direct() && !packet.meta.is_reset() {
            // Keep the time of the FIN as the client's last activity, because `is_half_closed` measures from it.
            let since_ms = session.cluster_idle_ms(side, ctx.now_ms).min(HALF_CLOSED_MS);
            seen_ms = seen_ms.saturating_sub(since_ms);
        }
    }
    // During the handshake, a recorded acknowledgement number shows that the sender has acknowledged something.
    let ack = if half_open && !segment.flags.has(TcpFlags::ACK) { 0 } else { segment.ack };
    if half_open && !flags.is_verified() {
        // With `dnat`, the client's first ACK always counts as completing the handshake. Its acknowledgement number is not
        // checked, because the SYN-ACK may have passed through another director.
        let is_first_ack = || ack != 0 && session.seq_numbers(side).is_some_and(|last| last.1 == 0);
        let completes = match mode {
            ForwardingMode::Dnat => side == Side::Client && is_first_ack(),
            _ => after.established(),
        };
        if completes && let Some(listener) = ctx.listener_of(&session) {
            count_completed(ctx, listener, &session.key().src);
        }
    }
    session.touch(side, seen_ms, end, ack);
    if after != flags {
        session.set_flags(after);
        if after.ending() {
            // `set_flags` may have removed the session from the fast lane. That can overwrite the sequence numbers with
            // those of an earlier segment from the same millisecond, so record this segment again.
            session.touch(side, seen_ms, end, ack);
        }
    }
    after
}

/// The flags of a one-way session after a client's packet, or `None` if the packet must not be recorded.
#[inline]
fn one_way_flags(
    ctx: &Context,
    packet: &Packet,
    found: Found,
    admitted: &Admitted,
) -> Option<SessionFlags> {
    let Admitted { flags, isn, half_open, .. } = *admitted;
    let session = &found.session;
    let segment = &packet.meta.segment;
    let is_unbelieved =
        || segment.flags.has(TcpFlags::FIN) || !found.is_remotely_learned(ctx.now_ms);
    if half_open && !follows_syn(isn, segment) && !session.had_foreign_syn() && is_unbelieved() {
        // This segment is either a forged FIN, or a delayed segment of the previous connection from this port. Recording a
        // delayed segment would give the session the previous connection's sequence numbers, so a late reset of that
        // connection could end the session.
        ctx.count(Count::SegmentsUnbelieved);
        return None;
    }
    // A reset without an acknowledgement number skips the `continues_stream` check. This is safe because resets have
    // already been validated.
    let is_bare_reset = packet.meta.is_reset() && !segment.flags.has(TcpFlags::ACK);
    if packet.is_tcp() && !half_open && !is_bare_reset && !continues_stream(session, segment) {
        // The segment does not match the recorded sequence numbers: either it is forged, or there was a failover. Keep the
        // recorded numbers if they come from a recent segment that this director saw. Never record a mismatched FIN,
        // because a duplicate of that FIN would then match and close the session.
        if is_unbelieved() {
            ctx.count(Count::SegmentsUnbelieved);
            return None;
        }
        return Some(flags);
    }
    Some(tcp_state::flags_after_direct(
        flags,
        packet.key.protocol,
        segment,
        session.age_ms(ctx.now_ms),
    ))
}

/// The flags of a two-way session after a packet, or `None` if the packet must not be recorded.
#[inline]
fn two_way_flags(
    ctx: &Context,
    packet: &Packet,
    found: Found,
    admitted: &Admitted,
) -> Result<Option<SessionFlags>, Obstacle> {
    let Admitted { flags, isn, half_open, .. } = *admitted;
    let Found { session, side } = found;
    let segment = &packet.meta.segment;
    let reset = packet.meta.is_reset();
    let completes = || completes_handshake(&session, segment.ack);
    let after = tcp_state::flags_after(flags, packet.key.protocol, side, segment, isn, completes);
    if !packet.is_tcp() {
        // Many services never reply, so a client's second datagram establishes a flow too.
        let continues = side == Side::Client
            && !flags.established()
            && session.note_opening_datagram()
            && ctx.udp_replies(packet.key, &session).is_none();
        return Ok(Some(if continues { after.with(SessionFlags::ESTABLISHED) } else { after }));
    }
    if half_open {
        return Ok(match side {
            // The client has abandoned this handshake, so it answers each of the director's probes with another reset. If
            // these resets counted as activity, the session would never expire.
            _ if reset && flags.has(SessionFlags::RESET.with(SessionFlags::SYN_COOKIE)) => None,
            Side::Backend if !reset => answered_flags(ctx, segment, &session, admitted, after),
            _ => Some(after),
        });
    }
    if !contradicts_record(&session, side, segment) {
        return Ok(Some(after));
    }
    // The segment contradicts the recorded sequence numbers and may be forged, so it is normally not recorded. Backend
    // segments are an exception if this director learned the session from a peer, because the backend may have sent a lot
    // of data through another director. Recording the new sequence numbers lets later segments from both sides match again.
    if side == Side::Backend && found.is_remotely_learned(ctx.now_ms) {
        return Ok(Some(flags));
    }
    // Drop the segment if it is from the client. The client may have reconnected through another director to another
    // backend, and this session's backend would reset that new connection. When the client retransmits the segment, the
    // director revalidates the record.
    if side == Side::Client && !reset && !segment.flags.has(TcpFlags::SYN) {
        return Err(Obstacle::Drop(DropReason::OtherBackend));
    }
    ctx.count(Count::SegmentsUnbelieved);
    Ok(None)
}

/// Completes the flags of a half-open session after a backend's segment. Returns `None` if the segment belongs to an
/// earlier connection.
fn answered_flags(
    ctx: &Context,
    segment: &Segment,
    session: &Session<'_>,
    admitted: &Admitted,
    mut after: SessionFlags,
) -> Option<SessionFlags> {
    // Once the client has sent an ACK, the backend's data or FIN replaces a SYN-ACK that passed through another director.
    // Before that, the data or FIN may be a retransmission of the previous connection.
    let acknowledged =
        session.seq_numbers(Side::Client).map(|(_, ack)| ack).filter(|ack| *ack != 0);
    let known = if acknowledged.is_some() { after } else { admitted.flags };
    if !belongs_to_handshake(known, admitted.isn, segment) {
        return None;
    }
    if admitted.mode == ForwardingMode::Dnat
        && !segment.flags.has(TcpFlags::SYN)
        && acknowledged == Some(segment.seq)
    {
        // The client has acknowledged this backend's number, which the sender of a forged SYN cannot know.
        after = after.with(SessionFlags::BACKEND_ANSWERED).with(SessionFlags::ESTABLISHED);
    }
    // This may answer the probe of another director, which needs the backend's number to admit the client.
    if admitted.mode == ForwardingMode::FullNat
        && session.local_idle_ms(Side::Client, ctx.now_ms) == u64::MAX
    {
        after = after.with(SessionFlags::BACKEND_ANSWERED);
    }
    Some(after)
}

/// Decides whether to forward a reset that does not end its session.
#[cold]
fn handle_implausible_reset(
    ctx: &Context,
    protection: &mut Protection,
    segment: &Segment,
    found: Found,
    flags: SessionFlags,
) -> Result<(), Obstacle> {
    let Found { session, side } = found;
    if tcp_state::denies_handshake(flags, side, segment) {
        if !flags.has(SessionFlags::DENIED) {
            // Only this director has seen the reset. Register the session with its witnesses again, so that the directors
            // that forward the client's packets can learn of the reset.
            session.set_flags(SessionFlags::DENIED);
            protection.register(ctx, found.slot());
        }
        return Err(Obstacle::Drop(DropReason::OtherBackend));
    }
    if side == Side::Backend
        && session.mode() == ForwardingMode::FullNat
        && flags.established()
        && resets_other_connection(&session, ctx.now_ms, segment)
    {
        return Err(Obstacle::Drop(DropReason::OtherBackend));
    }
    // Do not record an implausible reset, or its sequence number would make the next reset look valid.
    if side == Side::Client
        && flags.has(SessionFlags::PROXY_HEADER_ACKED)
        && !flags.has(SessionFlags::RESET)
        && proxy_guard::sees_backend(ctx, &session)
    {
        // If the reset were forwarded, the backend might accept it, and the session would then outlive its connection. So
        // the backend is probed instead. If the client has really closed, the client answers the backend's reply with
        // another reset, which has the expected sequence number.
        return Err(Obstacle::Probe);
    }
    ctx.count(Count::ResetsUnbelieved);
    Ok(())
}

/// Informs the counters and the persistence table of a completed TCP handshake.
pub(super) fn report_connected(ctx: &Context, session: &Session<'_>) {
    ctx.sessions
        .counters()
        .slots()
        .count_handshake(ctx.sessions.counters().slot_of(session.slot()));
    if ctx.tables.bindings().is_some() {
        confirm_binding(ctx, session);
    }
}
