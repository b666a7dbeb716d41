//! Defines the status of a director, of the cluster and of a drain.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use holdfast_schema::cluster::{MemberState, PlannedKind};
use holdfast_schema::config::{ListenerProtocol, NumberSet};
use holdfast_schema::flow::Protocol;
use holdfast_schema::format::Format;
use holdfast_schema::protection::Protection;
use serde::{Deserialize, Serialize};

use super::{LanStatus, LeadingDrop, Outage, PendingStatus, ProxyStatus, SynStatus, Unprotected};

/// A director's view of the cluster and of itself.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Status {
    /// The responding director.
    pub director: String,
    /// Version of `holdfastd`.
    pub version: String,
    /// `waiting` if the director belongs to no cluster yet, and otherwise `member`.
    pub phase: String,
    /// The cluster's status, if the director belongs to a cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterStatus>,
    /// Reasons why this director is not ready; empty if it is ready.
    pub not_ready: Vec<String>,
    /// The only obstacle to this director's readiness, if waiting may not remove it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<Obstacle>,
    /// The forwarding tables in use. `None` until the director has built its first tables.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tables: Option<TablesStatus>,
    /// `native` if all data interfaces use native XDP, `none` if the director does not forward, and otherwise `skb`, which
    /// stands for tc. `hooks` has the details.
    pub xdp_mode: String,
    /// The hook of each data interface.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hooks: Vec<HookStatus>,
    /// Statistics of the fast lane, in which the XDP program forwards packets by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fast_lane: Option<FastLaneStatus>,
    /// The director's most frequent drop reason, if the director has recently dropped packets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leading_drop: Option<LeadingDrop>,
    /// The holders of the VIPs and LIPs. `None` unless this director is in LAN mode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lan: Option<LanStatus>,
    /// All faults of the cluster and of its directors. Problems come first, and causes before their consequences.
    #[serde(default)]
    pub findings: Vec<super::Finding>,
    /// The findings as text, except for notes, verdicts and the entries of `cluster.unsettled`.
    pub warnings: Vec<String>,
}

/// A reason why a director is not ready, which only the operator may be able to remove.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum Obstacle {
    /// The director was removed from the cluster, or another machine has its identity.
    Removed,
    /// No route leads through a gateway.
    NoRoute,
    /// The director has installed its routes, but BIRD does not announce them.
    NotAnnounced,
    /// An obstacle of a later release.
    #[serde(other)]
    Other,
}

/// The place in the kernel at which a director handles an interface's packets.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HookStatus {
    /// The data interface.
    pub interface: String,
    /// `native`, `tc` or `none`.
    pub hook: String,
    /// The reason for this hook.
    pub reason: String,
}

impl HookStatus {
    /// The hook and the reason, for operators.
    pub fn describe(&self) -> String {
        format!(
            "{} ({})",
            if self.hook == "native" { "native XDP" } else { &self.hook },
            self.reason
        )
    }
}

/// Statistics of a director's fast lane, in which the XDP program forwards packets inside the kernel instead of passing
/// them to a worker thread.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FastLaneStatus {
    /// Packets forwarded by the fast lane since the director started.
    pub packets: u64,
    /// The total to compare `packets` with: all forwarded packets of established sessions, whether the fast lane or a
    /// worker forwarded them. Packets that open or close a session always need a worker.
    pub of_packets: u64,
    /// The reason why the fast lane is not in use, if it is not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub closed: Option<String>,
}

/// A director's forwarding tables. Tables with the same revision and health version have the same hash on every
/// director.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TablesStatus {
    /// The configuration revision that the tables were built from.
    pub revision: u64,
    /// The version of the backends' health state that the tables were built from.
    pub health_version: u64,
    /// The 48-bit hash of the tables.
    pub hash: u64,
}

