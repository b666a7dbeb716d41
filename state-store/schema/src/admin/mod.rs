//! Defines the request and response types of the admin API, which is JSON over HTTP/1.1 on a unix socket.
//!
//! | method and path | body | response |
//! |---|---|---|
//! | `GET /v1/status` | | [`Status`] |
//! | `GET /v1/status/all` | | [`DirectorReports`] of [`Status`] |
//! | `GET /v1/traffic` | | [`DirectorReports`] of [`Traffic`] |
//! | `GET /v1/metrics` | | the responding director's metrics, in Prometheus' text format |
//! | `POST /v1/cluster/init` | [`InitRequest`] | [`ChangeResponse`] |
//! | `PUT /v1/cluster/format` | [`HoldRequest`] | [`ChangeResponse`] |
//! | `POST /v1/cluster/authority` | | [`ChangeResponse`] |
//! | `GET /v1/cluster/recover` | | [`RecoveryPlan`] |
//! | `POST /v1/cluster/recover` | [`RecoverRequest`] | [`ChangeResponse`] |
//! | `POST /v1/cluster/backup` | [`BackupRequest`] | [`BackupResponse`] |
//! | `POST /v1/cluster/restore` | [`RestoreRequest`] | [`RestoreResponse`] |
//! | `POST /v1/cluster/backend-certificates` | [`CertificateRequest`] | [`BackendCertificate`] |
//! | `POST /v1/nodes` | [`NodeAddRequest`] | [`NodeAdded`] |
//! | `POST /v1/nodes/NAME/drain` | [`DrainRequest`] | [`DrainStatus`] (202: the drain continues in the background) |
//! | `GET /v1/nodes/NAME/drain` | | [`DrainStatus`] |
//! | `POST /v1/nodes/NAME/undrain` | | [`ChangeResponse`] |
//! | `DELETE /v1/nodes/NAME` | [`ForceRequest`] | [`ChangeResponse`] |
//! | `GET /v1/machines` | | [`MachineList`] |
//! | `GET /v1/proxies` | | [`ProxyList`] |
//! | `POST /v1/proxies` | [`NodeAddRequest`] | [`NodeAdded`] |
//! | `GET /v1/proxies/NAME` | | [`ProxyStatus`] |
//! | `POST /v1/proxies/NAME/drain` | [`DrainRequest`] | [`ProxyStatus`] (202: the drain continues in the background) |
//! | `POST /v1/proxies/NAME/undrain` | | [`ChangeResponse`] |
//! | `DELETE /v1/proxies/NAME` | [`ForceRequest`] | [`ChangeResponse`] |
//! | `GET /v1/discovery` | | [`SourceList`] |
//! | `GET /v1/certificates` | | [`CertificateList`] |
//! | `POST /v1/certificates` | [`CertificateAddRequest`] | [`CertificateChanged`] |
//! | `PUT /v1/certificates/NAME` | [`CertificateReplaceRequest`] | [`CertificateChanged`] |
//! | `DELETE /v1/certificates/NAME` | | [`CertificateChanged`] |
//! | `GET /v1/config` | | [`ConfigDocument`] |
//! | `PUT /v1/config` | [`ConfigChange`] | [`ChangeResponse`] |
//! | `POST /v1/config/check` | [`ConfigChange`] | [`ChangeResponse`], or the error that `PUT` would return; changes nothing |
//! | `GET /v1/config/history` | | [`RevisionList`] |
//! | `GET /v1/config/history/REVISION` | | [`ConfigDocument`] |
//! | `POST /v1/config/rollback` | [`RollbackRequest`] | [`ChangeResponse`] |
//! | `POST /v1/config/confirm` | [`ConfirmRequest`] | [`ChangeResponse`] |
//! | `GET /v1/sessions?client=&vip=&backend=&state=&limit=` ([`SessionQuery`]) | | [`SessionList`], of all live directors |
//! | `GET /v1/sessions/count?client=&vip=&backend=&state=` ([`SessionQuery`]) | | [`SessionCount`] |
//! | `GET /v1/explain?client=&vip=&protocol=` ([`ExplainQuery`]) | | [`Explanation`] |
//! | `POST /v1/captures` | [`CaptureRequest`] | [`CaptureStarted`] |
//! | `POST /v1/captures/read` | [`CaptureRead`] | [`CaptureBatch`] |
//! | `GET /v1/persistence?table=&client=&backend=&limit=` | | [`BindingList`](crate::persistence::BindingList) |
//! | `DELETE /v1/persistence?table=&client=&backend=` | | [`BindingsCleared`](crate::persistence::BindingsCleared) |
//!
//! Keys that were added after release 0.1.0 may be absent from a [`ConfigChange`]. If a listener, group or backend of
//! the same name exists, it keeps its current values for the absent keys, unless the change names its `key_level`. A
//! new item gets the defaults. A key that is present does not count as absent, even if it is `null`.
//!
//! Every error is an [`ErrorBody`], with an HTTP status that indicates its class.

