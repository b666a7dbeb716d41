//! Tests the configuration files and their reference page.

mod chart;
mod config_errors;
mod config_round_trip;
mod defaults;
mod discovery;
mod group_rules;
mod health_rules;
mod http;
mod http_bypass;
mod newer_keys;
mod owners;
mod reference;
mod sites;