/// The cluster as one director sees it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ClusterStatus {
    /// The cluster's id.
    pub id: String,
    /// The format that the members write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<FormatStatus>,
    /// Certificate lifetimes. The CA's certificate comes first, followed by the certificates of the directors that
    /// report an expiry time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<CertificateStatus>,
    /// Configuration revision.
    pub revision: u64,
    /// A counter that increases when an owner's service changes. It is absent until the first service is created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub services_version: Option<u64>,
    /// The change that awaits confirmation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<PendingStatus>,
    /// A counter that increases when the members or their states change.
    pub membership_epoch: u64,
    /// The name of the control group's leader; `None` if there is no leader.
    pub leader: Option<String>,
    /// The members.
    pub nodes: Vec<NodeStatus>,
    /// The Raft groups: first the control group, then the shards.
    pub groups: Vec<RaftGroupStatus>,
    /// The placement of the session groups. It is absent in a cluster whose format is too old to have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<PlacementStatus>,
    /// The planned changes that are in progress.
    pub planned: Vec<PlannedStatus>,
    /// Backends and their cluster-wide health state.
    pub backends: Vec<BackendStatus>,
    /// The proxies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub proxies: Vec<ProxyStatus>,
    /// The listeners, and whether each accepts new connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listeners: Option<Vec<ListenerStatus>>,
    /// Whether each listener and each site serves its clients.
    #[serde(default)]
    pub verdicts: Vec<super::Verdict>,
    /// The outages that any director has detected, ordered so that causes come before their consequences. Outages do
    /// not affect `settled`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outages: Option<Vec<Outage>>,
    /// The connections that one failure can break.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unprotected: Vec<Unprotected>,
    /// The BGP peers of the active directors.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routers: Vec<super::RouterStatus>,
    /// The recent HTTP traffic of all proxies; `None` if no proxy reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<super::HttpTraffic>,
    /// The member that votes in the control group of a pair, but forwards nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tie_breaker: Option<NodeStatus>,
    /// Whether the cluster is stable: every member is up, has caught up and announces its routes, every Raft group has
    /// its intended voters, no replica has to move, no planned change is running, and no failure leaves new connections
    /// unprotected.
    pub settled: bool,
    /// The steps that the cluster is still taking, such as a join or a drain. They are no faults, but the cluster is not
    /// settled until they end.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub in_progress: Vec<String>,
    /// Reasons why the cluster is not settled.
    pub unsettled: Vec<String>,
}

impl ClusterStatus {
    /// Whether the cluster has two directors and no tie-breaker.
    pub fn is_bare_pair(&self) -> bool {
        self.nodes.len() == 2 && self.tie_breaker.is_none()
    }

    /// A director's part of the session groups.
    pub fn placement_of(&self, director: &str) -> Option<&DirectorPlacement> {
        self.placement.as_ref()?.directors.get(director)
    }
}

/// The placement of the session groups. See docs/concepts/protection.md#copies-and-failure-domains.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PlacementStatus {
    /// The number of directors that should store each replicated session.
    pub copies: u32,
    /// Each director's part, by name.
    pub directors: BTreeMap<String, DirectorPlacement>,
    /// The number of session groups whose replicas are moving.
    pub moving: u32,
    /// The number of session groups with too few copies. It is 0 if every director stores every group.
    pub lacking_copies: u32,
    /// The number of Raft groups in which each failure domain holds the majority. Domains without any are omitted.
    pub majorities: BTreeMap<String, u32>,
}

/// A director's part of the session groups.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DirectorPlacement {
    /// The number of session groups of which the director has a replica.
    pub groups: u32,
    /// The number of replicas that have yet to leave the director.
    pub leaving: u32,
    /// The failure domain that the director's node file names.
    pub failure_domain: Option<String>,
}

