//! Delays the end of an isolation, so that a flapping link moves the traffic once. Times are microseconds.
//!
//! An isolation ends 8 s after the last failure began, and at least 1 s after it ended. If the failure recurs at once,
//! the 8 s grow to at most 64 s.

/// The majority must have been reachable for this long.
const STEADY_US: u64 = 1_000_000;

/// The shortest and the longest time for which its last loss must lie in the past.
const DAMPING_US: (u64, u64) = (8_000_000, 64_000_000);

/// A loss this soon after the end of an isolation quadruples that time.
const RELAPSE_US: u64 = 3_000_000;

/// A director's contact with the majority of the voters.
#[derive(Default)]
pub(super) struct Majority {
    /// When the isolation began. A director that has never had the majority is left to the rules for a start.
    pub(super) isolated_since_us: Option<u64>,
    reached_since_us: Option<u64>,
    lost_us: u64,
    ended_us: Option<u64>,
    damping_us: u64,
}

impl Majority {
    pub(super) fn is_reached(&self) -> bool {
        self.reached_since_us.is_some()
    }

    pub(super) fn observe(&mut self, now_us: u64, is_reached: bool) {
        if is_reached {
            let since_us = *self.reached_since_us.get_or_insert(now_us);
            let end_us = u64::max(self.lost_us + self.damping_us, since_us + STEADY_US);
            if self.isolated_since_us.take_if(|_| now_us >= end_us).is_some() {
                self.ended_us = Some(now_us);
            }
        } else if self.reached_since_us.take().is_some() {
            self.lost_us = now_us;
            if self.isolated_since_us.is_none() {
                let relapses = self.ended_us.is_some_and(|at_us| now_us < at_us + RELAPSE_US);
                let longer_us = if relapses { 4 * self.damping_us } else { 0 };
                self.damping_us = longer_us.clamp(DAMPING_US.0, DAMPING_US.1);
                self.isolated_since_us = Some(now_us);
            }
        }
    }
}
