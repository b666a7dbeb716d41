//! Defines the responses to queries for sessions.

use serde::{Deserialize, Serialize};

use crate::session::SessionRecord;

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
