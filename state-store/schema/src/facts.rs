//! Defines the *backend facts*: a JSON document that lists a cluster's addresses and listeners. The agent
//! `holdfast-backend` on each backend machine fetches the document from a director.
//!
//! The document's schema has no version number: readers ignore unknown fields and treat absent fields as empty.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::config::NumberSet;
use crate::flow::Protocol;
use crate::prefix::Prefix;
use crate::session::ForwardingMode;

/// The UDP port at which backends receive GUE tunnel packets.
pub const GUE_PORT: u16 = 6080;

/// The source addresses that backends trust, and the VIPs that they serve.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct BackendFacts {
    /// A counter that increases with every change.
    #[serde(default)]
    pub revision: u64,
    /// The LIP pool. Whole prefixes are listed so that backends trust the LIPs of a new director immediately.
    #[serde(default)]
    pub lips: Vec<Prefix>,
    /// The directors' own addresses.
    #[serde(default)]
    pub directors: Vec<IpAddr>,
    /// The listeners that clients connect to.
    #[serde(default)]
    pub vips: Vec<VipFacts>,
    /// The backend addresses of each group that a listener uses, by group name. Port 0 means that a backend has no port
    /// of its own.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub groups: BTreeMap<String, Vec<SocketAddr>>,
}

/// The facts that backends need about one listener.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct VipFacts {
    /// The virtual IP.
    pub address: IpAddr,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The port, or the lowest of `ports`. Agents of earlier releases read only this field.
    pub port: u16,
    /// All ports of a listener that is configured with `ports`. A listener without this field takes precedence at its
    /// single port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<NumberSet>,
    /// The port of the backends that have no port of their own. If it is absent, they get the port that the client
    /// used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend_port: Option<u16>,
    /// How the listener's packets reach the backends.
    pub mode: ForwardingMode,
    /// The key of the listener's group in [`BackendFacts::groups`]. If the key is absent, every backend serves the
    /// listener.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The listener's TCP maximum segment size. With direct server return, the SYN-ACK bypasses the directors, so only
    /// the backend can apply this limit to the SYN-ACK.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mss: Option<u16>,
    /// The listener's idle timeout. When a backend stops serving the VIP by direct server return, the backend keeps the
    /// VIP configured until the VIP has been idle for this long. Existing sessions still need the VIP there, because a
    /// session never changes its forwarding mode or its backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_timeout_ms: Option<u32>,
}

impl VipFacts {
    /// Whether this listener sends packets to `port` of a backend that has no port of its own.
    pub fn forwards_to_port(&self, port: u16) -> bool {
        match (self.backend_port, &self.ports) {
            (Some(fixed), _) => fixed == port,
            (None, Some(ports)) => ports.contains(port),
            (None, None) => self.port == port,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absent_and_unknown_fields_are_tolerated() {
        let text = r#"{ "lips": ["198.51.100.0/26"], "weather": "fine",
            "vips": [{ "address": "203.0.113.10", "protocol": "tcp", "port": 80, "mode": "dsr-tunnel", "x": 1 }] }"#;
        let facts: BackendFacts = serde_json::from_str(text).unwrap();
        assert_eq!((facts.revision, facts.directors.len()), (0, 0));
        assert_eq!(facts.lips, ["198.51.100.0/26".parse().unwrap()]);
        assert_eq!(facts.vips[0].mode, ForwardingMode::DsrTunnel);
        let again = serde_json::from_str(&serde_json::to_string(&facts).unwrap()).unwrap();
        assert_eq!(facts, again);
    }

    #[test]
    fn vip_without_mode_is_refused() {
        let text = r#"{ "vips": [{ "address": "203.0.113.10", "protocol": "tcp", "port": 80 }] }"#;
        let error = serde_json::from_str::<BackendFacts>(text).unwrap_err().to_string();
        assert!(error.contains("missing field `mode`"), "{error}");
    }
}
