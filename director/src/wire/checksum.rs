//! Computes the Internet checksum (RFC 1071) and its incremental update (RFC 1624).

use super::ip::pseudo_header;
use super::{Ip, Udp, ipv4, udp};

/// The ones' complement sum of bytes as big-endian 16-bit words, not yet folded. An odd last byte
/// counts as the high half of a word. The sum cannot overflow for inputs of up to 16 GB.
#[inline]
pub fn sum(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<4>();
    let mut total: u64 = words.iter().map(|w| u64::from(u32::from_be_bytes(*w))).sum();
    let mut last = [0u8; 4];
    for (to, from) in last.iter_mut().zip(rest) {
        *to = *from;
    }
    total += u64::from(u32::from_be_bytes(last));
    total
}

/// Folds a sum to 16 bits with end-around carry.
#[inline]
pub fn fold(total: u64) -> u16 {
    // Each step adds the value to a copy with its halves swapped. The high half of the result is the sum of both
    // halves, including the end-around carry.
    let half = (total.wrapping_add(total.rotate_left(32)) >> 32) as u32;
    (half.wrapping_add(half.rotate_left(16)) >> 16) as u16
}

/// Converts a sum into a checksum by folding and complementing it.
#[inline]
pub fn finish(total: u64) -> u16 {
    !fold(total)
}

/// Converts a sum into a UDP checksum. A computed zero is sent as all ones, because zero means "no checksum" (RFC 768).
#[inline]
pub fn finish_udp(total: u64) -> u16 {
    match finish(total) {
        0 => 0xffff,
        check => check,
    }
}

/// Whether `total`, a sum over bytes that include their checksum field, shows a valid checksum.
#[inline]
pub fn verifies(total: u64) -> bool {
    fold(total) == 0xffff
}

/// Verifies the checksum of a complete TCP or UDP packet. UDP over IPv4 may omit the checksum.
pub fn transport_ok(ip: &Ip<'_>) -> bool {
    let (bytes, protocol) = (ip.payload(), ip.protocol());
    let covered = match (protocol, Udp::parse(bytes)) {
        (ipv4::PROTOCOL_UDP, Ok(udp)) if udp.checksum() == 0 => return matches!(ip, Ip::V4(_)),
        (ipv4::PROTOCOL_UDP, Ok(udp)) => bytes.get(..udp::HEADER_LEN + udp.payload().len()),
        _ => Some(bytes),
    };
    covered.is_some_and(|covered| {
        let pseudo = pseudo_header(&ip.src(), &ip.dst(), protocol, covered.len());
        verifies(pseudo + sum(covered))
    })
}

/// Verifies a frame's transport checksum. Fragments pass unchecked, because their checksum covers the whole datagram.
pub(crate) fn frame_ok(frame: &[u8]) -> bool {
    Ip::in_frame(frame).is_ok_and(|ip| ip.fragment().is_some() || transport_ok(&ip))
}

/// The effect of changed words on a checksum (RFC 1624 equation 3: `HC' = ~(~HC + ~m + m')`). One set of changes can
/// be applied to several checksums.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[must_use]
pub struct Delta(u64);

impl Delta {
    /// No change.
    pub const NONE: Delta = Delta(0);

    /// Adds the change of a 16-bit word, which must start at an even offset in the checksummed data.
    #[inline]
    pub fn word(self, old: u16, new: u16) -> Delta {
        Delta(self.0 + u64::from(!old) + u64::from(new))
    }

    /// Adds the change of four bytes, which must start at an even offset in the checksummed data.
    #[inline]
    pub fn quad(self, old: [u8; 4], new: [u8; 4]) -> Delta {
        Delta(self.0 + u64::from(!u32::from_be_bytes(old)) + u64::from(u32::from_be_bytes(new)))
    }

    /// Adds the replacement of several words, given the sum of the old words and the sum of the new words. All words
    /// must start at even offsets.
    #[inline]
    pub fn sums(self, old: u64, new: u64) -> Delta {
        self.word(fold(old), fold(new))
    }

    /// Combines two sets of changes.
    #[inline]
    pub fn and(self, other: Delta) -> Delta {
        Delta(self.0 + other.0)
    }

    /// The checksum after the changes.
    #[inline]
    pub fn apply(self, checksum: u16) -> u16 {
        finish(self.0 + u64::from(!checksum))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A direct, word-by-word implementation of RFC 1071, as a reference.
    fn reference(bytes: &[u8]) -> u16 {
        let mut total = 0u32;
        for pair in bytes.chunks(2) {
            total += u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0));
            total = (total & 0xffff) + (total >> 16);
        }
        !(total as u16)
    }

    #[test]
    fn sum_matches_rfc_1071_example() {
        // Section 3 of the RFC: the words 0001 f203 f4f5 f6f7 sum to ddf2.
        let bytes = [0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7];
        assert_eq!(fold(sum(&bytes)), 0xddf2);
    }

    #[test]
    fn incremental_update_matches_rfc_1624_example() {
        // Section 4 of the RFC: HC = dd2f, m = 5555 and m' = 3285 give 0000. The formula of RFC 1141 gets this wrong.
        assert_eq!(Delta::NONE.word(0x5555, 0x3285).apply(0xdd2f), 0x0000);
    }

    #[test]
    fn fold_propagates_all_carries() {
        for (total, folded) in [
            (0, 0),
            (0xffff, 0xffff),
            (0x1_0000, 1),
            (0xffff_ffff, 0xffff),
            (0x1_0000_0000, 1),
            (u64::MAX, 0xffff),
            (u64::MAX - 1, 0xfffe),
        ] {
            assert_eq!(fold(total), folded, "{total:x}");
        }
    }

    proptest! {
        #[test]
        fn sum_equals_the_reference(bytes in proptest::collection::vec(any::<u8>(), 0..2000)) {
            prop_assert_eq!(finish(sum(&bytes)), reference(&bytes));
        }

        #[test]
        fn incremental_update_equals_full_recomputation(
            mut bytes in proptest::collection::vec(any::<u8>(), 16..200),
            edits in proptest::collection::vec((any::<u16>(), any::<u16>()), 1..20),
            quad in any::<([u8; 4], u16)>(),
        ) {
            bytes.truncate(bytes.len() & !1);
            bytes[0] |= 1; // RFC 1624 assumes that at least one word is not zero
            let before = reference(&bytes);
            let mut delta = Delta::NONE;
            for (position, new) in edits {
                let at = 2 + usize::from(position) % (bytes.len() - 2) / 2 * 2;
                let at = at.min(bytes.len() - 2);
                let old = u16::from_be_bytes([bytes[at], bytes[at + 1]]);
                delta = delta.word(old, new);
                bytes[at..at + 2].copy_from_slice(&new.to_be_bytes());
            }
            let at = (2 + usize::from(quad.1) % (bytes.len() - 6)) & !1;
            let old = <[u8; 4]>::try_from(&bytes[at..at + 4]).unwrap();
            delta = delta.and(Delta::NONE.quad(old, quad.0));
            bytes[at..at + 4].copy_from_slice(&quad.0);
            prop_assert_eq!(delta.apply(before), reference(&bytes));
        }
    }
}
