//! Replaces the cluster's configuration, and assigns IDs to new listeners, backend groups and backends. The replacement
//! is a compare-and-set operation on the configuration's revision (its version number).

use std::collections::BTreeMap;

use holdfast_schema::cluster::{
    Backend, BackendId, ClusterState, Group, GroupId, Listener, ListenerId, Refusal, RefusalCode,
    is_owned,
};
use holdfast_schema::config::{ClusterSpec, GroupSpec, ListenerSpec};
use holdfast_schema::format::Format;

use super::past;
use super::{CommandResult, discovery, lips, proxies, refuse, validate};

/// Refuses a change that is based on another revision than the current one.
pub fn require_revision(cluster: &ClusterState, expected: u64) -> Result<(), Refusal> {
    if expected != cluster.revision {
        return refuse(
            RefusalCode::RevisionConflict,
            format!(
                "the configuration is at revision {}, the change was made against {expected}",
                cluster.revision
            ),
            "review the new configuration and apply your change again",
        );
    }
    Ok(())
}

/// Applies a new configuration if the current revision is still `expected`.
pub(super) fn configure(
    cluster: &mut ClusterState,
    expected: u64,
    spec: &ClusterSpec,
) -> CommandResult {
    require_revision(cluster, expected)?;
    if past::replicas_validate(cluster.format) {
        validate::check(cluster, spec)?;
    }
    let mut groups: BTreeMap<String, Group> =
        spec.groups.iter().map(|g| (g.name.clone(), assign_group_ids(cluster, g))).collect();
    let listeners: Vec<_> =
        spec.listeners.iter().map(|l| (l.name.clone(), assign_listener_id(cluster, l))).collect();
    if cluster.format >= Format::TWELFTH {
        let declared = &mut cluster.extensions.declared_drains;
        *declared = cluster.spec.declared_drains_after(spec, declared);
    }
    cluster.spec = spec.clone();
    groups.extend(proxies::group(cluster).map(|group| (group.spec.name.clone(), group)));
    cluster.groups.retain(|name, _| is_owned(name));
    cluster.groups.extend(groups);
    discovery::discard_removed_sources(cluster);
    cluster.listeners.retain(|name, _| is_owned(name));
    cluster.listeners.extend(listeners);
    cluster.revision += 1;
    lips::assign(cluster);
    Ok(None)
}

/// A listener keeps its ID as long as its name, VIP and protocol are unchanged and it keeps one of its ports.
pub(super) fn assign_listener_id(cluster: &mut ClusterState, new: &ListenerSpec) -> Listener {
    let existing = cluster.listeners.get(&new.name).filter(|old| old.spec.continues_as(new));
    let id = existing.map(|old| old.id).unwrap_or_else(|| {
        let id = ListenerId(cluster.next.listener);
        cluster.next.listener += 1;
        id
    });
    Listener { id, spec: new.lowered() }
}

/// Assigns IDs to a backend group and its backends. A group keeps its ID as long as its name is unchanged. A backend
/// keeps its ID as long as both its name and its address are unchanged. The group keeps the backends of its
/// remaining discovery sources.
pub(super) fn assign_group_ids(cluster: &mut ClusterState, spec: &GroupSpec) -> Group {
    let old = cluster.groups.get(&spec.name);
    let discovered = discovery::backends(cluster, spec);
    let next = &mut cluster.next;
    let id = old.map(|g| g.id).unwrap_or_else(|| {
        let id = GroupId(next.group);
        next.group += 1;
        id
    });
    let mut backends = BTreeMap::new();
    for new in spec.backends.iter().chain(&discovered) {
        let existing = old
            .and_then(|g| g.backends.get(&new.name))
            .filter(|b| b.spec.address == new.address)
            .map(|b| b.id);
        let id = existing.unwrap_or_else(|| {
            let id = BackendId(next.backend);
            next.backend += 1;
            id
        });
        backends.insert(new.name.clone(), Backend { id, spec: new.clone().into() });
    }
    Group { id, spec: spec.clone(), backends: backends.into() }
}
