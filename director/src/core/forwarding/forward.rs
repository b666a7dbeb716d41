//! Forwards packets of known sessions in three stages: [admit](super::admit), [rewrite](super::send) and
//! [track](super::track). A stage that cannot pass a packet on returns an [`Obstacle`].

use super::Forwarding;
use super::admit::admit;
use super::listener_edits::edit_icmp_error;
use super::send::rewrite_for_next_hop;
use crate::core::admission::handshake::can_retry;
use crate::core::admission::lost_backend::end_refused_flow;
use crate::core::admission::udp_replies::count_datagram;
use crate::core::context::{Context, Found};
use crate::core::counters::Count;
use crate::core::evidence::{count_syn_ack, learn_offer};
use crate::core::packet::Packet;
use crate::core::step::Obstacle;
use crate::core::support::Support;
use crate::counter_slots::Sender;
use crate::drop_reason::DropReason;
use crate::session::{EndReason, Side};
use crate::wire::{TcpFlags, be16, ethernet, icmp, udp};

impl Forwarding {
    /// Forwards a packet whose session is known, and counts it.
    #[inline]
    pub(crate) fn forward(
        &mut self,
        ctx: &Context,
        support: &mut Support,
        packet: &mut Packet,
        found: Found,
    ) -> Result<(), Obstacle> {
        let slot = found.slot();
        // The packets that establish or close a session do not count as eligible for the fast lane.
        let was_eligible = ctx.sessions.flow_entries().status(slot) != (false, false);
        if packet.meta.is_icmp_error {
            forward_error(ctx, support, packet, found)?;
        } else {
            self.forward_transport(ctx, support, packet, found)?;
        }
        let (may_enter, in_fast_lane) = ctx.sessions.flow_entries().status(slot);
        let eligible = was_eligible && (may_enter || in_fast_lane);
        let counter_slot = support.egress.count_forwarded(ctx, found, packet.frame.len(), eligible);
        if packet.meta.is_reset() {
            let sender = if found.is_from_client() { Sender::Client } else { Sender::Backend };
            ctx.sessions.counters().slots().count_reset(counter_slot, sender);
        }
        // Many UDP flows fall silent after their first reply, and would only displace other flow entries.
        let is_first_reply = !packet.is_tcp() && !found.is_from_client() && !was_eligible;
        // The fast lane cannot count replies.
        if in_fast_lane
            || may_enter && !is_first_reply && ctx.udp_replies(packet.key, &found.session).is_none()
        {
            self.update_fast_lane(ctx, support, found, in_fast_lane);
        } else if found.is_from_client() && (packet.meta.opens() || !packet.is_tcp()) {
            self.enter_at_opening(ctx, support, &found.session);
        }
        Ok(())
    }

    /// Forwards a segment or datagram in three stages.
    #[inline]
    fn forward_transport(
        &self,
        ctx: &Context,
        support: &mut Support,
        packet: &mut Packet,
        found: Found,
    ) -> Result<(), Obstacle> {
        let admitted = admit(ctx, &mut support.protection, packet, found)?;
        if packet.meta.segment.flags.has(TcpFlags::SYN) && !found.is_from_client() {
            count_syn_ack(ctx, &found.session);
            learn_offer(ctx, packet, &found.session);
        }
        let counted =
            ctx.udp_replies(packet.key, &found.session).map(|n| (n, packet.is_fragment()));
        let logged =
            ctx.sessions.access_log().tally(found.slot()).map(|t| (t, payload_len(packet)));
        // A packet without a next hop is lost as on a link, and still shows the state of its sender.
        let sent = rewrite_for_next_hop(ctx, &mut support.egress, packet, found, &admitted);
        if !matches!(sent, Ok(()) | Err(Obstacle::Drop(DropReason::NoRoute))) {
            return sent;
        }
        if let Some((tally, bytes)) = logged {
            tally.add(found.side, if sent.is_ok() { bytes.into() } else { 0 });
            if packet.meta.is_reset() {
                tally.expect_reset(match found.side {
                    Side::Client => EndReason::ClientReset,
                    Side::Backend => EndReason::BackendReset,
                });
            }
        }
        self.track(ctx, support, packet, found, &admitted)?;
        if let Some((replies, is_fragment)) = counted {
            count_datagram(ctx, &mut support.protection, found, replies, is_fragment);
        }
        sent
    }
}

/// The number of data bytes in a segment or datagram. The first fragment of a datagram stands for all of it.
fn payload_len(packet: &Packet) -> u32 {
    let segment = &packet.meta.segment;
    if packet.is_tcp() {
        let controls =
            [TcpFlags::SYN, TcpFlags::FIN].map(|flag| u32::from(segment.flags.has(flag)));
        return segment.len.saturating_sub(controls[0] + controls[1]);
    }
    let start = ethernet::HEADER_LEN + usize::from(packet.meta.ip_header_len);
    let header = packet.bytes().get(start..).and_then(<[u8]>::first_chunk::<{ udp::HEADER_LEN }>);
    header.map_or(0, |header| be16!(header, 4).saturating_sub(udp::HEADER_LEN as u16).into())
}

/// Forwards an ICMP error. The error neither refreshes nor ends the session (RFC 5508 REQ-7), because ICMP errors are easy
/// to forge. There are two exceptions: an error can end a UDP flow whose draining backend has closed its port, and it can
/// cause a SYN to be retried.
#[cold]
fn forward_error(
    ctx: &Context,
    support: &mut Support,
    packet: &mut Packet,
    found: Found,
) -> Result<(), Obstacle> {
    let meta = packet.meta;
    // No ICMP error is ever sent about an ICMP error (RFC 1122 section 3.2.2).
    if meta.ttl <= 1 {
        return Err(Obstacle::Drop(DropReason::TtlExpired));
    }
    if !found.is_from_client() && packet.is_tcp() {
        if meta.undelivered_seq(packet.bytes()).is_some_and(|seq| can_retry(ctx, found, seq)) {
            return Err(Obstacle::Refused);
        }
        // Drop "no route" errors during the handshake. A router that has lost its uplink sends them until the routes have
        // converged. The client would give up at once (RFC 5461), although its next SYN would pass through another router.
        if meta.reports(packet.bytes(), icmp::NO_ROUTE) && !found.session.flags().established() {
            return Err(Obstacle::Drop(DropReason::IcmpNoRoute));
        }
        edit_icmp_error(ctx, packet, &found.session)
            .ok_or(Obstacle::Drop(DropReason::QuoteMalformed))?;
    }
    let is_refusal = !found.is_from_client()
        && !packet.is_tcp()
        && meta.reports(packet.bytes(), [icmp::PORT_UNREACHABLE, icmp::PORT_UNREACHABLE_V6]);
    let rewrite = support.egress.compile(ctx, found)?;
    rewrite
        .translate_error(packet.frame, &meta.shape(packet.key.protocol))
        .map_err(Obstacle::Drop)?;
    if is_refusal {
        end_refused_flow(ctx, &mut support.protection, &found.session);
    }
    ctx.count(Count::IcmpTranslated);
    Ok(())
}
