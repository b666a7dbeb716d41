//! Inserts the [PROXY protocol header](crate::wire::proxy) in front of a client's first byte, and shifts the sequence
//! numbers by the header's length.
//!
//! The header is added to each segment that starts at the client's first byte, until the backend has acknowledged the
//! header. In all other client segments, the director adds the header's length to the sequence number. It subtracts the
//! same length from the backend's acknowledgements. A director needs only the session's key and three of its flags for
//! this translation ([`SessionFlags::PROXY_HEADER`], [`SessionFlags::PROXY_V1`] and
//! [`SessionFlags::PROXY_HEADER_ACKED`]), so any director can take over the session. Session records always hold
//! sequence numbers as the client sees them.
//!
//! [`proxy_guard`](crate::core::forwarding::proxy_guard) decides which segments may be forwarded at all.

use holdfast_schema::session::SessionFlags;

use super::frame::Frame;
use super::packet_meta::{Content, Meta, Segment};
use super::tcp_edit::{
    ACKNOWLEDGEMENT, SEQUENCE, edit_options, overwrite, prepend_payload, segment_of,
};
use crate::session::{Session, Side};
use crate::wire::{TcpFlags, proxy};

/// The kind of the selective acknowledgement option (RFC 2018).
const SACK: u8 = 5;

/// The largest distance between two sequence numbers that are in use at the same time.
const MAX_SEQ_DISTANCE: u32 = 1 << 24;

/// The length of a session's header.
#[inline]
pub(in crate::core) fn header_len(session: &Session<'_>) -> u32 {
    proxy::header_len(&session.key(), session.flags()).into()
}

/// Whether `number` is at most `MAX_SEQ_DISTANCE` before `other`. A number that is farther back counts as being after
/// `other`, because sequence numbers wrap every 4 GiB.
pub(in crate::core) fn is_just_before(number: u32, other: u32) -> bool {
    (1..=MAX_SEQ_DISTANCE).contains(&other.wrapping_sub(number))
}

/// The relation between the client's sequence numbers and those that its backend sees.
#[derive(Clone, Copy, Debug)]
pub(in crate::core) struct Shift {
    /// The sequence number of the client's first byte.
    first: u32,
    /// The header's length.
    len: u32,
    established: bool,
    /// Whether the backend has acknowledged the header.
    acknowledged: bool,
}

impl Shift {
    pub(in crate::core) fn from_session(session: &Session<'_>) -> Shift {
        let flags = session.flags();
        Shift {
            first: session.incarnation().isn.wrapping_add(1),
            len: header_len(session),
            established: flags.established(),
            acknowledged: flags.has(SessionFlags::PROXY_HEADER_ACKED),
        }
    }

    /// Whether a client segment with this sequence number carries the header.
    pub(in crate::core) fn carries_header(&self, seq: u32) -> bool {
        !self.acknowledged && seq == self.first
    }

    /// Whether a sequence number precedes the connection's first byte. Such a number is forged or belongs to an earlier
    /// connection on the same ports. Once the header is acknowledged the result is always false, because a long
    /// connection wraps around and reaches these numbers legitimately.
    pub(in crate::core) fn precedes_stream(&self, number: u32) -> bool {
        match (self.acknowledged, self.established) {
            (true, _) => false,
            (false, true) => is_just_before(number, self.first),
            (false, false) => number.wrapping_sub(self.first) >= 1 << 31,
        }
    }

    /// Whether a backend's acknowledgement covers the whole header.
    fn covers_header(&self, ack: u32) -> bool {
        self.acknowledged || !self.precedes_stream(ack) && ack.wrapping_sub(self.first) >= self.len
    }

    /// Translates an acknowledgement number from the backend into the number that the client expects.
    pub(in crate::core) fn for_client(&self, number: u32) -> u32 {
        if self.covers_header(number) {
            number.wrapping_sub(self.len)
        } else if self.precedes_stream(number) {
            number
        } else {
            self.first
        }
    }
}

/// Adds the header to a client's segment, or shifts its sequence number. Must not be called for SYNs.
pub(in crate::core) fn edit_for_backend(
    frame: &mut Frame<'_>,
    meta: &Meta,
    segment: &Segment,
    session: &Session<'_>,
) -> Option<Meta> {
    let shift = Shift::from_session(session);
    let starts = shift.carries_header(segment.seq);
    if segment.flags.has(TcpFlags::RST) && (starts || shift.precedes_stream(segment.seq)) {
        // This reset answers an acknowledgement that reached the client untranslated, so the reset is not translated
        // either.
        return Some(*meta);
    }
    if starts {
        let header = proxy::header(&session.key(), session.flags());
        return prepend_payload(frame, meta, header.get(..shift.len as usize)?);
    }
    let seq = segment.seq.wrapping_add(shift.len);
    overwrite(segment_of(frame, meta)?, SEQUENCE, &seq.to_be_bytes()).map(|()| *meta)
}

