//! Applies the commands that change the owners' services, and derives their running listeners and groups.
//!
//! A backend that its group no longer lists is shown as `departed@ADDRESS` until it has no sessions. All backends of a
//! deleted service depart, and its new connections are rejected. Its established connections end before the
//! `drain-deadline` if another service takes one of the ports. Only the last generation of a service is kept, so
//! `config history` lists no earlier one.

mod addresses;
pub mod checks;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use holdfast_schema::cluster::{
    Backend, BackendId, ClusterState, DEPARTED, Group, GroupId, Refusal, RefusalCode, Service,
    ServiceChange, ServiceCommand, ServiceName, discovered_name, is_owned, source_of,
};
use holdfast_schema::config::{GroupSpec, ListenerProtocol, NoBackend, OwnerSpec, Value};

use super::{CommandResult, configure, refuse};

/// Returns the version of the services after the command.
pub(super) fn apply(cluster: &mut ClusterState, command: &ServiceCommand) -> CommandResult {
    match command {
        ServiceCommand::Put(name, change) => put(cluster, name, change)?,
        ServiceCommand::Delete(name, expected) => {
            let old = cluster.services.get(name).ok_or_else(|| unknown(name))?.clone();
            require_generation(cluster, name, *expected)?;
            store(cluster, name, Service { deleted: true, ..old });
        }
        ServiceCommand::Retire(ids) => {
            for (_, group) in cluster.groups.iter_mut().filter(|(name, _)| is_owned(name)) {
                group.backends.retain(|name, b| source_of(name).is_none() || !ids.contains(&b.id));
            }
        }
    }
    discard_deleted(cluster, |cluster, name, service| {
        let mut groups = service.spec.groups.iter().map(|group| name.qualify(&group.name));
        groups.all(|group| cluster.groups.get(&group).is_none_or(|g| g.backends.is_empty()))
    });
    cluster.discovery.version += 1;
    Ok(Some(cluster.services.version))
}

/// The refusal of a request for a service that does not exist.
pub fn unknown(name: &ServiceName) -> Refusal {
    let hint = "`holdfast service list` shows the names".to_owned();
    Refusal { code: RefusalCode::NotFound, message: format!("there is no service {name}"), hint }
}

/// Refuses a change if `expected` differs from the service's current generation. An absent service has generation 0.
pub fn require_generation(
    cluster: &ClusterState,
    name: &ServiceName,
    expected: Option<u64>,
) -> Result<(), Refusal> {
    let current = cluster.services.get(name).map_or(0, |service| service.generation);
    let Some(expected) = expected.filter(|expected| *expected != current) else { return Ok(()) };
    let message = format!("service {name} has generation {current}, not {expected}");
    refuse(RefusalCode::RevisionConflict, message, "read it, and repeat your change")
}

fn grant<'c>(cluster: &'c ClusterState, owner: &str) -> Result<&'c OwnerSpec, Refusal> {
    cluster.spec.owner(owner).ok_or_else(|| Refusal {
        code: RefusalCode::Precondition,
        message: format!("the configuration has no owner {owner:?}"),
        hint: "add it with `holdfast owner add`, and as [[owner]] to the cluster file".to_owned(),
    })
}

fn put(
    cluster: &mut ClusterState,
    name: &ServiceName,
    change: &ServiceChange,
) -> Result<(), Refusal> {
    require_generation(cluster, name, change.expected_generation)?;
    let vips = addresses::allocate(cluster, grant(cluster, &name.owner)?, name, change)?;
    let new = Service { generation: 0, spec: change.spec.clone(), vips, deleted: false };
    // A deleted service may still be draining on the same VIP and port. Discard it, so that an application can be
    // reinstalled under another name without waiting.
    discard_deleted(cluster, |_, other, old| {
        let mut shared = new.vips.iter().filter(|vip| old.vips.contains(vip));
        other != name
            && shared.any(|vip| addresses::common_port(&new.spec, &old.spec, *vip).is_some())
    });
    store(cluster, name, new);
    Ok(())
}

