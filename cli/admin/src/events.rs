//! Defines the admin API's types for recent events.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A change of state that directors have observed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Event {
    /// The Unix time of the first observation, in seconds.
    pub time_s: u64,
    /// Whether the event is a failure.
    pub is_failure: bool,
    /// The description, such as `backend web/web-1 is unhealthy`.
    pub text: String,
    /// The cause, if it is known.
    pub reason: Option<String>,
    /// The directors that have observed the event.
    pub directors: Vec<String>,
}

/// Selects the newest events.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct EventQuery {
    /// The maximum number of events. The default is 100.
    pub limit: Option<u16>,
}

/// The recent events of all directors.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct EventList {
    /// The events, newest first.
    pub events: Vec<Event>,
    /// The reason why a director's events are missing, by the director's name.
    pub missing: BTreeMap<String, String>,
}