/// The cluster's format.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FormatStatus {
    /// The format in use.
    pub in_use: Format,
    /// The newest format that the responding director supports.
    pub newest: Format,
    /// The reasons why the newest format is not in use yet.
    pub waits_for: Vec<String>,
    /// The seconds until the cluster switches by itself, if nothing else delays that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub switches_in_s: Option<u64>,
    /// What the cluster lacks until the switch.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub postponed: Vec<String>,
}

/// Remaining lifetime of a certificate.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CertificateStatus {
    /// The director that the certificate names; `None` for the CA certificate.
    pub director: Option<String>,
    /// The number of seconds until the certificate expires, according to the responding director's clock. The number is
    /// negative if the certificate has expired.
    pub ends_in_s: i64,
}

holdfast_schema::labels! {
    /// The state of a director's routes for the VIPs.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    #[cfg_attr(test, derive(schemars::JsonSchema))]
    pub enum Announcement {
        Announced "announced" "The routes are announced with normal preference.";
        Withdrawn "withdrawn" "The routes are not announced.";
        #[serde(other)]
        Worse "worse"
            "The routes are announced with lowered preference. An unknown state of a later release also counts as \
             this one.";
    }
}

/// One member as the cluster sees it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NodeStatus {
    /// Director ID.
    pub id: u32,
    /// The director's name.
    pub name: String,
    /// The address at which other directors reach this director.
    pub address: SocketAddr,
    /// The director's administrative state.
    pub state: MemberState,
    /// Whether the director is currently responding.
    pub up: bool,
    /// Whether the director reports itself as ready; `None` if unknown.
    pub ready: Option<bool>,
    /// The state of the director's routes; `None` if unknown.
    pub announcement: Option<Announcement>,
    /// The configuration revision that the director forwards by; `None` if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The version of the director's `holdfastd`; `None` if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The director's boot count.
    pub incarnation: u64,
    /// The director's LIPs.
    pub lips: Vec<String>,
    /// The number of sessions that the director owns; `None` if unknown.
    pub sessions: Option<u64>,
    /// The protection of the director's new connections; `None` if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::known_protection")]
    pub protection: Option<Protection>,
    /// The number of open sessions that began on the director without a second copy, and are not replicated yet. It is 0
    /// if unknown, and omits sessions that are never replicated.
    #[serde(default)]
    pub unprotected_sessions: u64,
    /// The number of Raft groups in which the director votes.
    pub votes: u32,
}

/// One Raft group as this director sees it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RaftGroupStatus {
    /// `control` or `shard-N`.
    pub name: String,
    /// The name of the group's leader.
    pub leader: Option<String>,
    /// The group's term.
    pub term: u64,
    /// The index of the last committed log entry.
    pub committed: u64,
    /// The index of the last log entry that the responding director has applied.
    pub applied: u64,
    /// Voters, by name.
    pub voters: Vec<String>,
    /// Learners, by name.
    pub learners: Vec<String>,
    /// Number of sessions in the group (0 for the control group).
    pub sessions: u64,
}

/// A planned change in progress.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PlannedStatus {
    /// ID of the change.
    pub id: u64,
    /// The kind of change.
    pub kind: PlannedKind,
    /// The affected director.
    pub director: String,
}

/// A backend's health.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BackendStatus {
    /// The backend's group.
    pub group: String,
    /// The backend's name.
    pub name: String,
    /// The address and port on which the backend listens. Port 0 means that the backend has no port of its own.
    pub address: SocketAddr,
    /// Whether the backend is a backup backend.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backup: bool,
    /// The backend's priority, unless it is 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<u16>,
    /// Whether the responding director forwards to this backend. This field is set only in a group with
    /// `single-active`, and for an owner's spare backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub active: Option<bool>,
    /// The backend's weight.
    pub weight: u16,
    /// Whether an operator has excluded the backend from new sessions.
    pub draining: bool,
    /// The cluster-wide health state; `None` if it has not been determined yet.
    pub healthy: Option<bool>,
    /// The result of a check with `writable`, according to the responding director.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<DatabaseRole>,
    /// The reason why the backend is unhealthy or unusable, according to the responding director.
    pub reason: Option<String>,
    /// The proxies that cannot use the backend, although it is healthy. See docs/how-to/sites.md#unusable-backends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unusable_by: Vec<String>,
}

