//! Tests the program `holdfast-proxy` against imitated directors.

pub mod director;
mod enrolment;
mod feed;
pub mod machine;
mod memory;
mod start;
mod stop;
pub mod traffic;
mod upgrade;
mod warnings;

use std::time::{Duration, Instant};

/// Polls until `condition` holds. The limit is generous, because the machine may be busy.
#[track_caller]
pub fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(40);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out until {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
