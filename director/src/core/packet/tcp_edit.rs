//! Edits a TCP segment inside its frame. Every edit updates lengths and checksums incrementally (RFC 1624), so a
//! segment that arrived damaged still has a wrong checksum when it leaves.

use super::frame::Frame;
use super::packet_meta::{Meta, is_fragment};
use crate::wire::tcp_fields::{
    DATA_OFFSET, copy_options, each_option, header_len, overwrite, update_checksum,
};
pub(crate) use crate::wire::tcp_fields::{MAX_OPTIONS, NO_OPERATION, SEQUENCE, edit_options};
use crate::wire::{Delta, TcpFlags, checksum, ethernet, ipv4, ipv6, tcp};

/// The offset of the urgent pointer in the TCP header.
const URGENT_POINTER: usize = 18;

/// The kind of the TCP option for the maximum segment size.
const MSS: u8 = 2;

/// The URG flag.
const URGENT: u8 = 0x20;

/// The TCP header and payload of a frame.
#[inline]
pub(crate) fn segment_of<'f>(frame: &'f mut Frame<'_>, meta: &Meta) -> Option<&'f mut [u8]> {
    let start = ethernet::HEADER_LEN + usize::from(meta.ip_header_len);
    frame.packet_mut().get_mut(start..ethernet::HEADER_LEN + usize::from(meta.total_len))
}

fn clear_flag(segment: &mut [u8], flag: u8) -> Option<()> {
    let &[offset, flags] = segment.get(DATA_OFFSET..)?.first_chunk()?;
    overwrite(segment, DATA_OFFSET, &[offset, flags & !flag])
}

/// Writes a packet's new length and updates its checksums. `removed` and `added` are the ones' complement sums of the
/// bytes that were removed and added.
fn set_length(
    frame: &mut Frame<'_>,
    meta: &Meta,
    total_len: u16,
    (removed, added): (u64, u64),
) -> Option<Meta> {
    let ip = frame.packet_mut().get_mut(ethernet::HEADER_LEN..)?;
    if meta.is_v6 {
        let length = total_len.checked_sub(ipv6::HEADER_LEN as u16)?;
        ip.get_mut(4..6)?.copy_from_slice(&length.to_be_bytes());
    } else {
        let header: &mut [u8; ipv4::HEADER_LEN] = ip.first_chunk_mut()?;
        let check = u16::from_be_bytes([header[10], header[11]]);
        let check = Delta::NONE.word(meta.total_len, total_len).apply(check);
        [header[2], header[3]] = total_len.to_be_bytes();
        [header[10], header[11]] = check.to_be_bytes();
    }
    // The pseudo header contains the length, too.
    let change =
        Delta::NONE.sums(removed + u64::from(meta.total_len), added + u64::from(total_len));
    let meta = Meta { total_len, ..*meta };
    update_checksum(segment_of(frame, &meta)?, change)?;
    Some(meta)
}

/// Replaces the `old` bytes that start at `position` in a segment with `new`. `position` must be even. The headers in
/// front of those bytes are moved to fit. Returns `None` for a fragment, because changing its length would invalidate
/// the offsets of the following fragments.
fn splice(
    frame: &mut Frame<'_>,
    meta: &Meta,
    (position, old): (usize, usize),
    new: &[u8],
) -> Option<Meta> {
    if is_fragment(frame.packet()) {
        return None;
    }
    let growth = new.len() as isize - old as isize;
    let total_len = meta.total_len.checked_add_signed(i16::try_from(growth).ok()?)?;
    let removed = checksum::sum(segment_of(frame, meta)?.get(position..position + old)?);
    let before = ethernet::HEADER_LEN + usize::from(meta.ip_header_len) + position;
    let shift = growth.unsigned_abs();
    if growth < 0 {
        frame.packet_mut().copy_within(..before, shift);
        frame.move_start(-growth).then_some(())?;
    } else {
        frame.move_start(-growth).then_some(())?;
        frame.packet_mut().copy_within(shift..shift + before, 0);
    }
    frame.packet_mut().get_mut(before..before + new.len())?.copy_from_slice(new);
    set_length(frame, meta, total_len, (removed, checksum::sum(new)))
}

/// Inserts `option` as the first option, and keeps those existing options that `keep` selects. Returns `None`, with
/// the segment unchanged, if the new option and the kept options do not fit in the header.
pub(crate) fn prepend_option(
    frame: &mut Frame<'_>,
    meta: &Meta,
    option: &[u8],
    mut keep: impl FnMut(&[u8]) -> bool,
) -> Option<Meta> {
    let segment = segment_of(frame, meta)?;
    let (mut existing, old) = copy_options(segment)?;
    let &[offset, flags] = segment.get(DATA_OFFSET..)?.first_chunk()?;
    let (mut new, mut len) = ([NO_OPERATION; MAX_OPTIONS], option.len());
    new.get_mut(..len)?.copy_from_slice(option);
    each_option(existing.get_mut(..old)?, |other| {
        if other != [NO_OPERATION] && keep(other) {
            if let Some(to) = new.get_mut(len..len + other.len()) {
                to.copy_from_slice(other);
            }
            len += other.len();
        }
    })?;
    let new = new.get(..len.next_multiple_of(4))?;
    let meta = splice(frame, meta, (tcp::HEADER_LEN, old), new)?;
    let words = ((tcp::HEADER_LEN + new.len()) / 4) as u8;
    overwrite(segment_of(frame, &meta)?, DATA_OFFSET, &[words << 4 | offset & 0x0f, flags])?;
    Some(meta)
}

