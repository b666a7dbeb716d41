//! The code that several programs share. The features `metrics`, `netlink`, `pem` and `tls` enable the modules that have dependencies.
#![forbid(unsafe_code)]

pub mod file;
#[cfg(feature = "metrics")]
pub mod metrics;
#[cfg(feature = "netlink")]
pub mod netlink;
#[cfg(feature = "pem")]
pub mod pem;
#[cfg(feature = "metrics")]
pub mod server;
pub mod text;
#[cfg(feature = "tls")]
pub mod tls;
