//! Rebuilds the forwarding tables whenever the configuration, the backends' health or the next hops change. A health
//! version is a numbered, cluster-wide record of which backends are healthy.

#[cfg(test)]
mod model;
#[cfg(test)]
mod scheduling_tests;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_director::tables::{ForwardingTables, NeighbourRequests, NextHops, TableInputs};
use holdfast_schema::cluster::{ClusterState, DirectorId, PROXY_GROUP};
use holdfast_schema::config::NodeSpec;

use crate::clock::mono_ms;
use crate::health::aggregate::HealthVersion;
use crate::netlink::hops::Hops;
use crate::node::Node;

/// The delay before a rebuild. Changes often come in quick succession, and the delay lets one rebuild cover several.
const REBUILD_DELAY: Duration = Duration::from_millis(2);

/// Polling interval. Polling is needed because there is no notification when a leader is lost or elected.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// The polling interval from the daemon's start until the first health version arrives. The interval is short because
/// the director announces its VIPs as soon as its own health checks have results, and those results must be in the
/// tables by then.
const STARTING_REFRESH: Duration = Duration::from_millis(10);

/// The maximum time for which `STARTING_REFRESH` is used, in milliseconds. A limit is needed because no health version
/// arrives while the cluster has no leader.
const STARTING_MS: u64 = 30_000;

/// After this many polls without a leader, the results of this director's own health checks are used for the backends
/// that the health version does not cover.
const LEADERLESS_REFRESHES: u32 = 6;

/// The inputs from which the tables were built.
#[derive(Clone, PartialEq)]
struct Inputs {
    hops: Arc<Hops>,
    health: Arc<HealthVersion>,
    /// The LIPs for which another host on the LAN answers.
    conflicting_lips: BTreeSet<IpAddr>,
}

/// Builds the tables that the forwarder starts with. These tables cannot request neighbour resolution, so [`run`]
/// replaces them immediately.
pub fn build(
    cluster: &ClusterState,
    (me, spec): (DirectorId, &NodeSpec),
    health: &HealthVersion,
    hops: &Hops,
    previous: Option<&ForwardingTables>,
) -> ForwardingTables {
    build_with(
        cluster,
        (me, spec.max_persistence_entries),
        health,
        NextHops::from_routes(hops.table.clone(), None),
        previous,
    )
}

/// Builds the tables. With many listeners the build takes milliseconds, so it must not run on an async task.
fn build_with(
    cluster: &ClusterState,
    (me, max_bindings): (DirectorId, u32),
    health: &HealthVersion,
    hops: NextHops,
    previous: Option<&ForwardingTables>,
) -> ForwardingTables {
    let healthy = |id| health.healthy.get(&id).copied().unwrap_or(false);
    let inputs = TableInputs {
        own_id: me,
        health: &healthy,
        transitions: &health.transitions,
        next_hops: Arc::new(hops),
        max_bindings,
    };
    ForwardingTables::build_from(&without_stopping_proxies(cluster, health), inputs, previous)
        .with_health_version(health.version)
        .with_dead_since(mono_ms(), |id| health.healthy.contains_key(&id), previous)
}

/// Marks the proxies that are stopping as draining, so that they receive no new sessions.
fn without_stopping_proxies<'c>(
    cluster: &'c ClusterState,
    health: &HealthVersion,
) -> Cow<'c, ClusterState> {
    let (mut cluster, stopping) = (Cow::Borrowed(cluster), &health.transitions.stopping);
    if !stopping.is_empty()
        && let Some(proxies) = cluster.to_mut().groups.get_mut(PROXY_GROUP)
    {
        for proxy in proxies.backends.values_mut() {
            proxy.spec.draining |= stopping.contains(&proxy.id);
        }
    }
    cluster
}

/// Marks LIPs as quarantined, so that they keep their sessions but get no new ones.
fn without_lips<'c>(cluster: &'c ClusterState, lips: &BTreeSet<IpAddr>) -> Cow<'c, ClusterState> {
    let mut cluster = Cow::Borrowed(cluster);
    for lip in lips {
        if let Some(assignment) = cluster.to_mut().lips.get_mut(lip) {
            assignment.quarantined = true;
        }
    }
    cluster
}