/// Inserts `data` in front of the payload.
///
/// The urgent pointer is moved past the new data. Otherwise the receiver would treat one byte of the new data as urgent
/// and remove it from the stream (RFC 6093 section 3.1).
pub(crate) fn prepend_payload(frame: &mut Frame<'_>, meta: &Meta, data: &[u8]) -> Option<Meta> {
    let header = header_len(segment_of(frame, meta)?)?;
    let meta = splice(frame, meta, (header, 0), data)?;
    let segment = segment_of(frame, &meta)?;
    if !data.len().is_multiple_of(2) {
        // The old payload now starts at an odd offset, which swaps the bytes of its sum (RFC 1071 section 2).
        let sum = checksum::fold(checksum::sum(segment.get(header + data.len()..)?));
        update_checksum(segment, Delta::NONE.word(sum, sum.swap_bytes()))?;
    }
    if segment.get(DATA_OFFSET + 1)? & URGENT != 0 {
        let pointer = u16::from_be_bytes(*segment.get(URGENT_POINTER..)?.first_chunk()?);
        let pointer = pointer.max(1).saturating_add(data.len() as u16);
        overwrite(segment, URGENT_POINTER, &pointer.to_be_bytes())?;
    }
    Some(meta)
}

/// Cuts off the end of the payload, so that the packet has at most `max_len` bytes. A truncated segment also loses its
/// FIN flag. The sender later retransmits the missing data and the FIN.
pub(crate) fn truncate(frame: &mut Frame<'_>, meta: &Meta, max_len: usize) -> Option<Meta> {
    if is_fragment(frame.packet()) {
        return None;
    }
    let segment = segment_of(frame, meta)?;
    let kept_len = max_len.checked_sub(meta.ip_header_len.into())? & !1;
    if kept_len >= segment.len() {
        return Some(*meta);
    }
    (kept_len >= header_len(segment)?).then_some(())?;
    clear_flag(segment, TcpFlags::FIN.0)?;
    let removed = checksum::sum(segment.get(kept_len..)?);
    let total_len = u16::from(meta.ip_header_len) + kept_len as u16;
    frame.resize(ethernet::HEADER_LEN + usize::from(total_len)).then_some(())?;
    set_length(frame, meta, total_len, (removed, 0))
}

/// Removes an even number of bytes from the beginning of the payload.
pub(crate) fn remove_leading(frame: &mut Frame<'_>, meta: &Meta, len: usize) -> Option<()> {
    let header = header_len(segment_of(frame, meta)?)?;
    let meta = splice(frame, meta, (header, len), &[])?;
    let segment = segment_of(frame, &meta)?;
    let seq = u32::from_be_bytes(*segment.get(SEQUENCE..)?.first_chunk()?);
    overwrite(segment, SEQUENCE, &seq.wrapping_add(len as u32).to_be_bytes())?;
    let pointer = u16::from_be_bytes(*segment.get(URGENT_POINTER..)?.first_chunk()?);
    match pointer.saturating_sub(len as u16) {
        0 => clear_flag(segment, URGENT),
        pointer => overwrite(segment, URGENT_POINTER, &pointer.to_be_bytes()),
    }
}

/// Removes the whole payload, and the urgent flag that could refer to it.
pub(crate) fn remove_payload(frame: &mut Frame<'_>, meta: &Meta) -> Option<Meta> {
    let segment = segment_of(frame, meta)?;
    clear_flag(segment, URGENT)?;
    let headers = usize::from(meta.ip_header_len) + header_len(segment)?;
    truncate(frame, meta, headers)
}

/// Limits the MSS of a SYN or SYN-ACK, and removes the options of the given kinds.
pub(crate) fn edit_syn(
    segment: &mut [u8],
    limit: Option<u16>,
    overhead: u16,
    removed: &[u8],
) -> Option<()> {
    edit_options(segment, |option| match option {
        [MSS, 4, high, low] => {
            let announced = u16::from_be_bytes([*high, *low]);
            let new = announced.min(limit.unwrap_or(u16::MAX)).saturating_sub(overhead);
            [*high, *low] = new.to_be_bytes();
        }
        [kind, ..] if removed.contains(kind) => option.fill(NO_OPERATION),
        _ => {}
    })
}
