//! Measures the time that is left for confirming a change. This module does no I/O and reads no clock.
//!
//! The replicated state holds a duration instead of a deadline, so the directors' clocks need not agree. Every director
//! converts that duration into a deadline on its own monotonic clock. A director receives the duration after it was
//! measured, so its deadline can be late but never early.
//!
//! If all directors restart, the countdown resumes from the last recorded time, so the downtime does not count and the
//! progress since that record is lost. A director that has restarted without a majority might not show the latest
//! change.

use holdfast_schema::cluster::PendingChange;

/// The number of times that the leader records the remaining time during one countdown, within the limits below.
const RECORDS: u32 = 20;
const MIN_RECORD_INTERVAL_MS: u32 = 1_000;
const MAX_RECORD_INTERVAL_MS: u32 = 60_000;

/// How often a countdown of `duration_ms` records its remaining time.
pub fn record_interval_ms(duration_ms: u32) -> u32 {
    (duration_ms / RECORDS).clamp(MIN_RECORD_INTERVAL_MS, MAX_RECORD_INTERVAL_MS)
}

/// The action that the leader must take.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// Replicate this remaining time.
    Record(u32),
    /// Roll the change back.
    RollBack,
}

/// This director's deadline for the pending change.
#[derive(Debug, Default)]
pub struct Timer {
    revision: u64,
    deadline_ms: u64,
}

impl Timer {
    /// Updates the deadline from the replicated state, and returns the milliseconds until it. The result is negative
    /// after the deadline.
    pub fn left_ms(&mut self, pending: &PendingChange, now_ms: u64) -> i64 {
        let latest_ms = now_ms + u64::from(pending.remaining_ms);
        if self.revision != pending.revision || latest_ms < self.deadline_ms {
            *self = Timer { revision: pending.revision, deadline_ms: latest_ms };
        }
        self.deadline_ms as i64 - now_ms as i64
    }

    /// Like [`Timer::left_ms`], but returns the action that is due if this director is the leader.
    pub fn action(&mut self, pending: &PendingChange, now_ms: u64) -> Option<Action> {
        let Ok(left_ms @ 1..) = u32::try_from(self.left_ms(pending, now_ms)) else {
            return Some(Action::RollBack);
        };
        let interval_ms = record_interval_ms(pending.within_ms);
        (pending.remaining_ms - left_ms >= interval_ms).then_some(Action::Record(left_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending(revision: u64, remaining_ms: u32) -> PendingChange {
        PendingChange {
            revision,
            within_ms: 300_000,
            remaining_ms,
            failure: None,
            lips: Default::default(),
            certificates: Default::default(),
        }
    }

    #[test]
    fn leader_records_progress_and_then_rolls_back() {
        let mut timer = Timer::default();
        assert_eq!(timer.action(&pending(7, 300_000), 1_000), None);
        assert_eq!(timer.action(&pending(7, 300_000), 15_999), None);
        assert_eq!(timer.action(&pending(7, 300_000), 16_000), Some(Action::Record(285_000)));
        assert_eq!(timer.action(&pending(7, 285_000), 16_050), None);
        assert_eq!(timer.action(&pending(7, 10_000), 300_999), None);
        assert_eq!(timer.action(&pending(7, 10_000), 301_000), Some(Action::RollBack));
        assert_eq!(timer.left_ms(&pending(7, 0), 305_000), -4_000);
    }

    #[test]
    fn new_leader_keeps_deadline_although_nothing_was_recorded() {
        let mut follower = Timer::default();
        follower.left_ms(&pending(7, 300_000), 9_000_000);
        assert_eq!(follower.action(&pending(7, 300_000), 9_300_000), Some(Action::RollBack));
    }

    #[test]
    fn restarted_director_resumes_from_newest_recorded_time() {
        let mut timer = Timer::default();
        assert_eq!(timer.left_ms(&pending(7, 300_000), 50), 300_000);
        assert_eq!(timer.left_ms(&pending(7, 30_000), 60), 30_000);
        assert_eq!(timer.left_ms(&pending(9, 300_000), 70), 300_000, "another change");
    }
}
