//! Forwards packets of known sessions in three stages: [admit](super::admit), [rewrite](super::send) and
//! [track](super::track). A stage that cannot pass a packet on returns an [`Obstacle`].

use holdfast_schema::flow::{FlowKey, Protocol};

use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::local_reply::{self, IcmpError};
use crate::core::packet::packet_meta::{Content, Meta, Segment, is_fragment};
use crate::core::{BatchContext, Core};
use crate::counter_slots::{CounterSlot, Sender};
use crate::drop_reason::DropReason;
use crate::session::{Side, Slot};
use crate::wire::{TcpFlags, icmp};

/// The reason why a packet cannot be forwarded as it is.
pub(in crate::core) enum Obstacle {
    Drop(DropReason),
    /// The sender must receive this ICMP error.
    SendError(IcmpError),
    /// The packet exceeds the next hop's MTU and may be split into fragments of this many bytes.
    Fragment(usize),
    /// The packet must open a new session, because the current session is closing, has expired, or has lost its backend.
    Reopen,
    /// No witness has acknowledged the session yet.
    Uncommitted,
    /// The segment may belong to a duplicate session from the same SYN.
    Duplicate,
    /// The client has reused its port: the backend has accepted a new connection with the session's addresses and
    /// ports.
    PortReuse,
    /// The connection's backend is dead, and the listener's `reset-dead-after` has passed.
    DeadBackend,
    /// The connection must end, because a drain deadline or `single-active` has cut off its backend.
    Fenced,
    /// The session has expired, and both endpoints were probed. This segment is one endpoint's reply, but this director
    /// has seen no reply from the other endpoint.
    PeerSilent,
    /// The session has expired. This segment is one endpoint's reply to a probe, and the other endpoint is gone.
    PeerGone,
    /// The segment is not safe to forward. A probe for the backend's sequence numbers is sent in its place.
    Probe,
    /// The connection has been reset, and the client's segment is answered with another reset.
    Reset,
    /// The backend has refused the SYN or has not answered it. The SYN can be retried on another backend.
    Refused,
    /// Completing the handshake would exceed a limit on open sessions. The drop reason identifies the limit.
    Limit(DropReason),
}

