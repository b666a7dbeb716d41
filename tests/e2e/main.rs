//! End-to-end tests, which run the real programs in labs.
//!
//! `tests/run.sh` runs several tests at once. The exception is the modules that the script lists as exclusive, whose
//! tests run one at a time.
//!
//! # Terms
//!
//! - *Lab*, *exchange*, *LIP*, *guard*: see [`holdfast_tests`].
//! - *Failover*: another director continues to forward the connections of a failed director.
//! - *Fast lane*: the forwarding of established sessions by the XDP program, without the daemon's worker threads.
//! - *Store*: the Raft-replicated storage of sessions. A *young* session is not in the store yet.
//! - *Agent*: the program `holdfast-backend`. Backends run it for *TOA* (a TCP option that carries the client's
//!   address) and for direct server return (*DSR*).

mod access_lists;
mod access_log;
mod agent_ranges;
mod alerts;
mod alone;
mod backend_facts;
mod backups;
mod bad_input;
mod broken_links;
mod busy;
mod certificates;
mod console;
mod dashboards;
mod discovery;
mod failover_account;
mod findings;
mod flood;
mod flood_reports;
mod forwarding;
mod fragments;
mod groups;
mod guard;
mod health_checks;
mod history;
mod http_listeners;
mod idle_timeout;
mod import;
mod import_differential;
mod inspection;
mod install;
mod ipv6;
mod item_edits;
mod jumbo;
mod kubernetes;
mod lan;
mod large_configuration;
mod limits;
mod long_upload;
mod matrix;
mod narrow;
mod no_trace;
mod openapi;
mod outages;
mod owners;
mod passive_ftp;
mod persistence;
mod port_ranges;
mod programs;
mod prometheus;
mod protection;
mod proxy_management;
mod quickstart;
mod read_only_disk;
mod real_clients;
mod recipes;
mod recovery;
mod remote_access;
mod scenario;
mod schedulers;
mod session_copies;
mod setup;
mod shared_subnet;
mod site_certificates;
mod sites;
mod soak;
mod syn_cookies;
mod top_and_bundle;
mod two_interfaces;
mod unusable_backends;
mod upgrade;
mod withdrawal;
