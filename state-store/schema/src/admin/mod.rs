//! Request and response types of the admin API: JSON over HTTP/1.1 on a unix socket.
//!
//! | method and path | body | response |
//! |---|---|---|
//! | `GET /v1/status` | | [`Status`] |
//! | `POST /v1/cluster/init` | [`InitRequest`] | [`ChangeResponse`] |
//! | `PUT /v1/cluster/format` | [`HoldRequest`] | [`ChangeResponse`] |
//! | `POST /v1/cluster/authority` | | [`ChangeResponse`] |
//! | `GET /v1/cluster/recover` | | [`RecoveryPlan`] |
//! | `POST /v1/cluster/recover` | [`RecoverRequest`] | [`ChangeResponse`] |
//! | `POST /v1/cluster/backup` | [`BackupRequest`] | [`BackupResponse`] |
//! | `POST /v1/cluster/restore` | [`RestoreRequest`] | [`RestoreResponse`] |
//! | `POST /v1/cluster/backend-certificates` | [`CertificateRequest`] | [`BackendCertificate`] |
//! | `POST /v1/nodes` | [`NodeAddRequest`] | [`NodeAdded`] |
//! | `POST /v1/nodes/NAME/drain` | [`ForceRequest`] | [`DrainStatus`] (202: the drain continues in the background) |
//! | `GET /v1/nodes/NAME/drain` | | [`DrainStatus`] |
//! | `POST /v1/nodes/NAME/undrain` | | [`ChangeResponse`] |
//! | `DELETE /v1/nodes/NAME` | [`ForceRequest`] | [`ChangeResponse`] |
//! | `GET /v1/config` | | [`ConfigDocument`] |
//! | `PUT /v1/config` | [`ConfigChange`] | [`ChangeResponse`] |
//! | `POST /v1/config/check` | [`ConfigChange`] | [`ChangeResponse`], or the error that `PUT` would return; changes nothing |
//! | `GET /v1/sessions?client=&vip=&backend=&state=&limit=` ([`SessionQuery`]) | | [`SessionList`], of all live directors |
//! | `GET /v1/sessions/count?client=&vip=&backend=&state=` ([`SessionQuery`]) | | [`SessionCount`] |
//!
//! Listener keys added after 0.1.0 ([`ListenerOptions`](crate::config::ListenerOptions)) may be absent from a
//! [`ConfigChange`]. An existing listener of the same name then keeps its values, and a new listener gets the defaults.
//! `null` counts as a value, not as absent.
//!
//! Every error is an [`ErrorBody`], with an HTTP status that indicates its class.

mod outage;
mod query;
mod recovery;

use std::net::SocketAddr;

pub use outage::{LeadingDrop, Outage, OutageKind};
pub use query::{
    DEFAULT_SESSION_LIMIT, Endpoint, EndpointError, MAX_SESSION_LIMIT, SESSION_STATES, SessionQuery,
};
pub use recovery::{
    BackupRequest, BackupResponse, Blob, RecoverRequest, RecoveryPlan, RestoreRequest,
    RestoreResponse, Secret,
};
use serde::{Deserialize, Serialize};

use crate::cluster::{MemberState, PlannedKind};
use crate::config::ClusterSpec;
use crate::flow::Protocol;
use crate::format::Format;
use crate::session::SessionRecord;

/// An error of the API.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ErrorBody {
    /// The error class.
    pub code: ErrorCode,
    /// Where the error occurred and why.
    pub message: String,
    /// The remedy; may be empty.
    #[serde(default)]
    pub hint: String,
}

/// Classes of error; each has an HTTP status and an exit code of `holdfast`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ErrorCode {
    /// 400: the request is malformed (exit 2).
    BadRequest,
    /// 403 (exit 4).
    NotAllowed,
    /// 404 (exit 1).
    NotFound,
    /// 409: the configuration was changed concurrently (exit 6).
    RevisionConflict,
    /// 412: a precondition failed. The hint states whether the operation can be forced (exit 6).
    Precondition,
    /// 422: the configuration is inconsistent (exit 1).
    Invalid,
    /// 501: not supported yet (exit 1).
    Unsupported,
    /// 503: no cluster yet, no leader, or a timeout (exit 5).
    Unavailable,
    /// 500 (exit 1).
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
    /// What was done, in a sentence.
    pub message: String,
}

