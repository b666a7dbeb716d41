//! Defines the responses to queries for sessions.

use holdfast_schema::session::SessionRecord;
use serde::{Deserialize, Serialize};

/// A list of the sessions on all running directors.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SessionList {
    /// The sessions, without duplicates.
    pub sessions: Vec<SessionEntry>,
    /// Whether `limit` truncated the list.
    pub truncated: bool,
    /// Directors that did not answer, and session groups of which no replica answered.
    pub missing: Vec<String>,
}

/// A session and the director that forwards it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SessionEntry {
    /// The session's full state.
    pub record: SessionRecord,
    /// The session's state, with the same values as the parameter `state`.
    pub state: String,
    /// The name of the session's listener.
    pub listener: String,
    /// The name of the session's backend, as `GROUP/NAME`. A proxy is `@proxies/NAME`.
    pub backend: String,
    /// The director that forwards the client's side, which is the director that last received a packet from the client.
    pub director: String,
    /// Whether the session's shard has confirmed that the session is replicated.
    pub replicated: bool,
    /// The directors that have a copy of the session.
    pub holders: Vec<String>,
}

/// Session counts. If `backend` is the query's only parameter, the counts include the requests and tunnels that proxies
/// have in flight to that backend, under the state `proxied`. Each proxy then appears as `proxy NAME` in `by_director`
/// or `missing`. Session lists never include these requests and tunnels.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SessionCount {
    /// The number of distinct sessions.
    pub total: u64,
    /// The number of sessions that each director owns, as pairs of name and number.
    pub by_director: Vec<(String, u64)>,
    /// The number of sessions in each state, as pairs of state and number.
    pub by_state: Vec<(String, u64)>,
    /// Directors that did not answer, and session groups of which no replica answered.
    pub missing: Vec<String>,
}
