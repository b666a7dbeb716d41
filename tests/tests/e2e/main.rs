//! End-to-end tests, which run the optimised binaries in labs. A lab is a test cluster, with its routers, clients and
//! backends, in network namespaces on one machine.
//!
//! `tests/run.sh` runs several tests at once. The exception is the modules that the script lists as exclusive, whose
//! tests run one at a time.

mod access_lists;
mod agent_ranges;
mod alone;
mod backend_facts;
mod backups;
mod bad_input;
mod certificates;
mod dashboards;
mod discovery;
mod flood;
mod forwarding;
mod fragments;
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
mod jumbo;
mod lan;
mod large_configuration;
mod limits;
mod long_upload;
mod matrix;
mod narrow;
mod no_trace;
mod outages;
mod passive_ftp;
mod persistence;
mod port_ranges;
mod programs;
mod prometheus;
mod proxy_management;
mod quickstart;
mod real_clients;
mod recovery;
mod scenario;
mod schedulers;
mod setup;
mod shared_subnet;
mod site_certificates;
mod top_and_bundle;
mod two_interfaces;
mod unusable_backends;
mod upgrade;
