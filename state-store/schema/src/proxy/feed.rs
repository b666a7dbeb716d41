//! Defines the protocol between a proxy and the directors.
//!
//! **Transport.** A proxy connects with TCP to a director's [`DirectorContact::address`] and uses TLS 1.3 without ALPN
//! or session resumption. Both sides then send messages, each of which is one line of JSON that ends with `\n`.
//! Receivers ignore fields and messages that they do not know.
//!
//! **Identities.** Each side presents a certificate, and is identified only by the SHA-256 of that certificate's
//! SubjectPublicKeyInfo (DER) and by the handshake's signature. Names, issuers and dates are not checked, so nothing
//! expires and a new cluster CA changes nothing. A director presents the key that the member list pins. A proxy
//! presents a self-signed certificate for a key that it generates before it enrols.
//!
//! **Enrolment.** The proxy sends [`ProxyMessage::Enrol`] to a director from its token. The director replies with
//! [`DirectorMessage::Enrolled`] or [`DirectorMessage::Refused`] and closes the connection. Repeating a successful
//! request with the same key succeeds.
//!
//! **Feed.** An enrolled proxy keeps one connection to *every* director and sends its [`ProxyReport`] on all of them,
//! so that each director knows each proxy's state. Every director sends [`Heartbeat`]s. Only a director that receives
//! [`ProxyReport::wants_config`] also sends the configuration: at once, and again after each change.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::{ProxyConfig, RequestExplanation, RequestQuery, Secret};
use crate::cluster::BackendId;

/// The longest time between two heartbeats of a director.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// The longest time between two reports of a proxy. A proxy also reports at once when its state, its position or
/// `wants_config` changes.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// A director closes a connection on which it has received nothing for this long.
pub const SILENCE_LIMIT: Duration = Duration::from_secs(5);
/// The maximum length of a line from a proxy.
pub const MAX_PROXY_MESSAGE_BYTES: usize = 256 << 10;
/// The maximum length of a line from a director. It holds a configuration, the certificates and the backends.
pub const MAX_DIRECTOR_MESSAGE_BYTES: usize = 64 << 20;
const _: () = assert!(MAX_DIRECTOR_MESSAGE_BYTES >= 2 * crate::config::limits::CONFIG_BYTES);
/// The maximum number of entries in [`ProxyReport::unusable`].
pub const MAX_UNUSABLE_BACKENDS: usize = 500;
/// The shortest time between two messages with a proxy's [`Charges`].
pub const CHARGE_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of entries in [`Charges`], which keeps the message within [`MAX_PROXY_MESSAGE_BYTES`].
pub const MAX_CHARGES: usize = 5_600;

/// The requests that a proxy has admitted under rate limits. The proxy sends them to the director that supplies its
/// configuration, and that director passes them on to the other proxies.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Charges {
    /// Pairs of a hash and a cost. The hash identifies a rate limit and a client. The cost is the time that the
    /// client's requests would take at the permitted rate.
    pub nanoseconds: Vec<(u64, u64)>,
}

/// The address and the identity of a director.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct DirectorContact {
    /// The director's `peer-address`. Proxies use it with TCP.
    pub address: SocketAddr,
    /// The SHA-256 of the director's public key.
    pub key_fingerprint: [u8; 32],
}

/// Orders the versions of the cluster's state. Positions from different directors are comparable. Backend health is
/// not part of that state, so successive configurations may have the same position.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Position {
    /// The control group's generation, which increases at each recovery.
    pub generation: u32,
    /// A count of the changes within the generation.
    pub changes: u64,
}

/// A message from a proxy to a director.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum ProxyMessage {
    /// Requests enrolment of the key that the proxy has presented. This must be the connection's first message.
    Enrol(Enrolment),
    /// The proxy's current state. The first report starts the feed.
    Report(ProxyReport),
    /// Statistics of recent requests. The proxy sends them together with a report, but only if they have changed.
    Traffic(super::HttpTraffic),
    /// The rate-limit usage at this proxy since its last such message.
    Charges(Charges),
    /// The answer to [`DirectorMessage::Explain`].
    Explained {
        /// The `id` of the `Explain` message that this message answers.
        id: u64,
        /// The result.
        explanation: Box<RequestExplanation>,
    },
    /// A message of a newer release.
    #[serde(other)]
    Unknown,
}

