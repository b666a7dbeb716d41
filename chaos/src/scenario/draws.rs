//! Chooses the directors that a step targets, pseudo-randomly from the run's seed. Each such choice is called a draw.
//!
//! A draw depends only on the seed, the step, and how often that step ran before. It never depends on other steps'
//! draws, so a fault injected alone hits the same directors as it does in a run of all faults. Each director gets an
//! independent sort key, so adding or removing a candidate does not change the order of the other candidates.

use super::steps::StepName;
use crate::lab::plan::Machine;

/// The inputs that determine a step's targets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Draw {
    /// The seed of the run.
    pub seed: u64,
    /// The step.
    pub step: StepName,
    /// The number of earlier steps with the same name.
    pub nth: u64,
}

impl Draw {
    /// Sorts the candidates into a pseudo-random order. The step takes its targets from the front.
    pub fn order(self, candidates: impl IntoIterator<Item = Machine>) -> Vec<Machine> {
        let mut order: Vec<Machine> = candidates.into_iter().collect();
        order.sort_by_cached_key(|machine| (self.sort_key(machine.number), *machine));
        order
    }

    /// The sort key of the director with this number. With 0, it orders the steps themselves.
    pub fn sort_key(self, number: u8) -> u64 {
        let parts = [
            &self.seed.to_le_bytes()[..],
            self.step.name().as_bytes(),
            &self.nth.to_le_bytes(),
            &[number],
        ];
        // Use FNV-1a, because it gives the same hash on every machine and in every version.
        let hash = parts.concat().iter().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
        });
        // The SplitMix64 finalizer spreads the last byte, which identifies the director, over all bits.
        let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        hash ^ (hash >> 31)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::plan::director;

    fn order(seed: u64, step: StepName, nth: u64, directors: u8) -> Vec<u8> {
        let draw = Draw { seed, step, nth };
        draw.order((1..=directors).map(director)).iter().map(|machine| machine.number).collect()
    }

    #[test]
    fn adding_candidates_does_not_reorder_existing_ones() {
        for seed in 1..100 {
            let mut of_six = order(seed, StepName::DrainTwo, 0, 6);
            of_six.retain(|number| *number <= 3);
            assert_eq!(of_six, order(seed, StepName::DrainTwo, 0, 3), "seed {seed}");
        }
    }

    #[test]
    fn directors_are_equally_likely_targets() {
        let first = |seed, step, nth| order(seed, step, nth, 3)[0];
        let a_third = |hit: &dyn Fn(u64) -> bool| {
            let count = (0..3_000).filter(|seed| hit(*seed)).count();
            assert!((900..1_100).contains(&count), "{count}");
        };
        for number in 1..=3 {
            a_third(&|seed| first(seed, StepName::CutOff, 0) == number);
            a_third(&|seed| first(seed, StepName::KillDaemon, 1) == number);
        }
        // The target of another step, or of a repetition, is independent of the first step's target.
        let killed = |seed, nth| first(seed, StepName::KillDaemon, nth);
        a_third(&|seed| killed(seed, 0) == first(seed, StepName::HangDaemon, 0));
        a_third(&|seed| killed(seed, 0) == killed(seed, 1));
    }

    #[test]
    fn fixed_seed_always_selects_the_same_targets() {
        let first = |step| order(1, step, 0, 3)[0];
        let hit = [StepName::KillDaemon, StepName::HangDaemon, StepName::LoseMachine].map(first);
        assert_eq!(hit, [2, 1, 3]);
    }
}
