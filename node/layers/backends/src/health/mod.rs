//! Determines which backends are healthy. Every director runs checks. The leader of the control group aggregates the
//! results into a *health version*. All directors apply the same version.
//!
//! [`check`] runs one check over the network, [`program`] runs a check program, and [`reach`] runs a check along the
//! path of the clients' packets. [`runner`] schedules the checks of all backends, and [`service`] exchanges reports and
//! versions with the other directors. `password` reads the password files of checks.
//!
//! The other modules do no I/O. [`target`] derives each backend's check from the configuration, [`response`] parses
//! HTTP responses, [`failure`] describes failed checks, [`tracker`] counts one backend's successes and failures,
//! [`pace`] limits the check rate, `restraint` keeps checks from harming a server, `silence` interprets a UDP server's
//! silence, [`aggregate`] turns reports into versions,
//! `selection` and `writers` choose the active backends, and [`proxy`] decides which checks send a PROXY header.

pub mod aggregate;
pub mod check;
pub mod failure;
pub mod pace;
mod password;
pub mod program;
pub mod proxy;
pub mod reach;
mod repeats;
pub mod response;
mod restraint;
pub mod runner;
mod selection;
pub mod service;
mod silence;
pub mod target;
pub mod timers;
pub mod tracker;
mod writers;
