//! Serves the proxies: enrols them, sends them their configuration, and keeps their reports.
//!
//! `holdfast_schema::proxy` defines the protocol. Every proxy reports to every director, so each director answers
//! questions about proxies from its own [`Registry`].

mod config;
mod connection;
mod enrol;
mod gate;
mod registry;
mod server;
mod snapshot;
pub mod status;
mod unusable;

#[cfg(test)]
pub(crate) use config::{derive, tests as fixture};
pub use config::{group_names, unsupported_key, used_groups};
pub use registry::{Event, Registry};
pub use server::run;
pub use status::behind;
pub use unusable::{Shortfalls, Unusable};
