//! Implements the admin API. Any process that can open its Unix socket has full administrative access. Clients of
//! `admin-address` need a token, whose role determines their rights.

mod audit;
mod backup;
mod caller;
mod certificates;
mod change;
mod change_summary;
mod changed_items;
mod cluster;
mod config;
pub mod directors;
mod discovery;
mod drains;
pub mod error;
mod explain_request;
mod exposure;
mod forecast;
pub mod guard;
mod history;
mod input;
mod inspect;
mod items;
pub mod key_support;
mod losses;
pub mod machines;
mod omitted_keys;
mod owners;
pub mod peers;
mod persistence;
mod proxies;
mod quorum;
mod recovery;
pub mod server;
mod service_problems;
mod services;
mod sessions;
pub mod settled;
pub mod status;
mod stolen;
pub mod tls;
mod tokens;
mod trial;
mod tunnel_mtu;
mod validation;
mod way_back;

pub use cluster::MAX_TOKEN_LIFETIME_S;
