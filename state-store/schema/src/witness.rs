//! Selects the witnesses of each bucket.
//!
//! Witnesses are selected by rendezvous hashing (Thaler and Ravishankar, 1998) over the members that are not down.
//! Every director computes the same ranking of the members for each bucket. A member that joins or leaves affects only
//! the buckets for which that member is selected. A session's witnesses are the first two directors in its bucket's
//! ranking, skipping the owner, because a copy on the owner would add no redundancy. A director that looks for a
//! session does not know the owner, so it queries the first three directors, which always include both witnesses.
//! A commit can go to a director of lower rank, which only a query's further round reaches.

use crate::bucket::Bucket;
use crate::cluster::{ClusterState, DirectorId};

/// The number of witnesses of a young session, which is the number of copies besides the owner's copy.
pub const WITNESSES: usize = 2;

/// The number of directors to query for a young session whose owner is unknown.
pub const CANDIDATES: usize = WITNESSES + 1;

/// The time for which the previous witnesses still receive registrations and queries after the assignment has changed,
/// in milliseconds.
pub const TRANSITION_MS: u64 = 10_000;

/// The witness candidates of every bucket, for one set of live members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WitnessTable {
    /// The first [`CANDIDATES`] directors of each bucket's ranking, best first.
    order: Vec<Vec<DirectorId>>,
}

impl WitnessTable {
    /// Selects the candidates from the members that are not down.
    pub fn from_cluster(cluster: &ClusterState) -> WitnessTable {
        let candidates =
            |bucket| Self::preferences(cluster, bucket).into_iter().take(CANDIDATES).collect();
        WitnessTable { order: Bucket::all().map(candidates).collect() }
    }

    /// Ranks all members that are not down. The replicas of the bucket's shard come first.
    pub fn preferences(cluster: &ClusterState, bucket: Bucket) -> Vec<DirectorId> {
        let mut live = Vec::from_iter(cluster.members.values().filter(|m| !m.down).map(|m| m.id));
        let is_replica = |id| cluster.is_placed_on(cluster.shards.shard(bucket), id);
        live.sort_by_key(|id| std::cmp::Reverse((is_replica(*id), score(bucket, *id))));
        live
    }

    /// Ranks the directors in `live`.
    pub fn from_directors(live: impl Iterator<Item = DirectorId>) -> WitnessTable {
        let live: Vec<DirectorId> = live.collect();
        let order = Bucket::all().map(|bucket| Self::ranking(bucket, live.iter().copied()));
        WitnessTable { order: order.collect() }
    }

    /// Returns the directors in `live` that rank highest as witnesses of `bucket`, best first.
    pub fn ranking(bucket: Bucket, live: impl Iterator<Item = DirectorId>) -> Vec<DirectorId> {
        let mut ranked: Vec<DirectorId> = live.collect();
        // Ties are extremely unlikely, and every director breaks them in the same way.
        ranked.sort_by_key(|id| (std::cmp::Reverse(score(bucket, *id)), *id));
        ranked.truncate(CANDIDATES);
        ranked
    }

    /// The director that ranks first for a bucket among those in `live`.
    pub fn first(bucket: Bucket, live: impl Iterator<Item = DirectorId>) -> Option<DirectorId> {
        live.min_by_key(|id| (std::cmp::Reverse(score(bucket, *id)), *id))
    }

    /// The witnesses of the young sessions that `owner` has in a bucket. With fewer than three live directors, there
    /// are fewer than two witnesses.
    pub fn witnesses(
        &self,
        bucket: Bucket,
        owner: DirectorId,
    ) -> impl Iterator<Item = DirectorId> + '_ {
        self.candidates(bucket).iter().copied().filter(move |id| *id != owner).take(WITNESSES)
    }

    /// The directors to query for a young session in a bucket.
    pub fn candidates(&self, bucket: Bucket) -> &[DirectorId] {
        self.order.get(bucket.index()).map_or(&[], Vec::as_slice)
    }
}

/// Computes a director's rendezvous score for a bucket, using the finaliser of SplitMix64 (Steele, Lea and Flood,
/// 2014).
///
/// This function must never change, because directors that run different versions must select the same witnesses.
fn score(bucket: Bucket, director: DirectorId) -> u64 {
    let mut z =
        ((bucket.index() as u64) << 32 | u64::from(director.0)).wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn table(ids: &[u32]) -> WitnessTable {
        WitnessTable::from_directors(ids.iter().map(|id| DirectorId(*id)))
    }

    #[test]
    fn small_clusters_have_fewer_than_two_witnesses() {
        let (one, two) = (DirectorId(1), DirectorId(2));
        for bucket in Bucket::all() {
            assert_eq!(table(&[1]).witnesses(bucket, one).count(), 0);
            assert_eq!(table(&[1, 2]).witnesses(bucket, one).collect::<Vec<_>>(), [two]);
        }
    }

    #[test]
    fn ranking_matches_pinned_values() {
        let order: Vec<u32> = table(&[1, 2, 3, 4, 5])
            .order
            .iter()
            .take(4)
            .flat_map(|ids| ids.iter().map(|id| id.0))
            .collect();
        assert_eq!(order, PINNED, "all releases must compute the same ranking");
    }

    const PINNED: [u32; 12] = [2, 1, 4, 2, 3, 4, 3, 5, 1, 4, 5, 1];

    #[test]
    fn buckets_are_spread_across_directors() {
        let table = table(&[1, 2, 3, 4, 5, 6, 7, 8]);
        for id in 1..=8 {
            let queried =
                Bucket::all().filter(|b| table.candidates(*b).contains(&DirectorId(id))).count();
            assert!(
                (10..=40).contains(&queried),
                "director {id} is queried for {queried} of 64 buckets"
            );
        }
    }

    proptest! {
        /// The first three directors include both witnesses, regardless of the owner.
        #[test]
        fn queried_directors_include_both_witnesses(n in 1u32..12, owner in 1u32..14) {
            let ids: Vec<u32> = (1..=n).collect();
            let (table, owner) = (table(&ids), DirectorId(owner));
            for bucket in Bucket::all() {
                let witnesses: Vec<_> = table.witnesses(bucket, owner).collect();
                prop_assert!(!witnesses.contains(&owner));
                prop_assert!(witnesses.iter().all(|h| table.candidates(bucket).contains(h)));
                let others = ids.iter().filter(|id| **id != owner.0).count();
                prop_assert_eq!(witnesses.len(), others.min(WITNESSES));
            }
        }

        /// When a member leaves, the remaining candidates of each bucket keep their order.
        #[test]
        fn removing_member_preserves_order_of_other_candidates(n in 4u32..12, removed in 1u32..12) {
            let before: Vec<u32> = (1..=n).collect();
            let after: Vec<u32> = before.iter().copied().filter(|id| *id != removed).collect();
            let (old, new) = (table(&before), table(&after));
            for bucket in Bucket::all() {
                let kept: Vec<_> =
                    old.candidates(bucket).iter().filter(|id| id.0 != removed).copied().collect();
                prop_assert_eq!(&new.candidates(bucket)[..kept.len()], &kept[..]);
            }
        }
    }
}
