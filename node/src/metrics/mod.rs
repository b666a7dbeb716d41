//! The Prometheus endpoint `/metrics`.
//!
//! [`names`] defines every metric once, [`scrape`] collects values against those definitions,
//! [`collect`] reads them from the running parts, [`server`] serves them, and [`mod@reference`] writes
//! docs/metrics.md from the definitions.

mod accounts;
pub mod collect;
mod connections;
pub mod names;
pub mod reference;
pub mod scrape;
pub mod server;
