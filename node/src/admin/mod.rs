//! The admin API on a Unix socket. Any process that can open the socket has full administrative access.

mod backup;
mod cluster;
mod config;
pub mod error;
mod narrow;
mod quorum;
mod recovery;
pub mod server;
mod services;
mod sessions;
pub mod settled;
mod status;
mod unsaid;

pub use cluster::MOST_TOKEN_LIFE_S;
