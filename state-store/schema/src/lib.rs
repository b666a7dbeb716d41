//! Types shared by the parts of Holdfast.
//!
//! This crate defines everything that more than one part has to agree on: flows ([`flow`]), the hashing that assigns
//! flows to Raft groups ([`bucket`]), session records ([`session`]), the cluster state ([`cluster`]), configuration
//! files ([`config`]) and the admin API ([`admin`]). The crate uses no I/O, clocks or threads.
#![forbid(unsafe_code)]

pub mod admin;
pub mod availability;
pub mod bucket;
pub mod cluster;
pub mod config;
pub mod facts;
pub mod flow;
pub mod format;
pub mod join_token;
mod layout;
pub mod persistence;
pub mod prefix;
pub mod proxy;
pub mod session;
pub mod witness;
