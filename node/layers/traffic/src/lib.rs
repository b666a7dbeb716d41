//! Runs the packet forwarder, and shares its sessions, bindings and counts with the other directors.
#![forbid(unsafe_code)]

pub mod access_log;
pub mod forward;
pub mod inspect;
pub mod json;
pub mod lan;
pub mod load;
pub mod persistence;
pub mod ports;
pub mod precautions;
pub mod quarantine;
pub mod resolver;
pub mod sessions;
pub mod syn_cookies;
