//! Forwards packets of known sessions, and updates each session's TCP state.
//!
//! An endpoint is a connection's client or backend. A probe is a bare ACK that makes an endpoint reply with its
//! current sequence numbers. A duplicate session is a second session for one connection, opened when a retransmitted
//! SYN reaches another director. A takeover occurs when a director starts to forward a session that another director
//! created. A witness is a director that keeps a copy of another director's session until the session is replicated.
//! The fast lane is the XDP program's forwarding of established sessions inside the kernel, without a worker thread.
//! With direct server return, the backend's packets go straight to the client and bypass the directors.

use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::proxy_guard;
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::local_reply::{self, IcmpError};
use crate::core::packet::packet_meta::{Content, Meta, Segment};
use crate::core::packet::{nat_ipv4, tcp_state, toa};
use crate::core::recovery::duplicate_session;
use crate::core::recovery::revalidation::{
    acknowledges_syn, continues_stream, contradicts_record, resets_other_connection,
};
use crate::core::recovery::tcp_probe::ExpiryAction;
use crate::core::{BatchContext, Core};
use crate::counter_slots::{CounterSlot, Failure, Sender};
use crate::drop_reason::DropReason;
use crate::session::{Session, Side, Slot};
use crate::wire::TcpFlags;

/// The reason why a packet cannot be forwarded as it is.
pub(in crate::core) enum Obstacle {
    Drop(DropReason),
    /// The sender must receive this ICMP error.
    SendError(IcmpError),
    /// The packet exceeds the next hop's MTU and may be split into fragments of this many bytes.
    Fragment(usize),
    /// The packet must open a new session, because the current session is closing, has expired, or has a dead backend.
    Reopen,
    /// The segment may belong to a duplicate session from the same SYN.
    Duplicate,
    /// The client has reused its port: the backend has accepted a new connection with the session's addresses and
    /// ports.
    PortReuse,
    /// The connection's backend is dead, and the listener's `reset-dead-after` has passed.
    DeadBackend,
    /// The session has expired, and both endpoints were probed. This segment is one endpoint's reply, but this director
    /// has seen no reply from the other endpoint.
    PeerSilent,
    /// The session has expired. This segment is one endpoint's reply to a probe, and the other endpoint is gone.
    PeerGone,
    /// The segment is not safe to forward. A probe for the backend's sequence numbers is sent in its place.
    Probe,
    /// The connection has been reset, and the client's segment is answered with another reset.
    Reset,
    /// The backend has refused the SYN, which can be sent to another backend.
    Refused,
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
const HALF_CLOSED_MS: u64 = 3_000;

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
        !session.is_detached()
            && (ending || session.had_foreign_syn() || self.is_remotely_learned(now_ms, found))
    }

    /// Processes a packet whose session is known.
    #[inline]
    pub(in crate::core) fn process_known(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        (slot, side): (Slot, Side),
    ) -> Verdict {
        // The packets that establish or close a session do not count as eligible for the fast lane.
        let was_eligible = self.table.fast_lane_status(slot) != (false, false);
        let outcome = match &meta.content {
            Content::Transport(segment) => {
                self.forward(ctx, frame, key, meta, segment, (slot, side))
            }
            Content::Error => self.forward_error(ctx, frame, key, meta, (slot, side)),
        };
        match outcome {
            Ok(()) => {
                let counter_slot = self.count_forwarded((slot, side), frame.len() as u64);
                if meta.is_reset() {
                    let sender =
                        if side == Side::Client { Sender::Client } else { Sender::Backend };
                    self.table.counter_slots().count_reset(counter_slot, sender);
                }
                let (may_enter, in_fast_lane) = self.table.fast_lane_status(slot);
                let eligible = was_eligible && (may_enter || in_fast_lane);
                self.counters.add(Count::EstablishedByWorker, u64::from(eligible));
                if in_fast_lane
                    || may_enter && self.table.should_enter_fast_lane(slot, key.protocol)
                {
                    self.update_fast_lane(ctx, (slot, side), in_fast_lane);
                }
                Verdict::Transmit
            }
            Err(obstacle) => self.handle_obstacle(ctx, frame, key, meta, (slot, side), obstacle),
        }
    }

    /// Counts a forwarded packet, and returns the slot of the per-listener and per-backend counters that it was counted
    /// in.
    #[inline]
    pub(in crate::core) fn count_forwarded(
        &mut self,
        (slot, side): (Slot, Side),
        len: u64,
    ) -> CounterSlot {
        let (packets, bytes) = match side {
            Side::Client => (Count::ToBackendPackets, Count::ToBackendBytes),
            Side::Backend => (Count::ToClientPackets, Count::ToClientBytes),
        };
        self.counters.add(packets, 1);
        self.counters.add(bytes, len);
        let counter_slot = self.table.counter_slot(slot);
        self.traffic.count(counter_slot, side == Side::Backend, len);
        counter_slot
    }

    /// Handles a packet that cannot simply be forwarded.
    #[cold]
    #[inline(never)]
    fn handle_obstacle(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        (slot, side): (Slot, Side),
        obstacle: Obstacle,
    ) -> Verdict {
        let segment = match &meta.content {
            Content::Transport(segment) => Some(segment),
            Content::Error => None,
        };
        match (obstacle, segment) {
            (Obstacle::Drop(reason), _) => self.drop(reason),
            (Obstacle::SendError(error), _) => self.send_icmp_error(ctx, frame, key, error),
            (Obstacle::Fragment(max_len), Some(_)) => {
                self.fragment_and_forward(ctx, frame, key, meta, (slot, side), max_len)
            }
            (Obstacle::Fragment(_), None) => self.drop(DropReason::TooBig),
            (Obstacle::Duplicate, _) => self.resolve_duplicate(ctx, frame, key, meta, slot),
            (Obstacle::Reopen, Some(segment)) => self.reopen(ctx, frame, key, meta, segment, slot),
            (Obstacle::PortReuse, Some(segment)) => {
                self.reopen_for_port_reuse(ctx, frame, key, meta, segment, (slot, side))
            }
            (Obstacle::PeerSilent, Some(_)) => self.query_other_end(ctx, frame, key, meta, slot),
            (Obstacle::PeerGone, Some(_)) => self.reset_end(ctx, frame, key, (slot, side)),
            (Obstacle::Refused, _) => self.retry_syn(ctx, frame, slot),
            (Obstacle::Reset, _) => self.repeat_reset(ctx, frame, key),
            (Obstacle::Probe, _) => self.probe_backend(ctx, frame, slot, DropReason::ProxyHeader),
            (Obstacle::DeadBackend, Some(_)) => self.reset_dead_connection(ctx, frame, key, slot),
            // ICMP errors never cause these obstacles.
            (
                Obstacle::Reopen
                | Obstacle::PortReuse
                | Obstacle::PeerSilent
                | Obstacle::PeerGone
                | Obstacle::DeadBackend,
                None,
            ) => self.drop(DropReason::Internal),
        }
    }

    #[inline]
    fn forward(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        segment: &Segment,
        (slot, side): (Slot, Side),
    ) -> Result<(), Obstacle> {
        let (flags, expiring) = self.table.session(slot).flags_and_expiring();
        let tcp = key.protocol == Protocol::Tcp;
        let opens = tcp && segment.flags.opens();
        if expiring && !opens {
            match self.classify_expiring(ctx, (slot, side), segment) {
                ExpiryAction::Forward => {}
                ExpiryAction::Wait => return Err(Obstacle::Drop(DropReason::EndAtRest)),
                ExpiryAction::Query => return Err(Obstacle::PeerSilent),
                ExpiryAction::Reset => return Err(Obstacle::PeerGone),
            }
        }
        let session = self.table.session(slot);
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
        // Duplicate sessions arise only with full NAT. In other modes the backend sees the client's address and port,
        // so both copies of a SYN open the same connection.
        if half_open
            && side == Side::Client
            && mode == ForwardingMode::FullNat
            && self.table.checks_duplicates()
            && duplicate_session::may_belong_to_duplicate(&session, ctx.now_ms, segment)
        {
            return Err(Obstacle::Duplicate);
        }
        if half_open {
            self.check_handshake(ctx, (slot, side), segment)?;
        }
        let undecided = half_open && session.has_duplicate();
        let other = match side {
            Side::Client => session.reply(),
            Side::Backend => session.key(),
        };
        if meta.ttl <= 1 {
            return Err(Obstacle::SendError(IcmpError::TtlExceeded));
        }
        if client_midstream && proxied {
            proxy_guard::check_segment(ctx, frame, &session, segment)?;
        }
        if tcp && side == Side::Client && mode == ForwardingMode::FullNat {
            toa::remove(frame, meta).ok_or(Obstacle::Drop(DropReason::TcpMalformed))?;
        }
        let needs_edit = tcp && (ctx.tables.edits_segments() || proxied);
        if needs_edit {
            self.edit_and_send(ctx, frame, key, (meta, segment), (slot, side), &other)?;
        } else {
            self.send(ctx, frame, key, meta, (slot, side), (mode, &other))?;
        }
        let session = self.table.session(slot);
        if tcp
            && segment.flags.has(TcpFlags::RST)
            && !tcp_state::is_plausible_reset(flags, side, segment, isn, |sender| {
                session.seq_numbers(sender)
            })
        {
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
            return Ok(());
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
        if direct && tcp && flags.established() && !continues_stream(&session, segment) {
            // The segment does not match the recorded sequence numbers, so it is either forged or follows a takeover.
            // If this director saw the recorded numbers itself recently, it keeps them. A FIN that does not match never
            // closes the session and is never recorded, because the network may duplicate that FIN.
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
        // and after a takeover most of the client's numbers are unknown too.
        if tcp && flags.established() && !direct && contradicts_record(&session, side, segment) {
            // There are two possible causes. An attacker who knows only the addresses and ports may have forged the
            // segment. Or the backend may have sent a lot of data through another director. In the second case, the new
            // sequence numbers are recorded, so that the next segments from both sides match the session again.
            if side == Side::Client || !self.is_remotely_learned(ctx.now_ms, (slot, side)) {
                self.counters.add(Count::SegmentsUnbelieved, 1);
                return Ok(());
            }
            after = flags;
        }
        let reset = segment.flags.has(TcpFlags::RST);
        if half_open
            && side == Side::Backend
            && !reset
            && !duplicate_session::belongs_to_handshake(after, isn, segment)
        {
            return Ok(()); // The sequence numbers belong to an earlier connection and must not be recorded.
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
        session.touch(side, seen_ms, end, segment.ack);
        if after != flags {
            session.set_flags(after);
            if after.ending() {
                // `set_flags` has removed the session from the fast lane. That can overwrite the sequence numbers with
                // those of an earlier segment from the same millisecond, so record this segment again.
                session.touch(side, seen_ms, end, segment.ack);
            }
            let newly_set = |flag| after.has(flag) && !flags.has(flag);
            if tcp && newly_set(SessionFlags::BACKEND_ANSWERED) && !after.established() {
                // The backend's sequence number lets other directors distinguish this session from a duplicate.
                self.queue_registration(slot);
            }
            if half_open && side == Side::Backend && newly_set(SessionFlags::RESET) {
                self.table
                    .counter_slots()
                    .count_failure(self.table.counter_slot(slot), Failure::Refused);
            }
            let has_ended =
                |flags: SessionFlags| if direct { flags.ending() } else { flags.closing() };
            if flags.established() && has_ended(after) && !has_ended(flags) {
                // If this director fails, the witnesses would otherwise replicate the session as an open one.
                self.queue_registration(slot);
            }
            if newly_set(SessionFlags::ESTABLISHED) {
                // Update the witnesses, because a director that takes the session over will not see the handshake.
                self.queue_registration(slot);
                if tcp && ctx.tables.bindings().is_some() {
                    self.confirm_binding(ctx, slot);
                }
                if undecided {
                    self.table.note_won_over_duplicate(slot);
                } else if tcp && side == Side::Client {
                    self.enter_after_handshake(ctx, slot);
                }
            }
        }
        Ok(())
    }

    /// Rewrites or encapsulates a segment or datagram for its next hop. `other` is the key of the session's other
    /// direction.
    #[inline(always)]
    fn send(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        found: (Slot, Side),
        (mode, other): (ForwardingMode, &FlowKey),
    ) -> Result<(), Obstacle> {
        let Some(ends) = nat_ipv4::endpoints(other).filter(|_| Core::is_ipv4_nat(meta, mode))
        else {
            return self.deliver(ctx, frame, key, meta, found, other);
        };
        let hop = self.hops.get(ctx, &other.src, ends.dst);
        let hop = hop.ok_or(Obstacle::Drop(DropReason::NoRoute))?;
        if meta.total_len > hop.mtu {
            return Err(match meta.dont_fragment {
                true => Obstacle::SendError(IcmpError::TooBig(hop.mtu)),
                false => Obstacle::Fragment(hop.mtu.into()),
            });
        }
        match nat_ipv4::translate(frame.packet_mut(), meta, key.protocol, &ends, &hop) {
            true => Ok(()),
            false => Err(Obstacle::Drop(DropReason::Internal)),
        }
    }

    /// Like `send`, but first applies the edits that the listener's options require.
    #[inline(never)]
    fn edit_and_send(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        (meta, segment): (&Meta, &Segment),
        found: (Slot, Side),
        other: &FlowKey,
    ) -> Result<(), Obstacle> {
        let to = (self.table.session(found.0).mode(), other);
        let edited = self.apply_listener_edits(ctx, frame, meta, segment, found)?;
        let Err(obstacle) = self.send(ctx, frame, key, &edited, found, to) else { return Ok(()) };
        let shortened = self.handle_oversized(frame, (meta, &edited), segment, found, obstacle)?;
        let sent = self.send(ctx, frame, key, &shortened, found, to);
        sent.map_err(|_| Obstacle::Drop(DropReason::TooBig))
    }

    /// Forwards an ICMP error. The error neither refreshes nor ends the session (RFC 5508 REQ-7), because ICMP errors
    /// are easy to forge.
    fn forward_error(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        (slot, side): (Slot, Side),
    ) -> Result<(), Obstacle> {
        let session = self.table.session(slot);
        let other = match side {
            Side::Client => session.reply(),
            Side::Backend => session.key(),
        };
        // No ICMP error is ever sent about an ICMP error (RFC 1122 section 3.2.2).
        if meta.ttl <= 1 {
            return Err(Obstacle::Drop(DropReason::TtlExpired));
        }
        if side == Side::Backend && key.protocol == Protocol::Tcp {
            let edited = self.edit_icmp_error(ctx, frame, meta, slot);
            edited.ok_or(Obstacle::Drop(DropReason::QuoteMalformed))?;
        }
        let ipv4_nat = Core::is_ipv4_nat(meta, session.mode());
        let Some(ends) = nat_ipv4::endpoints(&other).filter(|_| ipv4_nat) else {
            self.deliver(ctx, frame, key, meta, (slot, side), &other)?;
            self.counters.add(Count::IcmpTranslated, 1);
            return Ok(());
        };
        let hop = self.hops.get(ctx, &other.src, ends.dst);
        let hop = hop.ok_or(Obstacle::Drop(DropReason::NoRoute))?;
        if meta.total_len > hop.mtu {
            return Err(Obstacle::Drop(DropReason::TooBig));
        }
        if !nat_ipv4::translate_error(frame.packet_mut(), meta, &ends, &hop) {
            return Err(Obstacle::Drop(DropReason::Internal));
        }
        self.counters.add(Count::IcmpTranslated, 1);
        Ok(())
    }

    /// Answers a packet with an ICMP error, subject to the rate limits.
    #[cold]
    pub(in crate::core) fn send_icmp_error(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        error: IcmpError,
    ) -> Verdict {
        let (count, reason) = match error {
            IcmpError::TooBig(_) => (Count::AnsweredTooBig, DropReason::TooBig),
            IcmpError::TtlExceeded => (Count::AnsweredTtl, DropReason::TtlExpired),
            IcmpError::PortUnreachable => (Count::AnsweredRejected, DropReason::NoBackend),
        };
        let Some(hop) = ctx.tables.next_hop(&key.src) else { return self.drop(reason) };
        let allowed = match error {
            IcmpError::TooBig(_) => self.too_big_budget.take(Some(&key.src), ctx.now_ns).is_ok(),
            IcmpError::TtlExceeded | IcmpError::PortUnreachable => {
                self.icmp_bucket.take(&self.icmp_rate, ctx.now_ns)
            }
        };
        if !allowed || local_reply::icmp_error(frame, error, &hop).is_none() {
            return self.drop(reason);
        }
        self.counters.add(count, 1);
        Verdict::Transmit
    }
}
