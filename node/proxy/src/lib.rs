//! The proxy that serves HTTP, HTTPS and TLS listeners behind the directors.
//!
//! A [`Server`] turns a listening socket and a [`holdfast_schema::proxy::ProxyConfig`] into served connections.

pub mod access_log;
pub mod metrics;
mod server;
pub mod tls;

pub use server::{Limits, Load, Options, Server};