/// Request to create a cluster on this director.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InitRequest {
    /// Number of session groups. It cannot be changed later.
    pub shards: u16,
}

/// Request to hold the cluster at its current format, or to allow the upgrade to a newer format.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HoldRequest {
    /// Whether the director that receives the request blocks the upgrade.
    pub hold: bool,
}

/// Request for a certificate with which a backend can fetch the cluster's facts from directors.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CertificateRequest {
    /// Human-readable name of the backend.
    pub name: String,
}

/// A certificate that only allows a backend to fetch the cluster's facts. All three fields are PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendCertificate {
    /// The certificate.
    pub certificate: String,
    /// The private key. The cluster keeps no copy.
    pub key: String,
    /// The certificate of the cluster's CA.
    pub ca: String,
}

/// Request to open a join slot for a new director.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeAddRequest {
    /// The director's name: `id` in its node file.
    pub name: String,
    /// Lifetime of the token (s).
    pub expires_in_s: u64,
}

/// Response after a join slot was opened.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeAdded {
    /// Name of the new director.
    pub name: String,
    /// The one-time token.
    pub token: String,
    /// The command to run on the new machine.
    pub command: String,
    /// Lifetime of the token (s).
    pub expires_in_s: u64,
}

/// Request body that can force an operation despite a failed precondition.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ForceRequest {
    /// The operator's reason, which is recorded. If absent, the operation is not forced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub force: Option<String>,
}

/// The configuration and its revision.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConfigDocument {
    /// Its revision.
    pub revision: u64,
    /// The configuration.
    pub spec: ClusterSpec,
}

/// Request to replace the configuration.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConfigChange {
    /// The revision the change was made against.
    pub expected_revision: u64,
    /// The whole new configuration.
    pub spec: ClusterSpec,
    /// Applies the change even if it removes listeners or backends with live sessions. The reason is recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub force: Option<String>,
}

/// A director's view of the cluster and of itself.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Status {
    /// The responding director.
    pub director: String,
    /// Version of `holdfastd`.
    pub version: String,
    /// `waiting` (no cluster yet), `member`.
    pub phase: String,
    /// The cluster, once there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterStatus>,
    /// Reasons why this director is not ready; empty if it is ready.
    pub not_ready: Vec<String>,
    /// The forwarding tables in use, once the director has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tables: Option<TablesStatus>,
    /// How the XDP program is attached: `native`, `skb`.
    pub xdp_mode: String,
    /// Fast lane statistics. The first releases do not report them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fast_lane: Option<FastLaneStatus>,
    /// Its leading drop reason, if it has recently dropped packets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leading_drop: Option<LeadingDrop>,
    /// Warnings for the operator. They repeat [`ClusterStatus::outages`] for clients that predate that field.
    pub warnings: Vec<String>,
}

/// Statistics of a director's fast lane, in which the XDP program forwards packets without a worker.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FastLaneStatus {
    /// Packets forwarded by the fast lane since the director started.
    pub packets: u64,
    /// Packets of established sessions forwarded by the fast lane or by a worker. (Packets that open or close a session
    /// always need a worker.)
    pub of_packets: u64,
    /// Why the fast lane is disabled, if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub closed: Option<String>,
}

/// A director's forwarding tables. Tables with the same revision and health version have the same hash on every
/// director.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TablesStatus {
    /// Configuration revision they were built from.
    pub revision: u64,
    /// Health version they were built from.
    pub health_version: u64,
    /// Their hash (48 bits).
    pub hash: u64,
}

