//! Rebuilds the forwarding tables whenever the configuration, the backends' health or the next hops change.

pub mod drains;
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

use holdfast_config::NodeSpec;
use holdfast_director::tables::{ForwardingTables, Leases, NextHops, TableInputs};
use holdfast_node_backends::health::aggregate::{HealthReport, HealthVersion};
use holdfast_node_backends::health::service::Health;
use holdfast_node_backends::single_active::SingleActive;
use holdfast_node_cluster::Node;
use holdfast_node_os::clock::mono_ms;
use holdfast_node_os::netlink::hops::Hops;
use holdfast_node_os::netlink::network::Network;
use holdfast_node_traffic::forward::ForwarderCell;
use holdfast_node_traffic::lan::Lan;
use holdfast_schema::cluster::{ClusterState, DirectorId, PROXY_GROUP};

/// The delay before a rebuild. Changes often come in quick succession, and the delay lets one rebuild cover several.
const REBUILD_DELAY: Duration = Duration::from_millis(2);

/// How soon the tables' inputs are checked again if there is no leader, or if installing the tables has failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// After this many milliseconds without a leader, the results of this director's own health checks are used. They are
/// used at once if no election is possible.
const LEADERLESS_MS: u64 = 2_500;

/// The inputs from which the tables were built.
#[derive(Clone)]
struct Inputs {
    network: Arc<Network>,
    health: Arc<HealthVersion>,
    /// The leases for active backends, as `(version, leases)`.
    leases: (u64, Leases),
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
        (health, &Leases::new()),
        hops.index(&cluster.next_hops(), None),
        previous,
    )
}

