//! Packs a flow key into five machine words, which are quick to hash and compare and can be stored in atomics.
#![forbid(unsafe_code)]

use std::hash::{Hash, Hasher};

use holdfast_schema::flow::{Addr, FlowKey, Protocol};

/// The words of a packed key.
pub(in crate::session) const KEY_WORDS: usize = 5;

/// The mask of the bits in the last word that belong to the key. Session records store other fields in the higher bits.
pub(in crate::session) const LAST_WORD: u64 = (1 << 40) - 1;

/// Marks the keys of a witness's copies. No supported protocol number has this bit.
const COPY_MARK: u64 = 1 << 39;

/// A [`FlowKey`] packed into words: two for the source address, two for the destination address, and one for the ports
/// and protocol.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::session) struct PackedKey(pub(in crate::session) [u64; KEY_WORDS]);

// Hash word by word, because keyed hashers process a word much faster than a 16-byte slice with its length.
impl Hash for PackedKey {
    #[inline]
    fn hash<H: Hasher>(&self, state: &mut H) {
        for word in self.0 {
            state.write_u64(word);
        }
    }
}

#[inline]
fn split(addr: &Addr) -> [u64; 2] {
    let both = u128::from_be_bytes(addr.0);
    [(both >> 64) as u64, both as u64]
}

#[inline]
fn join(high: u64, low: u64) -> Addr {
    Addr((u128::from(high) << 64 | u128::from(low)).to_be_bytes())
}

impl PackedKey {
    #[inline]
    pub(in crate::session) fn new(key: &FlowKey) -> PackedKey {
        let ([a, b], [c, d]) = (split(&key.src), split(&key.dst));
        let last = u64::from(key.src_port)
            | u64::from(key.dst_port) << 16
            | u64::from(key.protocol.number()) << 32;
        PackedKey([a, b, c, d, last])
    }

    /// The key under which a witness's copy is indexed.
    pub(in crate::session) fn of_copy(key: &FlowKey) -> PackedKey {
        let PackedKey([a, b, c, d, last]) = PackedKey::new(key);
        PackedKey([a, b, c, d, last | COPY_MARK])
    }

    /// Restores the flow key. The protocol byte is always TCP or UDP, because only valid keys are packed.
    #[inline]
    pub(in crate::session) fn unpack(&self) -> FlowKey {
        let [a, b, c, d, last] = self.0;
        FlowKey {
            src: join(a, b),
            dst: join(c, d),
            src_port: last as u16,
            dst_port: (last >> 16) as u16,
            protocol: if ((last & !COPY_MARK) >> 32) as u8 == Protocol::Udp.number() {
                Protocol::Udp
            } else {
                Protocol::Tcp
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn packed_key_round_trips(src: [u8; 16], dst: [u8; 16], src_port: u16, dst_port: u16, udp: bool) {
            let protocol = if udp { Protocol::Udp } else { Protocol::Tcp };
            let key = FlowKey { src: Addr(src), dst: Addr(dst), src_port, dst_port, protocol };
            let packed = PackedKey::new(&key);
            prop_assert_eq!(packed.unpack(), key);
            prop_assert_eq!(packed.0[4] & !LAST_WORD, 0);
        }
    }
}
