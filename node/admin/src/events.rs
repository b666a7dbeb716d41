//! Defines the admin API's types for recent events.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Finding;

/// A change of state that directors have observed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Event {
    /// The Unix time of the first observation, in seconds, by the median of the directors' clocks.
    pub time_s: u64,
    /// Whether the event is a failure.
    pub is_failure: bool,
    /// The description, such as `backend web/web-1 is unhealthy`.
    pub text: String,
    /// The cause or the details, if they are known.
    pub reason: Option<String>,
    /// The directors that have observed the event.
    pub directors: Vec<String>,
    /// The user or token whose command caused the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<String>,
    /// The finding that has begun, if the event is a failure, or else has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finding: Option<Finding>,
    /// The account of a failover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<Failover>,
}

/// What became of a lost director's sessions. See docs/how-to/monitoring.md#the-account-of-a-failover.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Failover {
    /// The lost director.
    pub director: String,
    /// The number of sessions that it had.
    pub sessions: u64,
    /// The sessions that other directors forward now. They are not counted if the director has returned.
    pub moved: Option<u64>,
    /// The sessions that other directors hold, and whose clients have sent them nothing yet. They are not counted if
    /// the director has returned.
    pub idle: Option<u64>,
    /// The client connections of failed proxies on the director's machine. They are included in `lost`.
    pub proxied: u64,
    /// The number of connections that are lost.
    pub lost: u64,
    /// The number of further connections that may be lost.
    pub possibly_lost: u64,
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
    /// The latest account of a failover, by the lost director's name. `limit` does not apply to it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failovers: BTreeMap<String, Event>,
    /// The current time, by the same clock as the events' times.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub now_s: Option<u64>,
}
