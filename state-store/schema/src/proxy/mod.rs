//! Defines what directors send to proxies. The messages are JSON, so either side can be the newer release.

mod explain;
mod feed;
mod header_key;
mod token;
mod traffic;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

pub use explain::{ExplainedRequest, RequestBackend, RequestExplanation, RequestQuery};
pub use feed::{
    CHARGE_INTERVAL, Charges, DirectorContact, DirectorMessage, DrainOrder, Enrolment,
    HEARTBEAT_INTERVAL, Heartbeat, MAX_CHARGES, MAX_DIRECTOR_MESSAGE_BYTES,
    MAX_PROXY_MESSAGE_BYTES, MAX_UNUSABLE_BACKENDS, Position, ProxyMessage, ProxyReport,
    ProxyState, REPORT_INTERVAL, SILENCE_LIMIT, Siblings,
};
pub use header_key::{HeaderKey, MAC_TLV_LEN};
use serde::{Deserialize, Serialize};
pub use token::{ProxyToken, ProxyTokenError};
pub use traffic::{HttpCounts, HttpTraffic, QueueCounts, RequestOutcomes};

use crate::cluster::BackendId;
use crate::config::{BackendProtocol, ListenerSpec, SiteListener, TlsVersion};
use crate::prefix::Prefix;

/// Everything that a proxy needs in order to serve.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyConfig {
    /// The revision of the cluster's configuration.
    pub revision: u64,
    /// The LIP pool. A proxy accepts connections, and their PROXY headers, only from these addresses.
    pub lips: Vec<Prefix>,
    /// The `http`, `https` and `tls` listeners as the operator wrote them. The destination in a connection's PROXY
    /// header selects the listener.
    pub listeners: Vec<ListenerSpec>,
    /// The sites of these listeners.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<SiteListener>,
    /// The groups that these listeners and their rules use, by name.
    pub groups: BTreeMap<String, ProxyGroup>,
    /// The certificates that these listeners use, by name. A certificate that ACME has not issued yet is absent.
    pub certificates: BTreeMap<String, ProxyCertificate>,
    /// The CA certificates that these listeners and groups use, with their revocation lists, in PEM form, by name.
    pub authorities: BTreeMap<String, String>,
    /// The key authorizations of the pending HTTP-01 challenges (RFC 8555 section 8.3), by token.
    pub challenges: BTreeMap<String, String>,
    /// Random text that is the same for all proxies of a cluster. The keys for cookies and TLS tickets are derived from
    /// it.
    pub secret: Secret,
    /// The key that must authenticate every PROXY header. It is absent while directors may send headers without a MAC.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub header_key: Option<HeaderKey>,
}

/// A server group, as a proxy needs it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyGroup {
    /// The group's `backend-protocol`.
    pub protocol: BackendProtocol,
    /// The group's `backend-tls`.
    pub tls: bool,
    /// The group's `backend-ca`, a key of [`ProxyConfig::authorities`].
    pub ca: Option<String>,
    /// Whether the backends' certificates are verified against the CAs of the proxy's machine.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub trusts_system_cas: bool,
    /// The group's `backend-server-name`.
    pub server_name: Option<String>,
    /// Whether the proxy sends the request's host as the TLS server name.
    pub sends_host: bool,
    /// The group's `backend-keep-alive`.
    pub keep_alive_ms: Option<u32>,
    /// The group's `queue-timeout`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue_timeout_ms: Option<u32>,
    /// The group's `max-queued`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_queued: Option<u32>,
    /// The group's `backend-certificate`, a key of [`ProxyConfig::certificates`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// The group's `backend-tls-version`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_version: Option<TlsVersion>,
    /// The declared and the discovered backends.
    pub backends: Vec<ProxyBackend>,
}

/// A backend, after the director has applied health, draining, backup tiers and slow start.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProxyBackend {
    /// The backend's ID, which is never reused.
    pub id: BackendId,
    /// The backend's name.
    pub name: String,
    /// The backend's address. Port 0 stands for the listener's `backend-port`, or else the port that the client used.
    pub address: SocketAddr,
    /// The backend's share of the requests that no cookie directs. With 0 it receives none of them.
    pub weight: u32,
    /// Whether the backend still receives the requests whose cookie names it.
    pub keeps_clients: bool,
    /// This proxy's share of the backend's `max-connections`, as a number of concurrent requests.
    #[serde(default)]
    pub max_requests: Option<u32>,
    /// Set if the backend is available but another tier is currently serving. The backend's `weight` is then 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reserve: Option<Reserve>,
}

/// The rank and weight of a reserve backend, which receives only requests that have already failed in the serving tier.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reserve {
    /// The rank of the backend's tier. Retries use the tiers in order of rank, starting at 1.
    pub rank: u32,
    /// The backend's weight within its tier.
    pub weight: u32,
}

/// A certificate with its private key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProxyCertificate {
    /// The certificate and its intermediate certificates, in PEM form.
    pub chain: String,
    /// The private key in PEM form.
    pub key: Secret,
}

/// Text that must not appear in logs.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}
