//! Measures at the lab's router which director each connection is sent to, when routes change, and when BFD declares a
//! director down. None of these measurements relies on the directors' own reports.

pub mod bfd;
pub mod monitor;
pub mod neighbours;
pub mod paths;
pub mod probes;
mod tables;
pub mod trace;
