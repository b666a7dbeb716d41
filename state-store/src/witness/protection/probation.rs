//! Delays the return to a better state, so that a flapping peer causes one pause instead of many. Times are microseconds.

/// The better state must have been possible for this long, which lets a resync copy the unprotected sessions first.
const STEADY_US: u64 = 1_000_000;

/// The shortest and the longest time for which the last failure must lie in the past.
const PROBATION_US: (u64, u64) = (8_000_000, 64_000_000);

/// A failure this soon after a recovery quadruples the probation.
const RELAPSE_US: u64 = 3_000_000;

/// A property that is lost at once, and returns only after a probation.
#[derive(Default)]
pub(super) struct Probation {
    pub(super) holds: bool,
    /// The time since which the property has been possible.
    possible_us: Option<u64>,
    failed_us: Option<u64>,
    recovered_us: Option<u64>,
    length_us: u64,
}

impl Probation {
    pub(super) fn is_possible(&self) -> bool {
        self.possible_us.is_some()
    }

    /// Whether the property has been possible for longer than a relapse would take.
    pub(super) fn is_steady(&self, now_us: u64) -> bool {
        self.possible_us.is_some_and(|since_us| now_us >= since_us + RELAPSE_US)
    }

    /// Waives the probation that has just begun.
    pub(super) fn waive(&mut self) {
        self.length_us = 0;
    }

    /// Records whether the property is possible now.
    pub(super) fn observe(&mut self, now_us: u64, is_possible: bool) {
        if is_possible {
            self.possible_us.get_or_insert(now_us);
        } else if self.possible_us.take().is_some() {
            self.failed_us = Some(now_us);
        }
        if self.holds && !is_possible {
            let relapses = self.recovered_us.is_some_and(|at| now_us < at + RELAPSE_US);
            self.length_us =
                (4 * self.length_us * u64::from(relapses)).clamp(PROBATION_US.0, PROBATION_US.1);
            self.holds = false;
        }
    }

    /// Restores the property if its probation is over. Returns whether it holds.
    pub(super) fn restore(&mut self, now_us: u64) -> bool {
        let Some(since_us) = self.possible_us else { return false };
        let is_over =
            |failed_us| now_us >= u64::max(failed_us + self.length_us, since_us + STEADY_US);
        if !self.holds && self.failed_us.is_none_or(is_over) {
            (self.holds, self.recovered_us) = (true, Some(now_us));
        }
        self.holds
    }
}
