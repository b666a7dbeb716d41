//! Defines the admin API's types for the configuration's history, rollbacks and confirmations.

use holdfast_schema::cluster::RevisionInfo;
use serde::{Deserialize, Serialize};

/// The client's contribution to a revision's description.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ChangeNote {
    /// The operator's message: one line of at most 200 characters. Without it, the director summarises the change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(min = 1, max = holdfast_schema::cluster::MAX_MESSAGE_CHARS)))]
    pub message: Option<String>,
    /// The user who ran the client with `sudo`. It is ignored if the client has a token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(length(min = 1, max = holdfast_schema::cluster::MAX_MESSAGE_CHARS)))]
    pub sudo_user: Option<String>,
}

/// The revisions that the cluster keeps.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RevisionList {
    /// The revisions, newest first.
    pub revisions: Vec<RevisionInfo>,
    /// The change that awaits confirmation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<PendingStatus>,
}

/// Request to restore the configuration of an earlier revision, as a new revision.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RollbackRequest {
    /// The revision to restore.
    pub revision: u64,
    /// The request is refused if the current revision is different.
    pub expected_revision: u64,
    /// Whether to validate the rollback without making it.
    #[serde(default)]
    pub dry_run: bool,
    /// The operator's reason for removing listeners or backends with live sessions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub force: Option<String>,
    /// The description of the new revision.
    #[serde(default)]
    pub note: ChangeNote,
}

/// Request to keep the change that awaits confirmation.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ConfirmRequest {
    /// If set, only this revision is confirmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The user who ran the client with `sudo`. It is ignored if the client has a token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sudo_user: Option<String>,
}

/// A change that is rolled back unless an operator confirms it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PendingStatus {
    /// The revision that awaits confirmation.
    pub revision: u64,
    /// The revision whose configuration the automatic rollback restores.
    pub rolls_back_to: u64,
    /// The time that is left, as measured by the responding director.
    pub remaining_ms: u32,
    /// The reason why the automatic rollback is overdue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}
