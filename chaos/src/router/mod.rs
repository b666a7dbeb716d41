//! Measurements at the router: which director each connection is sent to, when routes change, and when BFD declares a
//! director down. None of them relies on the directors' own reports.

pub mod bfd;
pub mod monitor;
pub mod paths;
pub mod probes;
pub mod trace;
