//! Tests the configuration files and their reference page, and checks that the public names of earlier Holdfast
//! releases still exist.

mod compatibility;
mod config_errors;
mod config_round_trip;
mod discovery;
mod group_rules;
mod health_rules;
mod http;
mod newer_keys;
mod reference;
