//! The proxy that serves HTTP, HTTPS and TLS listeners behind the directors.
//!
//! A [`Server`] turns a listening socket and a [`holdfast_schema::proxy::ProxyConfig`] into served connections. Each of
//! its threads has its own runtime and its own `pool` of backend connections. `connection` serves clients, `request`
//! handles one request, and `routing` makes the decisions.
//!
//! # Terms
//!
//! - *Exchange*: a request and its response, or one relayed connection.
//! - *Relay*: copies bytes between a client and a backend, for `tls` listeners and after a protocol upgrade.
//! - *Front*: the VIP and port to which a client has connected.
//! - *LIP* (local IP): an address that directors use as the source of their connections to proxies.

#![deny(unsafe_code)]

pub mod access_log;
mod connection;
mod delegate;
mod files;
mod http2;
mod inbound;
mod limits;
pub mod metrics;
mod passwords;
mod pool;
mod rates;
mod request;
mod routing;
mod server;
mod spool;
mod timer;
pub mod tls;

#[doc(hidden)]
pub use connection::scan_properties::check as check_scanner;
pub use limits::Limits;
#[doc(hidden)]
pub use routing::trust_properties::check as check_trust;
pub use server::{Handle, Load, Options, Server};
