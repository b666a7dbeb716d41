//! Tests of the `holdfast-chaos` command: its labs and its HTML reports.
//!
//! The crate's `lib.rs` defines the terms, such as lab, step, stall and matrix.

mod lab_command;
mod page;
