//! Reads from BIRD's control socket which routes BIRD actually announces.
//!
//! [`reply`] parses the protocol, [`view`] interprets the replies, and [`client`] sends the requests.

pub mod client;
pub mod reply;
pub mod view;

pub use client::{BirdError, BirdWatch};
pub use view::Exported;
