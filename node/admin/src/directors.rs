//! Defines the admin API's responses that contain a report from each director.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

/// The reports of all directors.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "{T}Reports"))]
pub struct DirectorReports<T> {
    /// The reports, by the director's name.
    pub directors: BTreeMap<String, T>,
    /// The reason why a report is missing, by the director's name.
    pub missing: BTreeMap<String, String>,
}

/// The traffic that one director has forwarded since it started.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Traffic {
    /// The director's boot count. The counters restart when it changes.
    pub incarnation: u64,
    /// The time on the director's monotonic clock when it read the counters.
    pub clock_ms: u64,
    /// The number of dropped packets.
    pub dropped: u64,
    /// The counters of all listeners together.
    pub total: TrafficCounters,
    /// The counters by listener. Listeners without traffic are omitted.
    pub listeners: BTreeMap<String, TrafficCounters>,
    /// The counters by backend (`GROUP/NAME`). Backends without traffic are omitted.
    pub backends: BTreeMap<String, TrafficCounters>,
}

/// The counters of a director, a listener or a backend.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TrafficCounters {
    /// The number of open sessions that the director owns now.
    pub sessions: u64,
    /// Sessions opened.
    pub opened: u64,
    /// Connections that were not established.
    pub failed: u64,
    /// Packets forwarded in both directions.
    pub packets: u64,
    /// Bytes forwarded from clients.
    pub bytes_in: u64,
    /// Bytes forwarded from backends.
    pub bytes_out: u64,
}

impl AddAssign for TrafficCounters {
    fn add_assign(&mut self, other: TrafficCounters) {
        self.sessions += other.sessions;
        self.opened += other.opened;
        self.failed += other.failed;
        self.packets += other.packets;
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
    }
}
