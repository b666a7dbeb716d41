//! Defines the admin API's types for unprotected connections.

use std::fmt;

use holdfast_schema::protection::Protection;
use serde::{Deserialize, Deserializer, Serialize};

/// Connections that one failure can break. See docs/concepts/protection.md.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Unprotected {
    /// The reason, as in the metric `holdfast_unprotected`. Later releases may add reasons.
    pub reason: String,
    /// Whether the reason is a failure, and the directors receive traffic. The cluster is then not settled.
    pub is_failure: bool,
    /// The directors that report the reason. The list is empty if the reason is a listener's setting.
    pub directors: Vec<String>,
    /// The affected listeners. The list is empty if any listener can be affected.
    pub listeners: Vec<String>,
    /// The affected connections, such as `new connections on d1`.
    pub subject: String,
    /// The reason in words.
    pub cause: String,
    /// The action that protects such connections.
    pub remedy: String,
}

impl Unprotected {
    /// Whether connections of this listener can be affected.
    pub fn affects_listener(&self, name: &str) -> bool {
        self.listeners.is_empty() || self.listeners.iter().any(|listener| listener == name)
    }
}

impl fmt::Display for Unprotected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} are unprotected: {}", self.subject, self.cause)
    }
}

/// Reads a director's protection. A state of a later release counts as no report, so that the rest of the message stays
/// readable.
pub fn known_protection<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<Option<Protection>, D::Error> {
    Ok(serde_json::from_value(serde_json::Value::deserialize(input)?).ok())
}
