//! Types shared by the parts of Holdfast.
//!
//! This crate defines everything that more than one part has to agree on: flows ([`flow`]), the hashing that assigns
//! flows to Raft groups ([`bucket`]), session records ([`session`]), the cluster state ([`cluster`]) and the
//! configuration ([`config`]). The crate uses no I/O, clocks or threads.
//!
//! # Terms
//!
//! - *LIP* (local IP): an address that directors use as the source of their packets to backends.
//! - *Control group*: the Raft group that stores the membership and the configuration.
//! - *Shard*, *session group*: one of the Raft groups that store sessions. Together they are the *store*.
//! - *Bucket*: one of 64 hash values of a session's client, which determines the session's shard and witnesses.
//! - *Young session*: a session that Raft has not replicated yet. Its *owner* forwards it, and its *witnesses* are
//!   other directors that hold a copy in memory and answer queries for it.
//! - *Planned change*: a join, drain or undrain of a director.
//! - *Format*: a version of the data that directors store and exchange.
//! - *Key level*: a version of the set of configuration keys.
//! - *Node file*, *cluster file*: the TOML files that configure one machine and the services of the whole cluster.
//! - *Worker*: a thread that forwards packets through an AF_XDP socket.
//! - *Guard*: the process that withdraws a director's routes when its daemon crashes or hangs.
//! - *Proxy*: the program `holdfast-proxy`, which serves `http`, `https` and `tls` listeners behind the directors.
#![forbid(unsafe_code)]

pub mod access_token;
pub mod availability;
pub mod bucket;
pub mod cluster;
pub mod config;
pub mod copies;
pub mod endpoint;
mod envelope;
pub mod facts;
pub mod flow;
pub mod format;
pub mod inspect;
pub mod join_token;
#[cfg(feature = "json-schema")]
mod json_schema;
mod labels;
mod layout;
pub mod pattern;
pub mod persistence;
pub mod prefix;
pub mod protection;
pub mod proxy;
pub mod session;
pub mod shared;
pub mod witness;
