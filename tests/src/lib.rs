//! Helpers for the end-to-end tests. They create and remove labs, run commands in them, and wait for conditions.
//!
//! The tests run Holdfast's real binaries. The binaries are taken from `HOLDFAST_BIN_DIR` if that variable is set, and
//! otherwise from the test program's build directory (`target/lab`).
//!
//! # Terms
//!
//! - *Lab*: a test cluster, with its routers, clients and backends, in network namespaces on one machine.
//! - *Exchange*: a client that keeps sending data to an echo server and verifies the replies.
//! - *LIP* (local IP): an address that directors use as the source of their packets to backends.
//! - *Guard*: the process that withdraws a director's routes when its daemon crashes or hangs.
//! - *TOA*: a TCP option that carries the client's address.
#![forbid(unsafe_code)]

pub mod agent;
pub mod browser;
pub mod check;
pub mod cluster;
pub mod console;
pub mod director;
pub mod download;
pub mod exchange;
pub mod failover;
pub mod http;
pub mod lab;
pub mod load;
pub mod manager;
pub mod manual;
pub mod net;
pub mod numbered;
pub mod pauses;
pub mod proxies;
pub mod quic;
pub mod reply_routes;
pub mod run;
pub mod site;
pub mod steady;
pub mod traces;
pub mod web;

pub use holdfast_test_support::{netns, rounds};
pub use prelude::*;

/// The items that most tests use.
pub mod prelude {
    pub use anyhow::{Context, Result, bail, ensure};
    pub use serde_json::{Value, json};

    pub use crate::agent::Agent;
    pub use crate::check::*;
    pub use crate::cluster::{Cluster, FAST_CHECKS, Metrics, TIMEOUT};
    pub use crate::director::Director;
    pub use crate::exchange::{Echo, Exchange, wait_for_rounds};
    pub use crate::failover::Failover;
    pub use crate::lab::{Lab, temp_dir};
    pub use crate::net::Filter;
    pub use crate::netns::in_netns;
    pub use crate::reply_routes::route_replies_via_directors;
    pub use crate::run::*;
    pub use crate::{http, net, proxies, web};
}

#[cfg(not(feature = "lab"))]
#[test]
#[ignore = "skipped without the feature `lab`; they need root, and `make test` runs them"]
fn end_to_end_tests() {}
