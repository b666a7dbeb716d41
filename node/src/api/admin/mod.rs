//! Implements the admin API, which is served on a Unix socket. Any process that can open the socket has full
//! administrative access.

mod backup;
mod caller;
mod certificates;
mod change_summary;
mod cluster;
mod config;
pub mod directors;
mod discovery;
pub mod error;
mod explain_request;
mod history;
mod inspect;
pub mod key_support;
pub mod machines;
mod omitted_keys;
pub mod peers;
mod persistence;
mod proxies;
mod quorum;
mod recovery;
pub mod server;
mod services;
mod sessions;
pub mod settled;
pub mod status;
mod tunnel_mtu;

pub use cluster::MAX_TOKEN_LIFETIME_S;
