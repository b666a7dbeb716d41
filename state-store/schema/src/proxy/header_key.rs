//! Authenticates the PROXY headers that directors send to proxies.
//!
//! Such a header has version 2 and one TLV, which holds a MAC of the addresses and ports. Any director may retransmit a
//! header, so these bytes may change only together with the format.
//!
//! New sessions of lowered listeners have the flag `PROXY_MAC`, which fixes the header's length for the session's life.
//! The TLV has type 0xE0 and 16 bytes, and holds 104 bits of a SipHash-2-4. Directors erase the MAC from the segments
//! that ICMP errors quote. Health checks use the proxy's status port, which expects no header.
//!
//! The key derives from `ClusterState::authentication_secret`, which every director has at a cold start. That secret is
//! the bucket key until `node remove --stolen` replaces it. A key that changed with the CA would make a disconnected
//! proxy refuse all clients. A proxy requires the MAC exactly if its configuration has the key.

use std::fmt;
use std::hash::Hasher;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use siphasher::sip128::{Hasher128, SipHasher24};

use crate::bucket::BucketKey;
use crate::flow::FlowKey;

/// The length of the TLV: a type, a 16-bit length and the MAC. It is even, so that inserting a header does not change
/// the checksum of the client's data.
pub const MAC_TLV_LEN: usize = 16;

/// The first of the TLV types that the PROXY protocol leaves to applications.
const TLV_TYPE: u8 = 0xe0;

/// The key of the MAC.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct HeaderKey(pub [u8; 16]);

impl HeaderKey {
    /// Derives a cluster's key, which does not reveal the secret. Only the removal of a stolen machine replaces that
    /// secret, so directors and proxies otherwise agree however old their saved states are.
    pub fn derive(bucket_key: &BucketKey) -> HeaderKey {
        let hash = Sha256::digest([b"holdfast PROXY header".as_slice(), &bucket_key.0].concat());
        let hash: [u8; 32] = hash.into();
        HeaderKey(std::array::from_fn(|index| hash[index]))
    }

    /// The TLV for a client's flow. Its value is the last 13 bytes of a 128-bit SipHash-2-4.
    pub fn tlv(&self, flow: &FlowKey) -> [u8; MAC_TLV_LEN] {
        let mut hasher = SipHasher24::new_with_key(&self.0);
        hasher.write(&flow.src.0);
        hasher.write(&flow.dst.0);
        hasher.write(&flow.src_port.to_be_bytes());
        hasher.write(&flow.dst_port.to_be_bytes());
        let mut tlv = hasher.finish128().as_bytes();
        [tlv[0], tlv[1], tlv[2]] = [TLV_TYPE, 0, MAC_TLV_LEN as u8 - 3];
        tlv
    }

    /// Whether a header's TLVs begin with the TLV for `flow`. The MAC does not cover any further TLVs.
    pub fn verifies(&self, flow: &FlowKey, tlvs: &[u8]) -> bool {
        // Compare integers, so that the time does not depend on the first wrong byte.
        let expected = u128::from_ne_bytes(self.tlv(flow));
        tlvs.first_chunk::<MAC_TLV_LEN>().is_some_and(|tlv| u128::from_ne_bytes(*tlv) == expected)
    }
}

impl fmt::Debug for HeaderKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HeaderKey(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flow::Protocol;

    /// The expected MAC comes from `openssl mac SIPHASH`.
    #[test]
    fn tlv_matches_pinned_value() {
        let (client, vip) =
            ("192.0.2.1:40000".parse().unwrap(), "203.0.113.10:80".parse().unwrap());
        let tlv =
            HeaderKey::derive(&BucketKey([7; 16])).tlv(&FlowKey::new(Protocol::Tcp, client, vip));
        assert_eq!(u128::from_be_bytes(tlv), 0xe000_0d61_7529_f2d9_57fc_20a5_91f4_4268);
    }
}
