//! Decides when a change may end a backend's drain.
//!
//! A server that restarts during its drain can still count as healthy, because a backend becomes unhealthy only after
//! `fall` checks. A change that ends a drain therefore waits until new checks confirm the backend's health, or until
//! the backend is unhealthy. An unhealthy backend needs `rise` checks before it serves anyway.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use holdfast_admin::ErrorCode;
use holdfast_schema::cluster::{Backend, BackendId, ClusterState, Edit, name_list, source_of};
use holdfast_schema::config::{ClusterSpec, DiscoverySpec, DrainNames, GroupSpec};

use super::error::ApiError;
use crate::features::Api;

/// The longest wait. It leaves half of a request's deadline for the change itself.
const WAIT_LIMIT: Duration = Duration::from_secs(30);

/// The longest pause between two checks.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// Copies the drains that commands began into an edit that replaces a group or a backend.
pub fn keep_in_edit(cluster: &ClusterState, edit: &mut Edit) -> DrainNames {
    let keep = |new: &mut GroupSpec| match cluster.declared_group(&new.name) {
        Some(old) => old.spec.keep_drains(new, &cluster.extensions.declared_drains),
        None => DrainNames::new(),
    };
    match edit {
        Edit::PutGroup(group) => keep(group),
        Edit::PutBackend { group, backend } => {
            let backends = vec![backend.as_ref().clone()].into();
            let mut excerpt = GroupSpec { backends, ..GroupSpec::new(group.as_str()) };
            let kept = keep(&mut excerpt);
            **backend = excerpt.backends[0].clone();
            kept
        }
        _ => DrainNames::new(),
    }
}

/// The note about the drains that a change did not end.
pub fn note(kept: &DrainNames) -> Option<String> {
    let names = name_list(kept.iter().map(String::as_str));
    (!kept.is_empty()).then(|| format!("the drain of {names} is kept, because a command began it"))
}

/// Whether an edit drains a backend whose drain is declared. It then outlasts its declaration.
pub fn takes_over(cluster: &ClusterState, edit: &Edit) -> bool {
    let Edit::AdjustBackends { group, backends } = edit else { return false };
    let mut drained = backends.iter().filter(|(_, change)| change.draining == Some(true));
    let declared = &cluster.extensions.declared_drains;
    drained.any(|(name, _)| declared.contains(&GroupSpec::drain_name(group, name)))
}

/// The running backends whose drain `new` ends, with their names. `new` may be an excerpt of the configuration.
fn undrained(cluster: &ClusterState, new: &ClusterSpec) -> Vec<(BackendId, String)> {
    let mut found = Vec::new();
    for group in &new.groups {
        let Some(running) = cluster.groups.get(&group.name) else { continue };
        let declared: HashMap<_, _> = group.backends.iter().map(|b| (&b.name, b)).collect();
        let is_undrained = |backend: &&Backend| {
            let address = backend.spec.address;
            let Some(source) = source_of(&backend.spec.name) else {
                let new = declared.get(&backend.spec.name);
                return new.is_some_and(|new| !new.draining && new.address == address);
            };
            let drains = |sources: &[DiscoverySpec]| {
                let source = sources.iter().find(|candidate| candidate.name == source)?;
                Some(source.draining || source.drain_of(address).is_some())
            };
            drains(&running.spec.discovery) == Some(true) && drains(&group.discovery) == Some(false)
        };
        let draining = running.backends.values().filter(|backend| backend.spec.draining);
        for backend in draining.filter(is_undrained) {
            found.push((backend.id, GroupSpec::drain_name(&group.name, &backend.spec.name)));
        }
    }
    found
}

/// Waits until each backend whose drain `new` ends has passed `rise` new checks in a row, or is unhealthy. Returns
/// whether there is such a backend.
pub async fn await_checks(
    api: &Api,
    cluster: &ClusterState,
    new: &ClusterSpec,
) -> Result<bool, ApiError> {
    let backends = undrained(cluster, new);
    try_join_all(backends.iter().map(|(id, name)| await_checks_of(api, *id, name))).await?;
    Ok(!backends.is_empty())
}

async fn await_checks_of(api: &Api, id: BackendId, name: &str) -> Result<(), ApiError> {
    let started = Instant::now();
    let mut passed = 0;
    while api.health.current().healthy.get(&id) == Some(&true) {
        let Some(result) = api.health.runner.check_now(id).await else { break };
        passed = if result.failure.is_some() { 0 } else { passed + 1 };
        if passed >= result.rise {
            break;
        }
        if let Some(failure) = result.failure.filter(|_| started.elapsed() >= WAIT_LIMIT) {
            return Err(ApiError::new(
                ErrorCode::Precondition,
                format!(
                    "backend {name} cannot be undrained, because it fails its check: {failure}"
                ),
                "nothing was changed; try again when the server is ready",
            ));
        }
        let interval = Duration::from_millis(result.interval_ms.into());
        // All `rise` checks must fit into half of the wait.
        let longest = MAX_PAUSE.min(WAIT_LIMIT / 2 / u32::from(result.rise.max(1)));
        tokio::time::sleep(interval.min(longest)).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::with_proxies;

    use super::*;

    /// A cluster in which a command has drained the first backend of the group `web`.
    fn with_drain() -> ClusterState {
        let mut cluster = with_proxies();
        let group = cluster.groups.get_mut("web").unwrap();
        group.spec.backends[0].draining = true;
        group.backends.get_mut(&group.spec.backends[0].name).unwrap().spec.draining = true;
        cluster
    }

    #[test]
    fn replaced_item_keeps_drain_unless_declared() {
        let mut cluster = with_drain();
        let group = with_proxies().groups["web"].spec.clone();
        let backend = Box::new(group.backends[0].clone());
        let name = GroupSpec::drain_name("web", &backend.name);
        let edits =
            [Edit::PutGroup(Box::new(group)), Edit::PutBackend { group: "web".into(), backend }];
        for mut edit in edits.clone() {
            assert_eq!(keep_in_edit(&cluster, &mut edit), [name.clone()].into());
            assert!(keep_in_edit(&cluster, &mut edit).is_empty(), "the edit now has the drain");
        }
        cluster.extensions.declared_drains.insert(name);
        for mut edit in edits {
            assert!(keep_in_edit(&cluster, &mut edit).is_empty());
        }
    }

    #[test]
    fn removed_or_moved_backend_is_not_awaited() {
        let cluster = with_drain();
        let count = |change: fn(&mut GroupSpec)| {
            let mut group = cluster.groups["web"].spec.clone();
            change(&mut group);
            undrained(&cluster, &ClusterSpec { groups: vec![group], ..Default::default() }).len()
        };
        assert_eq!(count(|_| {}), 0);
        assert_eq!(count(|group| group.backends[0].draining = false), 1);
        assert_eq!(count(|group| group.backends.clear()), 0);
        let moved = count(|group| {
            group.backends[0].draining = false;
            group.backends[0].address.set_port(1);
        });
        assert_eq!(moved, 0);
    }
}