/// Builds the tables. With many listeners the build takes milliseconds, so it must not run on an async task.
fn build_with(
    cluster: &ClusterState,
    (me, max_bindings): (DirectorId, u32),
    (health, leases): (&HealthVersion, &Leases),
    hops: NextHops,
    previous: Option<&ForwardingTables>,
) -> ForwardingTables {
    // Collect the healthy backends into a sorted array. Building the tables looks up each backend several times, and a
    // binary search is faster than a tree lookup.
    let passed: Vec<_> = health.healthy.iter().filter(|(_, ok)| **ok).map(|(id, _)| *id).collect();
    let healthy = |id| passed.binary_search(&id).is_ok();
    let inputs = TableInputs {
        own_id: me,
        health: &healthy,
        transitions: &health.transitions,
        leases,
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

/// Removes the result of each unhealthy proxy that passes this director's own check. Such a proxy gets no new sessions,
/// but its clients are not reset. The result may come from a leader that had lost its network.
fn without_disputed_proxies(
    cluster: &ClusterState,
    mut health: Arc<HealthVersion>,
    own: &HealthReport,
) -> Arc<HealthVersion> {
    for proxy in cluster.groups.get(PROXY_GROUP).iter().flat_map(|group| group.backends.values()) {
        if (health.healthy.get(&proxy.id), own.healthy.get(&proxy.id))
            == (Some(&false), Some(&true))
        {
            Arc::make_mut(&mut health).healthy.remove(&proxy.id);
        }
    }
    health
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
pub async fn run(
    node: Arc<Node>,
    forwarder: ForwarderCell,
    health: Arc<Health>,
    single_active: Arc<SingleActive>,
    lan: Option<Arc<Lan>>,
) {
    let (mut changes, demand) = (node.changes(), node.network.borrow().demand.clone());
    let mut built: Option<(Arc<ClusterState>, Inputs)> = None;
    let mut leader_lost_ms: Option<u64> = None;
    loop {
        leader_lost_ms = leader_lost_ms.or(Some(mono_ms())).filter(|_| !node.has_leader());
        let mut retry = leader_lost_ms.is_some();
        if let (Some(cluster), Some(me)) = (node.cluster(), node.me()) {
            let leaderless = leader_lost_ms
                .is_some_and(|at_ms| mono_ms() >= at_ms + LEADERLESS_MS || !node.expects_leader());
            let inputs = Inputs {
                network: node.network.borrow().clone(),
                health: without_disputed_proxies(
                    &cluster,
                    health.view_for(leaderless),
                    &health.runner.report(),
                ),
                leases: single_active.leases(),
                conflicting_lips: lan.iter().flat_map(|l| l.view().conflicting_lips()).collect(),
            };
            let same = built.as_ref().is_some_and(|(c, i)| {
                Arc::ptr_eq(c, &cluster)
                    && i.conflicting_lips == inputs.conflicting_lips
                    && i.leases.0 == inputs.leases.0
                    && i.network.links == inputs.network.links
                    && (Arc::ptr_eq(&i.network.hops, &inputs.network.hops)
                        || i.network.hops.routes_like(&inputs.network.hops))
                    && (Arc::ptr_eq(&i.health, &inputs.health) || i.health == inputs.health)
            });
            if !built.as_ref().is_some_and(|(c, _)| Arc::ptr_eq(c, &cluster)) {
                let backends = cluster.groups.values().flat_map(|group| group.backends.values());
                // In LAN mode, probe the gateways like backends, because no BGP session monitors them.
                let gateways = inputs.network.hops.gateways.keys().filter(|_| lan.is_some());
                let backends =
                    backends.flat_map(|b| b.spec.via.into_iter().chain([b.spec.address.ip()]));
                // Resolve the other directors too, because their MAC addresses identify the packets for a local backend.
                let directors = cluster.members.values().filter(|_| node.spec.translates_vips);
                let backends = backends.chain(directors.flat_map(|member| member.addresses()));
                demand.set_backends(backends.chain(gateways.map(|(_, ip)| *ip)).collect());
                demand.set_sources(
                    cluster.vips().into_iter().chain(cluster.lips.keys().copied()).collect(),
                );
            }
            if built.as_ref().is_some_and(|(_, old)| old.network.links != inputs.network.links) {
                forwarder.get().inspect(|forwarder| forwarder.check_interfaces());
            }
            if !same {
                if install(&node, &forwarder, &cluster, me, &inputs).await {
                    single_active.set_installed(inputs.leases.0);
                    built = Some((cluster, inputs));
                    node.notify();
                } else {
                    retry = true;
                }
            }
        }
        changes.wait(retry.then_some(RETRY_INTERVAL)).await;
        tokio::time::sleep(REBUILD_DELAY).await;
    }
}

async fn install(
    node: &Arc<Node>,
    forwarder: &ForwarderCell,
    cluster: &Arc<ClusterState>,
    me: DirectorId,
    inputs: &Inputs,
) -> bool {
    let (node, cluster, inputs) = (node.clone(), cluster.clone(), inputs.clone());
    let forwarder = forwarder.clone();
    let work = tokio::task::spawn_blocking(move || {
        let Some(forwarder) = forwarder.get() else { return false };
        let previous = forwarder.tables();
        let requests = Some(&inputs.network.demand.requests);
        let hops = inputs.network.hops.index(&cluster.next_hops(), requests);
        let usable = without_lips(&cluster, &inputs.conflicting_lips);
        let tables = build_with(
            &usable,
            (me, node.spec.max_persistence_entries),
            (&inputs.health, &inputs.leases.1),
            hops,
            Some(&previous),
        )
        .with_lips(super::standby::addresses(&cluster, &node.spec).into_iter().map(Into::into));
        tracing::debug!(
            revision = tables.revision,
            health = tables.health_version,
            "tables installed"
        );
        forwarder.tables_installed.fetch_add(1, Ordering::Relaxed);
        let revision = tables.revision;
        let installed = forwarder.install(Arc::new(tables));
        forwarder.discovery_version.store(cluster.discovery.version, Ordering::Release);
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
    use holdfast_node_fixture::{id, with_proxies as cluster};

    use super::*;

    fn all_healthy(cluster: &ClusterState) -> HealthVersion {
        let backends = cluster.groups.values().flat_map(|group| group.backends.values());
        HealthVersion { healthy: backends.map(|b| (b.id, true)).collect(), ..Default::default() }
    }

    #[test]
    fn stopping_proxy_is_treated_as_draining() {
        let cluster = cluster();
        let mut health = all_healthy(&cluster);
        health.transitions.stopping.insert(id(&cluster, PROXY_GROUP, "p2"));
        let changed = without_stopping_proxies(&cluster, &health);
        let draining = changed.groups[PROXY_GROUP].backends.values().map(|b| b.spec.draining);
        assert_eq!(draining.collect::<Vec<_>>(), [false, true]);
    }

    #[test]
    fn dead_proxy_is_reset_at_once_unless_reachable() {
        let cluster = cluster();
        let (mut health, proxy) = (all_healthy(&cluster), id(&cluster, PROXY_GROUP, "p2"));
        health.healthy.insert(proxy, false);
        for passes in [false, true] {
            let own = HealthReport { healthy: [(proxy, passes)].into(), ..Default::default() };
            let health = without_disputed_proxies(&cluster, health.clone().into(), &own);
            let tables = build_with(
                &cluster,
                (DirectorId(1), 1),
                (&health, &Leases::new()),
                NextHops::default(),
                None,
            );
            assert!(!tables.backend(proxy).unwrap().eligible());
            assert_eq!(
                tables.resetting_for_ms(cluster.listeners["site"].id, proxy, mono_ms()).is_some(),
                !passes
            );
        }
    }
}
