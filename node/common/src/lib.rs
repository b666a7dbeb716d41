//! The code that several programs share. The features `metrics` and `tls` enable the modules that have dependencies.
#![forbid(unsafe_code)]

pub mod file;
#[cfg(feature = "metrics")]
pub mod metrics;
#[cfg(feature = "metrics")]
pub mod server;
#[cfg(feature = "tls")]
pub mod tls;
