//! Stores the results of discovery sources, and derives the groups' discovered backends from them. A source is a DNS
//! name, an etcd prefix or a file that lists backends. The leader has already validated the results.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use holdfast_schema::cluster::{Backend, Group};
use holdfast_schema::cluster::{
    BackendId, ClusterState, Refusal, RefusalCode, SourceUpdate, source_of,
};
use holdfast_schema::config::{BackendSpec, ClusterSpec, GroupSpec, limits};

use super::{CommandResult, refuse};

/// Replaces the results of some sources, if neither the configuration nor any result has changed since the leader
/// computed them.
pub(super) fn discover(
    cluster: &mut ClusterState,
    (revision, version): (u64, u64),
    updates: &[SourceUpdate],
) -> CommandResult {
    if (revision, version) != (cluster.revision, cluster.discovery.version) {
        let message = "the configuration or the discovered backends have changed";
        return refuse(
            RefusalCode::RevisionConflict,
            message,
            "the leader computes the change again",
        );
    }
    for SourceUpdate { group, source, .. } in updates {
        if !cluster.groups.get(group).is_some_and(|group| has_source(&group.spec, source)) {
            return refuse(
                RefusalCode::NotFound,
                format!("there is no discovery source {group}/{source}"),
                "",
            );
        }
    }
    for SourceUpdate { group, source, state } in updates {
        cluster
            .discovery
            .groups
            .entry(group.clone())
            .or_default()
            .insert(source.clone(), state.clone());
    }
    let changed: BTreeSet<&String> = updates.iter().map(|update| &update.group).collect();
    for name in changed {
        let specs = backends(cluster, &cluster.groups[name].spec);
        let Some(Group { backends, .. }) = cluster.groups.get_mut(name) else { continue };
        let old = std::mem::take(backends);
        for spec in specs {
            let id = old.get(&spec.name).map_or_else(
                || {
                    cluster.next.backend += 1;
                    BackendId(cluster.next.backend - 1)
                },
                |backend| backend.id,
            );
            backends.insert(spec.name.clone(), Backend { id, spec: spec.into() });
        }
        backends.extend(old.into_iter().filter(|(name, _)| source_of(name).is_none()));
    }
    cluster.discovery.version += 1;
    Ok(None)
}

fn has_source(group: &GroupSpec, source: &str) -> bool {
    group.discovery.iter().any(|candidate| candidate.name == source)
}

/// The discovered backends that a group has with this configuration.
pub(super) fn backends(cluster: &ClusterState, group: &GroupSpec) -> Vec<BackendSpec> {
    let mut specs = Vec::new();
    for source in &group.discovery {
        let Some(state) = cluster.discovery.source(&group.name, &source.name) else { continue };
        specs.extend(state.backends.iter().map(|(address, found)| found.to_spec(source, *address)));
    }
    specs
}

/// Discards the results of the sources that are no longer configured.
pub(super) fn discard_removed_sources(cluster: &mut ClusterState) {
    cluster.discovery.groups.retain(|name, sources| {
        let group = cluster.groups.get(name);
        sources.retain(|source, _| group.is_some_and(|group| has_source(&group.spec, source)));
        !sources.is_empty()
    });
}

/// Checks that a new configuration leaves room for the discovered backends that it keeps.
pub(super) fn check_room(cluster: &ClusterState, spec: &ClusterSpec) -> Result<(), Refusal> {
    let declared: usize = spec.groups.iter().map(|group| group.backends.len()).sum();
    let discovered: usize = spec.groups.iter().map(|group| backends(cluster, group).len()).sum();
    let max = limits::BACKENDS;
    if declared + discovered <= max {
        return Ok(());
    }
    refuse(
        RefusalCode::Invalid,
        format!(
            "there would be {declared} declared and {discovered} discovered backends; the limit is {max}"
        ),
        "nothing was changed; remove backends or a discovery source",
    )
}

/// Returns a copy of the state with uncommitted discovery results applied.
///
/// Each new backend gets a temporary ID that is derived from its name and is higher than all allocated IDs. Directors
/// never treat an unallocated ID as removed, so the backend's sessions survive when a later commit gives it a permanent
/// ID. The copy keeps the discovery version of the committed state.
pub fn provisional(cluster: &ClusterState, updates: &[SourceUpdate]) -> Option<ClusterState> {
    let mut new = cluster.clone();
    discover(&mut new, (cluster.revision, cluster.discovery.version), updates).ok()?;
    let allocated = cluster.next.backend..new.next.backend;
    let mut used: BTreeSet<BackendId> =
        new.groups.values().flat_map(|group| group.backends.values()).map(|b| b.id).collect();
    for (group, Group { backends, .. }) in &mut new.groups {
        for (name, backend) in backends.iter_mut().filter(|(_, b)| allocated.contains(&b.id.0)) {
            let hash =
                BuildHasherDefault::<DefaultHasher>::default().hash_one((group, name)) as u32;
            let mut ids = (0..).map(|n| BackendId(1 << 31 | hash.wrapping_add(n) & u32::MAX >> 2));
            backend.id = ids.find(|id| used.insert(*id))?;
        }
    }
    (new.next.backend, new.discovery.version) = (cluster.next.backend, cluster.discovery.version);
    Some(new)
}
