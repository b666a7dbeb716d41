//! Helpers for the end-to-end tests. They create and remove labs, run commands in them, and wait for conditions. A lab
//! is a test cluster, with its routers, clients and backends, in network namespaces on one machine.
//!
//! The tests run Holdfast's real binaries. The binaries are taken from `HOLDFAST_BIN_DIR` if that variable is set, and
//! otherwise from the test program's build directory (`target/release`).
#![forbid(unsafe_code)]

pub mod agent;
pub mod browser;
pub mod cluster;
pub mod download;
pub mod exchange;
pub mod lab;
pub mod load;
pub mod manager;
pub mod manual;
pub mod netns;
pub mod numbered;
pub mod proxies;
pub mod quic;
pub mod reply_routes;
pub mod rounds;
pub mod run;
pub mod service;
pub mod site;
pub mod takeover;
pub mod traces;
pub mod web;

pub use lab::{Director, Lab, temp_dir};
pub use netns::in_netns;
pub use run::{
    Background, CommandOutput, binary, eventually, older_release, previous_release, run, script,
};
