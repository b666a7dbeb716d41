//! The helpers that the tests and benchmarks of several crates share. This crate depends on no other crate of the
//! workspace. The features `certificates` and `tokio` enable the helpers that have further dependencies.
#![deny(unsafe_code)]

#[cfg(feature = "certificates")]
pub mod certificates;
#[allow(unsafe_code)] // packet sockets and ethtool requests
pub mod link;
pub mod netns;
pub mod poll;
pub mod rounds;
mod skip;

pub use skip::{installed, privileged, skipped};
