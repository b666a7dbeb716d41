//! Serves the liveness and readiness probes of container engines.

use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_common::server::{Page, StatusCode};
use holdfast_node_cluster::Node;
use holdfast_node_routing::announce::others;
use holdfast_schema::cluster::MemberState;

/// The reason why a rolling upgrade must not go on to the next director. A drained director is no such reason.
///
/// Once the director has been ready, only a fault of its own counts. Kubernetes replaces all unready pods at once, so a fault
/// that all directors share would make an upgrade restart them together.
fn unready(node: &Node, was_ready: &AtomicBool) -> Option<String> {
    let cluster = node.cluster().zip(node.me());
    let Some((cluster, me)) = cluster.filter(|(cluster, me)| cluster.members.contains_key(me))
    else {
        return Some("not a running member of a cluster; see the log".to_owned());
    };
    let is_drained = cluster.members[&me].state == MemberState::Drained;
    let reason = node.summaries.own.load().unavailable_reason().filter(|_| !is_drained);
    let reason = reason.or_else(|| node.store.caught_up().err());
    let is_alone = || others::check_any_serves(&others::all_except(node, &cluster, me)).is_err();
    let was_ready = was_ready.fetch_or(reason.is_none(), Ordering::Relaxed);
    reason.filter(|_| !(was_ready && (!node.has_leader() || is_alone())))
}

/// The page at a path, if that is a probe's.
pub fn page(node: &Node, was_ready: &AtomicBool, path: &str) -> Option<Page> {
    let reason = match path {
        "/livez" => None,
        "/readyz" => unready(node, was_ready),
        _ => return None,
    };
    Some(match reason {
        None => Page::Text(StatusCode::OK, "ok\n".to_owned()),
        Some(reason) => Page::Text(StatusCode::SERVICE_UNAVAILABLE, reason + "\n"),
    })
}
