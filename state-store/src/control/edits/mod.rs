//! Applies the commands that change a single listener, group or backend.
//!
//! An edit has the same effect as a command with the whole resulting configuration. The sender specifies no revision,
//! so concurrent edits of different items do not conflict. The leader validates the edit against the current revision
//! and writes that revision into the log entry ([`checks`]). Replicas therefore apply an edit only to the configuration
//! that it was validated against. They do not run the validation rules, which may differ between releases.

pub mod checks;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use holdfast_schema::cluster::{
    BackendAdjustment, ClusterState, Edit, NewEdit, Refusal, RefusalCode, ServiceName,
};
use holdfast_schema::config::{BackendSpec, ClusterSpec, GroupSpec, parse_endpoint};

use super::{configure, discovery, lips, proxies, refuse, revisions};

type Adjustments = BTreeMap<String, BackendAdjustment>;

pub(super) fn apply(cluster: &mut ClusterState, new: &NewEdit) -> Result<(), Refusal> {
    revisions::require_none_pending(cluster)?;
    if new.validated != Some(cluster.revision) {
        let message = "the configuration was changed concurrently";
        return refuse(RefusalCode::RevisionConflict, message, "send the change again");
    }
    change_spec(&mut cluster.spec, &new.edit)?;
    match &new.edit {
        Edit::PutListener(spec) => {
            let listener = configure::assign_listener_id(cluster, spec);
            cluster.listeners.insert(spec.name.clone(), listener);
            proxies::derive_group(cluster);
        }
        Edit::RemoveListener { name } => {
            cluster.listeners.remove(name);
            proxies::derive_group(cluster);
        }
        Edit::PutGroup(spec) => derive_group(cluster, &spec.name),
        Edit::RemoveGroup { name: group }
        | Edit::PutBackend { group, .. }
        | Edit::RemoveBackend { group, .. } => derive_group(cluster, group),
        Edit::AdjustBackends { group, backends } => adjust_derived(cluster, group, backends),
    }
    update_declared_drains(cluster, &new.edit);
    cluster.revision += 1;
    lips::assign(cluster);
    Ok(())
}

/// Forgets the declared drains that an edit has ended, or that its command has taken over.
fn update_declared_drains(cluster: &mut ClusterState, edit: &Edit) {
    let declared = &mut cluster.extensions.declared_drains;
    if declared.is_empty() {
        return;
    }
    *declared = &*declared & &cluster.spec.drains();
    if let Edit::AdjustBackends { group, backends } = edit {
        for (name, _) in backends.iter().filter(|(_, change)| change.draining.is_some()) {
            declared.remove(&GroupSpec::drain_name(group, name));
        }
    }
}

/// Applies an edit to a configuration, without validating the result. A refusal leaves the configuration unchanged.
pub fn change_spec(spec: &mut ClusterSpec, edit: &Edit) -> Result<(), Refusal> {
    match edit {
        Edit::PutListener(new) => put(&mut spec.listeners, new.as_ref(), |l| &l.name),
        Edit::RemoveListener { name } => {
            let at = spec.listeners.iter().position(|l| l.name == *name);
            spec.listeners.remove(at.ok_or_else(|| unknown("listener", name))?);
        }
        Edit::PutGroup(new) => put(&mut spec.groups, new.as_ref(), |g| &g.name),
        Edit::RemoveGroup { name } => {
            let at = spec.groups.iter().position(|g| g.name == *name);
            spec.groups.remove(at.ok_or_else(|| unknown("group", name))?);
        }
        Edit::PutBackend { group, backend } => {
            put(&mut find_group(spec, group)?.backends, backend.as_ref(), |b| &b.name);
        }
        Edit::RemoveBackend { group, name } => {
            let backends = &mut find_group(spec, group)?.backends;
            let at = backends.iter().position(|b| b.name == *name);
            backends.remove(at.ok_or_else(|| unknown_backend(group, name))?);
        }
        Edit::AdjustBackends { group, backends } => {
            let group = find_group(spec, group)?;
            require_backends(group, backends)?;
            adjust(group, backends);
        }
    }
    Ok(())
}

