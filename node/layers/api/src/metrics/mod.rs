//! Implements the Prometheus endpoint `/metrics`.
//!
//! [`names`] defines every metric, [`collect`] reads the values from the daemon's components, and [`scrape`] encodes
//! them. [`mod@reference`] generates docs/metrics.md from the definitions.

mod access_lists;
pub mod collect;
mod discovery;
mod lan;
pub mod names;
mod owners;
mod per_service;
mod placement;
mod protection;
mod proxies;
pub mod reference;
mod scheduling;
pub mod scrape;
mod site_certificates;
mod syn_floods;
mod verdicts;
