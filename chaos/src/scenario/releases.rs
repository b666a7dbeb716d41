//! Counts how often each director's guard withdrew the routes during a run. The counts come from periodic readings of
//! the directors' metrics. Every withdrawal between two readings is counted exactly once.

use std::collections::BTreeMap;

use crate::lab::plan::Machine;

/// Each guard's release count so far, excluding releases that the daemon requested. A count is `None` if it could not
/// be read.
pub type Reading = BTreeMap<Machine, Option<u64>>;

/// The most recent release count of each guard.
#[derive(Clone, Debug, Default)]
pub struct GuardReleaseTracker {
    last: BTreeMap<Machine, u64>,
}

/// The change in the release counts between two readings.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReleaseDelta {
    /// The number of releases of each guard.
    pub count: BTreeMap<Machine, u64>,
    /// The reasons why the counts may be wrong.
    pub anomalies: Vec<String>,
}

impl GuardReleaseTracker {
    /// Whether an earlier reading included this director.
    pub fn has_reading(&self, machine: Machine) -> bool {
        self.last.contains_key(&machine)
    }

    /// Processes a reading and returns the releases since the previous reading. `restarted` lists the directors whose
    /// daemons were restarted in between. The counters of these directors start from zero again.
    pub fn update(&mut self, current: &Reading, restarted: &[Machine]) -> ReleaseDelta {
        let mut delta = ReleaseDelta::default();
        for machine in restarted {
            self.last.insert(*machine, 0);
        }
        for (machine, current) in current {
            let name = machine.name();
            let Some(current) = *current else {
                delta.anomalies.push(format!("the metrics of {name} cannot be read"));
                continue;
            };
            let previous = self.last.insert(*machine, current).unwrap_or(0);
            let count = current.checked_sub(previous).unwrap_or_else(|| {
                delta
                    .anomalies
                    .push(format!("the counters of {name} were reset by an unexpected restart"));
                current
            });
            delta.count.insert(*machine, count);
        }
        delta
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::plan::director;

    fn reading(counts: [Option<u64>; 2]) -> Reading {
        (1..).map(director).zip(counts).collect()
    }

    fn counts(delta: &ReleaseDelta) -> Vec<u64> {
        delta.count.values().copied().collect()
    }

    #[test]
    fn releases_between_two_readings_are_counted_once() {
        let mut releases = GuardReleaseTracker::default();
        releases.update(&reading([Some(1), Some(0)]), &[]);
        let delta = releases.update(&reading([Some(1), Some(2)]), &[]);
        assert_eq!(counts(&delta), [0, 2]);
        assert!(delta.anomalies.is_empty());
        assert_eq!(counts(&releases.update(&reading([Some(1), Some(2)]), &[])), [0, 0]);
    }

    #[test]
    fn restarted_daemon_counts_from_zero() {
        let mut releases = GuardReleaseTracker::default();
        releases.update(&reading([Some(1), Some(0)]), &[]);
        // The guard released the routes once before the restart and once after it, so both readings show 1.
        let delta = releases.update(&reading([Some(1), Some(0)]), &[director(1)]);
        assert_eq!((counts(&delta), delta.anomalies.len()), (vec![1, 0], 0));
    }

    #[test]
    fn unexpected_restart_makes_count_unreliable() {
        let mut releases = GuardReleaseTracker::default();
        releases.update(&reading([Some(3), Some(0)]), &[]);
        let delta = releases.update(&reading([Some(1), Some(0)]), &[]);
        assert_eq!(counts(&delta), [1, 0]);
        assert!(
            delta.anomalies[0].contains("the counters of d1 were reset"),
            "{:?}",
            delta.anomalies
        );
    }

    #[test]
    fn releases_missed_by_failed_reading_are_counted_later() {
        let mut releases = GuardReleaseTracker::default();
        releases.update(&reading([Some(1), Some(0)]), &[]);
        let unreadable = releases.update(&reading([None, Some(0)]), &[]);
        assert_eq!(unreadable.anomalies, ["the metrics of d1 cannot be read"]);
        assert_eq!(counts(&releases.update(&reading([Some(2), Some(0)]), &[])), [1, 0]);
    }
}
