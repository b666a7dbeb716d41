//! Limits how often the requests for one Service are sent.

use std::time::{Duration, Instant};

/// Paces one Service's requests to either Holdfast or the Kubernetes API server. Requests are sent one at a time, and
/// delayed after a failure.
#[derive(Default)]
pub struct Requests {
    pub in_progress: bool,
    pub not_before: Option<Instant>,
    failures: u32,
}

impl Requests {
    pub fn may_send(&self) -> bool {
        !self.in_progress && self.not_before.is_none()
    }

    pub fn finish(&mut self, failed: bool, now: Instant) {
        self.in_progress = false;
        self.failures = if failed { (self.failures + 1).min(6) } else { 0 };
        if failed {
            self.not_before = Some(now + Duration::from_millis(50 << self.failures));
        }
    }
}

/// Permits a burst of 20 writes, and then one in each interval.
#[derive(Default)]
pub struct Budget {
    /// The time at which the whole burst is available again.
    full_at: Option<Instant>,
    /// Set while the budget is exhausted.
    pub not_before: Option<Instant>,
}

impl Budget {
    const BURST: u32 = 20;

    pub fn take(&mut self, interval: Duration, now: Instant) -> bool {
        let full_at = self.full_at.map_or(now, |at| at.max(now)) + interval;
        let wait = (full_at - now).saturating_sub(interval * Budget::BURST);
        if wait.is_zero() {
            self.full_at = Some(full_at)
        } else {
            self.not_before = Some(now + wait)
        }
        wait.is_zero()
    }
}
