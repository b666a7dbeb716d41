//! Implements a temporary precaution after changes to the cluster or its configuration. While it applies, this director
//! queries its peers before creating a session for an unknown UDP flow.

use std::sync::Arc;
use std::time::Duration;

use holdfast_node_cluster::Node;
use holdfast_node_os::clock::mono_ms;
use holdfast_schema::cluster::ClusterState;

use super::forward::ForwarderCell;

/// Measures the time since the configuration last changed. After a change of a scheduler or a weight, a UDP flow that
/// moves to another director would hash to another backend, so that director must query for the flow's session.
#[derive(Default)]
pub struct RevisionAge {
    version: u64,
    since_ms: u64,
}

impl RevisionAge {
    /// Returns the milliseconds since the cluster's current settings were first observed.
    pub fn observe(&mut self, cluster: &ClusterState, now_ms: u64) -> u64 {
        if self.version != cluster.settings_version() {
            *self = RevisionAge { version: cluster.settings_version(), since_ms: now_ms };
        }
        now_ms.saturating_sub(self.since_ms)
    }
}

/// Follows the cluster state and updates the forwarder's precautions. The forwarder must have started.
pub async fn run(node: Arc<Node>, forwarder: ForwarderCell) {
    let Some(forwarder) = forwarder.get() else { return };
    let (mut querying_udp, mut changes) = (false, node.changes());
    let (mut cluster_seen, mut revision) = (None, RevisionAge::default());
    loop {
        let mut next_end_ms = None;
        if let Some(cluster) = node.cluster() {
            let seen = (cluster.membership_epoch, cluster.planned.clone());
            if cluster_seen.as_ref() != Some(&seen) {
                node.record_change();
                cluster_seen = Some(seen);
            }
            let unchanged_ms = node.stable_for_ms().min(revision.observe(&cluster, mono_ms()));
            let query_udp = unchanged_ms < u64::from(node.spec.udp_ask_ms);
            if query_udp != querying_udp {
                forwarder.set_query_udp(query_udp);
                querying_udp = query_udp;
            }
            next_end_ms = query_udp.then(|| u64::from(node.spec.udp_ask_ms) - unchanged_ms);
        }
        changes.wait(next_end_ms.map(Duration::from_millis)).await;
    }
}
