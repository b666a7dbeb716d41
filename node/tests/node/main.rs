//! Tests the daemon and its guard process in network namespaces, and checks the files that describe the daemon's
//! metrics and limits.

mod alerts;
mod check_programs;
mod daemon;
mod dashboards;
mod grafana_reference;
mod guard;
mod layers;
mod limits;
mod metrics_reference;
mod netlink;
mod proxy_metrics;
mod route_lookup;
mod server_states;
mod units;
