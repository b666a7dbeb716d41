//! Decides where this director forwards packets and which routes it announces, and verifies that traffic arrives.
#![forbid(unsafe_code)]

pub mod announce;
pub mod outages;
pub mod readiness;
mod standby;
pub mod summary;
pub mod tables;
