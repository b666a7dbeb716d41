//! Implements `holdfast explain` and `holdfast capture` in the daemon. The director that receives an operator's request
//! passes it on to the other directors, and each director answers from its own workers and tables.

pub mod capture;
pub mod explain;
mod listener;
pub mod syns;
pub mod view;

use std::sync::Arc;
use std::time::Duration;

use holdfast_admin::{CaptureBatch, CaptureSpec, CaptureStep, DirectorView, ExplainedFlow};
use holdfast_node_cluster::{Call, Node};
use holdfast_schema::cluster::{BackendId, ClusterState, DirectorId, Member};
use holdfast_state_store::StoreError;
use serde::{Deserialize, Serialize};

use super::forward::ForwarderCell;

/// The maximum time to wait for another director's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A request to one director.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Inspect {
    /// Requests the director's view of a client's connections.
    Explain(ExplainedFlow),
    /// Starts a capture.
    StartCapture {
        /// The capture's ID.
        id: u32,
        /// The packets to capture.
        spec: CaptureSpec,
    },
    /// Requests the next packets of a capture.
    ReadCapture {
        /// The capture's ID.
        id: u32,
        /// Whether the capture continues.
        step: CaptureStep,
    },
}

/// The envelope of an [`Inspect`] request.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// The request.
    Inspect(Inspect),
}

/// The response to a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Response {
    /// The director's view of a client's connections.
    View(Box<DirectorView>),
    /// The capture is running.
    CaptureStarted,
    /// The next packets of a capture.
    Captured(CaptureBatch),
}

impl Call for Request {
    type Response = Response;
}

/// Inspects this director's workers.
pub struct Inspector {
    node: Arc<Node>,
    forwarder: ForwarderCell,
    capture: capture::CurrentCapture,
}

impl Inspector {
    /// Creates an inspector with no packet capture running.
    pub fn new(node: Arc<Node>, forwarder: ForwarderCell) -> Inspector {
        Inspector { node, forwarder, capture: Default::default() }
    }
}

/// Answers a request. This function blocks, and must run on the runtime's blocking threads.
pub fn respond(inspector: &Arc<Inspector>, request: Inspect) -> Result<Response, String> {
    match request {
        Inspect::Explain(flow) => {
            view::of(inspector, &flow).map(|view| Response::View(Box::new(view)))
        }
        Inspect::StartCapture { id, spec } => {
            capture::start(inspector, id, &spec).map(|()| Response::CaptureStarted)
        }
        Inspect::ReadCapture { id, step } => {
            capture::read(inspector, id, step).map(Response::Captured)
        }
    }
}

/// Sends a request to a director, which may be this one. An error is the cause, for the operator.
pub async fn request(
    inspector: &Arc<Inspector>,
    to: &Member,
    request: Inspect,
) -> Result<Response, String> {
    let node = &inspector.node;
    if Some(to.id) == node.me() {
        let inspector = inspector.clone();
        let response = tokio::task::spawn_blocking(move || respond(&inspector, request)).await;
        return response.map_err(|error| error.to_string())?;
    }
    if to.down {
        return Err("it is down".to_owned());
    }
    node.request(to.id, &Request::Inspect(request), RESPONSE_TIMEOUT).await.map_err(|error| {
        match error {
            StoreError::Peer { cause, .. } => cause,
            other => other.to_string(),
        }
    })
}

/// The cause for a response of the wrong kind.
pub const UNEXPECTED_RESPONSE: &str = "its response does not fit the request";

/// The cause for a director whose workers do not run yet.
const NOT_FORWARDING: &str = "it does not forward packets yet";

fn director_name(cluster: &ClusterState, id: DirectorId) -> String {
    cluster.members.get(&id).map_or_else(|| format!("director {id}"), |member| member.name.clone())
}

/// A backend's name as `GROUP/NAME`. This scans all backends.
fn backend_name(cluster: &ClusterState, id: BackendId) -> String {
    let mut all =
        cluster.groups.iter().flat_map(|(group, g)| g.backends.iter().map(move |b| (group, b)));
    match all.find(|(_, (_, backend))| backend.id == id) {
        Some((group, (name, _))) => format!("{group}/{name}"),
        None => format!("removed backend {id}"),
    }
}
