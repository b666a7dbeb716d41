//! Serves the proxies: enrols them, sends them their configuration, and keeps their reports.
//!
//! `holdfast_schema::proxy` defines the protocol. Every proxy reports to every director, so each director answers
//! questions about proxies from its own [`Registry`].
//!
//! The *feed* carries the configuration, in which directors express health, drains, tiers and slow start as backend
//! weights. A proxy ignores a configuration that comes from an older cluster state than its current one, so a director
//! that lags or has no quorum can serve the feed safely. A director withholds the configuration while it lacks health
//! results, cannot decrypt the certificates' keys, or finds a configuration key that it or the proxy does not support.
//!
//! A director orders a proxy to drain only after removing the proxy from its tables. The proxy ends connections only
//! after it has received that order from every director that has a Raft leader, so a reconnecting client reaches
//! another proxy. After SIGTERM, a proxy counts as draining but healthy, because directors would reset the clients of
//! an unhealthy proxy.

mod config;
mod connection;
mod enrol;
mod gate;
mod header_mac;
mod relay;
pub mod secrets;
mod server;
mod snapshot;
pub mod status;
mod unusable;

pub use config::derive;
pub use config::{group_names, uneven_limits, unsupported_key, used_groups};
pub use server::run;
pub use status::behind;
pub use unusable::{Shortfalls, Unusable};

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_node_backends::health::service::Health;
use holdfast_node_backends::proxy_reports::Registry;
use holdfast_node_cluster::Node;
use holdfast_node_traffic::forward::ForwarderCell;
use parking_lot::Mutex;

holdfast_schema::labels! {
    /// The events that the endpoint counts.
    pub enum Event {
        Enrolled "enrolled" "A proxy has enrolled.";
        Refused "refused" "An enrolment was refused.";
        UnknownKey "unknown_key" "A client's key was not that of a proxy.";
        Failed "failed"
            "A connection failed in the handshake, timed out, exceeded a limit or sent a malformed message.";
        ConfigSent "config_sent" "A configuration was sent.";
        RelayOverflow "relay_overflow" "A slow proxy has missed some request counts of the other proxies.";
    }
}

/// The state of the server to which proxies connect.
pub struct Proxies {
    node: Arc<Node>,
    forwarder: ForwarderCell,
    health: Arc<Health>,
    /// The proxies' reports.
    pub reports: Arc<Registry>,
    /// Passes messages to all proxies.
    pub relay: relay::Relay,
    counts: [AtomicU64; Event::ALL.len()],
    /// The reason why this director does not listen for proxies, although it should.
    listen_problem: Mutex<Option<String>>,
    /// The reason why this director cannot send the configuration.
    config_problem: Mutex<Option<String>>,
}

impl Proxies {
    /// Creates the initial state, with no connected proxies.
    pub fn new(node: Arc<Node>, forwarder: ForwarderCell, health: Arc<Health>) -> Proxies {
        let (reports, relay, counts, listen_problem, config_problem) = Default::default();
        Proxies { node, forwarder, health, reports, relay, counts, listen_problem, config_problem }
    }

    /// Counts an event.
    pub fn count(&self, event: Event) {
        self.counts[event as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// The number of times that an event has occurred.
    pub fn counted(&self, event: Event) -> u64 {
        self.counts[event as usize].load(Ordering::Relaxed)
    }

    /// The reasons why this director cannot serve proxies.
    pub fn problems(&self) -> Vec<String> {
        [&self.listen_problem, &self.config_problem]
            .iter()
            .filter_map(|p| p.lock().clone())
            .collect()
    }
}
