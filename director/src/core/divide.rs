//! Fragments IPv4 packets that exceed the next hop's MTU and have DF clear. In IPv6, only senders fragment.
//!
//! The frame keeps the first fragment. The remainder is put into the waiting room, like a fragment that has overtaken
//! the first one, and is sent in the worker's next iteration.

use holdfast_schema::flow::{Addr, FlowKey, Protocol};

use super::counters::Count;
use super::frame::{Frame, Verdict};
use super::meta::Meta;
use super::miss::MissKind;
use super::reason::DropReason;
use super::waiting::WaitFor;
use super::{Core, Moment, Standing, fragment, rewrite};
use crate::session::{Side, Slot};
use crate::wire::{Ip, checksum, ethernet, ipv4};

/// The length of the Ethernet and IPv4 headers that each fragment has.
const HEADERS: usize = ethernet::HEADER_LEN + ipv4::HEADER_LEN;

/// The smallest fragment payload. No real path needs less. (RFC 791 guarantees only 68 bytes, but the transport header
/// must not be split.)
const LEAST: usize = 128;

/// The maximum payload of an unfragmented IPv4 packet.
const MOST_PAYLOAD: usize = 65_535 - ipv4::HEADER_LEN;

/// Turns the header of a packet or fragment into the header of one of its fragments.
fn part(header: &mut [u8; ipv4::HEADER_LEN], payload: usize, skipped: usize, more: bool) {
    let total = (ipv4::HEADER_LEN + payload) as u16;
    let place = u16::from_be_bytes([header[6], header[7]]) + (skipped / 8) as u16;
    let place = place | if more { ipv4::MORE_FRAGMENTS } else { 0 };
    [header[2], header[3]] = total.to_be_bytes();
    [header[6], header[7]] = place.to_be_bytes();
    header[10..12].fill(0);
    let check = checksum::finish(checksum::sum(header));
    [header[10], header[11]] = check.to_be_bytes();
}

impl Core {
    /// Keeps at most `most` bytes of an IPv4 packet in its frame, and puts the remainder into the waiting room.
    #[cold]
    pub(super) fn divide(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        most: usize,
    ) -> Result<(), DropReason> {
        let Ok(Ip::V4(ip)) = Ip::in_frame(frame.packet()) else { return Err(DropReason::TooBig) };
        let payload = ip.payload().len();
        let kept = most.saturating_sub(ipv4::HEADER_LEN) & !7;
        // No packet is this long (RFC 791), so the fragment is forged.
        if ip.fragment_offset() + payload > MOST_PAYLOAD {
            return Err(DropReason::TooBig);
        }
        // Packets with options are not fragmented: they are rare, and some options belong in the first fragment only.
        if ip.header_len() != ipv4::HEADER_LEN || kept < LEAST || kept >= payload {
            return Err(DropReason::TooBig);
        }
        let (src, dst) = (Addr::from_v4_octets(ip.src()), Addr::from_v4_octets(ip.dst()));
        let protocol = Protocol::from_number(ip.protocol()).ok_or(DropReason::TooBig)?;
        let key = FlowKey::of_fragment(src, dst, protocol, ip.identification().into());
        frame.resize(HEADERS + payload).then_some(()).ok_or(DropReason::Internal)?;
        // Temporarily overwrite the end of the first fragment with the remainder's headers, to copy it in one piece.
        let bytes = frame.packet_mut();
        let headers: [u8; HEADERS] = *bytes.first_chunk().ok_or(DropReason::Internal)?;
        let rest = bytes.get_mut(kept..).ok_or(DropReason::Internal)?;
        let place: &mut [u8; HEADERS] = rest.first_chunk_mut().ok_or(DropReason::Internal)?;
        let covered = std::mem::replace(place, headers);
        let header = place.last_chunk_mut().ok_or(DropReason::Internal)?;
        part(header, payload - kept, kept, false);
        let parked = self.room.park(&key, MissKind::Fragment, WaitFor::Lock, at.now_ns, rest);
        if let Some(place) = rest.first_chunk_mut() {
            *place = covered;
        }
        parked?;
        let (_, rest) = bytes.split_at_mut(ethernet::HEADER_LEN);
        part(rest.first_chunk_mut().ok_or(DropReason::Internal)?, kept, 0, true);
        frame.resize(HEADERS + kept).then_some(()).ok_or(DropReason::Internal)?;
        self.counters.add(Count::Parked, 1);
        self.counters.add(Count::PacketsDivided, 1);
        Ok(())
    }

    /// Whether a session's packet is translated to the other address family.
    fn changes_family(&self, meta: &Meta, (slot, side): (Slot, Side)) -> bool {
        let session = self.table.session(slot);
        let to = match side {
            Side::Client => session.reply().src,
            Side::Backend => session.key().src,
        };
        !session.mode().is_direct() && to.is_v4() == meta.six
    }

    /// Fragments and forwards a packet of a known session.
    #[cold]
    pub(super) fn forward_in_parts(
        &mut self,
        at: &Moment<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        found: (Slot, Side),
        most: usize,
    ) -> Verdict {
        let was_part = fragment::is_piece(frame.packet());
        // IPv6 requires a UDP checksum, which can be computed only while the datagram is whole.
        let lacks_checksum = key.protocol == Protocol::Udp && rewrite::lacks_checksum(frame, meta);
        if lacks_checksum && was_part && self.changes_family(meta, found) {
            return self.drop(DropReason::FragmentGrows);
        }
        if lacks_checksum && !was_part && rewrite::add_checksum(frame, key, meta).is_none() {
            return self.drop(DropReason::UdpMalformed);
        }
        if let Err(reason) = self.divide(at, frame, most) {
            return self.drop(reason);
        }
        match was_part {
            // The caller, which is processing a first fragment, records its flow afterwards.
            true => {
                let total_len = (frame.len() - ethernet::HEADER_LEN) as u16;
                self.known(at, frame, key, &Meta { total_len, ..*meta }, found)
            }
            false => self.fragment(at, frame, Standing::Fresh),
        }
    }
}
