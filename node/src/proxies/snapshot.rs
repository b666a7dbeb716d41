//! Prepares what the connections send to the proxies, once for all of them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::UsedKey;
use holdfast_schema::proxy::{DirectorMessage, MAX_DIRECTOR_MESSAGE_BYTES};
use tokio::sync::watch;

use super::config;
use crate::admin::key_support;
use crate::health::aggregate::HealthVersion;
use crate::node::Node;

/// The polling interval. There is no notification when a leader is lost or elected.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before a rebuild, which lets one rebuild cover several changes.
const REBUILD_DELAY: Duration = Duration::from_millis(5);

/// The cluster's state and the configuration that was derived from it.
pub struct Snapshot {
    /// The cluster's state.
    pub cluster: Arc<ClusterState>,
    /// The encoded [`DirectorMessage::Config`], if this director is able to send it.
    pub config: Option<Bytes>,
    /// The newest key in the configuration.
    pub newest_key: Option<UsedKey>,
}

/// Encodes a message as a line.
pub fn line(message: &DirectorMessage) -> std::io::Result<Bytes> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(line.into())
}

/// Publishes a new snapshot whenever its inputs change. Without proxies, only a change of the state wakes this task.
pub async fn publish(node: &Arc<Node>, to: &watch::Sender<Option<Arc<Snapshot>>>) {
    let (mut cluster_changed, mut health_changed) = (node.store.cluster(), node.health.subscribe());
    let mut keys_changed = node.store.keyring().subscribe();
    let mut built: Option<(Arc<ClusterState>, Option<Arc<HealthVersion>>)> = None;
    loop {
        let cluster = node.cluster();
        let has_proxies = cluster.as_ref().is_some_and(|c| !c.proxies.enrolled.is_empty());
        if let Some(cluster) = cluster {
            let health = has_proxies.then(|| known_health(node, &cluster)).flatten();
            if !built.as_ref().is_some_and(|(c, h)| Arc::ptr_eq(c, &cluster) && *h == health) {
                built = Some((cluster.clone(), health.clone()));
                node.proxies.retain(&cluster);
                let node = node.clone();
                match tokio::task::spawn_blocking(move || build(&node, cluster, health)).await {
                    Ok(snapshot) => drop(to.send_replace(Some(Arc::new(snapshot)))),
                    Err(_) => return,
                }
            }
        }
        tokio::select! {
            Ok(()) = cluster_changed.changed() => {}
            Ok(()) = keys_changed.changed() => built = None,
            Ok(()) = health_changed.changed(), if has_proxies => {}
            () = tokio::time::sleep(REFRESH_INTERVAL), if has_proxies => {}
            else => return,
        }
        tokio::time::sleep(REBUILD_DELAY).await;
    }
}

/// The backends' health, or `None` if this director has only just started. A configuration that is based on
/// some of the results would then replace a correct one.
fn known_health(node: &Node, cluster: &ClusterState) -> Option<Arc<HealthVersion>> {
    let health = node.health.view(!node.store.has_quorum());
    let groups = config::group_names(&cluster.spec).into_iter();
    let mut backends =
        groups.filter_map(|g| cluster.groups.get(g)).flat_map(|g| g.backends.values());
    (health.version > 0 || backends.all(|b| health.healthy.contains_key(&b.id))).then_some(health)
}

fn build(node: &Node, cluster: Arc<ClusterState>, health: Option<Arc<HealthVersion>>) -> Snapshot {
    let config = health.map(|health| encode_config(node, &cluster, &health)).transpose();
    *node.proxies.config_problem.lock() = (config.as_ref().err())
        .map(|cause| format!("this director cannot send proxies their configuration: {cause}"));
    let newest_key = config::unsupported_key(&cluster.spec, 1);
    Snapshot { cluster, config: config.ok().flatten(), newest_key }
}

fn encode_config(
    node: &Node,
    cluster: &ClusterState,
    health: &HealthVersion,
) -> Result<Bytes, String> {
    if let Some(problem) = key_support::own_problem(&cluster.spec) {
        return Err(problem);
    }
    let mut config = config::derive(cluster, health);
    crate::site_certificates::fill(node, cluster, &mut config)?;
    let message = DirectorMessage::Config { position: cluster.position(), config: config.into() };
    let line = line(&message).map_err(|error| error.to_string())?;
    match line.len() {
        0..=MAX_DIRECTOR_MESSAGE_BYTES => Ok(line),
        bytes => {
            Err(format!("it has {bytes} bytes, and the limit is {MAX_DIRECTOR_MESSAGE_BYTES}"))
        }
    }
}
