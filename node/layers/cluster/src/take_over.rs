//! A take-over in a pair can discard changes that only the other director had committed. This module merges those
//! changes on the director that took over, and reports the result.
//!
//! Until the merge, the leader's state applies, including its tokens. The merge waits while a change on the leader
//! awaits confirmation. Nothing is merged if a third member has joined meanwhile, and the returning director's status
//! then warns. A take-over is void if the other director had already admitted a third member.

use holdfast_admin::{Finding, FindingKind};
use holdfast_schema::cluster::ClusterState;
use holdfast_state_store::history::superseded;
pub use holdfast_state_store::life::MergeRequest as Request;

use super::node::{Call, Node};

const SUBJECT: &str = "take-over";

impl Call for Request {
    type Response = ();
}

/// Answers another director's request.
pub async fn respond(node: &Node, Request::Archive(lost): Request) -> Result<(), String> {
    node.store.archive(lost).await.map_err(|error| error.to_string())
}

/// Returns the warnings from merging a pair's configurations after a take-over. They are shown until the configuration
/// changes again.
pub fn warnings(node: &Node, cluster: &ClusterState) -> Vec<Finding> {
    let merging = &cluster.extensions.merging;
    let describe = |(taken, result): (bool, &str)| {
        let items = merging.differences.iter().filter(|(_, is_taken)| **is_taken == taken);
        let items: Vec<&str> = items.map(|(item, _)| item.as_str()).collect();
        (!items.is_empty() && merging.revision == cluster.revision).then(|| {
            FindingKind::Configuration.warning(
                SUBJECT,
                format!(
                    "after a take-over, these changes of the returning director {result}: {}",
                    items.join(", ")
                ),
                "check these items; the next change of the configuration ends this warning",
            )
        })
    };
    let results = [(true, "replaced the leader's state"), (false, "conflicted and were discarded")];
    results.into_iter().filter_map(describe).chain(superseded_revisions(node)).collect()
}

/// Reports the changes that this director has kept from before a take-over.
pub fn unmerged(node: &Node, cluster: &ClusterState) -> Option<Finding> {
    let waiting = Some(node.store.superseded().len()).filter(|count| *count > 0)?;
    let (state, remedy) = if cluster.is_bare_pair() {
        (
            "are not in force until the leader has merged them",
            "connect the two directors".to_owned(),
        )
    } else {
        (
            "were not merged, because the cluster is no longer a pair",
            format!(
                "repeat those in superseded.json in the data directory of {}, delete that file and restart",
                node.spec.id
            ),
        )
    };
    let message = format!("{waiting} changes from before a take-over {state}");
    Some(FindingKind::Configuration.warning(SUBJECT, message, remedy))
}

fn superseded_revisions(node: &Node) -> Option<Finding> {
    let (first, last) = superseded::last_archived(&node.store.history())?.into_inner();
    let revisions = if first == last {
        format!("revision {last} is")
    } else {
        format!("revisions {first} to {last} are")
    };
    Some(FindingKind::Configuration.warning(
        SUBJECT,
        format!(
            "both directors were changed while they were apart, and the leader's configuration was kept: {revisions} not in force"
        ),
        format!(
            "see `holdfast config history`, and `holdfast config rollback {last}` to prefer the other configuration"
        ),
    ))
}
