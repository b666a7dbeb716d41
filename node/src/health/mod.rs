//! Determines which backends are healthy. Every director runs checks. The leader of the control group (the Raft group
//! that stores membership and configuration) aggregates the results into a *health version*, a numbered record of which
//! backends are healthy. All directors apply the same version.
//!
//! [`check`] runs one ordinary check, and [`reach`] runs a check along the path of the clients' packets. [`runner`]
//! schedules the checks of all backends, and [`service`] exchanges reports and versions with the other directors.
//!
//! The other modules do no I/O. [`response`] parses HTTP responses, [`tracker`] counts one backend's successes and
//! failures, [`pace`] limits the check rate, [`aggregate`] turns reports into versions, and [`proxy`] decides which
//! checks send a PROXY header.

pub mod aggregate;
pub mod check;
pub mod pace;
pub mod proxy;
pub mod reach;
pub mod response;
pub mod runner;
pub mod service;
pub mod timers;
pub mod tracker;
