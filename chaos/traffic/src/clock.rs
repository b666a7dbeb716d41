//! Reads the monotonic clock and the wall clock, and converts between them. Test runs are evaluated on the monotonic
//! clock, but BIRD and `ip monitor` write wall-clock timestamps.

use nix::time::{ClockId, clock_gettime};

fn read_ns(clock: ClockId) -> i64 {
    // Both clocks exist on every Linux system.
    let now = clock_gettime(clock).expect("the clock can be read");
    now.tv_sec() * 1_000_000_000 + now.tv_nsec()
}

/// Returns `CLOCK_MONOTONIC` in milliseconds. This clock is the same in all network namespaces of a machine.
pub fn now_ms() -> u64 {
    read_ns(ClockId::CLOCK_MONOTONIC) as u64 / 1_000_000
}

/// Unix time in milliseconds.
pub fn unix_ms() -> i64 {
    read_ns(ClockId::CLOCK_REALTIME) / 1_000_000
}

/// Converts Unix microseconds to the time of [`now_ms`], using the current offset between the clocks. The result is never
/// too early, because a route change would then precede the fault that caused it.
pub fn unix_to_monotonic(unix_us: i64) -> u64 {
    let age_ns = read_ns(ClockId::CLOCK_REALTIME) - (unix_us + 1) * 1000;
    (read_ns(ClockId::CLOCK_MONOTONIC) - age_ns).max(0) as u64 / 1_000_000
}

/// Parses a UTC time of the form `YYYY-MM-DD HH:MM:SS.frac` into Unix milliseconds. A `T` may replace the space.
pub fn parse_utc(text: &str) -> Option<i64> {
    parse_utc_us(text).map(|us| us / 1000)
}

/// Like [`parse_utc`], but returns microseconds.
pub fn parse_utc_us(text: &str) -> Option<i64> {
    let field = |range: std::ops::Range<usize>| text.get(range)?.parse::<i64>().ok();
    let separators: Vec<u8> =
        [4, 7, 10, 13, 16].iter().filter_map(|i| text.as_bytes().get(*i).copied()).collect();
    if !matches!(separators.as_slice(), [b'-', b'-', b' ' | b'T', b':', b':']) {
        return None;
    }
    let (year, month, day) = (field(0..4)?, field(5..7)?, field(8..10)?);
    let (hour, minute, second) = (field(11..13)?, field(14..16)?, field(17..19)?);
    if !(1..=12).contains(&month) || !(1..=31).contains(&day) {
        return None;
    }
    let micros = match text.get(19..20) {
        Some(".") => {
            let digits: String = text[20..]
                .chars()
                .take_while(char::is_ascii_digit)
                .chain("000000".chars())
                .collect();
            digits.get(..6)?.parse::<i64>().ok()?
        }
        _ => 0,
    };
    let days = days_since_epoch(year, month, day);
    Some((((days * 24 + hour) * 60 + minute) * 60 + second) * 1_000_000 + micros)
}

/// Days from 1970-01-01 to a date of the Gregorian calendar.
fn days_since_epoch(year: i64, month: i64, day: i64) -> i64 {
    // This calculation starts each year in March, so that the leap day is the last day of its year.
    let year = if month <= 2 { year - 1 } else { year };
    let era = year.div_euclid(400);
    let year_of_era = year.rem_euclid(400);
    let day_of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    let day_of_era = year_of_era * 365 + year_of_era / 4 - year_of_era / 100 + day_of_year;
    era * 146_097 + day_of_era - 719_468
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_from_bird_and_ip_monitor_are_parsed() {
        assert_eq!(parse_utc("1970-01-01 00:00:00.001"), Some(1));
        assert_eq!(parse_utc("2026-08-02T12:34:56.789012"), Some(1_785_674_096_789));
        assert_eq!(parse_utc("2024-02-29 23:59:59"), Some(1_709_251_199_000));
        assert_eq!(parse_utc("2024-02-29 23:59:59.5"), Some(1_709_251_199_500));
        assert_eq!(parse_utc("yesterday"), None);
        assert_eq!(parse_utc("2024-13-01 00:00:00"), None);
    }

    #[test]
    fn wall_time_converts_to_monotonic() {
        let (now, unix) = (now_ms(), unix_ms());
        let converted = unix_to_monotonic((unix - 500) * 1000);
        assert!(converted.abs_diff(now - 500) < 50, "{converted} {now}");
    }

    #[test]
    fn converted_time_does_not_precede_an_earlier_reading() {
        let stamp = |_| (now_ms(), read_ns(ClockId::CLOCK_REALTIME) / 1000);
        for (before_ms, unix_us) in Vec::from_iter((0..100_000).map(stamp)) {
            assert!(unix_to_monotonic(unix_us) >= before_ms);
        }
    }
}
