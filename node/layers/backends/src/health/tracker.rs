//! Derives a backend's health, as seen by one director, from consecutive successes and failures of health checks.

/// One director's health state for one backend.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HealthTracker {
    healthy: Option<bool>,
    /// The number of consecutive results that contradict the current state.
    contrary_results: u8,
    /// Whether the backend has ever been healthy. If it has not, a single success makes it healthy, so that a new
    /// backend serves as soon as it passes a check.
    ever_healthy: bool,
}

impl HealthTracker {
    /// Whether the backend is healthy; `None` before the first result.
    pub fn healthy(&self) -> Option<bool> {
        self.healthy
    }

    /// Records a check result and returns whether the state changed. A backend becomes healthy again after `rise`
    /// consecutive successes, and unhealthy after `fall` consecutive failures.
    pub fn record(&mut self, success: bool, rise: u8, fall: u8) -> bool {
        if self.healthy == Some(success) {
            self.contrary_results = 0;
            return false;
        }
        self.contrary_results = self.contrary_results.saturating_add(1);
        let needed = match (self.healthy, success) {
            (None, _) => 1,
            (_, true) if !self.ever_healthy => 1,
            (_, true) => rise.max(1),
            (_, false) => fall.max(1),
        };
        if self.contrary_results < needed {
            return false;
        }
        *self = HealthTracker {
            healthy: Some(success),
            contrary_results: 0,
            ever_healthy: self.ever_healthy || success,
        };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(results: &str, rise: u8, fall: u8) -> Vec<Option<bool>> {
        let mut tracker = HealthTracker::default();
        results
            .chars()
            .map(|c| {
                tracker.record(c == '+', rise, fall);
                tracker.healthy()
            })
            .collect()
    }

    #[test]
    fn new_backend_needs_only_one_success() {
        assert_eq!(run("+", 3, 3), [Some(true)]);
        assert_eq!(run("--+", 3, 3), [Some(false), Some(false), Some(true)]);
    }

    #[test]
    fn health_changes_only_after_enough_consecutive_results() {
        let (up, down) = (Some(true), Some(false));
        assert_eq!(run("+--+---", 2, 3), [up, up, up, up, up, up, down]);
        assert_eq!(run("+---+-++", 2, 3), [up, up, up, down, down, down, down, up]);
    }
}
