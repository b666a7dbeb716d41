//! Polls until a condition holds, and fails the test if it does not hold within a time limit.

use std::time::{Duration, Instant};

/// Returns the pause before the next attempt. It grows with the wait, so that long waits use little CPU time.
#[track_caller]
fn pause(started: Instant, limit: Duration, description: &str) -> Duration {
    let waited = started.elapsed();
    assert!(waited < limit, "timed out after {limit:?} waiting for: {description}");
    (waited / 10).clamp(Duration::from_millis(1), Duration::from_millis(20))
}

/// Calls `attempt` until it succeeds. Its error describes what is still missing.
#[track_caller]
pub fn retry<T, E: AsRef<str>>(limit: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let started = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(missing) => std::thread::sleep(pause(started, limit, missing.as_ref())),
        }
    }
}

/// Blocks until `condition` holds.
#[track_caller]
pub fn until(limit: Duration, description: &str, mut condition: impl FnMut() -> bool) {
    retry(limit, || condition().then_some(()).ok_or(description));
}

/// Waits until `condition` holds, and lets other tasks run meanwhile.
#[cfg(feature = "tokio")]
pub async fn until_async(limit: Duration, description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        tokio::time::sleep(pause(started, limit, description)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "waiting for: the impossible")]
    fn unmet_condition_fails_the_test() {
        until(Duration::from_millis(2), "the impossible", || false);
    }
}
