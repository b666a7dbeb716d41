//! Implements a token bucket that computes the delay needed to keep to a rate. The bucket has no clock; the caller
//! passes in the time.

use std::time::Duration;

/// Limits a rate, allowing bursts up to a maximum size.
#[derive(Debug)]
pub(super) struct Pacer {
    per_s: f64,
    burst: f64,
    /// The number of available tokens. It is negative if tokens were reserved in advance; later callers must then wait.
    tokens: f64,
    refilled_at: Duration,
}

impl Pacer {
    pub(super) fn new(per_s: u64, burst: u64) -> Pacer {
        let (per_s, burst) = (per_s.max(1) as f64, burst.max(1) as f64);
        Pacer { per_s, burst, tokens: burst, refilled_at: Duration::ZERO }
    }

    fn refill(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.refilled_at).as_secs_f64();
        self.refilled_at = self.refilled_at.max(now);
        self.tokens = (self.tokens + elapsed * self.per_s).min(self.burst);
    }

    /// Reserves `amount` tokens and returns how long the caller must wait before using them. `now` may come from any
    /// monotonic clock.
    pub(super) fn reserve(&mut self, now: Duration, amount: u64) -> Duration {
        self.refill(now);
        self.tokens -= amount as f64;
        Duration::from_secs_f64((-self.tokens / self.per_s).max(0.0))
    }

    /// Takes `amount` tokens if they are available now. Returns whether they were taken.
    pub(super) fn try_take(&mut self, now: Duration, amount: u64) -> bool {
        self.refill(now);
        let fits = self.tokens >= amount as f64;
        if fits {
            self.tokens -= amount as f64;
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_transfer_keeps_to_configured_rate() {
        let mut pacer = Pacer::new(1_000_000, 100_000);
        let mut now = Duration::ZERO;
        for _ in 0..1_000 {
            now += pacer.reserve(now, 10_000);
        }
        // Sending 10 MB at 1 MB/s takes 10 s, minus 0.1 s for the initial burst.
        assert!((9.8..=10.0).contains(&now.as_secs_f64()), "{now:?}");
    }

    #[test]
    fn idle_time_accumulates_at_most_one_burst() {
        let mut pacer = Pacer::new(20, 2);
        let later = Duration::from_secs(3_600);
        let taken = (0..10).filter(|_| pacer.try_take(later, 1)).count();
        assert_eq!(taken, 2);
        assert!(pacer.try_take(later + Duration::from_millis(50), 1));
        assert!(!pacer.try_take(later + Duration::from_millis(51), 1));
    }
}
