//! Presents the daemon to operators: the admin API and the metrics.
#![forbid(unsafe_code)]

pub mod admin;
pub mod event_log;
pub mod events;
pub mod features;
mod memory;
pub mod metrics;
pub mod notifications;
pub mod requests;
