//! Finds outages that health checks and Raft do not show.
//!
//! Once a second (a *round*) every director examines itself and broadcasts a [`report::Report`]. Any director
//! [merges](report::merge) the reports into the outages of the cluster. All delays count rounds, not time, so a director
//! that was stalled draws no conclusion from the pause.
//!
//! [`delivery`], [`drops`], [`redirects`], [`sessions`], [`unanswered`] and [`report`] make the decisions and do no
//! I/O. [`packet`] encodes probes, `socket` sends them, and [`watch`] is the thread that runs the rounds.

pub mod delivery;
pub mod drops;
pub mod packet;
pub mod redirects;
pub mod report;
pub mod sessions;
mod socket;
pub mod unanswered;
pub mod watch;

/// Joins the first three items and counts the rest.
fn list<T: ToString>(items: &[T]) -> String {
    let first: Vec<String> = items.iter().take(3).map(T::to_string).collect();
    match items.len() - first.len() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}
