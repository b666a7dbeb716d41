//! Discovers backends from *sources*: DNS names, SRV records, etcd prefixes and files.
//!
//! The leader of the control group queries the sources and commits the results, so all directors use the same backends.
//! Without a leader, each director follows its own results.
//! A backend that its source no longer lists has *vanished*. It drains, and is removed when it has no sessions.
//!
//! `dns`, `etcd` and `file` query one source each, and `poll` repeats the queries. `recent` completes partial DNS
//! answers, and `outdated` rejects old copies of files. `rules` and `plan` turn the answers into changes of the
//! cluster's state, which `service` proposes. `reserve` limits the time of unlisted backends, `sessions` finds the
//! vanished backends that can be removed, and [`report`] presents the state to operators.
//! [`departed`] removes the former backends of the owners' services in the same way.

mod answer;
pub mod departed;
mod dns;
mod etcd;
mod file;
mod outdated;
mod plan;
mod poll;
mod recent;
pub mod report;
mod reserve;
mod rules;
mod service;
pub mod sessions;

use std::sync::Arc;

pub use service::run;

use holdfast_node_cluster::Node;
use holdfast_node_traffic::forward::ForwarderCell;

use super::health::service::Health;
use super::proxy_reports::Registry;

/// The handles that discovery uses.
pub struct Discovery {
    /// The state that all features share.
    pub node: Arc<Node>,
    /// The packet forwarder, once it runs.
    pub forwarder: ForwarderCell,
    /// The backends' health.
    pub health: Arc<Health>,
    /// The connected proxies.
    pub proxies: Arc<Registry>,
}
