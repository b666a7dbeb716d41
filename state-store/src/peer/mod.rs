//! Implements the *transport*, the layer that carries all messages between directors. It uses QUIC with mutual TLS.
//! The transport only delivers bytes and authenticates their sender, and is independent of Raft.
//!
//! # Connections
//!
//! Each director dials every other director for its outgoing traffic, and accepts their connections for incoming
//! traffic. With this design, no rule has to decide which side dials, and two directors cannot deadlock over a
//! half-open connection. A failure that affects only one direction can also be recognized.
//!
//! There are three connections per peer, because the streams of one connection share its send window and a snapshot
//! must not delay a heartbeat. The *control* connection carries heartbeats and requests, such as lookups of sessions
//! that a director does not know. The *log* connection carries Raft messages and proposals. These two connections are
//! persistent. A *snapshot* connection is opened for each transfer of a Raft snapshot and is rate-limited.
//!
//! # Threads
//!
//! The socket, all accepted connections, the control connections and the heartbeats run on a dedicated thread
//! (`hf-peers`), which never waits for a disk or for the rest of the daemon. The handler ([`Inbound`]) is called on the
//! runtime that [`Network::bind`] was called on. If that runtime stalls, heartbeats therefore continue, and the
//! director does not appear dead. The exception is [`Inbound::try_message`], which saves a second wake-up for frequent
//! small messages.
//!
//! # Authentication
//!
//! With ALPN `hf-peer/1`, both sides present certificates. Each certificate identifies a director, and the member list
//! records (*pins*) that director's public key. A peer is authenticated if the key in its certificate equals the pinned
//! key. The certificate's issuer and expiry are ignored, except by joining directors and by directors that run the
//! first software release.
//!
//! After the handshake, each side sends a *hello* with its ID and the connection's purpose. The dialing side considers
//! itself connected only after it has received the accepting side's hello. The reason is that a TLS 1.3 client does not
//! learn that its certificate was rejected until the server's first response.
//!
//! With ALPN `hf-join/1`, the client has no certificate and may send only one small join request per connection. Such
//! requests are limited in rate and concurrency.
//!
//! A failed check closes the connection with a reason. The failure is logged, and counted by reason.
//!
//! # Delivery
//!
//! Messages ([`Network::send`]) on one connection arrive in order or not at all. Queues are bounded, and a full queue
//! drops its oldest message. Requests have a deadline. QUIC keep-alives and idle timeouts only tear down dead
//! connections; [`crate::liveness`] alone decides which directors are alive.
//!
//! Datagrams ([`Network::send_datagram`]) share the port, but bypass QUIC. They can be lost or reordered, and each
//! names its [`Reader`].
//!
//! # Wire format
//!
//! The first byte of a stream identifies its kind ([`wire`]). Unidirectional streams carry messages (one long-lived
//! stream per connection, each message prefixed with its length) or a heartbeat (one stream each, so that a lost packet
//! cannot delay the next heartbeat). Bidirectional streams carry the hello (first on each connection), a request or a
//! snapshot.

mod accept;
mod acks;
mod datagram;
mod dispatch;
mod error;
mod heartbeat;
mod join;
mod link;
mod metrics;
mod network;
mod pacer;
mod queue;
mod readers;
mod registry;
mod relay;
mod request;
mod seal;
pub mod shared_secret;
mod snapshot;
mod successor;
pub(crate) mod tls;
mod verify;
pub mod wire;

#[cfg(test)]
pub(crate) mod tests;

use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_schema::cluster::{DirectorId, Member};

use crate::liveness::{CommittedMember, Timing};
use crate::pki::{Fingerprint, Identity};

pub use error::{JoinError, NetError};
pub use join::{is_running, join};
pub use metrics::{ClassMetrics, GeneralMetrics, HandshakeFailure, NetMetrics};
pub use network::Network;
pub use queue::QueueLimits;
pub use readers::Reader;
pub use snapshot::SnapshotReader;

/// The subset of a cluster member's record that the transport uses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerInfo {
    /// Director ID.
    pub id: DirectorId,
    /// The director's name, for log and error messages.
    pub name: String,
    /// The address at which the director listens.
    pub address: SocketAddr,
    /// The fingerprint of the director's pinned key.
    pub key_fingerprint: Fingerprint,
    /// The director's committed incarnation, which increases at each start.
    pub incarnation: u64,
    /// Whether the director is declared down.
    pub down: bool,
}

impl From<&Member> for PeerInfo {
    fn from(member: &Member) -> PeerInfo {
        PeerInfo {
            id: member.id,
            name: member.name.clone(),
            address: member.address,
            key_fingerprint: member.key_fingerprint,
            incarnation: member.incarnation,
            down: member.down,
        }
    }
}

impl From<&PeerInfo> for CommittedMember {
    fn from(info: &PeerInfo) -> CommittedMember {
        CommittedMember { director: info.id, incarnation: info.incarnation, down: info.down }
    }
}

/// Selects one of the persistent connections to a peer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum TrafficClass {
    /// Small and urgent messages and requests, such as lookups of sessions that a director does not know.
    Control,
    /// Raft messages and proposals.
    Log,
}

