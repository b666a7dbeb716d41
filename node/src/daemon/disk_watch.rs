//! Restarts the daemon when the disk of its data directory becomes unusable, or usable again.

use std::path::Path;
use std::time::Duration;

use holdfast_node_cluster::{Node, saved};
use holdfast_node_os::disk::Disk;

/// File systems do not report changes of their free space, so the disk is polled.
const INTERVAL: Duration = Duration::from_secs(2);

/// The reason to serve the saved configuration without the store. If there is no such configuration, the store is opened
/// as usual, and reports the disk's error.
pub fn unwritable(data_dir: &Path) -> Option<&'static str> {
    Disk::tested(data_dir).and_then(Disk::problem).filter(|_| saved::read(data_dir).is_some())
}

/// Returns the reason to restart, once there is one.
pub async fn changed(node: &Node) -> String {
    match node.store.offline_cause() {
        Some(cause) => recovered(node, cause).await,
        None => failed(node).await,
    }
}

async fn recovered(node: &Node, cause: String) -> String {
    tracing::error!(
        cause,
        "the store cannot run; serving the saved configuration without the other directors"
    );
    while !Disk::tested(&node.spec.data_dir).is_some_and(Disk::has_recovered) {
        tokio::time::sleep(INTERVAL).await;
    }
    "the disk can be written again; restarting to rejoin the cluster".to_owned()
}

/// Serving writes nothing to the disk, so the first write to fail could be the one that records a peer's failure. This
/// director therefore leaves while another one can take its traffic.
async fn failed(node: &Node) -> String {
    loop {
        tokio::time::sleep(INTERVAL).await;
        if node.live_others().is_empty() {
            continue;
        }
        let dir = node.spec.data_dir.clone();
        if let Ok(Some(problem)) = tokio::task::spawn_blocking(move || unwritable(&dir)).await {
            return format!("data directory {}: {problem}", node.spec.data_dir.display());
        }
    }
}