/// Translates the acknowledgements of a backend's segment. Must not be called for SYNs.
pub(in crate::core) fn edit_for_client(
    frame: &mut Frame<'_>,
    meta: &Meta,
    session: &Session<'_>,
) -> Option<Meta> {
    let shift = Shift::from_session(session);
    map_acknowledgements(segment_of(frame, meta)?, |number| shift.for_client(number))?;
    Some(*meta)
}

/// Undoes the translation of a segment's sequence or acknowledgement numbers, so that the segment can be processed
/// again. The backend must already have acknowledged the header.
pub(in crate::core) fn revert(
    frame: &mut Frame<'_>,
    meta: &Meta,
    segment: &Segment,
    (session, side): (&Session<'_>, Side),
) -> Option<()> {
    let (bytes, len) = (segment_of(frame, meta)?, header_len(session));
    match side {
        Side::Client => overwrite(bytes, SEQUENCE, &segment.seq.to_be_bytes()),
        Side::Backend => map_acknowledgements(bytes, |number| number.wrapping_add(len)),
    }
}

/// Applies `map` to a segment's acknowledgement number and to the edges of its SACK blocks.
fn map_acknowledgements(segment: &mut [u8], map: impl Fn(u32) -> u32) -> Option<()> {
    if !TcpFlags(*segment.get(13)?).has(TcpFlags::ACK) {
        return Some(());
    }
    let ack = u32::from_be_bytes(*segment.get(ACKNOWLEDGEMENT..)?.first_chunk()?);
    overwrite(segment, ACKNOWLEDGEMENT, &map(ack).to_be_bytes())?;
    edit_options(segment, |option| {
        if let [SACK, _, edges @ ..] = option {
            for edge in edges.as_chunks_mut::<4>().0 {
                *edge = map(u32::from_be_bytes(*edge)).to_be_bytes();
            }
        }
    })
}

/// Returns the metadata of a backend's segment with the acknowledgement number that the client will see. If the segment
/// acknowledges the header, this fact is recorded in the session. The frame itself is edited later.
#[cold]
pub(in crate::core) fn in_client_numbering(meta: &Meta, session: &Session<'_>) -> Meta {
    let Content::Transport(segment) = &meta.content else { return *meta };
    if !segment.flags.has(TcpFlags::ACK) || segment.flags.has(TcpFlags::SYN) {
        return *meta;
    }
    let shift = Shift::from_session(session);
    let ack = shift.for_client(segment.ack);
    let sent = session.seq_numbers(Side::Client).map_or(ack, |(end, _)| end);
    let plausible = ack.wrapping_sub(sent).wrapping_add(MAX_SEQ_DISTANCE) <= 2 * MAX_SEQ_DISTANCE;
    let answered = session.flags().has(SessionFlags::BACKEND_ANSWERED);
    if shift.covers_header(segment.ack) && plausible && answered {
        session.set_flags(SessionFlags::PROXY_HEADER_ACKED);
    }
    Meta { content: Content::Transport(Segment { ack, ..*segment }), ..*meta }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: u32 = u32::MAX - 9;

    fn translated(established: bool, acknowledged: bool, offset: u32) -> u32 {
        let shift = Shift { first: FIRST, len: 28, established, acknowledged };
        shift.for_client(FIRST.wrapping_add(offset)).wrapping_sub(FIRST)
    }

    #[test]
    fn ack_within_proxy_header_acknowledges_no_client_data() {
        for (offset, expected) in [(0, 0), (27, 0), (28, 0), (128, 100)] {
            assert_eq!(translated(false, false, offset), expected);
            assert_eq!(translated(true, false, offset), expected);
        }
    }

    #[test]
    fn ack_of_earlier_connection_is_unchanged() {
        let before = 50u32.wrapping_neg();
        assert_eq!(translated(false, false, before), before);
        assert_eq!(translated(true, false, before), before);
        assert_eq!(translated(false, false, 1 << 31), 1 << 31);
    }

    #[test]
    fn acks_are_translated_across_wraparound() {
        for offset in [0, 27, 28, (1 << 31) - 1, 1 << 31, u32::MAX] {
            assert_eq!(translated(true, true, offset), offset.wrapping_sub(28));
        }
        // A director that took the session over may never have seen the header's acknowledgement.
        assert_eq!(translated(true, false, 3 << 30), (3 << 30) - 28);
    }
}
