//! Defines the requests about sessions that directors send to each other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use holdfast_admin::SessionQuery;
use holdfast_node_cluster::Call;
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{BackendId, DirectorId, ListenerId};
use holdfast_schema::session::SessionRecord;
use serde::{Deserialize, Serialize};

/// A request to one director.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// Lists the matching sessions that the director holds.
    Sessions(SessionQuery),
    /// Counts the matching sessions that the director holds.
    Count(SessionQuery),
    /// Counts the open sessions that use any of these resources.
    Live(ResourceSet),
}

/// The response to a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Response {
    /// The sessions.
    Sessions(HeldSessions),
    /// The session counts.
    Count(HeldCount),
}

impl Call for Request {
    type Response = Response;
}

/// A set of listeners, backends and local IPs that sessions may be using.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ResourceSet {
    /// Listeners.
    #[serde(default)]
    pub listeners: BTreeSet<ListenerId>,
    /// Backends.
    #[serde(default)]
    pub backends: BTreeSet<BackendId>,
    /// LIPs.
    #[serde(default)]
    pub lips: BTreeSet<IpAddr>,
}

impl ResourceSet {
    /// Whether no resource is listed.
    pub fn is_empty(&self) -> bool {
        self.listeners.is_empty() && self.backends.is_empty() && self.lips.is_empty()
    }

    /// Whether a session uses any of these resources.
    pub fn is_used_by(&self, record: &SessionRecord) -> bool {
        self.listeners.contains(&record.listener)
            || self.backends.contains(&record.backend)
            || self.lips.contains(&record.reply.dst.to_ip())
    }
}

/// The sessions one director holds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct HeldSessions {
    /// The sessions, each with a flag that is true if the state store has acknowledged the session.
    pub sessions: Vec<(SessionRecord, bool)>,
    /// For each session, the number of milliseconds since this director last received a packet from the client, or
    /// `None` if it has received no such packet. The first software releases do not send this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_seen_ms: Option<Vec<Option<u32>>>,
    /// Whether the list was truncated at the limit.
    pub truncated: bool,
    /// The shards that the director does not store.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lacking: Vec<ShardId>,
}

/// The number of sessions that one director holds, broken down by owner and by session state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct HeldCount {
    /// Session counts by owner, then by state.
    pub by_owner: OwnerCounts,
    /// The counts by owner, separately for each shard. `None` if the director has no cluster state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by_shard: Option<BTreeMap<ShardId, OwnerCounts>>,
    /// The shards that the director does not store.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lacking: Vec<ShardId>,
    /// Whether the director may still be missing some of its own sessions after a restart.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_catching_up: bool,
}

/// Session counts by owner, then by state.
pub type OwnerCounts = BTreeMap<DirectorId, BTreeMap<String, u64>>;
