//! Defines the descriptions of the configuration's revisions, and the state of a change that awaits confirmation.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::{DirectorId, NewEdit};
use crate::config::ClusterSpec;

/// The maximum length of a revision's message, in characters.
pub const MAX_MESSAGE_CHARS: usize = 200;

/// The range of the time within which a change must be confirmed (ms).
pub const CONFIRM_WITHIN_MS: RangeInclusive<u32> = 5_000..=86_400_000;

/// Checks that a revision's message is one short line.
pub fn check_message(message: &str) -> Result<(), String> {
    if message.trim().is_empty() {
        return Err("the message is empty".to_owned());
    }
    if message.chars().nth(MAX_MESSAGE_CHARS).is_some() {
        return Err(format!("the message is longer than {MAX_MESSAGE_CHARS} characters"));
    }
    if message.contains(char::is_control) {
        Err("the message must be one line without control characters".to_owned())
    } else {
        Ok(())
    }
}

/// Records by whom, where and when a command was given.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct Author {
    /// `token NAME` for a client with a token. Otherwise the user of the process that opened the admin socket: a name, or
    /// `uid N` if the user has none.
    pub user: String,
    /// The user who ran `sudo`. The client reports this name, so it is not verified.
    pub sudo_user: Option<String>,
    /// The director that received the command.
    pub director: String,
    /// The time on that director's clock, in seconds since the Unix epoch. It is only displayed.
    pub time_s: u64,
}

/// The reason why a revision exists.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub enum Cause {
    /// The revision was current when the history began.
    Initial,
    /// An operator changed the configuration.
    Change,
    /// An operator restored an earlier configuration.
    Rollback {
        /// The restored revision.
        to: u64,
    },
    /// The leader restored the previous configuration, because a change was not confirmed in time.
    AutomaticRollback {
        /// The restored revision.
        to: u64,
    },
}

impl Cause {
    /// The revision whose configuration was restored.
    pub fn restores(self) -> Option<u64> {
        match self {
            Cause::Rollback { to } | Cause::AutomaticRollback { to } => Some(to),
            Cause::Initial | Cause::Change => None,
        }
    }
}

/// The description of one revision in the history.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct RevisionInfo {
    /// The revision's number.
    pub revision: u64,
    /// The reason why the revision exists.
    pub cause: Cause,
    /// The author. It is unknown for a revision that was requested before the history began.
    pub author: Option<Author>,
    /// The operator's message, or else a summary of the change.
    pub message: String,
    /// The reason given with `--force`.
    pub force: Option<String>,
    /// The time within which the revision had to be confirmed.
    pub confirm_within_ms: Option<u32>,
    /// The author of the confirmation.
    pub confirmed_by: Option<Author>,
}

/// A change that is rolled back unless an operator confirms it. It is always the current revision.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct PendingChange {
    /// The revision that awaits confirmation.
    pub revision: u64,
    /// The time that the operator allowed for the confirmation.
    pub within_ms: u32,
    /// The time that was left when the leader last recorded it. A duration needs no agreement between clocks.
    pub remaining_ms: u32,
    /// The reason why the automatic rollback was refused.
    pub failure: Option<String>,
    /// The local IPs that the change took from their owners. A rollback returns them.
    pub lips: BTreeMap<IpAddr, DirectorId>,
    /// The certificates that the previous configuration uses. They cannot be removed while the change is pending.
    pub certificates: BTreeSet<String>,
}

impl PendingChange {
    /// The revision whose configuration the automatic rollback restores.
    pub fn previous(&self) -> u64 {
        self.revision.saturating_sub(1)
    }
}

/// A new configuration with its description.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct NewRevision {
    /// The revision on which the change is based.
    pub expected: u64,
    /// The whole new configuration.
    pub spec: ClusterSpec,
    /// The reason for the change.
    pub cause: Cause,
    /// The author.
    pub author: Author,
    /// The operator's message, or else a summary of the change.
    pub message: String,
    /// The operator's reason for dropping live sessions, if the change is forced.
    pub force: Option<String>,
    /// If set, the change is rolled back unless it is confirmed within this time.
    pub confirm_within_ms: Option<u32>,
}

/// A command that concerns the configuration's revisions.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub enum RevisionCommand {
    /// Replace the configuration.
    Create(Box<NewRevision>),
    /// Keep the pending change.
    Confirm {
        /// The pending revision.
        revision: u64,
        /// The author of the confirmation.
        author: Author,
    },
    /// Record the progress of the pending change's countdown, so that it survives a restart of all directors.
    Countdown {
        /// The pending revision.
        revision: u64,
        /// The time that is left.
        remaining_ms: u32,
        /// The reason why the automatic rollback was refused.
        failure: Option<String>,
    },
    /// Change one item of the configuration.
    Edit(Box<NewEdit>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_must_be_one_short_line() {
        assert_eq!(check_message(&"é".repeat(MAX_MESSAGE_CHARS)), Ok(()));
        for bad in [&"x".repeat(MAX_MESSAGE_CHARS + 1), " ", "two\nlines", "\x1b[2J", "\u{9b}2J"] {
            assert!(check_message(bad).is_err(), "{bad:?}");
        }
    }
}
