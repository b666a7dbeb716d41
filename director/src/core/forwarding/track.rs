//! The last stage of forwarding: records a rewritten packet's time, sequence numbers and TCP state in its session.
//!
//! A failover occurs when a director starts to forward a session that another director created.

use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::admit::{Admitted, HALF_CLOSED_MS};
use super::forward::Obstacle;
use super::proxy_guard;
use crate::core::counters::Count;
use crate::core::packet::packet_meta::Segment;
use crate::core::packet::tcp_state;
use crate::core::recovery::duplicate_session;
use crate::core::recovery::revalidation::{
    continues_stream, contradicts_record, follows_syn, resets_other_connection,
};
use crate::core::{BatchContext, Core};
use crate::counter_slots::Failure;
use crate::drop_reason::DropReason;
use crate::session::{Side, Slot};
use crate::wire::TcpFlags;

impl Core {
    /// Updates a session from a segment or datagram, unless the segment may be forged. Returns an `Obstacle` only for a
    /// reset or for a segment of another connection.
    #[inline]
    pub(super) fn track(
        &mut self,
        ctx: &BatchContext<'_>,
        key: &FlowKey,
        segment: &Segment,
        (slot, side): (Slot, Side),
        admitted: &Admitted,
    ) -> Result<(), Obstacle> {
        let Admitted { flags, mode, isn, foreign, needs_edit, .. } = *admitted;
        let tcp = key.protocol == Protocol::Tcp;
        let half_open = tcp && !flags.established();
        let proxied = flags.has(SessionFlags::PROXY_HEADER);
        let session = self.table.session(slot);
        if tcp
            && segment.flags.has(TcpFlags::RST)
            && !tcp_state::is_plausible_reset(flags, side, segment, isn, |sender| {
                session.seq_numbers(sender)
            })
        {
            return self.handle_implausible_reset(ctx, segment, (slot, side), admitted);
        }
        let completes = || duplicate_session::completes_handshake(&session, segment.ack);
        if foreign {
            // Only the backend's reply shows whether a new connection begins. This segment may be forged, so its
            // sequence numbers are not recorded.
            if side == Side::Client {
                session.note_foreign_syn(ctx.now_ms);
                if needs_edit {
                    self.table.pause_fast_lane(slot);
                }
            }
            return Ok(());
        }
        let mut after = tcp_state::flags_after(flags, key.protocol, side, segment, isn, completes);
        let direct = mode.is_direct();
        if !tcp && !direct && side == Side::Client && !flags.established() {
            session.note_opening_datagram();
        }
        if direct
            && half_open
            && !follows_syn(isn, segment)
            && !session.had_foreign_syn()
            && (segment.flags.has(TcpFlags::FIN)
                || !self.is_remotely_learned(ctx.now_ms, (slot, side)))
        {
            // Do not record this segment. It is either a forged FIN, or a delayed segment of the previous connection
            // from this port. Recording a delayed segment would give the session the previous connection's sequence
            // numbers, so a late reset of that connection could end the session.
            self.counters.add(Count::SegmentsUnbelieved, 1);
            return Ok(());
        }
        // A reset without an acknowledgement number skips the `continues_stream` check below. This is safe because
        // resets have already been validated.
        let reset = segment.flags.has(TcpFlags::RST);
        if reset && half_open && flags.has(SessionFlags::RESET.with(SessionFlags::SYN_COOKIE)) {
            // The client has abandoned this handshake, so it answers each of the director's probes with another reset.
            // If these resets counted as activity, the session would never expire.
            return Ok(());
        }
        let is_bare_reset = reset && !segment.flags.has(TcpFlags::ACK);
        if direct
            && tcp
            && flags.established()
            && !is_bare_reset
            && !continues_stream(&session, segment)
        {
            // The segment does not match the recorded sequence numbers: either it is forged, or there was a failover.
            // Keep the recorded numbers if they come from a recent segment that this director saw. Never record a
            // mismatched FIN, because a duplicate of that FIN would then match and close the session.
            if segment.flags.has(TcpFlags::FIN)
                || !self.is_remotely_learned(ctx.now_ms, (slot, side))
            {
                self.counters.add(Count::SegmentsUnbelieved, 1);
                return Ok(());
            }
            after = flags;
        } else if direct {
            after = tcp_state::flags_after_direct(
                flags,
                key.protocol,
                segment,
                session.age_ms(ctx.now_ms),
            );
        }
        // The next check is skipped for direct server return. In that mode the backend's sequence numbers are unknown,
        // and after a failover most of the client's numbers are unknown too.
        if tcp && flags.established() && !direct && contradicts_record(&session, side, segment) {
            // The segment contradicts the recorded sequence numbers and may be forged, so it is normally not recorded.
            // Backend segments are an exception if this director learned the session from a peer, because the backend
            // may have sent a lot of data through another director. Recording the new sequence numbers lets later
            // segments from both sides match again.
            if side == Side::Client || !self.is_remotely_learned(ctx.now_ms, (slot, side)) {
                // Drop the segment if it is from the client. The client may have reconnected through another director
                // to another backend, and this session's backend would reset that new connection. When the client
                // retransmits the segment, the director revalidates the record.
                if side == Side::Client && !reset && !segment.flags.has(TcpFlags::SYN) {
                    return Err(Obstacle::Drop(DropReason::OtherBackend));
                }
                self.counters.add(Count::SegmentsUnbelieved, 1);
                return Ok(());
            }
            after = flags;
        }
        if half_open && side == Side::Backend && !reset {
            // Once the client has sent an ACK, the backend's data or FIN replaces a SYN-ACK that passed through another
            // director. Before that, the data or FIN may be a retransmission of the previous connection.
            let is_connected = session.seq_numbers(Side::Client).is_some_and(|(_, ack)| ack != 0);
            let known = if is_connected { after } else { flags };
            if !duplicate_session::belongs_to_handshake(known, isn, segment) {
                return Ok(()); // The sequence numbers belong to an earlier connection and must not be recorded.
            }
            if mode == ForwardingMode::Dnat
                && is_connected
                && !segment.flags.has(TcpFlags::SYN)
                && session.seq_numbers(Side::Client).is_some_and(|(_, ack)| ack == segment.seq)
            {
                // The client has acknowledged this backend's number, which the sender of a forged SYN cannot know.
                after = after.with(SessionFlags::BACKEND_ANSWERED).with(SessionFlags::ESTABLISHED);
            }
            // This may answer the probe of another director, which needs the backend's number to admit the client.
            if mode == ForwardingMode::FullNat
                && session.local_idle_ms(Side::Client, ctx.now_ms) == u64::MAX
            {
                after = after.with(SessionFlags::BACKEND_ANSWERED);
            }
        }
        let (mut end, mut seen_ms) = (segment.seq.wrapping_add(segment.len), ctx.now_ms);
        if flags.has(SessionFlags::CLIENT_FIN) {
            if proxied {
                (end, after) =
                    proxy_guard::after_client_fin((&session, side), segment, (end, after));
            } else if direct && !reset {
                // Keep the time of the FIN as the client's last activity, because `is_half_closed` measures from it.
                let since_ms = session.cluster_idle_ms(side, ctx.now_ms).min(HALF_CLOSED_MS);
                seen_ms = seen_ms.saturating_sub(since_ms);
            }
        }
        // During the handshake, a recorded acknowledgement number shows that the sender has acknowledged something.
        let ack = if half_open && !segment.flags.has(TcpFlags::ACK) { 0 } else { segment.ack };
        if half_open && !flags.is_verified() {
            // With `dnat`, the client's first ACK always counts as completing the handshake. Its acknowledgement number
            // is not checked, because the SYN-ACK may have passed through another director.
            let is_first_ack =
                || ack != 0 && session.seq_numbers(side).is_some_and(|last| last.1 == 0);
            let completes = match mode {
                ForwardingMode::Dnat => side == Side::Client && is_first_ack(),
                _ => after.established(),
            };
            if completes && let Some(listener) = ctx.tables.listener_by_id(session.listener()) {
                self.count_completed(ctx, listener, &session.key().src);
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
            self.report_new_flags(ctx, tcp, (slot, side), admitted, after);
        }
        self.confirm_if_tentative(ctx, (slot, side), flags);
        Ok(())
    }

    /// Decides whether to forward a reset that does not end its session.
    #[cold]
    fn handle_implausible_reset(
        &mut self,
        ctx: &BatchContext<'_>,
        segment: &Segment,
        (slot, side): (Slot, Side),
        &Admitted { flags, mode, .. }: &Admitted,
    ) -> Result<(), Obstacle> {
        let session = self.table.session(slot);
        if tcp_state::denies_handshake(flags, side, segment) {
            if !flags.has(SessionFlags::DENIED) {
                // Only this director has seen the reset. Register the session with its witnesses again, so that the
                // directors that forward the client's packets can learn of the reset.
                session.set_flags(SessionFlags::DENIED);
                self.queue_registration(slot);
            }
            return Err(Obstacle::Drop(DropReason::OtherBackend));
        }
        if side == Side::Backend
            && mode == ForwardingMode::FullNat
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
            // If the reset were forwarded, the backend might accept it, and the session would then outlive its
            // connection. So the backend is probed instead. If the client has really closed, the client answers the
            // backend's reply with another reset, which has the expected sequence number.
            return Err(Obstacle::Probe);
        }
        self.counters.add(Count::ResetsUnbelieved, 1);
        Ok(())
    }