mod capture;
mod certificates;
mod directors;
mod discovery;
mod explain;
mod history;
mod lan;
mod machines;
mod outage;
mod proxies;
pub(crate) mod query;
mod recovery;

use std::net::SocketAddr;

pub use capture::{
    CAPTURE_LEASE_MS, CaptureBatch, CaptureRead, CaptureRequest, CaptureSpec, CaptureStage,
    CaptureStarted, CaptureStep, CapturedPacket, MAX_CAPTURE_MS, SNAP_LENGTHS,
};
pub use certificates::{
    AcmeStatus, CertificateAddRequest, CertificateChanged, CertificateList,
    CertificateReplaceRequest, CertificateSource, MAX_CERTIFICATE_FILE_BYTES, StoredCertificate,
};
pub use directors::{DirectorReports, Traffic, TrafficCounters};
pub use discovery::{SourceList, SourceStatus};
pub use explain::{
    AccessDecision, Candidate, Choice, ChoiceMethod, ClientPersistence, DirectorView, Exclusion,
    ExplainQuery, ExplainedConnection, ExplainedFlow, ExplainedListener, Explanation, LimitUse,
    MissingDirector, Prediction, RecentDrop, ViewedHop, ViewedSession,
};
pub use history::{ChangeNote, ConfirmRequest, PendingStatus, RevisionList, RollbackRequest};
pub use lan::{AddressKind, AddressState, LanAddress, LanStatus};
pub use machines::{DataInterface, Machine, MachineEntry, MachineList};
pub use outage::{LeadingDrop, Outage, OutageKind};
pub use proxies::{
    DEFAULT_DRAIN_DEADLINE_MS, DrainRequest, ProxyCondition, ProxyList, ProxyStatus,
};
pub use query::{
    DEFAULT_SESSION_LIMIT, Endpoint, EndpointError, MAX_SESSION_LIMIT, SESSION_STATES, SessionQuery,
};
pub use recovery::{
    BackupRequest, BackupResponse, Blob, RecoverRequest, RecoveryPlan, RestoreRequest,
    RestoreResponse, Secret,
};
use serde::{Deserialize, Serialize};

use crate::cluster::{MemberState, PlannedKind};
use crate::config::{ClusterSpec, ListenerProtocol, NumberSet};
use crate::flow::Protocol;
use crate::format::Format;
use crate::session::SessionRecord;

/// An error of the API.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ErrorBody {
    /// The error class.
    pub code: ErrorCode,
    /// A description of where the error occurred and why.
    pub message: String,
    /// The remedy; may be empty.
    #[serde(default)]
    pub hint: String,
}

