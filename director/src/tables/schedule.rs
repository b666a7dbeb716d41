//! Holds what the schedulers need to distribute a group's new sessions among its eligible backends.

use holdfast_schema::bucket::BucketKey;
use holdfast_schema::cluster::BackendId;

use super::maglev::Maglev;

/// The eligible backends of a group, with their Maglev (consistent hashing) table and their rotation.
#[derive(PartialEq, Eq, Debug)]
pub struct Schedule {
    /// The backends and their weights, sorted by ID.
    pub(super) eligible: Vec<(BackendId, u16)>,
    pub(super) maglev: Maglev,
    /// For each backend, the sum of the weights up to and including its own, divided by the weights' common divisor.
    ends: Vec<u64>,
    /// The distance between the positions of two successive turns. It has no common divisor with the sum of the
    /// weights, so a rotation visits every position once.
    stride: u64,
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

impl Schedule {
    pub(super) fn new(
        key: &BucketKey,
        eligible: Vec<(BackendId, u16)>,
        maglev_size: usize,
    ) -> Schedule {
        let weights = || eligible.iter().map(|(_, weight)| u64::from(*weight));
        let divisor = weights().fold(0, gcd).max(1);
        let sums = weights().scan(0, |sum, weight| {
            *sum += weight / divisor;
            Some(*sum)
        });
        let ends: Vec<u64> = sums.collect();
        let total = ends.last().copied().unwrap_or(0);
        // A stride near the golden ratio spreads each backend's turns evenly over the rotation.
        let first = if total == ends.len() as u64 { 1 } else { total * 618 / 1_000 };
        let stride = (first..).find(|stride| gcd(*stride, total) <= 1).unwrap_or(1);
        Schedule { maglev: Maglev::build(key, &eligible, maglev_size), eligible, ends, stride }
    }

    /// The eligible backends and their weights, sorted by ID.
    pub fn eligible(&self) -> &[(BackendId, u16)] {
        &self.eligible
    }

    /// The Maglev table, whose slots are indexes into the eligible backends.
    pub(crate) fn slots(&self) -> &[u16] {
        self.maglev.slots()
    }

    /// The number of turns after which the rotation repeats.
    pub(crate) fn turns(&self) -> u64 {
        self.ends.last().copied().unwrap_or(0)
    }

    /// The index of the backend that has this turn in the weighted rotation.
    pub fn in_turn(&self, turn: u64) -> Option<usize> {
        let total = *self.ends.last()?;
        let position = turn.checked_rem(total)? * self.stride % total;
        Some(self.ends.partition_point(|end| *end <= position))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn turns(weights: &[u16], count: u64) -> Vec<usize> {
        let eligible = (1..).map(BackendId).zip(weights.iter().copied()).collect();
        let schedule = Schedule::new(&BucketKey([1; 16]), eligible, 101);
        (0..count).filter_map(|turn| schedule.in_turn(turn)).collect()
    }

    #[test]
    fn equal_weights_rotate_in_order() {
        assert_eq!(turns(&[100, 100, 100], 7), [0, 1, 2, 0, 1, 2, 0]);
        assert_eq!(turns(&[], 3), [0; 0]);
    }

    #[test]
    fn turns_of_unequal_weights_are_interleaved() {
        let first = turns(&[100, 101], 20).iter().filter(|index| **index == 0).count();
        assert!((9..=11).contains(&first), "{first}");
    }

    proptest! {
        #[test]
        fn one_rotation_gives_exact_shares(weights in proptest::collection::vec(1u16..200, 1..8)) {
            let all = turns(&weights, weights.iter().map(|weight| u64::from(*weight)).sum());
            for (index, weight) in weights.iter().enumerate() {
                prop_assert_eq!(all.iter().filter(|turn| **turn == index).count(), usize::from(*weight));
            }
        }
    }
}
