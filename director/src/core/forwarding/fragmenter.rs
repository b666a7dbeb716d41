//! Fragments IPv4 packets that exceed the next hop's MTU and have DF clear. In IPv6, only senders fragment.
//!
//! The frame keeps the first fragment. The remainder is put into the waiting room, as if it were a received fragment
//! that had arrived before the first fragment. The remainder is sent in the worker's next iteration.

use holdfast_schema::flow::{Addr, FlowKey, Protocol};

use crate::core::context::{Context, Found};
use crate::core::counters::Count;
use crate::core::packet::Packet;
use crate::core::packet::frame::Frame;
use crate::core::step::Step;
use crate::core::support::Support;
use crate::core::waiting::Waiting;
use crate::drop_reason::DropReason;
use crate::rewrite::fill_udp_checksum;
use crate::wire::{Ip, checksum, ethernet, ipv4};

/// The length of the Ethernet and IPv4 headers that each fragment has.
const HEADERS_LEN: usize = ethernet::HEADER_LEN + ipv4::HEADER_LEN;

/// The smallest fragment payload, in bytes. No real path requires smaller fragments. RFC 791 allows an MTU of 68 bytes,
/// but fragments that small could split the transport header.
const MIN_PAYLOAD_LEN: usize = 128;

/// The maximum payload of an unfragmented IPv4 packet.
const MAX_PAYLOAD_LEN: usize = 65_535 - ipv4::HEADER_LEN;

/// Turns the header of a packet or fragment into the header of one of its fragments.
fn write_fragment_header(
    header: &mut [u8; ipv4::HEADER_LEN],
    payload: usize,
    skipped: usize,
    more: bool,
) {
    let total = (ipv4::HEADER_LEN + payload) as u16;
    let flags_and_offset = u16::from_be_bytes([header[6], header[7]]) + (skipped / 8) as u16;
    let flags_and_offset = flags_and_offset | if more { ipv4::MORE_FRAGMENTS } else { 0 };
    [header[2], header[3]] = total.to_be_bytes();
    [header[6], header[7]] = flags_and_offset.to_be_bytes();
    header[10..12].fill(0);
    let check = checksum::finish(checksum::sum(header));
    [header[10], header[11]] = check.to_be_bytes();
}

/// Keeps at most `max_len` bytes of an IPv4 packet in its frame, and puts the remainder into the waiting room.
#[cold]
pub(super) fn split_packet(
    ctx: &Context,
    waiting: &mut Waiting,
    frame: &mut Frame<'_>,
    max_len: usize,
) -> Result<(), DropReason> {
    let Ok(Ip::V4(ip)) = Ip::in_frame(frame.packet()) else { return Err(DropReason::TooBig) };
    let payload = ip.payload().len();
    let first_len = max_len.saturating_sub(ipv4::HEADER_LEN) & !7;
    // The reassembled packet would exceed the maximum length of IPv4 (RFC 791), so the fragment is forged.
    if ip.fragment_offset() + payload > MAX_PAYLOAD_LEN {
        return Err(DropReason::TooBig);
    }
    // Packets with options are not fragmented: they are rare, and some options belong in the first fragment only.
    if ip.header_len() != ipv4::HEADER_LEN || first_len < MIN_PAYLOAD_LEN || first_len >= payload {
        return Err(DropReason::TooBig);
    }
    let src = Addr::from_v4_octets(ip.src());
    let dst = Addr::from_v4_octets(ip.dst());
    let protocol = Protocol::from_number(ip.protocol()).ok_or(DropReason::TooBig)?;
    let key = FlowKey::of_fragment(src, dst, protocol, ip.identification().into());
    frame.resize(HEADERS_LEN + payload).then_some(()).ok_or(DropReason::Internal)?;
    // The remainder must be copied together with its own headers, in one piece. So those headers temporarily
    // overwrite the end of the first fragment.
    let bytes = frame.packet_mut();
    let headers: [u8; HEADERS_LEN] = *bytes.first_chunk().ok_or(DropReason::Internal)?;
    let rest = bytes.get_mut(first_len..).ok_or(DropReason::Internal)?;
    let overlap: &mut [u8; HEADERS_LEN] = rest.first_chunk_mut().ok_or(DropReason::Internal)?;
    let saved = std::mem::replace(overlap, headers);
    let header = overlap.last_chunk_mut().ok_or(DropReason::Internal)?;
    write_fragment_header(header, payload - first_len, first_len, false);
    let parked = waiting.defer(ctx, rest, &key);
    if let Some(overlap) = rest.first_chunk_mut() {
        *overlap = saved;
    }
    parked?;
    let (_, rest) = bytes.split_at_mut(ethernet::HEADER_LEN);
    write_fragment_header(rest.first_chunk_mut().ok_or(DropReason::Internal)?, first_len, 0, true);
    frame.resize(HEADERS_LEN + first_len).then_some(()).ok_or(DropReason::Internal)?;
    ctx.count(Count::PacketsDivided);
    Ok(())
}

/// Reduces a packet of a known session to its first fragment.
#[cold]
pub(crate) fn fragment_packet(
    ctx: &Context,
    support: &mut Support,
    packet: &mut Packet,
    found: Found,
    max_len: usize,
) -> Step {
    let Packet { key, meta, .. } = *packet;
    let was_fragment = packet.is_fragment();
    // IPv6 requires a UDP checksum, which can be computed only while the datagram is whole.
    let datagram = packet.transport().filter(|_| key.protocol == Protocol::Udp);
    if let Some(datagram) = datagram.filter(|datagram| datagram.get(6..8) == Some(&[0, 0])) {
        if !was_fragment && fill_udp_checksum(datagram, &key.src, &key.dst).is_none() {
            return ctx.drop(DropReason::UdpMalformed).into();
        }
        if was_fragment
            && support.egress.compile(ctx, found).is_ok_and(|r| r.changes_family(meta.is_v6))
        {
            return ctx.drop(DropReason::FragmentGrows).into();
        }
    }
    if let Err(reason) = split_packet(ctx, &mut support.waiting, packet.frame, max_len) {
        return ctx.drop(reason).into();
    }
    if !was_fragment {
        return Step::Fragment;
    }
    // The pipeline is already processing a first fragment, and will record the fragment's flow afterwards.
    packet.meta.total_len = (packet.frame.len() - ethernet::HEADER_LEN) as u16;
    Step::Forward(found.slot(), found.side)
}
