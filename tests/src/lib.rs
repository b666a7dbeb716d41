//! Helpers for the end-to-end tests: a lab that cleans up after itself, commands in its namespaces, and waiting for
//! conditions.
//!
//! The tests drive the real binaries. They are taken from `HOLDFAST_BIN_DIR` if it is set, and otherwise from the test
//! binary's build directory (`target/release`).
#![forbid(unsafe_code)]

pub mod agent;
pub mod download;
pub mod exchange;
pub mod lab;
pub mod load;
pub mod manager;
pub mod manual;
pub mod netns;
pub mod quic;
pub mod reply_routes;
pub mod run;
pub mod service;
pub mod takeover;
pub mod traces;
pub mod web;

pub use lab::{Director, Lab, temp_dir};
pub use netns::in_netns;
pub use run::{Background, CommandOutput, binary, eventually, older_release, run, script};
