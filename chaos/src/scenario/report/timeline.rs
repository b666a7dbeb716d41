//! Defines the report's timeline of a run. All times are milliseconds since the run began.

use serde::{Deserialize, Serialize};

use crate::pauses::Pauses;

/// The timeline of a run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Timeline {
    /// The start time of the first interval of `alive` and `stalls`.
    pub from_ms: u64,
    /// The length of an interval. Long runs use longer intervals.
    pub every_ms: u64,
    /// The number of connections that were alive at the end of each interval, by traffic pattern.
    pub alive: Vec<AliveSeries>,
    /// The stalls of the connections in each interval.
    pub stalls: StallSeries,
    /// The injected faults and planned changes.
    pub faults: Vec<Fault>,
    /// The status history of each director.
    pub directors: Vec<DirectorHistory>,
    /// The host's CPU utilization.
    pub busy: CpuUsage,
    /// The periods during which the host was paused.
    #[serde(default)]
    pub pauses: Pauses,
}

/// The number of connections with one traffic pattern that were alive at the end of each interval.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AliveSeries {
    /// The name of the traffic pattern.
    pub cohort: String,
    /// The number of live connections in each interval.
    pub count: Vec<u32>,
}

/// The stalls of the connections in each interval. A stall that spans several intervals appears in each of them, with
/// the duration that it had reached by then.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StallSeries {
    /// The 99th percentile of the stalls of the live connections, in milliseconds.
    pub p99_ms: Vec<u32>,
    /// The longest stall, in milliseconds.
    pub max_ms: Vec<u32>,
}

/// An injected fault or planned change.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Fault {
    /// The name of the step.
    pub kind: String,
    /// The target of the step.
    pub target: String,
    /// The time at which the step began.
    pub begin_ms: u64,
    /// The time by which the step had taken effect.
    pub done_ms: u64,
    /// The time by which the fault was repaired and the cluster was stable again.
    pub end_ms: u64,
}

/// The history of the status that a director reported during the run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DirectorHistory {
    /// The director's name.
    pub name: String,
    /// The changes of the director's status, oldest first.
    pub changes: Vec<StatusChange>,
    /// The number of changes that were dropped because the per-director limit was reached.
    pub unrecorded: u64,
}

/// A change of a director's status.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StatusChange {
    /// The time at which the change was observed.
    pub at_ms: u64,
    /// The new status, or `None` if the director did not reply.
    #[serde(rename = "said")]
    pub status: Option<DirectorStatus>,
}

/// A director's report of its own state and of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DirectorStatus {
    /// The director's administrative state: `joining`, `active`, `draining`, `drained`.
    pub state: Option<String>,
    /// Whether the director is ready to attract traffic.
    pub ready: bool,
    /// The state of the director's VIP routes in BIRD: `announced`, `worse` (lower preference) or `withdrawn`.
    pub announcement: Option<String>,
    /// The leader of the control group.
    pub leader: Option<String>,
    /// The control group's term.
    pub term: Option<u64>,
    /// The number of session groups that the director leads.
    pub shards_led: u32,
    /// The sum of the session groups' terms: it grows with every election.
    pub shard_terms: u64,
    /// The configuration revision of the director's forwarding tables.
    pub revision: Option<u64>,
    /// The version of the backend health data in the director's forwarding tables.
    pub health_version: Option<u64>,
    /// The hash of the director's forwarding tables.
    pub table_hash: Option<u64>,
    /// The planned changes in progress, such as `drain d1`.
    pub planned: Vec<String>,
    /// Whether the status has any problem or outage.
    #[serde(default)]
    pub has_problem: bool,
    /// The kinds of the outages.
    #[serde(default)]
    pub outages: Vec<String>,
}

/// The host's CPU utilization over time.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CpuUsage {
    /// The start time of the first interval.
    pub from_ms: u64,
    /// The length of an interval.
    pub every_ms: u64,
    /// The utilization of all processors in each interval, in percent.
    pub percent: Vec<u8>,
}
