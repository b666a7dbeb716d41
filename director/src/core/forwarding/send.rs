//! The second stage of forwarding: edits a segment as its listener requires, checks the MTU, and applies the
//! session's [`Rewrite`].

use holdfast_schema::config::ClientAddress;
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::admit::Admitted;
use super::listener_edits::{apply_listener_edits, handle_oversized};
use crate::core::context::{Context, Found};
use crate::core::egress::Egress;
use crate::core::packet::frame::Frame;
use crate::core::packet::local_reply::IcmpError;
use crate::core::packet::packet_meta::{Meta, is_fragment};
use crate::core::packet::{Packet, toa};
use crate::core::step::Obstacle;
use crate::drop_reason::DropReason;
use crate::rewrite::{FRAGMENT_HEADER_LEN, Rewrite, Shape};
use crate::session::Session;
use crate::tables::ForwardingTables;
use crate::wire::{ethernet, ipv4, ipv6};

/// Whether the director adds the client's address to a session's segments. Such segments cannot be fragmented, because
/// the first fragment would be edited a second time.
fn adds_client_address(tables: &ForwardingTables, session: &Session<'_>) -> bool {
    let listener = tables.listener_by_id(session.listener());
    session.flags().has(SessionFlags::PROXY_HEADER)
        || listener.is_some_and(|listener| listener.options.client_address == ClientAddress::Toa)
}

/// Whether the director may fragment a packet. It never fragments packets with IPv4 options.
pub(super) fn is_fragmentable(meta: &Meta) -> bool {
    !meta.dont_fragment && usize::from(meta.ip_header_len) == ipv4::HEADER_LEN
}

/// Applies a rewrite to a packet that then has at most `mtu` bytes. For a longer packet, the obstacle holds the
/// fragment size or the MTU to report to the sender, both without the bytes that the rewrite adds.
#[inline]
pub(super) fn send(
    rewrite: &Rewrite,
    frame: &mut Frame<'_>,
    meta: &Meta,
    shape: &Shape,
    mtu: usize,
) -> Result<(), Obstacle> {
    // An IPv6 fragment needs a Fragment header.
    let to_v6 = !meta.is_v6 && rewrite.changes_family(false);
    let fragment_header_len = if to_v6 { FRAGMENT_HEADER_LEN } else { 0 };
    let mut new_len = rewrite.new_len(shape);
    if to_v6 && is_fragment(frame.packet()) {
        new_len += fragment_header_len;
    }
    if new_len > mtu {
        let max_len = (mtu + shape.total_len).saturating_sub(new_len);
        if !meta.dont_fragment {
            return Err(Obstacle::Fragment(max_len.saturating_sub(fragment_header_len)));
        }
        let min_mtu = if meta.is_v6 { ipv6::MIN_MTU } else { 0 };
        let reported = u16::try_from(max_len).unwrap_or(u16::MAX).max(min_mtu);
        return Err(Obstacle::SendError(IcmpError::TooBig(reported)));
    }
    // Remove any bytes after the packet, because together with a new header they could exceed the MTU.
    if rewrite.pushes_header(meta.is_v6) && !frame.resize(ethernet::HEADER_LEN + shape.total_len) {
        return Err(Obstacle::Drop(DropReason::Internal));
    }
    rewrite.apply(frame, shape).map_err(Obstacle::Drop)
}

/// Prepares an admitted segment or datagram for its next hop.
#[inline]
pub(super) fn rewrite_for_next_hop(
    ctx: &Context,
    egress: &mut Egress,
    packet: &mut Packet,
    found: Found,
    admitted: &Admitted,
) -> Result<(), Obstacle> {
    let protocol = packet.key.protocol;
    if found.is_from_client() && admitted.mode == ForwardingMode::FullNat && packet.is_tcp() {
        toa::remove(packet.frame, &packet.meta).ok_or(Obstacle::Drop(DropReason::TcpMalformed))?;
    }
    let rewrite = egress.compile(ctx, found)?;
    let mtu = rewrite.mtu(
        is_fragmentable(&packet.meta)
            && rewrite.changes_family(false)
            && !adds_client_address(ctx.tables, &found.session),
    );
    let send_as = |frame: &mut Frame<'_>, meta: &Meta| {
        send(&rewrite, frame, meta, &meta.shape(protocol), mtu)
    };
    if !admitted.needs_edit {
        return send_as(packet.frame, &packet.meta);
    }
    let shift = rewrite.shift.as_ref();
    let edited = apply_listener_edits(ctx, packet, found, shift)?;
    let Err(obstacle) = send_as(packet.frame, &edited) else { return Ok(()) };
    let shortened = handle_oversized(packet, &edited, &found.session, shift, obstacle)?;
    send_as(packet.frame, &shortened).map_err(|_| Obstacle::Drop(DropReason::TooBig))
}