/// Stores a service as a new generation, and replaces its running listeners and groups.
fn store(cluster: &mut ClusterState, name: &ServiceName, mut service: Service) {
    let (mut listeners, mut groups) = service.spec.running(name, &service.vips);
    if service.deleted {
        for listener in listeners.iter_mut() {
            listener.options.no_backend = NoBackend::Reject;
        }
        for group in groups.iter_mut() {
            group.backends.clear();
        }
    }
    let deadline_ms =
        cluster.spec.owner(&name.owner).unwrap_or(&OwnerSpec::default()).drain_deadline_ms;
    let over_tcp = listeners.iter().filter(|l| l.protocol != ListenerProtocol::Udp);
    let over_tcp: BTreeSet<&String> = over_tcp.map(|listener| &listener.group).collect();
    let derive = |spec: GroupSpec| {
        // A group without TCP listeners gets no time to drain, because UDP flows do not end by themselves.
        let deadline_ms = if over_tcp.contains(&spec.name) { deadline_ms } else { 0 };
        (spec.name.clone(), derive_group(cluster, spec, deadline_ms))
    };
    let groups: Vec<_> = groups.into_iter().map(derive).collect();
    let listeners: Vec<_> = listeners
        .iter()
        .map(|l| (l.name.clone(), configure::assign_listener_id(cluster, l)))
        .collect();
    discard(cluster, name);
    cluster.listeners.extend(listeners);
    cluster.groups.extend(groups);
    cluster.services.version += 1;
    service.generation = cluster.services.version;
    cluster.services.all.insert(name.clone(), Arc::new(service));
}

/// Builds a service's running group. A backend keeps its ID as long as its address is in the group, even if the backend
/// is renamed, or departs and returns.
fn derive_group(cluster: &mut ClusterState, spec: GroupSpec, deadline_ms: u32) -> Group {
    let (old, next) = (cluster.groups.remove(&spec.name), &mut cluster.next);
    let allocate = |next: &mut u32| std::mem::replace(next, *next + 1);
    let id = old.as_ref().map_or_else(|| GroupId(allocate(&mut next.group)), |old| old.id);
    let old = old.into_iter().flat_map(|old| old.backends.into_iter().map(|(_, b)| b));
    let mut old: BTreeMap<SocketAddr, Backend> = old.map(|b| (b.spec.address, b)).collect();
    let mut backends = BTreeMap::new();
    for new in &spec.backends {
        let kept = old.remove(&new.address).map(|old| old.id);
        let id = kept.unwrap_or_else(|| BackendId(allocate(&mut next.backend)));
        backends.insert(new.name.clone(), Backend { id, spec: new.clone().into() });
    }
    for (address, mut departed) in old {
        departed.spec.name = discovered_name(DEPARTED, address);
        (departed.spec.draining, departed.spec.drain_deadline_ms) = (true, Some(deadline_ms));
        // Set `fall` to 1, so that a single failed check makes the departed backend unhealthy. Otherwise a failing
        // backend could still count as healthy when the service lists it again.
        departed.spec.health = [("fall".to_owned(), Value::Number(1))].into();
        backends.insert(departed.spec.name.clone(), departed);
    }
    Group { id, spec, backends: backends.into() }
}

/// Removes the deleted services for which `selects` returns true.
fn discard_deleted(
    cluster: &mut ClusterState,
    selects: impl Fn(&ClusterState, &ServiceName, &Service) -> bool,
) {
    let found =
        cluster.services.all.iter().filter(|(name, s)| s.deleted && selects(cluster, name, s));
    let found: Vec<ServiceName> = found.map(|(name, _)| name.clone()).collect();
    for name in found.iter() {
        discard(cluster, name);
    }
}

fn discard(cluster: &mut ClusterState, name: &ServiceName) {
    let Some(service) = cluster.services.all.remove(name) else { return };
    for listener in &service.spec.listeners {
        cluster.listeners.remove(&name.qualify(&listener.name));
    }
    for group in &service.spec.groups {
        cluster.groups.remove(&name.qualify(&group.name));
    }
}
