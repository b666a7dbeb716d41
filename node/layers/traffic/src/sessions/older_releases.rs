//! Takes part in planned changes before format 11. Every director then flushes for every change, and the routes change
//! only after all have reported that.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_node_cluster::Node;
use holdfast_node_os::clock::mono_ms;
use holdfast_schema::cluster::ClusterState;
use holdfast_schema::format::Format;

use super::Sessions;
use super::messages::{Request, Response};

const ANSWER_TIMEOUT: Duration = Duration::from_millis(300);
const APPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether every director flushes for every planned change.
pub(super) fn all_flush(cluster: &ClusterState) -> bool {
    cluster.format < Format::ELEVENTH
}

/// For each planned change, the time of the first request about it, or `None` once the flush is complete.
#[derive(Default)]
pub(super) struct Flushes(BTreeMap<u64, Option<u64>>);

impl Flushes {
    fn is_complete(
        &mut self,
        cluster: &ClusterState,
        planned: u64,
        now_ms: u64,
        is_flushing: impl Fn(u64) -> bool,
    ) -> bool {
        let exists = |id: u64| cluster.planned.iter().any(|change| change.id == id);
        self.0.retain(|id, _| exists(*id));
        if !exists(planned) {
            return false;
        }
        let since_ms = self.0.entry(planned).or_insert(Some(now_ms));
        *since_ms = since_ms.filter(|since_ms| is_flushing(*since_ms));
        since_ms.is_none()
    }
}

/// Answers [`Request::Flush`].
pub(super) fn respond(sessions: &Sessions, planned: u64) -> Response {
    let Some(forwarder) = sessions.forwarder.get() else {
        return Response::Flush { flushed: true, unreplicated: 0 };
    };
    let is_flushing = |since_ms| sessions.is_flushing(since_ms);
    let flushed = sessions.node.cluster().is_some_and(|cluster| {
        sessions.flushes.lock().is_complete(&cluster, planned, mono_ms(), is_flushing)
    });
    Response::Flush { flushed, unreplicated: forwarder.sessions().unreplicated() }
}

/// Checks that the other directors have flushed and have applied all sessions, if the cluster's format requires that.
pub async fn check_peers(node: &Node, planned: u64) -> Result<(), String> {
    if node.cluster().is_none_or(|cluster| !all_flush(&cluster)) {
        return Ok(());
    }
    for peer in node.live_others() {
        let response = node.request(peer, &Request::Flush { planned }, ANSWER_TIMEOUT).await;
        if !matches!(response, Ok(Response::Flush { flushed: true, .. })) {
            return Err(format!("director {peer} is silent or has unreplicated sessions"));
        }
    }
    node.store.applied_everywhere(APPLY_TIMEOUT).await.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::{DirectorId, PlannedChange, PlannedKind};

    use super::*;

    #[test]
    fn flush_covers_sessions_from_before_the_first_request() {
        let (mut flushes, mut cluster) = (Flushes::default(), holdfast_node_fixture::cluster());
        assert!(!flushes.is_complete(&cluster, 7, 900, |_| false), "the change is not known yet");
        cluster.planned.push(PlannedChange {
            id: 7,
            director: DirectorId(1),
            kind: PlannedKind::Join,
        });
        assert!(!flushes.is_complete(&cluster, 7, 1_000, |_| true));
        assert!(flushes.is_complete(&cluster, 7, 2_000, |since_ms| since_ms != 1_000));
        assert!(flushes.is_complete(&cluster, 7, 3_000, |_| true), "a flush stays complete");
    }
}
