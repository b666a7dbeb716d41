//! Starts the packet forwarder.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use holdfast_node_api::features::Api;
use holdfast_node_cluster::Shutdown;
use holdfast_node_os::clock::mono_ms;
use holdfast_node_os::fd_store::StoredFd;
use holdfast_node_routing::tables;
use holdfast_node_traffic::forward::{self, Forwarder};
use holdfast_node_traffic::ports::{self, ledger::Ledger};
use holdfast_schema::cluster::{ClusterState, DirectorId};

/// The longest wait for the stored sessions before forwarding starts. The limit keeps a stalled disk from blocking the
/// start.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until this director is a cluster member, then starts the packet forwarder. Returns the `Ledger` that tracks
/// which local ports this director has used.
pub async fn start(api: &Api) -> anyhow::Result<Ledger> {
    let node = &api.node;
    let mut changes = node.changes();
    let (cluster, me, incarnation) = loop {
        let incarnation = node.store.incarnation();
        if let (Some(cluster), Some(me), 1..) = (node.cluster(), node.me(), incarnation) {
            break (cluster, me, incarnation);
        }
        if node.has_begun(Shutdown::Withdrawing) {
            bail!("stopped before joining a cluster");
        }
        changes.wait(None).await;
    };
    let work = api.clone();
    let ledger =
        tokio::task::spawn_blocking(move || open(&work, &cluster, me, incarnation)).await??;
    tracing::info!(
        %me,
        incarnation,
        "the packet forwarder is running"
    );
    node.notify();
    Ok(ledger)
}

fn open(
    api: &Api,
    cluster: &ClusterState,
    me: DirectorId,
    incarnation: u64,
) -> anyhow::Result<Ledger> {
    let node = &api.node;
    let spec = &node.spec;
    let sessions = forward::session_table(spec, me, incarnation);
    sessions.tick(mono_ms());
    sessions.set_cluster(&cluster.bucket_key, &cluster.shards);
    let hops = node.network.borrow().hops.clone();
    let first = tables::build(cluster, (me, spec), &api.health.view(true), &hops, None);
    // The cluster state may still contain the incarnation (start counter) of this director's previous run.
    first.ports().set_incarnation(incarnation);
    sessions.removal().configure(first.configured());
    sessions.shards().set_stored(node.store.shards_stored());
    let previous = api.announcer.fd_store.hand_over_sessions(&sessions, incarnation > 1);
    node.store.attach_sink(sessions.clone());
    // Load the stored sessions before forwarding starts. Packets can arrive even before any route is announced, and a
    // datagram whose session is not loaded yet would open a second session.
    let loaded = node.wait_until(LOAD_TIMEOUT, || !node.store.is_loading_sessions());
    tokio::runtime::Handle::current().block_on(loaded);
    let known =
        previous.map(|previous| sessions.restart().inherited_ports(&previous)).unwrap_or_default();
    let mut ledger = ports::start(node, cluster, me, known);
    ports::step(node, &mut ledger, &sessions, first.ports());
    let heartbeats = match &api.announcer.guard {
        Some(guard) => (1..=usize::from(spec.workers)).map(|n| guard.page().heartbeat(n)).collect(),
        None => Vec::new(),
    };
    let (identity, previous_link) =
        ((me, incarnation), api.announcer.fd_store.take(StoredFd::Program));
    let forwarder = Forwarder::start(
        spec,
        identity,
        sessions.clone(),
        Arc::new(first),
        heartbeats,
        previous_link,
    )
    // Nothing has used the inherited sessions yet, so they did not cause this failure. The next process may
    // therefore inherit them too.
    .inspect_err(|_| sessions.restart().mark_clean_shutdown())
    .with_context(|| {
        let interfaces: Vec<&str> = spec.interfaces().collect();
        format!("starting the packet forwarder on {}", interfaces.join(" and "))
    })?;
    if let Some((guard, link)) = api.announcer.guard.as_ref().zip(forwarder.link()) {
        guard.set_xdp_link(link);
    }
    if api.forwarder.set(forwarder).is_err() {
        bail!("the packet forwarder was started twice");
    }
    Ok(ledger)
}
