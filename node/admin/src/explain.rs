//! Defines the request and the response of `GET /v1/explain`, which reports where a client's connections go and why.

use std::net::{IpAddr, SocketAddr};

use holdfast_schema::config::{ListenerProtocol, Scheduler};
use holdfast_schema::flow::Protocol;
use holdfast_schema::inspect::{AccessDecision, Choice, Exclusion, LimitUse};
use holdfast_schema::prefix::Prefix;
use holdfast_schema::session::ForwardingMode;
use serde::{Deserialize, Serialize};

use super::query::percent_encoded;
use super::{Endpoint, SynStatus, Unprotected};

/// The query string of `GET /v1/explain`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ExplainQuery {
    /// The client.
    pub client: Endpoint,
    /// The VIP. The address or the port may be absent if only one listener fits.
    pub vip: Option<Endpoint>,
    /// The transport protocol. The default is TCP, unless only a UDP listener fits.
    pub protocol: Option<Protocol>,
}

impl ExplainQuery {
    /// The query string that follows the `?` in the URL.
    pub fn to_query_string(&self) -> String {
        let pairs = [
            ("client", Some(self.client.to_string())),
            ("vip", self.vip.map(|vip| vip.to_string())),
            ("protocol", self.protocol.map(|protocol| protocol.to_string())),
        ];
        let pair = |(key, value): (&str, Option<String>)| {
            Some(format!("{key}={}", percent_encoded(&value?)))
        };
        pairs.into_iter().filter_map(pair).collect::<Vec<_>>().join("&")
    }
}

/// The connections that are explained.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ExplainedFlow {
    /// The client. Without a port, it stands for all connections from the address.
    pub client: Endpoint,
    /// The VIP and its port.
    pub vip: SocketAddr,
    /// The transport protocol.
    pub protocol: Protocol,
}

/// Where a client's connections go, and why.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Explanation {
    /// The connections that are explained.
    pub flow: ExplainedFlow,
    /// The listener, or `None` if no listener has this VIP, port and protocol.
    pub listener: Option<ExplainedListener>,
    /// The other listeners on this VIP, each as `NAME (PROTOCOL VIP:PORTS)`.
    pub other_listeners: Vec<String>,
    /// The client's newest connections, open or ended, newest first.
    pub connections: Vec<ExplainedConnection>,
    /// The number of older connections that were found but are not listed.
    pub omitted_connections: usize,
    /// The view of each director that answered.
    pub directors: Vec<DirectorView>,
    /// The directors whose view is missing or incomplete.
    pub missing: Vec<MissingDirector>,
    /// The reasons why one failure can break a new connection to the listener.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unprotected: Vec<Unprotected>,
    /// Whether the directors have withdrawn the VIP by `no-backend = "withdraw"`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub vip_withdrawn: bool,
}

/// A director that did not take part in a request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MissingDirector {
    /// The director's name.
    pub name: String,
    /// The cause.
    pub cause: String,
}

/// A listener, as it applies to one client.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ExplainedListener {
    /// The listener's name.
    pub name: String,
    /// The listener's protocol.
    pub protocol: ListenerProtocol,
    /// The forwarding mode.
    pub mode: ForwardingMode,
    /// The scheduler with which directors choose a backend, or a proxy.
    pub scheduler: Scheduler,
    /// The groups that the listener and its rules use.
    pub groups: Vec<String>,
    /// The decision of the `allow` and `deny` lists, or `None` if the listener has no list.
    pub access: Option<AccessDecision>,
    /// The limits that the listener sets.
    pub limits: Vec<LimitUse>,
    /// The client's persistence, or `None` if the listener has no persistence.
    pub persistence: Option<ClientPersistence>,
    /// The backends, or the proxies, among which directors choose.
    pub backends: Vec<Candidate>,
}

/// A client's persistence entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ClientPersistence {
    /// The clients that share the entry.
    pub clients: Prefix,
    /// The entry's backend, or `None` if there is no entry.
    pub backend: Option<String>,
    /// The entry's remaining lifetime.
    pub ttl_ms: Option<u32>,
    /// Whether the listener follows the entry.
    pub applies: bool,
}

