//! Shifts sequence numbers by the length of the [PROXY protocol header](crate::wire::proxy) that precedes the client's
//! first byte.
//!
//! The director adds the header's length to the client's sequence numbers, and subtracts it from the backend's
//! acknowledgements. It needs only the session's key and flags for this, so any director can take over the session.
//! Session records always hold sequence numbers as the client sees them.

use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::SessionFlags;

use crate::wire::tcp_fields::{ACKNOWLEDGEMENT, SEQUENCE, edit_options, overwrite};
use crate::wire::{TcpFlags, proxy};

/// The kind of the selective acknowledgement option (RFC 2018).
const SACK: u8 = 5;

/// The largest distance between two sequence numbers that are in use at the same time.
pub(crate) const MAX_SEQ_DISTANCE: u32 = 1 << 24;

/// Whether `number` is at most `MAX_SEQ_DISTANCE` before `other`. A number that is farther back counts as being after
/// `other`, because sequence numbers wrap every 4 GiB.
pub(crate) fn is_just_before(number: u32, other: u32) -> bool {
    (1..=MAX_SEQ_DISTANCE).contains(&other.wrapping_sub(number))
}

/// The relation between the client's sequence numbers and those that its backend sees.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shift {
    /// The sequence number of the client's first byte.
    first: u32,
    /// The header's length.
    len: u8,
    established: bool,
    /// Whether the backend has acknowledged the header.
    acknowledged: bool,
}

impl Shift {
    /// The shift of a session with the client's key `key` and the client's initial sequence number `isn`.
    pub(crate) fn new(key: &FlowKey, flags: SessionFlags, isn: u32) -> Shift {
        Shift {
            first: isn.wrapping_add(1),
            len: proxy::header_len(key, flags),
            established: flags.established(),
            acknowledged: flags.has(SessionFlags::PROXY_HEADER_ACKED),
        }
    }

    /// The shift of a connection whose backend has acknowledged a header of `len` bytes.
    #[inline]
    pub(crate) fn constant(len: u8) -> Shift {
        Shift { first: 0, len, established: true, acknowledged: true }
    }

    pub(crate) fn header_len(&self) -> u8 {
        self.len
    }

    /// Whether the backend has acknowledged the header, so that all numbers are shifted by its length.
    pub(crate) fn is_constant(&self) -> bool {
        self.acknowledged
    }

    /// Whether a client segment with this sequence number carries the header.
    pub(crate) fn carries_header(&self, seq: u32) -> bool {
        !self.acknowledged && seq == self.first
    }

    /// Whether a sequence number precedes the connection's first byte. Such a number is forged or belongs to an earlier
    /// connection on the same ports. Once the header is acknowledged the result is always false, because a long
    /// connection wraps around and reaches these numbers legitimately.
    pub(crate) fn precedes_stream(&self, number: u32) -> bool {
        match (self.acknowledged, self.established) {
            (true, _) => false,
            (false, true) => is_just_before(number, self.first),
            (false, false) => number.wrapping_sub(self.first) >= 1 << 31,
        }
    }

    /// Whether a backend's acknowledgement covers the whole header.
    pub(crate) fn covers_header(&self, ack: u32) -> bool {
        self.acknowledged
            || !self.precedes_stream(ack) && ack.wrapping_sub(self.first) >= self.len.into()
    }

    /// Translates an acknowledgement number from the backend into the number that the client expects.
    pub(crate) fn for_client(&self, number: u32) -> u32 {
        if self.covers_header(number) {
            number.wrapping_sub(self.len.into())
        } else if self.precedes_stream(number) {
            number
        } else {
            self.first
        }
    }

    /// Shifts the sequence number of a client's segment, or the acknowledgement number and the SACK blocks of a
    /// backend's segment. SYNs precede the header and stay as they are. Returns `None` if the options are malformed.
    pub(super) fn apply(&self, segment: &mut [u8], from_backend: bool) -> Option<()> {
        let flags = TcpFlags(*segment.get(13)?);
        let position = if from_backend { ACKNOWLEDGEMENT } else { SEQUENCE };
        let number = u32::from_be_bytes(*segment.get(position..)?.first_chunk()?);
        if flags.has(TcpFlags::SYN) || from_backend && !flags.has(TcpFlags::ACK) {
            return Some(());
        }
        if !from_backend {
            // Such a reset answers an acknowledgement that reached the client untranslated.
            let early_reset = flags.has(TcpFlags::RST) && self.precedes_stream(number);
            if early_reset || self.carries_header(number) {
                return Some(());
            }
            return overwrite(
                segment,
                position,
                &number.wrapping_add(self.len.into()).to_be_bytes(),
            );
        }
        overwrite(segment, position, &self.for_client(number).to_be_bytes())?;
        edit_sack_edges(segment, |edge| self.for_client(edge))
    }
}

/// Translates the sequence numbers in a segment's SACK blocks. Returns `None` if the options are malformed.
pub(super) fn edit_sack_edges(segment: &mut [u8], translate: impl Fn(u32) -> u32) -> Option<()> {
    edit_options(segment, |option| {
        if let [SACK, _, edges @ ..] = option {
            for edge in edges.as_chunks_mut::<4>().0 {
                *edge = translate(u32::from_be_bytes(*edge)).to_be_bytes();
            }
        }
    })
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
