//! Removes *departed* backends, which an owner's service no longer lists, once they have no sessions. Only the control
//! group's leader does this.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_schema::cluster::{ControlCommand, ServiceCommand};

use super::service::{PROPOSAL_TIMEOUT, SCAN_INTERVAL};
use super::{Discovery, sessions};

/// Runs indefinitely.
pub async fn run(discovery: Arc<Discovery>) {
    let node = &discovery.node;
    let (mut changes, mut idle_before) = (node.changes(), BTreeSet::new());
    loop {
        let cluster = node.cluster().filter(|_| node.control_term().is_some());
        let found = cluster.map(|cluster| (cluster.discovery.version, cluster.departed_backends()));
        let Some((version, departed)) = found.filter(|(_, departed)| !departed.is_empty()) else {
            idle_before.clear();
            changes.wait(None).await;
            continue;
        };
        // Give all directors time to reach `version` before the scan. `version` is read before the sleep, so they can
        // reach it even if the services keep changing.
        tokio::time::sleep(SCAN_INTERVAL).await;
        let idle = sessions::idle(&discovery, version, departed).await;
        // Remove a backend only if two successive scans found it idle, because a single scan could miss a session that
        // was being opened or moved to another director.
        let twice = &idle & &idle_before;
        idle_before = &idle - &twice;
        if !twice.is_empty() {
            let command = ControlCommand::Service(ServiceCommand::Retire(twice));
            if let Err(error) = node.store.control(command, PROPOSAL_TIMEOUT).await {
                tracing::warn!(%error, "cannot remove departed backends; retrying");
            }
        }
    }
}
