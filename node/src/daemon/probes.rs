//! Serves the liveness and readiness probes of container engines.

use holdfast_common::server::{Page, StatusCode};
use holdfast_node_cluster::Node;
use holdfast_schema::cluster::MemberState;

/// The reason why a rolling upgrade must not go on to the next director. A drained director is no such reason.
fn unready(node: &Node) -> Option<String> {
    let state = node
        .cluster()
        .zip(node.me())
        .and_then(|(cluster, me)| Some(cluster.members.get(&me)?.state));
    let reason = match state {
        None => Some("not a running member of a cluster; see the log".to_owned()),
        Some(MemberState::Drained) => None,
        Some(_) => node.summaries.own.load().unavailable_reason(),
    };
    reason.or_else(|| node.store.caught_up().err())
}

/// The page at a path, if that is a probe's.
pub fn page(node: &Node, path: &str) -> Option<Page> {
    let reason = match path {
        "/livez" => None,
        "/readyz" => unready(node),
        _ => return None,
    };
    Some(match reason {
        None => Page::Text(StatusCode::OK, "ok\n".to_owned()),
        Some(reason) => Page::Text(StatusCode::SERVICE_UNAVAILABLE, reason + "\n"),
    })
}