/// Rebuilds the tables whenever something they depend on changes. The forwarder must have started.
pub async fn run(node: Arc<Node>) {
    let mut cluster_changed = node.store.cluster();
    let mut health_changed = node.health.subscribe();
    let mut network = node.network.clone();
    let demand = network.borrow().demand.clone();
    let mut built: Option<(Arc<ClusterState>, Inputs)> = None;
    let mut without_leader = 0u32;
    let started_ms = mono_ms();
    loop {
        without_leader = if node.store.has_quorum() { 0 } else { without_leader.saturating_add(1) };
        if let (Some(cluster), Some(me)) = (node.cluster(), node.me()) {
            let inputs = Inputs {
                hops: Arc::new(network.borrow_and_update().hops.clone()),
                health: node.health.view_for(&node, without_leader >= LEADERLESS_REFRESHES),
                conflicting_lips: node
                    .lan
                    .iter()
                    .flat_map(|l| l.view().conflicting_lips())
                    .collect(),
            };
            let same = built.as_ref().is_some_and(|(c, i)| {
                Arc::ptr_eq(c, &cluster)
                    && i.conflicting_lips == inputs.conflicting_lips
                    && i.hops.table == inputs.hops.table
                    && (Arc::ptr_eq(&i.health, &inputs.health) || i.health == inputs.health)
            });
            if !built.as_ref().is_some_and(|(c, _)| Arc::ptr_eq(c, &cluster)) {
                let backends = cluster.groups.values().flat_map(|group| group.backends.values());
                demand.set_backends(backends.map(|backend| backend.spec.address.ip()).collect());
            }
            if !same && install(&node, &cluster, me, &inputs, demand.requests.clone()).await {
                built = Some((cluster, inputs));
            }
        }
        let starting = node.health.current().version == 0 && mono_ms() < started_ms + STARTING_MS;
        let refresh = if starting { STARTING_REFRESH } else { REFRESH_INTERVAL };
        tokio::select! {
            _ = cluster_changed.changed() => {}
            _ = health_changed.changed() => {}
            _ = network.changed() => {}
            () = tokio::time::sleep(refresh) => {}
        }
        tokio::time::sleep(REBUILD_DELAY).await;
    }
}

async fn install(
    node: &Arc<Node>,
    cluster: &Arc<ClusterState>,
    me: DirectorId,
    inputs: &Inputs,
    requests: Arc<NeighbourRequests>,
) -> bool {
    let (node, cluster, inputs) = (node.clone(), cluster.clone(), inputs.clone());
    let work = tokio::task::spawn_blocking(move || {
        let Some(forwarder) = node.forwarder.get() else { return false };
        let previous = forwarder.tables();
        let hops = NextHops::from_routes(inputs.hops.table.iter().copied(), Some(requests));
        let usable = without_lips(&cluster, &inputs.conflicting_lips);
        let tables = build_with(
            &usable,
            (me, node.spec.max_persistence_entries),
            &inputs.health,
            hops,
            Some(&previous),
        );
        tracing::debug!(
            revision = tables.revision,
            health = tables.health_version,
            "tables installed"
        );
        node.counters.tables_installed.fetch_add(1, Ordering::Relaxed);
        let revision = tables.revision;
        let installed = forwarder.install(Arc::new(tables));
        node.discovery_version.store(cluster.discovery.version, Ordering::Release);
        match installed {
            Ok(()) => {
                if revision != previous.revision {
                    tracing::info!(revision, "forwarding with a new configuration");
                }
                true
            }
            Err(error) => {
                tracing::error!(%error, "cannot install all addresses in the XDP program; retrying");
                false
            }
        }
    });
    work.await.unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxies::fixture::{all_healthy, cluster, id};

    #[test]
    fn stopping_proxy_is_treated_as_draining() {
        let cluster = cluster();
        let mut health = all_healthy(&cluster);
        health.transitions.stopping.insert(id(&cluster, PROXY_GROUP, "p2"));
        let changed = without_stopping_proxies(&cluster, &health);
        let draining = changed.groups[PROXY_GROUP].backends.values().map(|b| b.spec.draining);
        assert_eq!(draining.collect::<Vec<_>>(), [false, true]);
    }
}