/// The classes of error. Each class has an HTTP status and an exit code for the command `holdfast`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ErrorCode {
    /// The request is malformed (HTTP 400, exit code 2).
    BadRequest,
    /// The request is not permitted (HTTP 403, exit code 4).
    NotAllowed,
    /// The named object does not exist (HTTP 404, exit code 1).
    NotFound,
    /// The configuration was changed concurrently (HTTP 409, exit code 6).
    RevisionConflict,
    /// A precondition failed (HTTP 412, exit code 6). The hint states whether the operation can be forced.
    Precondition,
    /// The configuration is inconsistent (HTTP 422, exit code 1).
    Invalid,
    /// The feature is not supported yet (HTTP 501, exit code 1).
    Unsupported,
    /// No cluster exists yet, the cluster has no leader, or the request timed out (HTTP 503, exit code 5).
    Unavailable,
    /// The director had an internal error (HTTP 500, exit code 1).
    Internal,
}

impl ErrorCode {
    /// The HTTP status.
    pub fn http_status(self) -> u16 {
        match self {
            ErrorCode::BadRequest => 400,
            ErrorCode::NotAllowed => 403,
            ErrorCode::NotFound => 404,
            ErrorCode::RevisionConflict => 409,
            ErrorCode::Precondition => 412,
            ErrorCode::Invalid => 422,
            ErrorCode::Unsupported => 501,
            ErrorCode::Unavailable => 503,
            ErrorCode::Internal => 500,
        }
    }

    /// The exit code of `holdfast`.
    pub fn exit_code(self) -> u8 {
        match self {
            ErrorCode::BadRequest => 2,
            ErrorCode::NotAllowed => 4,
            ErrorCode::NotFound
            | ErrorCode::Invalid
            | ErrorCode::Unsupported
            | ErrorCode::Internal => 1,
            ErrorCode::RevisionConflict | ErrorCode::Precondition => 6,
            ErrorCode::Unavailable => 5,
        }
    }
}

/// Response to a successful change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeResponse {
    /// Configuration revision after the change.
    pub revision: u64,
    /// One sentence that describes what was done.
    pub message: String,
}

/// Request to create a cluster on this director.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InitRequest {
    /// Number of session groups. It cannot be changed later.
    pub shards: u16,
}

/// Request to keep the cluster at its current data format, or to allow the upgrade to a newer format.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HoldRequest {
    /// Whether the director that receives the request blocks the upgrade.
    pub hold: bool,
}

/// Request for a certificate with which a backend can fetch the cluster's addresses and listeners from directors.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CertificateRequest {
    /// Human-readable name of the backend.
    pub name: String,
}

/// A certificate that only allows a backend to fetch the cluster's addresses and listeners. All three fields are PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendCertificate {
    /// The certificate.
    pub certificate: String,
    /// The private key. The cluster keeps no copy.
    pub key: String,
    /// The certificate of the cluster's CA.
    pub ca: String,
}

/// Request to issue a token with which a new director can join, or a proxy can enrol.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeAddRequest {
    /// The name of the proxy or director. A director's name must match the key `id` in its node file.
    pub name: String,
    /// The lifetime of the token, in seconds.
    pub expires_in_s: u64,
}

/// Response that contains the token for a new director or proxy.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeAdded {
    /// Name of the new director or proxy.
    pub name: String,
    /// The one-time token.
    pub token: String,
    /// The command to run on the new machine.
    pub command: String,
    /// The lifetime of the token, in seconds.
    pub expires_in_s: u64,
}

/// Request body that can force an operation despite a failed precondition.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ForceRequest {
    /// The operator's reason for forcing the operation. The reason is recorded. If this field is absent, the operation
    /// is not forced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub force: Option<String>,
}

/// The configuration and its revision.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConfigDocument {
    /// The configuration's revision.
    pub revision: u64,
    /// The configuration.
    pub spec: ClusterSpec,
    /// The [key level](crate::config::keys::KEY_LEVEL) of the responding director. Earlier releases do not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_level: Option<u16>,
    /// Whether the cluster keeps a history. If this field is absent, the director may be of an earlier release, which
    /// ignores `note` and `confirm_within_ms` in a [`ConfigChange`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_history: bool,
}