/// The parameters of [`Network::bind`].
#[derive(Debug)]
pub struct NetworkConfig {
    /// The UDP address to listen on.
    pub listen: SocketAddr,
    /// This director's key and certificate.
    pub identity: Identity,
    /// This director's incarnation (its boot count). The value 0 means that the incarnation is not known yet; no
    /// heartbeats are then sent until [`Network::set_incarnation`] is called.
    pub incarnation: u64,
    /// The limits on queues, message sizes, snapshots and join requests.
    pub limits: Limits,
    /// The timing parameters of failure detection.
    pub timing: Timing,
    /// A function that the transport's threads call when they start.
    pub on_thread_start: fn(),
}

impl NetworkConfig {
    /// Creates a configuration with the default limits and timing.
    pub fn new(listen: SocketAddr, identity: Identity) -> NetworkConfig {
        let (limits, timing) = (Limits::default(), Timing::default());
        NetworkConfig { listen, identity, incarnation: 0, limits, timing, on_thread_start: || {} }
    }
}

/// Limits of the transport.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The limits of each peer's send queue for the control connection.
    pub control_queue: QueueLimits,
    /// The limits of each peer's send queue for the log connection.
    pub log_queue: QueueLimits,
    /// The maximum size of a message, request or response, in bytes.
    pub max_message: usize,
    /// The maximum combined send rate of all snapshots, in bytes per second.
    pub snapshot_bytes_per_s: u64,
    /// The maximum number of concurrent outgoing snapshots. Further snapshots wait.
    pub snapshots_out: usize,
    /// The maximum number of concurrent incoming snapshots. Further snapshots wait.
    pub snapshots_in: usize,
    /// The maximum number of join requests per second, from all sources together.
    pub joins_per_s: u32,
    /// Maximum number of concurrent join requests.
    pub max_concurrent_joins: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            control_queue: QueueLimits { messages: 4_096, bytes: 8 << 20 },
            log_queue: QueueLimits { messages: 8_192, bytes: 64 << 20 },
            // One log entry may hold a whole configuration.
            max_message: holdfast_schema::config::limits::CONFIG_BYTES + (8 << 20),
            snapshot_bytes_per_s: 100_000_000,
            snapshots_out: 4,
            snapshots_in: 4,
            joins_per_s: 20,
            max_concurrent_joins: 8,
        }
    }
}

/// The current connection and heartbeat state of a peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerLiveness {
    /// Director ID.
    pub id: DirectorId,
    /// The peer's name.
    pub name: String,
    /// The incarnation in the peer's last heartbeat, or 0 if no heartbeat has arrived yet.
    pub incarnation: u64,
    /// The time since the peer's last heartbeat, in milliseconds. Periods in which this director did not run are not
    /// counted. `None` if no heartbeat has arrived yet.
    pub heartbeat_age_ms: Option<u64>,
    /// The round-trip time of the control connection, in microseconds.
    pub rtt_us: Option<u64>,
    /// Whether our control connection to the peer is established.
    pub connected: bool,
    /// The latest failure, if the peer is not connected.
    pub error: Option<String>,
}

/// Sends a frame back to a datagram's sender at once.
pub type Reply<'r> = dyn FnMut(Reader, &[u8]) + 'r;

/// The handler for incoming traffic. Its methods are called on the runtime of [`Network::bind`], unless stated
/// otherwise.
pub trait Inbound: Send + Sync + 'static {
    /// Handles a message, possibly on the thread `hf-messages`. Must not block, because that would delay other messages.
    fn message(&self, from: DirectorId, class: TrafficClass, message: Bytes);
    /// Handles a message on the thread `hf-peers`, if that is possible without waiting. If this function returns false,
    /// the message is passed to [`Inbound::message`].
    fn try_message(&self, _from: DirectorId, _class: TrafficClass, _message: &Bytes) -> bool {
        false
    }
    /// Handles a datagram on `hf-peers` or on a witness thread. Must not block.
    fn datagram(&self, _from: DirectorId, _frame: &[u8], _reply: &mut Reply<'_>) {}
    /// Answers a request on the thread `hf-peers`, if that is possible without waiting. Otherwise the request is passed
    /// to [`Inbound::request`].
    fn try_request(&self, _from: DirectorId, _request: &[u8]) -> Option<Bytes> {
        None
    }
    /// Handles a request and returns the response. The future is dropped at the requester's deadline.
    fn request(&self, from: DirectorId, request: Bytes) -> BoxFuture<'static, Bytes>;
    /// Receives a snapshot. The result is returned to the director that sent the snapshot.
    fn snapshot(
        &self,
        from: DirectorId,
        header: Bytes,
        reader: SnapshotReader,
    ) -> BoxFuture<'static, Result<(), String>>;
    /// Handles a join request from a peer without a certificate, and returns the response.
    fn join(&self, from: SocketAddr, request: Bytes) -> BoxFuture<'static, Bytes>;
    /// Called at every heartbeat, on the thread `hf-peers`. The cluster is *steady* if no member is down and every
    /// member has recent heartbeats from all others.
    fn steady(&self, _steady: bool) {}
    /// Called on the thread `hf-peers` before the first message of each persistent connection.
    fn connected(&self) {}
    /// Handles a peer's report that another machine is running with this director's identity.
    fn duplicated(&self, _cause: String) {}
    /// Handles a peer's report that this director was removed from the cluster. Called only for the first report.
    fn removed(&self, by: DirectorId) {
        let _ = by;
    }
    /// Handles a datagram from [`Network::send_notice`], which anyone may have sent. Must not block.
    fn notice(&self, _notice: &[u8]) {}
    /// Notes a connection attempt under the ID of a removed member. Must not block.
    fn former_member(&self, _id: DirectorId) {}
}
