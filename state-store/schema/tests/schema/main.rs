//! Tests of the configuration files, their reference, and the names that earlier releases offered.

mod compatibility;
mod config_errors;
mod config_round_trip;
mod reference;
