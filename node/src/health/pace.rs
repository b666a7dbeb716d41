//! Limits on the rate and concurrency of health checks. No I/O.

use holdfast_schema::config::limits;

/// Maximum number of checks started per second: enough for the maximum number of backends at the default 2 s interval.
pub const MOST_PER_SECOND: usize = limits::BACKENDS / 2;

/// Maximum number of concurrent checks of one group's unhealthy backends. An unresponsive backend occupies a slot
/// for its whole timeout.
pub const UNHEALTHY_PLACES: usize = 512;

/// The per-group limit on checks per second that keeps the total within [`MOST_PER_SECOND`]. Groups that need less
/// than the limit are not affected. `wanted` holds each group's configured rate.
pub fn most_of_a_group(mut wanted: Vec<f64>) -> f64 {
    wanted.sort_by(f64::total_cmp);
    let mut left = MOST_PER_SECOND as f64;
    for (at, want) in wanted.iter().enumerate() {
        let share = left / (wanted.len() - at) as f64;
        if *want > share {
            return share;
        }
        left -= want;
    }
    f64::INFINITY
}

/// The checks per second that `backends` backends need at this interval.
pub fn wanted(backends: usize, interval_ms: u32) -> f64 {
    backends as f64 * 1_000.0 / f64::from(interval_ms.max(1))
}

/// The interval (ms) at which `backends` backends cause a total of `most` checks per second.
pub fn shortest_interval_ms(backends: usize, most: f64) -> u32 {
    (backends as f64 * 1_000.0 / most).ceil() as u32
}

/// The period (ms) over which the first checks of `new` new backends are spread.
pub fn first_checks_ms(new: usize) -> u64 {
    (new * 1_000 / MOST_PER_SECOND).max(20) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The intervals at which groups (backends, interval in ms) are checked.
    fn intervals(groups: &[(usize, u32)]) -> Vec<u32> {
        let most = most_of_a_group(groups.iter().map(|(n, ms)| wanted(*n, *ms)).collect());
        groups.iter().map(|(n, ms)| shortest_interval_ms(*n, most).max(*ms)).collect()
    }

    #[test]
    fn only_the_groups_with_the_most_checks_are_slowed() {
        assert_eq!(intervals(&[(100, 50), (1_000, 2_000)]), [50, 2_000]);
        assert_eq!(intervals(&[(limits::BACKENDS, 2_000)]), [2_000], "the default");
        assert_eq!(intervals(&[(limits::BACKENDS, 50)]), [2_000]);
        assert_eq!(intervals(&[(10, 50), (9_990, 2_000)]), [50, 2_082]);
        assert_eq!(intervals(&[(10, 50), (1_000, 50), (1_000, 100)]), [50, 417, 417]);
        assert!(intervals(&[]).is_empty());
    }

    #[test]
    fn first_checks_are_spread_only_for_many_backends() {
        assert_eq!(first_checks_ms(3), 20);
        assert_eq!(first_checks_ms(limits::BACKENDS), 2_000);
    }
}