/// A request for enrolment.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Enrolment {
    /// The name in the token.
    pub name: String,
    /// The secret in the token.
    pub secret: Secret,
    /// The address and port to which directors send the clients' connections.
    pub address: SocketAddr,
    /// The port at the same address that answers `GET /livez`.
    pub status_port: u16,
    /// The newest key level that the proxy supports.
    pub key_level: u16,
}

/// The state of a proxy's process. During an upgrade, the old and the new process both report.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyReport {
    /// A random number that identifies the process.
    pub instance: u64,
    /// The proxy's release.
    pub version: String,
    /// The newest key level that the proxy supports.
    pub key_level: u16,
    /// Whether the recipient should send the configuration. A proxy sets this for one director at a time.
    pub wants_config: bool,
    /// The position of the configuration in force.
    pub position: Position,
    /// The revision of the configuration in force; 0 if there is none.
    pub revision: u64,
    /// What the process is doing.
    pub state: ProxyState,
    /// The number of open client connections.
    pub connections: u64,
    /// The number of requests in flight that will end by themselves.
    pub transfers: u64,
    /// The number of endless streams: WebSockets, event streams, gRPC calls and relayed connections.
    pub streams: u64,
    /// The number of streams and transfers that the current drain has closed.
    pub closed_by_drain: u64,
    /// The number of requests and tunnels in flight to each backend that has any.
    #[serde(with = "pairs")]
    pub requests: BTreeMap<BackendId, u64>,
    /// The parts of the configuration that the proxy could not apply, one sentence each.
    pub errors: Vec<String>,
    /// The backends for which all of the proxy's latest attempts have failed in TCP, TLS or the application protocol.
    /// Each value gives the cause as a short phrase. There are at most [`MAX_UNUSABLE_BACKENDS`] entries.
    #[serde(with = "pairs")]
    pub unusable: BTreeMap<BackendId, String>,
    /// The names of the password files that are unreadable or have no user, so that no client can log in.
    pub failed_password_files: Vec<String>,
    /// The number of lines of access logs that the process has dropped.
    pub dropped_log_lines: u64,
}

/// What a proxy's process is doing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProxyState {
    /// It serves clients.
    Serving,
    /// It follows a [`DrainOrder`] and still has connections.
    Draining,
    /// It follows a [`DrainOrder`] and has no connections.
    Drained,
    /// It accepts no connections, and exits when the open connections have ended.
    Stopping,
    /// It has no configuration yet.
    #[default]
    #[serde(other)]
    Starting,
}

/// A message from a director to a proxy.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum DirectorMessage {
    /// The cluster has recorded the proxy's key.
    Enrolled {
        /// All directors.
        directors: Vec<DirectorContact>,
        /// A position at which the cluster's state contains the proxy.
        position: Position,
    },
    /// The enrolment failed.
    Refused {
        /// The cause.
        message: String,
        /// The remedy.
        hint: String,
        /// Whether another director, or a later attempt, may succeed.
        retry: bool,
    },
    /// The director does not know the proxy's key, and closes the connection. The proxy has been removed if `position`
    /// is later than every position at which it is known to have been enrolled. Otherwise the director lags behind.
    NotEnrolled {
        /// The position of the director's state.
        position: Position,
    },
    /// The director's view of the cluster.
    Heartbeat(Heartbeat),
    /// The rate-limit usage that another proxy has reported.
    Charges(Charges),
    /// Asks the proxy to explain how it would handle a request.
    Explain {
        /// Identifies the question.
        id: u64,
        /// The proxy answers when it has at least this revision of the configuration.
        revision: u64,
        /// The listener's VIP and port.
        front: SocketAddr,
        /// The request.
        query: Box<RequestQuery>,
    },
    /// The whole configuration. A proxy ignores it if the configuration in force has a later position.
    Config {
        /// The position of the state from which the configuration was derived.
        position: Position,
        /// The configuration.
        config: Box<ProxyConfig>,
    },
    /// A message of a newer release.
    #[serde(other)]
    Unknown,
}

/// A director's view of the cluster. It is the first message of a feed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Heartbeat {
    /// The position of the director's state.
    pub position: Position,
    /// Whether the director follows a leader, so that its state and its backend health are current. A proxy prefers
    /// such a director as the source of its configuration.
    pub has_leader: bool,
    /// Whether the director is able to send the configuration.
    pub has_config: bool,
    /// All directors. The list with the latest position replaces the list that the proxy has stored.
    pub directors: Vec<DirectorContact>,
    /// Present if the proxy is to drain and this director has stopped sending it new connections.
    pub drain: Option<DrainOrder>,
    /// The load of the proxy's other processes, which counts against the same limits.
    pub siblings: Siblings,
}

