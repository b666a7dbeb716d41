//! Computes the limits on the rate and concurrency of health checks. A *group* is a set of backends that share a health
//! check. This module does no I/O.
//!
//! Beyond the limit on concurrent checks of a group's unhealthy backends, recoveries are detected later. The time that
//! a program waits for a free slot does not count towards `timeout`.

use holdfast_schema::config::limits;

/// The maximum number of checks that are started per second. This rate is enough to check the maximum number of
/// backends at the default interval of 2 s.
pub const MAX_CHECKS_PER_SECOND: usize = limits::BACKENDS / 2;

/// The maximum number of concurrent checks of one group's unhealthy backends. The check of an unresponsive backend
/// counts towards this limit until the check times out.
pub const MAX_UNHEALTHY_CHECKS: usize = 512;

/// The maximum number of check programs that run at the same time.
pub const MAX_PROGRAMS: usize = 32;

/// The maximum number of those programs that check unhealthy backends. Programs that hang therefore cannot occupy all
/// slots.
pub const MAX_UNHEALTHY_PROGRAMS: usize = MAX_PROGRAMS / 2;

/// The per-group limit on checks per second that keeps the total within [`MAX_CHECKS_PER_SECOND`]. Groups that need
/// less than the limit are not affected. `rates` holds each group's configured rate.
pub fn group_rate_limit(mut rates: Vec<f64>) -> f64 {
    rates.sort_by(f64::total_cmp);
    let mut left = MAX_CHECKS_PER_SECOND as f64;
    for (index, rate) in rates.iter().enumerate() {
        let share = left / (rates.len() - index) as f64;
        if *rate > share {
            return share;
        }
        left -= rate;
    }
    f64::INFINITY
}

/// The number of checks per second that are needed to check this many backends at this interval.
pub fn required_rate(backends: usize, interval_ms: u32) -> f64 {
    backends as f64 * 1_000.0 / f64::from(interval_ms.max(1))
}

/// Returns the shortest check interval, in milliseconds, at which checking `backends` backends stays within
/// `rate_limit` checks per second.
pub fn shortest_interval_ms(backends: usize, rate_limit: f64) -> u32 {
    (backends as f64 * 1_000.0 / rate_limit).ceil() as u32
}

/// Returns the period, in milliseconds, over which the first checks of `new_backends` added backends are spread.
pub fn first_checks_ms(new_backends: usize) -> u64 {
    (new_backends * 1_000 / MAX_CHECKS_PER_SECOND).max(20) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns each group's effective check interval. A group is given as its number of backends and its configured
    /// interval in milliseconds.
    fn intervals(groups: &[(usize, u32)]) -> Vec<u32> {
        let rate_limit =
            group_rate_limit(groups.iter().map(|(n, ms)| required_rate(*n, *ms)).collect());
        groups.iter().map(|(n, ms)| shortest_interval_ms(*n, rate_limit).max(*ms)).collect()
    }

    #[test]
    fn rate_limit_slows_only_groups_with_highest_check_rates() {
        assert_eq!(intervals(&[(100, 50), (1_000, 2_000)]), [50, 2_000]);
        assert_eq!(
            intervals(&[(limits::BACKENDS, 2_000)]),
            [2_000],
            "the default interval is never lengthened"
        );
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