/// The cluster as one director sees it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The cluster's id.
    pub id: String,
    /// The format that the members write. The first release does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<FormatStatus>,
    /// Certificate lifetimes: first the CA's, then those of the directors that report an expiry time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<CertificateStatus>,
    /// Configuration revision.
    pub revision: u64,
    /// Membership epoch.
    pub membership_epoch: u64,
    /// Leader of the control group, by name.
    pub leader: Option<String>,
    /// The members.
    pub nodes: Vec<NodeStatus>,
    /// The groups: control first, then the shards.
    pub groups: Vec<RaftGroupStatus>,
    /// Planned changes in progress.
    pub planned: Vec<PlannedStatus>,
    /// Backends and their cluster-wide health state.
    pub backends: Vec<BackendStatus>,
    /// Listeners and whether they accept new connections. Earlier releases do not report this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listeners: Option<Vec<ListenerStatus>>,
    /// Outages found by any director, causes first. They do not affect `settled`. Earlier releases report `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outages: Option<Vec<Outage>>,
    /// Whether all members are up, caught up and announced, all voters are in place, and no planned change is running.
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
    /// Why the newest is not in use yet.
    pub waits_for: Vec<String>,
}

/// Remaining lifetime of a certificate.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CertificateStatus {
    /// The director that the certificate names; `None` for the CA certificate.
    pub director: Option<String>,
    /// Seconds until expiry, by the responding director's clock; negative if the certificate has expired.
    pub ends_in_s: i64,
}

/// One member as the cluster sees it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Director ID.
    pub id: u32,
    /// Its name.
    pub name: String,
    /// Where peers reach it.
    pub address: SocketAddr,
    /// Its administrative state.
    pub state: MemberState,
    /// Whether it is currently responding.
    pub up: bool,
    /// Whether it reports itself as ready; `None` if unknown.
    pub ready: Option<bool>,
    /// `announced`, `worse` or `withdrawn`; `None` if unknown.
    pub announcement: Option<String>,
    /// Its incarnation.
    pub incarnation: u64,
    /// Its LIPs.
    pub lips: Vec<String>,
    /// Sessions it owns.
    pub sessions: Option<u64>,
    /// How many groups it votes in.
    pub votes: u32,
}

/// One Raft group as this director sees it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct RaftGroupStatus {
    /// `control` or `shard-N`.
    pub name: String,
    /// Its leader, by name.
    pub leader: Option<String>,
    /// Its term.
    pub term: u64,
    /// Committed index.
    pub committed: u64,
    /// Index applied here.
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
    /// Its group.
    pub group: String,
    /// Its name.
    pub name: String,
    /// Where it listens.
    pub address: SocketAddr,
    /// Its weight.
    pub weight: u16,
    /// Whether an operator has excluded it from new sessions.
    pub draining: bool,
    /// The cluster-wide health state; `None` if it has not been determined yet.
    pub healthy: Option<bool>,
    /// Why it is unhealthy, as this director saw it.
    pub reason: Option<String>,
}

/// Whether a listener can accept new connections.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListenerStatus {
    /// Its name.
    pub name: String,
    /// VIP and port.
    pub front: SocketAddr,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// Its group.
    pub group: String,
    /// Number of backends that accept new connections.
    pub backends: u32,
    /// The reason, if no backend accepts new connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// Progress of a drain.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct DrainStatus {
    /// The director.
    pub name: String,
    /// Its state.
    pub state: MemberState,
    /// The current step: `waiting`, `flushing`, `moving-votes`, `vips-worse`, `lips-worse`, `quiet`, `drained`.
    pub step: String,
    /// Sessions that exist only on this director.
    pub unreplicated: u64,
    /// Sessions it still owns.
    pub owned: u64,
    /// Groups it still votes in.
    pub votes: u32,
    /// Milliseconds since the last packet of a client.
    pub quiet_ms: u64,
    /// What the drain is waiting for, and other notes for the operator.
    pub notes: Vec<String>,
}

/// Sessions of all live directors.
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
    /// The name of its state.
    pub state: String,
    /// Name of its listener.
    pub listener: String,
    /// Name of its backend (`group/name`).
    pub backend: String,
    /// The director that forwards the client's side (the one that saw the client last).
    pub director: String,
    /// Whether the store has acknowledged it.
    pub replicated: bool,
    /// Directors that hold it.
    pub holders: Vec<String>,
}

/// Session counts.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct SessionCount {
    /// Distinct sessions.
    pub total: u64,
    /// By owner's name.
    pub by_director: Vec<(String, u64)>,
    /// By state.
    pub by_state: Vec<(String, u64)>,
    /// Directors that did not answer.
    pub missing: Vec<String>,
}
