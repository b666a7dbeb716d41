//! Defines the requests with which the admin API collects reports from the other directors, and shares events.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_admin::{DrainStatus, Event, Machine, Status, Traffic};
use holdfast_node_cluster::Call;
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{BackendId, DirectorId};
use serde::{Deserialize, Serialize};

use crate::features::Api;

/// The time limit for another director to record an event.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// A request to one director.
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

/// A request about events. Release 0.6.0 refuses these.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EventRequest {
    /// Adds an event to the director's log.
    RecordEvent(Box<Event>),
    /// Counts what the director has of a lost director's sessions.
    CountHeld {
        /// The lost director.
        owner: DirectorId,
        /// The backends whose sessions are not counted.
        except: BTreeSet<BackendId>,
    },
}

/// What one director has of a lost director's open sessions.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Held {
    /// The sessions that it has adopted.
    pub adopted: u64,
    /// Whether the other directors may not know of all these adoptions.
    pub has_unconfirmed_adoptions: bool,
    /// The sessions that it holds, and that no director has adopted.
    pub by_bucket: Vec<u64>,
    /// The shards that it does not store.
    pub lacking: Vec<ShardId>,
}

impl Call for EventRequest {
    type Response = Option<Held>;
}

/// Records an event that only this director knows. The running directors get a copy, because this one may stop next.
pub async fn publish(api: &Api, event: Event) {
    let event = Event { directors: vec![api.node.spec.id.clone()], ..event };
    api.events.insert(event.clone());
    let request = EventRequest::RecordEvent(Box::new(event));
    let running = api.node.store.peers().into_iter().filter(|peer| peer.up);
    join_all(running.map(|peer| api.node.request(peer.id, &request, RECORD_TIMEOUT))).await;
}