/// The load of the old or new processes that share a proxy's limits after an upgrade.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Siblings {
    /// The number of client connections.
    pub connections: u64,
    /// The number of requests and tunnels in flight to each backend that has any.
    #[serde(with = "pairs")]
    pub requests: BTreeMap<BackendId, u64>,
}

/// The order to end all client connections gracefully. The proxy keeps accepting connections and answering health
/// checks, and serves normally again when the order is withdrawn.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DrainOrder {
    /// The time, from the start of the drain, after which the proxy closes the remaining connections.
    pub timeout_ms: u32,
}

impl DrainOrder {
    /// The timeout of a drain without a deadline. It waits for transfers, and closes only endless streams.
    pub const NO_DEADLINE: u32 = u32::MAX;

    /// The time over which such a drain closes the endless streams.
    pub const STREAM_TIME_MS: u32 = 60_000;

    /// The order that a proxy follows, given the last heartbeat of each connected director. The proxy drains only when
    /// all directors with a current state have ordered it, because its clients would otherwise reconnect to it.
    /// Without any heartbeat, the `previous` order remains in force.
    pub fn agreed(heartbeats: &[&Heartbeat], previous: Option<DrainOrder>) -> Option<DrainOrder> {
        let Some(latest) = heartbeats.iter().max_by_key(|h| (h.position, h.drain.is_some())) else {
            return previous;
        };
        let all_agree = heartbeats.iter().all(|h| h.drain.is_some() || !h.has_leader);
        latest.drain.filter(|_| all_agree || previous.is_some())
    }
}

/// Encodes a map as a list of pairs, because a tagged enum cannot decode numbers from the keys of a JSON object.
mod pairs {
    use serde::{Deserializer, Serializer};

    use super::*;

    pub fn serialize<V: Serialize, S: Serializer>(
        map: &BTreeMap<BackendId, V>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_seq(map)
    }

    pub fn deserialize<'de, V: Deserialize<'de>, D: Deserializer<'de>>(
        from: D,
    ) -> Result<BTreeMap<BackendId, V>, D::Error> {
        Ok(Vec::<(BackendId, V)>::deserialize(from)?.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ListenerProtocol, ListenerSpec, RuleSpec};

    #[test]
    fn messages_round_trip_and_unknown_ones_are_recognized() {
        let requests = [(BackendId(7), 3)].into();
        let unusable = [(BackendId(8), "it refuses connections".to_owned())].into();
        let report = ProxyMessage::Report(ProxyReport { requests, unusable, ..Default::default() });
        let text = serde_json::to_string(&report).unwrap();
        assert_eq!(serde_json::from_str::<ProxyMessage>(&text).unwrap(), report);

        let vip = "203.0.113.1".parse().unwrap();
        let mut listener = ListenerSpec::new("web", vip, 80, ListenerProtocol::Http, "web");
        listener.options.http.rules.push(RuleSpec { status: Some(204), ..Default::default() });
        let config = Box::new(ProxyConfig { listeners: vec![listener], ..Default::default() });
        let message = DirectorMessage::Config { position: Position::default(), config };
        let text = serde_json::to_string(&message).unwrap();
        assert_eq!(serde_json::from_str::<DirectorMessage>(&text).unwrap(), message);

        let newer = r#"{"type":"other","field":1}"#;
        assert_eq!(serde_json::from_str::<ProxyMessage>(newer).unwrap(), ProxyMessage::Unknown);
    }

    #[test]
    fn drain_starts_when_all_current_directors_order_it() {
        let order = Some(DrainOrder { timeout_ms: 1 });
        let beat = |changes, has_leader, drain| Heartbeat {
            position: Position { generation: 1, changes },
            has_leader,
            drain,
            ..Default::default()
        };
        let (ordering, lagging) = (beat(2, true, order), beat(1, true, None));
        assert_eq!(DrainOrder::agreed(&[&ordering, &lagging], None), None);
        assert_eq!(DrainOrder::agreed(&[&ordering, &beat(1, false, None)], None), order);
        assert_eq!(DrainOrder::agreed(&[&ordering, &lagging], order), order);
        assert_eq!(DrainOrder::agreed(&[], order), order);
        assert_eq!(DrainOrder::agreed(&[&ordering, &beat(3, true, None)], order), None);
    }
}
