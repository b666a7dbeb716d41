//! Delays the return to a better state, so that a flapping peer causes one pause instead of many. Times are microseconds.

/// The better state must have been possible for this long, which lets a resync copy the unprotected sessions first.
const STEADY_US: u64 = 1_000_000;

/// The shortest and the longest time for which the last failure must lie in the past.
const PROBATION_US: (u64, u64) = (8_000_000, 64_000_000);

/// A failure this soon after a recovery quadruples the probation.
const RELAPSE_US: u64 = 3_000_000;

/// A state that gets worse at once, and better only after a probation. Greater values are better.
pub(super) struct Probation<T> {
    pub(super) state: T,
    /// The best state that is possible, and the time since which it has been.
    possible: (T, u64),
    failed_us: Option<u64>,
    recovered_us: Option<u64>,
    length_us: u64,
}

impl<T: Copy + Ord> Probation<T> {
    pub(super) fn new(state: T) -> Probation<T> {
        Probation { state, possible: (state, 0), failed_us: None, recovered_us: None, length_us: 0 }
    }

    pub(super) fn possible(&self) -> T {
        self.possible.0
    }

    /// Whether the best possible state has lasted for longer than a relapse would take.
    pub(super) fn is_steady(&self, now_us: u64) -> bool {
        now_us >= self.possible.1 + RELAPSE_US
    }

    /// Waives the probation that has just begun.
    pub(super) fn waive(&mut self) {
        self.length_us = 0;
    }

    pub(super) fn observe(&mut self, now_us: u64, possible: T) {
        if possible < self.possible.0 {
            self.failed_us = Some(now_us);
        }
        if possible != self.possible.0 {
            self.possible = (possible, now_us);
        }
        let is_over =
            |failed_us| now_us >= u64::max(failed_us + self.length_us, self.possible.1 + STEADY_US);
        if possible < self.state {
            let relapses = self.recovered_us.is_some_and(|at| now_us < at + RELAPSE_US);
            self.length_us =
                (4 * self.length_us * u64::from(relapses)).clamp(PROBATION_US.0, PROBATION_US.1);
            self.state = possible;
        } else if possible > self.state && self.failed_us.is_none_or(is_over) {
            (self.state, self.recovered_us) = (possible, Some(now_us));
        }
    }
}
