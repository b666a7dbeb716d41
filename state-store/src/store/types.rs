//! Defines the store's configuration and status types.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::prefix::Prefix;

use crate::limits::Limits;

/// How the store is set up.
#[derive(Clone)]
pub struct StoreConfig {
    /// Data directory; created if absent.
    pub data_dir: PathBuf,
    /// The director's name, which is the `id` in its local configuration file (the node file).
    pub name: String,
    /// The address on which the director listens and at which its peers reach it (QUIC over UDP).
    pub listen: SocketAddr,
    /// Prefixes directly connected to this machine.
    pub connected: Vec<Prefix>,
    /// The name of this director's failure domain: a set of directors that may fail together.
    pub failure_domain: Option<String>,
    /// Handles calls and messages from the node layers of other directors.
    pub on_call: Arc<dyn PeerCalls>,
    /// A directory on a tmpfs that outlives the process. It holds the session database while the store runs. Without
    /// such a directory, the database is in the data directory.
    pub memory_dir: Option<PathBuf>,
    /// Limits of memory and queues.
    pub limits: Limits,
    /// The number of threads that run the session groups.
    pub session_drivers: usize,
    /// Called at the start of the threads that carry heartbeats, queries and young sessions. The callback can set the
    /// thread's priority.
    pub on_peer_thread: fn(),
    /// Called at the start of each Raft driver's thread. The callback can set the thread's priority.
    pub on_driver_thread: fn(),
    /// The reason why the data directory cannot be written. If this is set on a cluster member, the store does nothing
    /// except report the member's identity.
    pub unwritable: Option<String>,
    /// A file that records a write failure when the data disk cannot record it. The file is outside the data directory,
    /// and lasts until the machine restarts. After such a failure, the next start discards the stored sessions, because
    /// a remounted file system has lost its unsynced writes.
    pub failure_marker: Option<PathBuf>,
}

/// Returns one driver for every four cores, and at most four drivers. More drivers would cost CPU time, because
/// messages and writes are batched only within one driver.
fn default_session_drivers() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 4).clamp(1, 4))
}

impl StoreConfig {
    /// Whether this member runs only the control group.
    pub fn is_tie_breaker(&self) -> bool {
        self.connected == [holdfast_schema::cluster::tie_breaker_marker()]
    }

    /// The default settings.
    pub fn new(
        data_dir: PathBuf,
        name: String,
        listen: SocketAddr,
        on_call: Arc<dyn PeerCalls>,
    ) -> Self {
        StoreConfig {
            data_dir,
            name,
            listen,
            connected: Vec::new(),
            failure_domain: None,
            on_call,
            memory_dir: None,
            limits: Limits::default(),
            session_drivers: default_session_drivers(),
            on_peer_thread: || {},
            on_driver_thread: || {},
            unwritable: None,
            failure_marker: None,
        }
    }
}

/// The node layer's handlers for requests and messages from other directors. The handlers are called from network tasks
/// and must not block.
pub trait PeerCalls: Send + Sync {
    /// Handles a request from another director's node ([`crate::Store::call`]).
    fn call(&self, from: DirectorId, request: Vec<u8>) -> BoxFuture<'static, Vec<u8>>;
    /// Answers a request on the network's thread, if that is possible without waiting. Otherwise the request is passed
    /// to [`PeerCalls::call`].
    fn try_call(&self, _from: DirectorId, _request: &[u8]) -> Option<Vec<u8>> {
        None
    }
    /// Handles a best-effort message from another director's node ([`crate::Store::broadcast`]).
    fn message(&self, from: DirectorId, message: Vec<u8>);
}

/// Whether this director is in a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// The data directory is empty, and the director waits for `cluster init` or a join token.
    Waiting,
    /// The director is a member of a cluster.
    Member,
}

/// One peer as this director sees it.
#[derive(Clone, PartialEq, Debug)]
pub struct PeerStatus {
    /// Director ID.
    pub id: DirectorId,
    /// The peer's name.
    pub name: String,
    /// Whether the peer's heartbeats are arriving and it is not declared down.
    pub up: bool,
    /// Milliseconds since the peer's last heartbeat; `None` if no heartbeat has arrived.
    pub heartbeat_age_ms: Option<u64>,
    /// Whether the peer's heartbeat is overdue, and the delay is not due to a pause of this director.
    pub is_silent: bool,
    /// The round-trip time of the control connection, in microseconds. `None` until it has been measured.
    pub rtt_us: Option<u64>,
}

/// One Raft group as this director sees it. Replicas are named by their directors.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct GroupStatus {
    /// `control` or `shard-N`.
    pub name: String,
    /// The group's leader.
    pub leader: Option<DirectorId>,
    /// The group's current Raft term.
    pub term: u64,
    /// Committed index.
    pub committed: u64,
    /// The last log index that the local replica has applied.
    pub applied: u64,
    /// The voters. During a joint configuration change, both the old and the new voters are listed.
    pub voters: Vec<DirectorId>,
    /// Learners.
    pub learners: Vec<DirectorId>,
    /// Whether a joint change is under way.
    pub joint: bool,
    /// Number of sessions in the local replica (0 for the control group).
    pub sessions: u64,
    /// The reason why the local replica stopped working. `None` while it works.
    pub halted: Option<String>,
}
