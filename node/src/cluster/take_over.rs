//! Passes the revisions that a take-over has superseded to the director that took over, which adds them to the history.

use std::sync::Arc;
use std::time::Duration;

use holdfast_state_store::history::superseded::{self, Superseded};
use serde::{Deserialize, Serialize};

use super::node::{Call, Node};

/// The time limit for a request, and the pause after a failure.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A request to the leader.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// Adds these revisions to the history.
    Archive(Vec<Superseded>),
}

impl Call for Request {
    type Response = ();
}

/// Answers another director's request.
pub async fn respond(node: &Node, Request::Archive(lost): Request) -> Result<(), String> {
    node.store.archive(lost).await.map_err(|error| error.to_string())
}

/// Runs until the daemon stops.
pub async fn run(node: Arc<Node>) {
    let mut changes = node.changes();
    loop {
        let is_pair = node.cluster().is_some_and(|cluster| cluster.members.len() == 2);
        let lost = if is_pair { node.store.superseded() } else { Vec::new() };
        let leader = node.store.groups().first().and_then(|control| control.leader);
        let Some(leader) = leader.filter(|_| !lost.is_empty()) else {
            changes.wait(None).await;
            continue;
        };
        let revisions: Vec<u64> = lost.iter().map(|lost| lost.info.revision).collect();
        match node.request(leader, &Request::Archive(lost.clone()), TIMEOUT).await {
            Ok(()) => {
                tracing::warn!(
                    ?revisions,
                    "a take-over has superseded these revisions; the history keeps them"
                );
                node.store.forget_superseded(&lost);
            }
            Err(error) => {
                tracing::warn!(?revisions, %error, "cannot add superseded revisions to the history; retrying");
                tokio::time::sleep(TIMEOUT).await;
            }
        }
    }
}

/// The warning about superseded revisions, which lasts until the next change of the configuration.
pub fn warning(node: &Node) -> Option<String> {
    let (first, last) = superseded::last_archived(&node.store.history())?.into_inner();
    let revisions = match first == last {
        true => format!("revision {last} is"),
        false => format!("revisions {first} to {last} are"),
    };
    Some(format!(
        "both directors were changed while they were apart, and the later take-over won: {revisions} not in force; \
         see `holdfast config history`, and `holdfast config rollback {last}` to prefer the other configuration"
    ))
}
