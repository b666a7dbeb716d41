//! Presents the daemon to operators: the admin API and the metrics.

pub mod admin;
pub mod features;
pub mod metrics;
pub mod notifications;
pub mod requests;
