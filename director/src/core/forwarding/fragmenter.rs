//! Fragments IPv4 packets that exceed the next hop's MTU and have DF clear. In IPv6, only senders fragment.
//!
//! The frame keeps the first fragment. The remainder is put into the waiting room, as if it were a received fragment
//! that had arrived before the first fragment. The remainder is sent in the worker's next iteration.

use holdfast_schema::flow::{Addr, FlowKey, Protocol};

use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::packet_meta::{Meta, is_fragment};
use crate::core::packet::tcp_edit::segment_of;
use crate::core::{BatchContext, Core};
use crate::drop_reason::DropReason;
use crate::rewrite::fill_udp_checksum;
use crate::session::{Side, Slot};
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

impl Core {
    /// Keeps at most `max_len` bytes of an IPv4 packet in its frame, and puts the remainder into the waiting room.
    #[cold]
    pub(in crate::core) fn split_packet(
        &mut self,
        ctx: &BatchContext<'_>,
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
        if ip.header_len() != ipv4::HEADER_LEN
            || first_len < MIN_PAYLOAD_LEN
            || first_len >= payload
        {
            return Err(DropReason::TooBig);
        }
        let (src, dst) = (Addr::from_v4_octets(ip.src()), Addr::from_v4_octets(ip.dst()));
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
        let parked = self.defer(ctx, rest, &key);
        if let Some(overlap) = rest.first_chunk_mut() {
            *overlap = saved;
        }
        parked?;
        let (_, rest) = bytes.split_at_mut(ethernet::HEADER_LEN);
        write_fragment_header(
            rest.first_chunk_mut().ok_or(DropReason::Internal)?,
            first_len,
            0,
            true,
        );
        frame.resize(HEADERS_LEN + first_len).then_some(()).ok_or(DropReason::Internal)?;
        self.counters.add(Count::PacketsDivided, 1);
        Ok(())
    }

    /// Fragments and forwards a packet of a known session.
    #[cold]
    pub(in crate::core) fn fragment_and_forward(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        found: (Slot, Side),
        max_len: usize,
    ) -> Verdict {
        let was_fragment = is_fragment(frame.packet());
        // IPv6 requires a UDP checksum, which can be computed only while the datagram is whole.
        let l4 = segment_of(frame, meta).filter(|_| key.protocol == Protocol::Udp);
        if let Some(l4) = l4.filter(|l4| l4.get(6..8) == Some(&[0, 0])) {
            if !was_fragment && fill_udp_checksum(l4, &key.src, &key.dst).is_none() {
                return self.drop(DropReason::UdpMalformed);
            }
            if was_fragment && self.compile(ctx, found).is_ok_and(|r| r.changes_family(meta.is_v6))
            {
                return self.drop(DropReason::FragmentGrows);
            }
        }
        if let Err(reason) = self.split_packet(ctx, frame, max_len) {
            return self.drop(reason);
        }
        match was_fragment {
            // The caller is already processing a first fragment, and will record the fragment's flow afterwards.
            true => {
                let total_len = (frame.len() - ethernet::HEADER_LEN) as u16;
                self.process_known(ctx, frame, key, &Meta { total_len, ..*meta }, found)
            }
            false => self.process_fragment(ctx, frame),
        }
    }
}