impl BackendStatus {
    /// Whether the backend is unhealthy as a part of normal operation. With `single-active`, a check that reports no role
    /// may be designed to pass only on the active backend.
    pub fn may_fail_check(&self) -> bool {
        self.active == Some(false) && self.role.is_none()
    }

    /// Whether the backend is kept in reserve for the active one.
    pub fn is_standby(&self) -> bool {
        self.role.map_or(self.active == Some(false), |role| role == DatabaseRole::Standby)
    }
}

/// The state of a database server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum DatabaseRole {
    /// The server accepts writes.
    Writer,
    /// The server is healthy, but accepts no writes, and so receives no clients.
    Standby,
    /// The server does not work.
    Down,
    /// The check has no result, for example because the server refuses its login.
    #[serde(other)]
    Unknown,
}

/// Whether a listener can accept new connections.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ListenerStatus {
    /// The listener's name.
    pub name: String,
    /// VIP and port. If the listener has `ports`, this is the lowest of them.
    pub front: SocketAddr,
    /// All ports of a listener that is configured with `ports`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<NumberSet>,
    /// The transport protocol. It is `tcp` if proxies serve the listener.
    pub protocol: Protocol,
    /// The listener's `protocol`, if proxies serve the listener.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxied: Option<ListenerProtocol>,
    /// The listener's group. It is empty if rules or a redirect handle all requests.
    pub group: String,
    /// Number of backends that accept new connections. If proxies serve the listener, this is the smallest such number
    /// among its groups, or the number of proxies if it has no group, and 0 if no proxy accepts connections.
    pub backends: u32,
    /// Whether the group's backup backends get the new connections instead of its primary backends.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub served_by_backups: bool,
    /// The reason why no backend accepts new connections, why a proxy can use no backend of a group, or why clients
    /// reject all certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The SYN statistics, summed over the active directors. They are present only if the listener is under a SYN flood
    /// or has used a defence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub syns: Option<SynStatus>,
}

impl ListenerStatus {
    /// The VIP and all ports as text, such as `203.0.113.10:80,443`.
    pub fn front_text(&self) -> String {
        match (&self.ports, self.front) {
            (None, front) => front.to_string(),
            (Some(ports), SocketAddr::V4(front)) => format!("{}:{ports}", front.ip()),
            (Some(ports), SocketAddr::V6(front)) => format!("[{}]:{ports}", front.ip()),
        }
    }
}

/// Progress of a drain.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DrainStatus {
    /// The name of the director that is being drained.
    pub name: String,
    /// The director's state. It remains `draining` until the proxies on its machine are drained too, and its
    /// replicas have moved.
    pub state: MemberState,
    /// The current step: `waiting`, `flushing`, `moving-votes`, `vips-worse`, `lips-worse`, `quiet`, `proxy`,
    /// `moving-replicas`, `drained`. See docs/how-to/maintenance.md#drain-and-undrain.
    pub step: String,
    /// The number of sessions that the director has not replicated yet.
    pub unreplicated: u64,
    /// The number of sessions that the director still owns.
    pub owned: u64,
    /// The number of Raft groups in which the director still votes.
    pub votes: u32,
    /// Milliseconds since the director last received a client's packet.
    pub quiet_ms: u64,
    /// Notes for the operator, such as the condition that the drain is waiting for.
    pub notes: Vec<String>,
}

impl DrainStatus {
    /// The beginning of the note with which a director explains why it has ended its own drain.
    pub const CANCELLED: &str = "the routes were restored, because ";

    /// The step in which a director without traffic waits until its replicas have moved.
    pub const MOVING_REPLICAS: &str = "moving-replicas";
}
