//! Tests of the daemon and its guard in network namespaces, and of the files that describe their metrics and limits.

mod alerts;
mod daemon;
mod dashboards;
mod guard;
mod limits;
mod metrics_reference;
mod netlink;
mod privileges;
