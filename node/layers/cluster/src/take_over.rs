//! A take-over in a pair can discard changes that only the other director had committed. This module merges those
//! changes on the director that took over, and reports the result.

use holdfast_state_store::history::superseded;
pub use holdfast_state_store::life::MergeRequest as Request;

use super::node::{Call, Node};

impl Call for Request {
    type Response = ();
}

/// Answers another director's request.
pub async fn respond(node: &Node, Request::Archive(lost): Request) -> Result<(), String> {
    node.store.archive(lost).await.map_err(|error| error.to_string())
}

/// Returns the warnings from merging a pair's configurations after a take-over. They are shown until the configuration
/// changes again.
pub fn warnings(node: &Node) -> Vec<String> {
    let Some(cluster) = node.cluster() else { return Vec::new() };
    let merging = &cluster.extensions.merging;
    let describe = |(taken, result): (bool, &str)| {
        let items = merging.differences.iter().filter(|(_, is_taken)| **is_taken == taken);
        let items: Vec<&str> = items.map(|(item, _)| item.as_str()).collect();
        (!items.is_empty() && merging.revision == cluster.revision).then(|| {
            format!(
                "after a take-over, these changes of the returning director {result}: {}",
                items.join(", ")
            )
        })
    };
    let waiting = node.store.superseded().len();
    let waiting = (waiting > 0).then(|| match cluster.is_bare_pair() {
true => format!("{waiting} changes from before a take-over are not in force until the leader has merged them"),
false => format!("{waiting} changes from before a take-over were not merged, because the cluster is no longer a pair: \
             repeat those in superseded.json in the data directory, delete that file and restart"),
});
    let results = [(true, "replaced the leader's state"), (false, "conflicted and were discarded")];
    results
        .into_iter()
        .filter_map(describe)
        .chain(waiting)
        .chain(superseded_revisions(node))
        .collect()
}

fn superseded_revisions(node: &Node) -> Option<String> {
    let (first, last) = superseded::last_archived(&node.store.history())?.into_inner();
    let revisions = match first == last {
        true => format!("revision {last} is"),
        false => format!("revisions {first} to {last} are"),
    };
    Some(format!(
        "both directors were changed while they were apart, and the leader's configuration was kept: {revisions} not in force; \
         see `holdfast config history`, and `holdfast config rollback {last}` to prefer the other configuration"
    ))
}