/// Request to replace the configuration.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConfigChange {
    /// The revision on which the change is based. The change is refused if the current revision is different.
    pub expected_revision: u64,
    /// The whole new configuration.
    pub spec: ClusterSpec,
    /// The client's [key level](crate::config::keys::KEY_LEVEL). If it is given, an absent key of at most that level is
    /// reset to its default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_level: Option<u16>,
    /// The operator's reason for forcing the change even if it removes listeners or backends with live sessions. The
    /// reason is recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub force: Option<String>,
    /// The description of the new revision in the history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<ChangeNote>,
    /// If set, the cluster rolls the change back unless it is confirmed within this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_within_ms: Option<u32>,
}

/// A director's view of the cluster and of itself.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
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
    /// The forwarding tables in use. `None` until the director has built its first tables.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tables: Option<TablesStatus>,
    /// The mode in which the XDP program is attached: `native` or `skb`.
    pub xdp_mode: String,
    /// Statistics of the fast lane, in which the XDP program forwards packets by itself. The first releases of Holdfast
    /// do not report them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fast_lane: Option<FastLaneStatus>,
    /// The director's most frequent drop reason, if the director has recently dropped packets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leading_drop: Option<LeadingDrop>,
    /// The holders of the VIPs and LIPs. `None` unless this director is in LAN mode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lan: Option<LanStatus>,
    /// Warnings for the operator. The entries of [`ClusterStatus::outages`] are repeated here, for older API clients
    /// that do not know that field.
    pub warnings: Vec<String>,
}

/// Statistics of a director's fast lane, in which the XDP program forwards packets inside the kernel instead of passing
/// them to a worker thread.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FastLaneStatus {
    /// Packets forwarded by the fast lane since the director started.
    pub packets: u64,
    /// The total to compare `packets` with: all forwarded packets of established sessions, whether the fast lane or a
    /// worker forwarded them. Packets that open or close a session always need a worker.
    pub of_packets: u64,
    /// The reason why the fast lane is disabled. `None` if it is enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub closed: Option<String>,
}

/// A director's forwarding tables. Tables with the same revision and health version have the same hash on every
/// director.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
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
pub struct ClusterStatus {
    /// The cluster's id.
    pub id: String,
    /// The format that the members write. The first release of Holdfast does not report the format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<FormatStatus>,
    /// Certificate lifetimes. The CA's certificate comes first, followed by the certificates of the directors that
    /// report an expiry time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<CertificateStatus>,
    /// Configuration revision.
    pub revision: u64,
    /// The change that awaits confirmation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<PendingStatus>,
    /// A counter that increases when the members or their states change.
    pub membership_epoch: u64,
    /// Leader of the control group, by name.
    pub leader: Option<String>,
    /// The members.
    pub nodes: Vec<NodeStatus>,
    /// The Raft groups: first the control group, then the shards.
    pub groups: Vec<RaftGroupStatus>,
    /// The planned changes that are in progress.
    pub planned: Vec<PlannedStatus>,
    /// Backends and their cluster-wide health state.
    pub backends: Vec<BackendStatus>,
    /// The proxies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub proxies: Vec<ProxyStatus>,
    /// The listeners, and whether each accepts new connections. Earlier releases do not report this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listeners: Option<Vec<ListenerStatus>>,
    /// The outages that any director has detected, ordered so that causes come before their consequences. Outages do
    /// not affect `settled`. Earlier releases do not report this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outages: Option<Vec<Outage>>,
    /// Whether the cluster is stable: every member is up, has caught up and announces its routes, every Raft group has
    /// its intended voters, and no planned change is running.
    pub settled: bool,
    /// Reasons why the cluster is not settled.
    pub unsettled: Vec<String>,
}

/// The cluster's format.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FormatStatus {
    /// The format in use.
    pub in_use: Format,
    /// The newest format that the responding director supports.
    pub newest: Format,
    /// The reasons why the newest format is not in use yet.
    pub waits_for: Vec<String>,
}