impl Core {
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
                let (may_enter, in_fast_lane) = self.table.fast_lane_status(slot);
                let eligible = was_eligible && (may_enter || in_fast_lane);
                let counter_slot = self.count_forwarded((slot, side), frame.len() as u64, eligible);
                if meta.is_reset() {
                    let sender =
                        if side == Side::Client { Sender::Client } else { Sender::Backend };
                    self.table.counter_slots().count_reset(counter_slot, sender);
                }
                // Many UDP flows fall silent after their first reply, and would only displace other flow entries.
                let is_first_reply =
                    key.protocol == Protocol::Udp && side == Side::Backend && !was_eligible;
                // The fast lane cannot count replies.
                if in_fast_lane
                    || may_enter && !is_first_reply && self.udp_replies(ctx, key, slot).is_none()
                {
                    self.update_fast_lane(ctx, (slot, side), in_fast_lane);
                } else if side == Side::Client && (meta.opens() || key.protocol == Protocol::Udp) {
                    self.enter_at_opening(ctx, slot);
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
        established: bool,
    ) -> CounterSlot {
        let (packets, bytes) = match side {
            Side::Client => (Count::ToBackendPackets, Count::ToBackendBytes),
            Side::Backend => (Count::ToClientPackets, Count::ToClientBytes),
        };
        self.counters.add(packets, 1);
        self.counters.add(bytes, len);
        let counter_slot = self.table.counter_slot(slot);
        self.counters.add(Count::EstablishedByWorker, u64::from(established));
        let traffic = if established { &self.established_traffic } else { &self.traffic };
        traffic.count(counter_slot, side == Side::Backend, len);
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
            (Obstacle::Limit(_), _) if self.end_if_overdue(ctx, slot) => {
                self.repeat_reset(ctx, frame, key)
            }
            (Obstacle::Limit(reason), _) => {
                segment.inspect(|ack| self.note_limited_ack(ctx, slot, ack));
                let backend = self.table.session(slot).backend();
                match self.hold(ctx, frame, key, Some(backend)) {
                    true => Verdict::Parked,
                    false => self.drop(reason),
                }
            }
            (Obstacle::SendError(error), _) => self.send_icmp_error(ctx, frame, key, error),
            (Obstacle::Fragment(max_len), Some(_)) => {
                self.fragment_and_forward(ctx, frame, key, meta, (slot, side), max_len)
            }
            (Obstacle::Fragment(_), None) => self.drop(DropReason::TooBig),
            (Obstacle::Uncommitted, _) => self.hold_for_commit(ctx, frame, slot, None),
            (Obstacle::Duplicate, _) => self.resolve_duplicate(ctx, frame, key, meta, slot),
            (Obstacle::Reopen, Some(segment))
                if key.protocol == Protocol::Udp && self.table.session(slot).is_ended_flow() =>
            {
                self.open_next_flow(ctx, frame, (key, meta, segment), slot)
            }
            (Obstacle::Reopen, Some(segment)) => self.reopen(ctx, frame, key, meta, segment, slot),
            (Obstacle::PortReuse, Some(segment)) => {
                self.reopen_for_port_reuse(ctx, frame, key, meta, segment, (slot, side))
            }
            (Obstacle::PeerSilent, Some(_)) => {
                self.query_other_end(ctx, frame, key, meta, (slot, side))
            }
            (Obstacle::PeerGone, Some(_)) => self.reset_end(ctx, frame, key, (slot, side)),
            (Obstacle::Refused, _) => self.retry_syn(ctx, frame, (slot, side)),
            (Obstacle::Fenced, _) => self.reset_fenced(ctx, frame, key, (slot, side)),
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

    /// Forwards a segment or datagram in three stages.
    #[inline]
    fn forward(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        segment: &Segment,
        found: (Slot, Side),
    ) -> Result<(), Obstacle> {
        let admitted = self.admit(ctx, frame, key, (meta, segment), found)?;
        if segment.flags.has(TcpFlags::SYN) && found.1 == Side::Backend {
            self.count_syn_ack(ctx, found.0);
            self.learn_offer(ctx, frame, (meta, segment), found.0);
        }
        let counted = self.udp_replies(ctx, key, found.0).map(|n| (n, is_fragment(frame.packet())));
        self.rewrite(ctx, frame, key, (meta, segment), found, &admitted)?;
        if !admitted.is_at_rest {
            self.track(ctx, key, segment, found, &admitted)?;
        }
        if let Some((replies, is_fragment)) = counted {
            self.count_datagram(ctx, found, replies, is_fragment);
        }
        Ok(())
    }

    /// Forwards an ICMP error. The error neither refreshes nor ends the session (RFC 5508 REQ-7), because ICMP errors
    /// are easy to forge. There are two exceptions: an error can end a UDP flow whose draining backend has closed its
    /// port, and it can cause a SYN to be retried.
    fn forward_error(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        (slot, side): (Slot, Side),
    ) -> Result<(), Obstacle> {
        // No ICMP error is ever sent about an ICMP error (RFC 1122 section 3.2.2).
        if meta.ttl <= 1 {
            return Err(Obstacle::Drop(DropReason::TtlExpired));
        }
        if side == Side::Backend && key.protocol == Protocol::Tcp {
            if meta
                .undelivered_seq(frame.packet())
                .is_some_and(|seq| self.can_retry(ctx, (slot, side), seq))
            {
                return Err(Obstacle::Refused);
            }
            // Drop "no route" errors during the handshake. A router that has lost its uplink sends them until the
            // routes have converged. The client would give up at once (RFC 5461), although its next SYN would pass
            // through another router.
            if meta.reports(frame.packet(), icmp::NO_ROUTE)
                && !self.table.session(slot).flags().established()
            {
                return Err(Obstacle::Drop(DropReason::IcmpNoRoute));
            }
            let edited = self.edit_icmp_error(ctx, frame, meta, slot);
            edited.ok_or(Obstacle::Drop(DropReason::QuoteMalformed))?;
        }
        let is_refusal = side == Side::Backend
            && key.protocol == Protocol::Udp
            && meta.reports(frame.packet(), [icmp::PORT_UNREACHABLE, icmp::PORT_UNREACHABLE_V6]);
        let rewrite = self.compile(ctx, (slot, side))?;
        rewrite.translate_error(frame, &meta.packet(key.protocol)).map_err(Obstacle::Drop)?;
        if is_refusal {
            self.end_flow_of_draining_backend(ctx, slot);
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
        let Some(hop) = ctx.tables.reply_hop(key) else { return self.drop(reason) };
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
