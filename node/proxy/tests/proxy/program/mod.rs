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

use std::time::Duration;

/// Polls until `condition` holds. The limit is generous, because the machine may be busy.
#[track_caller]
pub fn eventually(what: &str, condition: impl FnMut() -> bool) {
    holdfast_test_support::poll::until(Duration::from_secs(40), what, condition);
}
