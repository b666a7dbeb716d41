//! Defines the requests and responses of the admin API that concern proxies.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// Request to drain a proxy, or a director together with the proxies on its machine.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DrainRequest {
    /// The operator's reason for proceeding although a precondition fails. The reason is recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub force: Option<String>,
    /// The time after which a proxy closes its remaining connections, in milliseconds. By default, the proxy
    /// waits for transfers, and closes endless streams within a minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline_ms: Option<u32>,
}

/// The proxies of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ProxyList {
    /// The enrolled proxies, followed by those that have only a token.
    pub proxies: Vec<ProxyStatus>,
}

/// A proxy as the responding director sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ProxyStatus {
    /// The proxy's name.
    pub name: String,
    /// The address to which directors send connections; `None` until the proxy has enrolled.
    pub address: Option<SocketAddr>,
    /// The director on the same machine, if there is one.
    pub director: Option<String>,
    /// The proxy's state.
    pub state: ProxyCondition,
    /// The release that the proxy last reported.
    pub version: Option<String>,
    /// The configuration revision that the proxy applies to new connections; `None` if the proxy does not report.
    pub revision: Option<u64>,
    /// The number of open client connections; `None` if the proxy does not report.
    pub connections: Option<u64>,
    /// The number of requests in flight that will end by themselves.
    pub transfers: u64,
    /// The number of endless streams: WebSockets, event streams, gRPC calls and relayed connections.
    pub streams: u64,
    /// The number of streams and transfers that the current drain has closed.
    pub closed_by_drain: u64,
    /// The number of requests and tunnels in flight to each backend (`GROUP/NAME`) that has any.
    pub requests: BTreeMap<String, u64>,
    /// The proxy's problems, including the parts of the configuration that it could not apply.
    pub problems: Vec<String>,
}

impl ProxyStatus {
    /// Describes what a drain is waiting for, and what it has closed.
    pub fn drain_progress(&self) -> String {
        let ProxyStatus { name, transfers, streams, closed_by_drain: closed, .. } = self;
        match self.connections {
            None => format!("proxy {name} does not report"),
            Some(0) => format!("proxy {name} closed {closed} streams or transfers"),
            Some(open) => format!(
                "proxy {name} has {open} connections: waiting for {transfers} transfers, closing {streams} streams, \
                 {closed} closed"
            ),
        }
    }
}

/// The states of a proxy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum ProxyCondition {
    /// A token was issued, and has not been used.
    #[default]
    Enrolling,
    /// The proxy has no configuration yet, or has not been checked yet.
    Starting,
    /// The proxy receives connections and reports to the responding director.
    Serving,
    /// The proxy receives connections, but does not report to the responding director.
    Disconnected,
    /// The proxy fails its health check.
    Unhealthy,
    /// The proxy receives no new connections, and may still have open connections.
    Draining,
    /// The proxy receives no new connections, and has no open connections.
    Drained,
    /// The proxy's process is about to exit.
    Stopping,
    /// A state of a newer release.
    #[serde(other)]
    Unknown,
}

impl ProxyCondition {
    /// The states that this release reports.
    pub const ALL: [ProxyCondition; 8] = [
        ProxyCondition::Enrolling,
        ProxyCondition::Starting,
        ProxyCondition::Serving,
        ProxyCondition::Disconnected,
        ProxyCondition::Unhealthy,
        ProxyCondition::Draining,
        ProxyCondition::Drained,
        ProxyCondition::Stopping,
    ];

    /// Whether directors send new connections to a proxy in this state.
    pub fn receives_connections(self) -> bool {
        matches!(self, ProxyCondition::Serving | ProxyCondition::Disconnected)
    }
}

impl std::fmt::Display for ProxyCondition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}
