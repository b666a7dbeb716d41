//! Prepares what the connections send to the proxies, once for all of them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_node_backends::health::aggregate::HealthVersion;
use holdfast_node_cluster::format::unsupported_key;
use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::UsedKey;
use holdfast_schema::proxy::{DirectorMessage, MAX_DIRECTOR_MESSAGE_BYTES};
use tokio::sync::watch;

use super::Proxies;
use super::{config, secrets};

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

/// Publishes a new snapshot whenever its inputs change.
pub async fn publish(proxies: &Arc<Proxies>, to: &watch::Sender<Option<Arc<Snapshot>>>) {
    let mut changes = proxies.node.changes();
    let mut keys_changed = proxies.node.store.keyring().subscribe();
    let mut built: Option<(Arc<ClusterState>, Option<Arc<HealthVersion>>)> = None;
    loop {
        let cluster = proxies.node.cluster();
        let has_proxies = cluster.as_ref().is_some_and(|c| !c.proxies.enrolled.is_empty());
        if let Some(cluster) = cluster {
            let health = has_proxies.then(|| known_health(proxies, &cluster)).flatten();
            if !built.as_ref().is_some_and(|(c, h)| Arc::ptr_eq(c, &cluster) && *h == health) {
                built = Some((cluster.clone(), health.clone()));
                proxies.reports.retain(&cluster);
                let proxies = proxies.clone();
                match tokio::task::spawn_blocking(move || build(&proxies, cluster, health)).await {
                    Ok(snapshot) => drop(to.send_replace(Some(Arc::new(snapshot)))),
                    Err(_) => return,
                }
            }
        }
        tokio::select! {
            biased;
            Ok(()) = keys_changed.changed() => built = None,
            () = changes.wait(None) => {}
        }
        tokio::time::sleep(REBUILD_DELAY).await;
    }
}

/// The backends' health, or `None` if this director has only just started. A configuration that is based on
/// some of the results would then replace a correct one.
fn known_health(proxies: &Proxies, cluster: &ClusterState) -> Option<Arc<HealthVersion>> {
    let health = proxies.health.view_for(!proxies.node.has_leader());
    let groups = config::group_names(&cluster.spec).into_iter();
    let mut backends =
        groups.filter_map(|g| cluster.groups.get(g)).flat_map(|g| g.backends.values());
    (health.version > 0 || backends.all(|b| health.healthy.contains_key(&b.id))).then_some(health)
}

fn build(
    proxies: &Proxies,
    cluster: Arc<ClusterState>,
    health: Option<Arc<HealthVersion>>,
) -> Snapshot {
    let config = health.map(|health| encode_config(proxies, &cluster, &health)).transpose();
    *proxies.config_problem.lock() = (config.as_ref().err())
        .map(|cause| format!("this director cannot send proxies their configuration: {cause}"));
    let newest_key = config::unsupported_key(&cluster.spec, 1);
    Snapshot { cluster, config: config.ok().flatten(), newest_key }
}

fn encode_config(
    proxies: &Proxies,
    cluster: &ClusterState,
    health: &HealthVersion,
) -> Result<Bytes, String> {
    if let Some(problem) = unsupported_key(&cluster.spec) {
        return Err(problem);
    }
    let mut config = config::derive(cluster, health);
    secrets::fill(proxies.node.store.keyring(), &cluster.spec, &cluster.certificates, &mut config)?;
    let message = DirectorMessage::Config { position: cluster.position(), config: config.into() };
    let line = line(&message).map_err(|error| error.to_string())?;
    match line.len() {
        0..=MAX_DIRECTOR_MESSAGE_BYTES => Ok(line),
        bytes => {
            Err(format!("it has {bytes} bytes, and the limit is {MAX_DIRECTOR_MESSAGE_BYTES}"))
        }
    }
}
