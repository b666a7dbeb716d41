//! Defines the report's timeline of a run. All times are milliseconds since the run began.
//!
//! A stall is the time by which a connection's data arrives later than expected. A session group (shard) is one of the
//! Raft groups that store sessions; the control group stores membership and configuration.

use serde::{Deserialize, Serialize};

/// The timeline of a run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Timeline {
    /// When the first interval of `alive` and `stalls` begins.
    pub from_ms: u64,
    /// The length of an interval. Long runs use longer intervals.
    pub every_ms: u64,
    /// Connections alive at the end of each interval, by kind.
    pub alive: Vec<AliveSeries>,
    /// How long connections were overdue in each interval.
    pub stalls: StallSeries,
    /// The injected faults and planned changes.
    pub faults: Vec<Fault>,
    /// The status history of each director.
    pub directors: Vec<DirectorHistory>,
    /// The host's CPU utilization.
    pub busy: CpuUsage,
}

/// Connections of one kind, and how many were alive at the end of each interval.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AliveSeries {
    /// The kind.
    pub cohort: String,
    /// The number of live connections in each interval.
    pub count: Vec<u32>,
}

/// How long connections were overdue within each interval. A stall that spans several intervals appears in each
/// of them with its duration so far.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StallSeries {
    /// The 99th percentile over the connections that were alive (ms).
    pub p99_ms: Vec<u32>,
    /// The longest (ms).
    pub max_ms: Vec<u32>,
}

/// An injected fault or planned change.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Fault {
    /// The step.
    pub kind: String,
    /// The target of the step.
    pub target: String,
    /// When the step began.
    pub begin_ms: u64,
    /// When the step had taken effect.
    pub done_ms: u64,
    /// When everything was restored and settled.
    pub end_ms: u64,
}

/// The history of the status that a director reported during the run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DirectorHistory {
    /// The director's name.
    pub name: String,
    /// Each change, in order.
    pub changes: Vec<StatusChange>,
    /// The number of changes that were dropped because the per-director limit was reached.
    pub unrecorded: u64,
}

/// A change of a director's status.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StatusChange {
    /// When the change was observed.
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
    /// How many of the session groups it leads itself.
    pub shards_led: u32,
    /// The sum of the session groups' terms: it grows with every election.
    pub shard_terms: u64,
    /// The configuration revision of the director's forwarding tables.
    pub revision: Option<u64>,
    /// Health version of these tables.
    pub health_version: Option<u64>,
    /// Hash of these tables.
    pub table_hash: Option<u64>,
    /// The planned changes in progress, such as `drain d1`.
    pub planned: Vec<String>,
}

/// The host's CPU utilization over time.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CpuUsage {
    /// When the first interval begins.
    pub from_ms: u64,
    /// How long an interval is.
    pub every_ms: u64,
    /// The utilization of all processors in each interval (%).
    pub percent: Vec<u8>,
}
