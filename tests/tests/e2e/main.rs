//! End-to-end tests: the release binaries in labs of network namespaces. `tests/run.sh` runs several at once, except
//! for the modules that it lists as exclusive.

mod alone;
mod backend_facts;
mod bad_input;
mod certificates;
mod dashboards;
mod flood;
mod forwarding;
mod fragments;
mod guard;
mod idle_timeout;
mod install;
mod ipv6;
mod jumbo;
mod long_upload;
mod matrix;
mod narrow;
mod no_trace;
mod outages;
mod programs;
mod prometheus;
mod quickstart;
mod real_clients;
mod recovery;
mod scenario;
mod shared_subnet;
mod two_interfaces;
mod upgrade;
