//! The Prometheus endpoint `/metrics`.
//!
//! [`names`] defines every metric once, [`scrape`] collects values against those definitions,
//! [`collect`] reads them from the running parts, [`server`] serves them, and [`mod@reference`] writes
//! docs/metrics.md from the definitions.

pub mod collect;
mod connections;
pub mod names;
mod per_service;
pub mod reference;
pub mod scrape;
pub mod server;