    /// Informs the counters and the persistence table of a completed TCP handshake.
    pub(super) fn report_connected(&mut self, ctx: &BatchContext<'_>, slot: Slot) {
        self.table.counter_slots().count_handshake(self.table.counter_slot(slot));
        if ctx.tables.bindings().is_some() {
            self.confirm_binding(ctx, slot);
        }
    }

    /// Informs the witnesses, the counters and the fast lane that a session's flags have changed to `after`.
    fn report_new_flags(
        &mut self,
        ctx: &BatchContext<'_>,
        tcp: bool,
        (slot, side): (Slot, Side),
        &Admitted { flags, mode, undecided, .. }: &Admitted,
        after: SessionFlags,
    ) {
        let (half_open, direct) = (tcp && !flags.established(), mode.is_direct());
        let newly_set = |flag| after.has(flag) && !flags.has(flag);
        if tcp && newly_set(SessionFlags::BACKEND_ANSWERED) && !after.established() {
            // The backend's sequence number lets other directors distinguish this session from a duplicate.
            self.queue_update(ctx, slot);
        }
        if half_open && side == Side::Backend && newly_set(SessionFlags::RESET) {
            self.table
                .counter_slots()
                .count_failure(self.table.counter_slot(slot), Failure::Refused);
        }
        let has_ended = |flags: SessionFlags| if direct { flags.ending() } else { flags.closing() };
        if flags.established() && has_ended(after) && !has_ended(flags) {
            // If this director fails, the witnesses would otherwise replicate the session as an open one.
            self.queue_update(ctx, slot);
        }
        if newly_set(SessionFlags::ESTABLISHED) {
            if tcp {
                self.report_connected(ctx, slot);
            }
            // Update the witnesses, because a director that takes the session over will not see the handshake.
            self.queue_update(ctx, slot);
            if undecided {
                self.table.note_won_over_duplicate(slot);
            } else if tcp && side == Side::Client {
                self.enter_after_handshake(ctx, slot);
            }
        }
    }
}
