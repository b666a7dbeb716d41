//! Defines the requests with which the admin API collects reports from the other directors.

use holdfast_admin::{DrainStatus, Event, Machine, Status, Traffic};
use holdfast_node_cluster::Call;
use serde::{Deserialize, Serialize};

/// A request to one director. All requests but `Drain` were added in format 6.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// Requests the director's status.
    Status,
    /// Requests the director's traffic counters.
    Traffic,
    /// Requests a description of the director's machine.
    Machine,
    /// Queries the progress of the director's drain.
    Drain,
    /// Requests this many of the newest events.
    Events(u16),
}

/// The response to a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Response {
    /// The director's status.
    Status(Box<Status>),
    /// The director's traffic counters.
    Traffic(Box<Traffic>),
    /// The description of the director's machine.
    Machine(Machine),
    /// The progress of the drain.
    Drain(DrainStatus),
    /// The newest events.
    Events(Vec<Event>),
}

impl Call for Request {
    type Response = Response;
}