/// Remaining lifetime of a certificate.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CertificateStatus {
    /// The director that the certificate names; `None` for the CA certificate.
    pub director: Option<String>,
    /// The number of seconds until the certificate expires, according to the responding director's clock. The number is
    /// negative if the certificate has expired.
    pub ends_in_s: i64,
}

/// The state of a director's routes for the VIPs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Announcement {
    /// The routes are announced with normal preference.
    Announced,
    /// The routes are not announced.
    Withdrawn,
    /// The routes are announced with lowered preference. An unknown state of a later release also counts as this one.
    #[serde(other)]
    Worse,
}

impl Announcement {
    /// The state's name in the API, in metrics and in tables.
    pub fn label(self) -> &'static str {
        match self {
            Announcement::Announced => "announced",
            Announcement::Withdrawn => "withdrawn",
            Announcement::Worse => "worse",
        }
    }
}

/// One member as the cluster sees it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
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
    /// The configuration revision that the director forwards by; `None` if unknown. Earlier releases do not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The director's boot count.
    pub incarnation: u64,
    /// The director's LIPs.
    pub lips: Vec<String>,
    /// The number of sessions that the director owns.
    pub sessions: Option<u64>,
    /// The number of Raft groups in which the director votes.
    pub votes: u32,
}

/// One Raft group as this director sees it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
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
    /// Number of sessions in the local replica (0 for the control group).
    pub sessions: u64,
}

/// A planned change in progress.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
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
    /// The backend's weight.
    pub weight: u16,
    /// Whether an operator has excluded the backend from new sessions.
    pub draining: bool,
    /// The cluster-wide health state; `None` if it has not been determined yet.
    pub healthy: Option<bool>,
    /// The reason why the backend is unhealthy or unusable, according to the responding director.
    pub reason: Option<String>,
    /// The proxies that cannot use the backend, although it is healthy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unusable_by: Vec<String>,
}

/// Whether a listener can accept new connections.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListenerStatus {
    /// The listener's name.
    pub name: String,
    /// VIP and port. If the listener has `ports`, this is the lowest of them.
    pub front: SocketAddr,
    /// All ports of a listener that is configured with `ports`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<NumberSet>,
    /// TCP or UDP.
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
pub struct DrainStatus {
    /// The name of the director that is being drained.
    pub name: String,
    /// The director's state.
    pub state: MemberState,
    /// The current step: `waiting`, `flushing`, `moving-votes`, `vips-worse`, `lips-worse`, `quiet`, `proxy`,
    /// `drained`.
    pub step: String,
    /// The number of sessions that exist only on this director.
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

/// A list of the sessions on all running directors.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct SessionList {
    /// The sessions, without duplicates.
    pub sessions: Vec<SessionEntry>,
    /// Whether `limit` truncated the list.
    pub truncated: bool,
    /// Directors that did not answer.
    pub missing: Vec<String>,
}

/// A session and the director that forwards it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct SessionEntry {
    /// The session record.
    pub record: SessionRecord,
    /// The name of the session's state.
    pub state: String,
    /// The name of the session's listener.
    pub listener: String,
    /// The name of the session's backend (`group/name`).
    pub backend: String,
    /// The director that forwards the client's side, which is the director that last received a packet from the client.
    pub director: String,
    /// Whether the session's shard has confirmed that the session is replicated.
    pub replicated: bool,
    /// The directors that have a copy of the session.
    pub holders: Vec<String>,
}

/// Session counts.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct SessionCount {
    /// The number of distinct sessions.
    pub total: u64,
    /// The number of sessions that each director owns, by the director's name.
    pub by_director: Vec<(String, u64)>,
    /// The number of sessions in each state.
    pub by_state: Vec<(String, u64)>,
    /// Directors that did not answer.
    pub missing: Vec<String>,
}