/// The refusal of a request for an item that does not exist.
pub fn unknown(kind: &str, name: &str) -> Refusal {
    if let Some(service) = ServiceName::of(name.split('/').next().unwrap_or(name)) {
        let message = format!(
            "the configuration has no {kind} {name:?}: such names belong to service {service}"
        );
        let hint = "only its owner changes a service; `holdfast service list` shows it".to_owned();
        return Refusal { code: RefusalCode::NotFound, message, hint };
    }
    let message = format!("there is no {kind} \"{}\"", name.escape_debug());
    let hint = format!("`holdfast {kind} list` shows the names");
    Refusal { code: RefusalCode::NotFound, message, hint }
}

/// The refusal of a request for a backend that does not exist.
pub fn unknown_backend(group: &str, name: &str) -> Refusal {
    unknown("backend", &format!("{group}/{name}"))
}

fn put<T: Clone>(list: &mut Vec<T>, new: &T, name: fn(&T) -> &String) {
    match list.iter().position(|old| name(old) == name(new)) {
        Some(at) => list[at] = new.clone(),
        None => list.push(new.clone()),
    }
}

fn find_group<'s>(spec: &'s mut ClusterSpec, name: &str) -> Result<&'s mut GroupSpec, Refusal> {
    spec.groups.iter_mut().find(|g| g.name == name).ok_or_else(|| unknown("group", name))
}

/// For a discovered backend, returns the index of its discovery source and its address.
fn origin(group: &GroupSpec, backend: &str) -> Option<(usize, SocketAddr)> {
    let (source, address) = backend.split_once('@')?;
    let source = group.discovery.iter().position(|candidate| candidate.name == source)?;
    Some((source, parse_endpoint(address).ok()?))
}

fn require_backends(group: &GroupSpec, changes: &Adjustments) -> Result<(), Refusal> {
    let declared = group.backends.iter().map(|backend| &backend.name);
    let mut found: Vec<&String> = declared.filter(|name| changes.contains_key(*name)).collect();
    found.sort_unstable();
    let is_unknown =
        |name: &&String| found.binary_search(name).is_err() && origin(group, name).is_none();
    changes.keys().find(is_unknown).map_or(Ok(()), |name| Err(unknown_backend(&group.name, name)))
}

fn adjust(group: &mut GroupSpec, changes: &Adjustments) {
    for backend in &mut group.backends {
        if let Some(change) = changes.get(&backend.name) {
            adjust_declared(backend, change);
        }
    }
    for (name, change) in changes {
        match (origin(group, name), change.draining) {
            (Some((source, address)), Some(true)) => {
                group.discovery[source].drain(address, change.drain_deadline_ms);
            }
            (Some((source, address)), Some(false)) => group.discovery[source].undrain(address),
            _ => {}
        }
    }
}

fn adjust_declared(backend: &mut BackendSpec, change: &BackendAdjustment) {
    backend.weight = change.weight.unwrap_or(backend.weight);
    if let Some(draining) = change.draining {
        (backend.draining, backend.drain_deadline_ms) = (draining, change.drain_deadline_ms);
    }
}

/// Rebuilds one running group, including its IDs, from the configuration.
fn derive_group(cluster: &mut ClusterState, name: &str) {
    match cluster.spec.groups.iter().find(|group| group.name == name).cloned() {
        Some(spec) => {
            let group = configure::assign_group_ids(cluster, &spec);
            cluster.groups.insert(spec.name, group)
        }
        None => cluster.groups.remove(name),
    };
    discovery::discard_removed_sources(cluster);
}

/// Updates declared backends in place in the running group, because rebuilding a large group would copy all its
/// backends.
fn adjust_derived(cluster: &mut ClusterState, name: &str, changes: &Adjustments) {
    let Some(group) = cluster.groups.get_mut(name) else { return };
    if changes.keys().any(|backend| origin(&group.spec, backend).is_some()) {
        return derive_group(cluster, name);
    }
    if let Some(spec) = cluster.spec.groups.iter().find(|spec| spec.name == name) {
        group.spec.backends = spec.backends.clone();
    }
    for (name, change) in changes {
        if let Some(backend) = group.backends.get_mut(name) {
            adjust_declared(&mut backend.spec, change);
        }
    }
}
