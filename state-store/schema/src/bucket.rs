//! Assigns sessions to buckets, and buckets to shards.
//!
//! For a client's packet, `bucket = keyed_hash(protocol, client address, client port) & 63`. With full NAT, a backend's
//! reply does not carry the client's address. The director therefore chooses the local port (its source port towards
//! the backend) so that `local_port & 63 == bucket`.

use std::hash::Hasher;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::flow::{Addr, Protocol};

/// The number of buckets. This number can never change, because local ports carry the bucket in their low bits.
pub const BUCKETS: usize = 64;

/// A bucket number in the range `0..BUCKETS`.
#[derive(
    Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Encode, Decode, Serialize, Deserialize,
)]
pub struct Bucket(u8);

impl Bucket {
    /// Returns the bucket of a backend's reply with full NAT. The bucket is the low bits of the local port to which the
    /// reply is addressed.
    #[inline]
    pub fn of_local_port(port: u16) -> Bucket {
        Bucket((port & (BUCKETS as u16 - 1)) as u8)
    }

    /// The bucket as an index, below [`BUCKETS`].
    #[inline]
    pub fn index(self) -> usize {
        usize::from(self.0)
    }

    /// All buckets.
    pub fn all() -> impl Iterator<Item = Bucket> {
        (0..BUCKETS as u8).map(Bucket)
    }
}

/// The cluster's key for bucket hashing. The key is generated at `cluster init` and can never be rotated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct BucketKey(pub [u8; 16]);

impl BucketKey {
    /// Computes the bucket of a client's flow with SipHash-1-3. The hash is keyed, because clients choose their own
    /// ports and could otherwise choose their bucket.
    #[inline]
    pub fn bucket(&self, protocol: Protocol, client: &Addr, client_port: u16) -> Bucket {
        let mut hasher = SipHasher13::new_with_key(&self.0);
        hasher.write(&client.0);
        hasher.write_u32(u32::from(client_port) << 8 | u32::from(protocol.number()));
        Bucket((hasher.finish() & (BUCKETS as u64 - 1)) as u8)
    }
}

/// The ID of a shard, in the range `0..shard_count`.
#[derive(
    Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Encode, Decode, Serialize, Deserialize,
)]
pub struct ShardId(pub u16);

/// A set of shards, with one bit for each.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShardSet(pub u64);

impl ShardSet {
    /// The empty set.
    pub const NONE: ShardSet = ShardSet(0);
    /// The set of every possible shard.
    pub const ALL: ShardSet = ShardSet(u64::MAX);

    /// Returns the set with this shard added.
    pub fn with(self, shard: ShardId) -> ShardSet {
        ShardSet(self.0 | Self::bit(shard))
    }

    /// Returns the set with this shard removed.
    pub fn without(self, shard: ShardId) -> ShardSet {
        ShardSet(self.0 & !Self::bit(shard))
    }

    /// Whether the set contains this shard.
    #[inline]
    pub fn contains(self, shard: ShardId) -> bool {
        self.0 & Self::bit(shard) != 0
    }

    /// The bit that represents a shard. A `u64` suffices, because there are at most as many shards as [`BUCKETS`].
    #[inline]
    fn bit(shard: ShardId) -> u64 {
        1u64.checked_shl(shard.0.into()).unwrap_or(0)
    }
}

impl FromIterator<ShardId> for ShardSet {
    fn from_iter<I: IntoIterator<Item = ShardId>>(shards: I) -> ShardSet {
        shards.into_iter().fold(ShardSet::NONE, ShardSet::with)
    }
}

/// The mapping from buckets to shards, which is fixed at `cluster init`.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct ShardTable {
    shards: Vec<u16>,
}

impl ShardTable {
    /// Distributes the buckets round-robin over `count` shards (1 to [`BUCKETS`]).
    pub fn spread(count: u16) -> ShardTable {
        let count = count.clamp(1, BUCKETS as u16);
        ShardTable { shards: (0..BUCKETS as u16).map(|b| b % count).collect() }
    }

    /// The shard of a bucket.
    #[inline]
    pub fn shard(&self, bucket: Bucket) -> ShardId {
        ShardId(self.shards.get(bucket.index()).copied().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_is_derived_from_local_port() {
        for bucket in Bucket::all() {
            let port = 1024 + bucket.index() as u16;
            assert_eq!(Bucket::of_local_port(port), bucket);
        }
    }

    #[test]
    fn bucket_hash_matches_pinned_values() {
        // Different releases of Holdfast in one cluster must compute the same buckets, so these values must never
        // change.
        let key = BucketKey([7; 16]);
        let client = Addr::from_v4_octets([192, 0, 2, 1]);
        let a = key.bucket(Protocol::Tcp, &client, 40000).index();
        let b = key.bucket(Protocol::Udp, &client, 40000).index();
        assert_eq!((a, b), PINNED);
    }

    const PINNED: (usize, usize) = (36, 39);

    #[test]
    fn shard_set_holds_every_possible_shard() {
        let set: ShardSet = [ShardId(0), ShardId(63)].into_iter().collect();
        assert!(set.contains(ShardId(0)) && set.contains(ShardId(63)));
        assert!(!set.contains(ShardId(1)) && !ShardSet::NONE.contains(ShardId(63)));
        assert!(!ShardSet::ALL.contains(ShardId(64)), "shard 64 cannot exist");
        assert_eq!(set.without(ShardId(63)), ShardSet::NONE.with(ShardId(0)));
    }

    #[test]
    fn buckets_are_spread_evenly_over_shards() {
        let table = ShardTable::spread(16);
        let mut counts = [0; 16];
        Bucket::all().for_each(|b| counts[usize::from(table.shard(b).0)] += 1);
        assert_eq!(counts, [4; 16]);
    }
}
