//! Defines the request and response types of the admin API, which is JSON over HTTP/1.1. [`Route`] lists the routes.
//! The types' doc comments are also their descriptions in docs/openapi.json, so they must not mention Rust items.
//!
//! Keys with a key level may be absent from a [`ConfigChange`]. If a listener, group or backend of
//! the same name exists, it keeps its current values for the absent keys, unless the change names its `key_level`. A
//! new item gets the defaults. A key that is present does not count as absent, even if it is `null`.
//!
//! Every error is an [`ErrorBody`], with an HTTP status that indicates its class.
#![forbid(unsafe_code)]

mod access;
mod capture;
mod certificates;
#[cfg(test)]
mod compatibility;
mod directors;
mod discovery;
mod edits;
mod events;
mod explain;
mod finding;
mod history;
mod json;
pub mod json_defaults;
mod lan;
mod machines;
#[cfg(test)]
mod openapi;
mod outage;
mod owners;
mod persistence;
mod protection;
mod proxies;
mod query;
mod recovery;
pub mod redact;
mod routes;
mod sessions;
mod status;
mod syn_flood;
mod verdict;

pub use access::*;
pub use capture::*;
pub use certificates::*;
pub use directors::*;
pub use discovery::*;
pub use edits::*;
pub use events::*;
pub use explain::*;
pub use finding::*;
pub use history::*;
pub use holdfast_schema::cluster::{BackendAdjustment, Role, ServiceChange, ServiceSpec};
use holdfast_schema::config::ClusterSpec;
pub use holdfast_schema::endpoint::Endpoint;
pub use holdfast_schema::inspect::{
    AccessDecision, CaptureStage, Choice, ChoiceMethod, Exclusion, LimitUse,
};
pub use holdfast_schema::proxy::{HttpCounts, HttpTraffic};
pub use lan::*;
pub use machines::*;
pub use outage::*;
pub use owners::*;
pub use persistence::*;
pub use protection::*;
pub use proxies::*;
pub use query::*;
pub use recovery::*;
pub use routes::*;
use serde::{Deserialize, Serialize};
pub use sessions::*;
pub use status::*;
pub use syn_flood::*;
pub use verdict::*;

/// An error of the API.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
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
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum ErrorCode {
    /// The request is malformed (HTTP 400, exit code 2).
    BadRequest,
    /// The token is missing, unknown or expired (HTTP 401, exit code 4).
    Unauthenticated,
    /// The request is not permitted (HTTP 403, exit code 4).
    NotAllowed,
    /// The named object does not exist (HTTP 404, exit code 1).
    NotFound,
    /// The configuration or the item was changed concurrently (HTTP 409, exit code 6).
    RevisionConflict,
    /// A precondition failed (HTTP 412, exit code 6). The hint states whether the operation can be forced.
    Precondition,
    /// The configuration, a certificate or a backup file is invalid (HTTP 422, exit code 1).
    Invalid,
    /// The feature is not supported yet (HTTP 501, exit code 1).
    Unsupported,
    /// There is no cluster or no majority, too many requests are in progress, or the request timed out (HTTP 503, exit
    /// code 5).
    Unavailable,
    /// The director had an internal error (HTTP 500, exit code 1).
    Internal,
}

impl ErrorCode {
    /// The code's name in JSON.
    pub fn name(self) -> &'static str {
        match self {
            ErrorCode::BadRequest => "bad-request",
            ErrorCode::Unauthenticated => "unauthenticated",
            ErrorCode::NotAllowed => "not-allowed",
            ErrorCode::NotFound => "not-found",
            ErrorCode::RevisionConflict => "revision-conflict",
            ErrorCode::Precondition => "precondition",
            ErrorCode::Invalid => "invalid",
            ErrorCode::Unsupported => "unsupported",
            ErrorCode::Unavailable => "unavailable",
            ErrorCode::Internal => "internal",
        }
    }

    /// The HTTP status.
    pub fn http_status(self) -> u16 {
        match self {
            ErrorCode::BadRequest => 400,
            ErrorCode::Unauthenticated => 401,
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
            ErrorCode::Unauthenticated | ErrorCode::NotAllowed => 4,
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
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ChangeResponse {
    /// Configuration revision after the change.
    pub revision: u64,
    /// One sentence that describes what was done.
    pub message: String,
}

/// Request to create a cluster on this director.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct InitRequest {
    /// The number of session groups. It cannot be changed later. The command `holdfast` uses 64.
    #[cfg_attr(test, schemars(range(min = 1, max = 64)))]
    pub shards: u16,
}

/// Request to keep the cluster at its current data format, or to allow the upgrade to a newer format.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HoldRequest {
    /// Whether the director that receives the request blocks the upgrade. See docs/how-to/maintenance.md#downgrade.
    pub hold: bool,
}

/// Request for a certificate with which a backend can fetch the cluster's addresses and listeners from directors.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CertificateRequest {
    /// The backend's name.
    pub name: String,
}

/// A certificate that only allows a backend to fetch the cluster's addresses and listeners. All three fields are PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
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
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NodeAddRequest {
    /// The name of the proxy or director. A director's name must match the key `id` in its node file.
    pub name: String,
    /// The lifetime of the token, in seconds.
    #[cfg_attr(test, schemars(range(min = 1, max = 2_678_400)))]
    pub expires_in_s: u64,
    /// Whether the token admits only a tie-breaker. It does not apply to proxies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tie_breaker: bool,
}

/// The result of removing a stolen machine.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct StolenMachine {
    /// The configuration's revision.
    pub revision: u64,
    /// The proxies of that machine, which were removed too.
    pub removed_proxies: Vec<String>,
    /// What the operator must still do.
    pub to_do: Vec<String>,
}

/// Response that contains the token for a new director or proxy.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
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
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ForceRequest {
    /// The operator's reason for forcing the operation. The reason is recorded. If this field is absent, the operation
    /// is not forced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub force: Option<String>,
}

/// The configuration and its revision.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ConfigDocument {
    /// The configuration's revision.
    pub revision: u64,
    /// The configuration.
    pub spec: ClusterSpec,
    /// The key level of the responding director.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_level: Option<u16>,
    /// Whether the cluster keeps a history. Every cluster that serves keeps one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_history: bool,
    /// The drains that a whole configuration began, as `GROUP/BACKEND`. A new configuration can end only these.
    #[serde(default, skip_serializing_if = "std::collections::BTreeSet::is_empty")]
    pub declared_drains: holdfast_schema::config::DrainNames,
}

/// Request to replace the configuration.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ConfigChange {
    /// The revision on which the change is based. The change is refused if the current revision is different.
    pub expected_revision: u64,
    /// The whole new configuration.
    pub spec: ClusterSpec,
    /// The client's key level, which identifies the configuration keys that the client knows. If this field is set, any
    /// of those keys that the request omits is reset to its default.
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
    #[cfg_attr(test, schemars(range(min = *holdfast_schema::cluster::CONFIRM_WITHIN_MS.start())))]
    #[cfg_attr(test, schemars(extend("maximum" = holdfast_schema::cluster::CONFIRM_WITHIN_MS.end())))]
    pub confirm_within_ms: Option<u32>,
}

/// Request to compare a configuration with the current one.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CompareRequest {
    /// The configuration, with its secrets.
    pub spec: ClusterSpec,
}

/// The result of a comparison.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Comparison {
    /// Whether the configurations are equal, apart from the order of listeners, groups and owners.
    pub equal: bool,
}