/// A backend among which directors choose.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Candidate {
    /// The backend, as `GROUP/NAME`.
    pub name: String,
    /// The address and port that receive the client's connections.
    pub address: SocketAddr,
    /// The configured weight.
    pub weight: u16,
    /// The backend's share of the scheduler's choices, from 0 to 1. It reflects a slow start.
    pub share: f64,
    /// The number of open sessions, if a scheduler or a limit counts them.
    pub sessions: Option<u32>,
    /// The reason why the scheduler skips the backend, or `None` if the backend is eligible.
    pub excluded: Option<Exclusion>,
}

/// A connection that is open or has ended recently.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ExplainedConnection {
    /// The client's address and port.
    pub client: SocketAddr,
    /// The backend, as `GROUP/NAME`.
    pub backend: String,
    /// The session's state, or `ended` if the session no longer exists.
    pub state: String,
    /// The time since the connection was opened.
    pub age_ms: u64,
    /// The director that chose the backend.
    pub opened_by: String,
    /// The reason for the choice, or `None` if that director no longer has a record of it.
    pub choice: Option<Choice>,
    /// Whether the session still exists, and began with a SYN cookie.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub syn_cookie: bool,
}

/// One director's view of a client's connections.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DirectorView {
    /// The director's name.
    pub name: String,
    /// The configuration revision with which the director forwards.
    pub revision: Option<u64>,
    /// The director's decision about a new connection.
    pub prediction: Option<Prediction>,
    /// The newest sessions that the director holds.
    pub sessions: Vec<ViewedSession>,
    /// The number of older sessions that are not listed.
    pub omitted_sessions: usize,
    /// The connections for which the director recently chose a backend.
    pub opened: Vec<ExplainedConnection>,
    /// The next hops to the client and to the backends that this view names.
    pub next_hops: Vec<ViewedHop>,
    /// The client's packets that workers dropped recently.
    pub drops: Vec<RecentDrop>,
    /// The number of packets of all clients that the listener's lists have dropped, mostly in the XDP program.
    pub denied_packets: Option<u64>,
    /// The director's handling of SYNs, for a TCP listener.
    pub syns: Option<SynStatus>,
}

/// A director's decision about a new connection, in its current state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "outcome")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum Prediction {
    /// The connection goes to a backend.
    Backend {
        /// The backend, as `GROUP/NAME`.
        backend: String,
        /// The reason.
        choice: Choice,
        /// Whether the result is independent of the director and of other connections.
        certain: bool,
    },
    /// The backend depends on the client's port, which was not given.
    NeedsPort,
    /// The connection is refused.
    Refused {
        /// The drop reason's label.
        reason: String,
        /// The drop reason's description.
        description: String,
        /// Whether the client receives a reset or an ICMP error.
        rejected: bool,
    },
}

/// A session in one director's table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ViewedSession {
    /// The client's address and port.
    pub client: SocketAddr,
    /// The backend, as `GROUP/NAME`.
    pub backend: String,
    /// The LIP and local port, with full NAT.
    pub local: Option<SocketAddr>,
    /// The session's state.
    pub state: String,
    /// The director that opened the session.
    pub opened_by: String,
    /// The time since the session was opened.
    pub age_ms: u32,
    /// The time since this director received a packet from the client, or `None` if it has received none.
    pub client_seen_ms: Option<u32>,
    /// Whether the session is replicated.
    pub replicated: bool,
    /// Whether this director opened the session, and no other director has acknowledged a copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unprotected: bool,
    /// Whether the session has flow entries in this director's fast lane.
    pub fast_lane: bool,
    /// Whether the session began with a SYN cookie.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub syn_cookie: bool,
}

/// A director's next hop towards an address.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ViewedHop {
    /// `client`, or a backend as `GROUP/NAME`.
    pub to: String,
    /// The destination address.
    pub address: IpAddr,
    /// `gateway`, `neighbour`, `unconfirmed neighbour`, `unresolved neighbour`, `this machine's kernel` or `no route`.
    pub route: String,
    /// The MAC address to which packets are sent.
    pub mac: Option<String>,
    /// The route's MTU.
    pub mtu: Option<u16>,
}

/// Packets of a client that were dropped for one reason.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RecentDrop {
    /// The drop reason's label.
    pub reason: String,
    /// The drop reason's description.
    pub description: String,
    /// The client's port in the last packet, or 0 if the packet had none.
    pub client_port: u16,
    /// Whether the packets came from the backend.
    pub from_backend: bool,
    /// The number of recorded packets. In a flood, only a sample is recorded.
    pub packets: u32,
    /// The time since the last packet.
    pub age_ms: u64,
}
