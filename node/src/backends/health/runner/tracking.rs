//! Finds the backends that follow another backend's check because of the key `track`. This module does no I/O.

use std::collections::BTreeMap;

use holdfast_schema::cluster::{BackendId, ClusterState};
use holdfast_schema::config::HealthCheck;

use super::LocalHealth;

/// The backend at the end of a chain of `track` keys.
#[derive(PartialEq)]
pub(super) struct Tracked {
    pub(super) id: BackendId,
    /// The name in the form `GROUP/BACKEND`.
    name: String,
}

impl Tracked {
    /// Converts this backend's result to that of a backend that tracks it.
    pub(super) fn inherit(&self, own: LocalHealth) -> LocalHealth {
        let reason = own.reason.map(|reason| format!("tracks {}: {reason}", self.name));
        LocalHealth { healthy: own.healthy, reason, warning: None }
    }
}

/// Maps each backend that has `track` to the backend whose check decides.
pub(super) fn resolve(cluster: &ClusterState) -> BTreeMap<BackendId, Tracked> {
    let backends = cluster.groups.values().flat_map(|g| g.backends.values().map(move |b| (g, b)));
    backends
        .filter_map(|(g, b)| Some((b.id, follow(cluster, g.spec.tracked_by(&b.spec)?)?)))
        .collect()
}

fn follow<'c>(cluster: &'c ClusterState, mut name: &'c str) -> Option<Tracked> {
    for _ in 0..HealthCheck::MAX_TRACK_DEPTH {
        let (group, backend) = name.split_once('/')?;
        let group = cluster.groups.get(group)?;
        let backend = group.backends.get(backend)?;
        match group.spec.tracked_by(&backend.spec) {
            Some(next) => name = next,
            None => return Some(Tracked { id: backend.id, name: name.to_owned() }),
        }
    }
    None
}
