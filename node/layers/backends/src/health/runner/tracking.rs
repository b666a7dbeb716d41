//! Finds the backends that reuse another backend's check result. A backend does so if it sets `track`, or if it belongs
//! to an owner and an identical check already exists. This module does no I/O.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;

use holdfast_schema::cluster::{BackendId, ClusterState, is_owned};
use holdfast_schema::config::HealthCheck;

use super::{BackendState, LocalHealth};
use crate::health::target::Target;

/// A backend whose check result is also used for another backend.
#[derive(PartialEq)]
pub struct Tracked {
    /// The tracked backend.
    pub id: BackendId,
    /// The tracked backend's name, as `GROUP/BACKEND`. `None` if the check is shared automatically rather than through
    /// `track`.
    name: Option<String>,
}

impl Tracked {
    /// Derives a tracking backend's health from `own`, the result of the tracked backend.
    pub(super) fn inherit(&self, own: LocalHealth) -> LocalHealth {
        let Some(name) = &self.name else { return own };
        let reason = own.reason.map(|reason| format!("tracks {name}: {reason}"));
        LocalHealth { healthy: own.healthy, reason, warning: None, role: own.role }
    }
}

/// Maps each backend that has `track` to the backend whose check result it uses.
pub fn resolve(cluster: &ClusterState) -> BTreeMap<BackendId, Tracked> {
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
            None => return Some(Tracked { id: backend.id, name: Some(name.to_owned()) }),
        }
    }
    None
}

/// Deduplicates the health checks of owners' backends. Hundreds of Kubernetes Services may request an identical check
/// on the same node.
#[derive(Default)]
pub(super) struct SharedChecks(HashMap<SocketAddr, Vec<(BackendId, Target)>>);

impl SharedChecks {
    /// Returns an earlier backend with the same check, or else records this backend's check.
    pub(super) fn find(&mut self, id: BackendId, target: &Target) -> Option<Tracked> {
        if !is_owned(&target.group) || !target.services.is_empty() {
            return None;
        }
        let known = self.0.entry(target.address).or_default();
        let is_same = |t: &Target| {
            (t.backend, t.via, &t.health) == (target.backend, target.via, &target.health)
                && t.header == target.header
                && (t.via.is_none() || t.translated == target.translated)
        };
        let found = known
            .iter()
            .find(|(_, other)| is_same(other))
            .map(|(id, _)| Tracked { id: *id, name: None });
        known.extend(found.is_none().then(|| (id, target.clone())));
        found
    }
}

/// Preserves a shared check's results when the check is reassigned to another backend.
pub(super) fn hand_over(
    states: &mut BTreeMap<BackendId, BackendState>,
    old: &BTreeMap<BackendId, Tracked>,
    new: &BTreeMap<BackendId, Tracked>,
) {
    for (id, _) in old.iter().chain(new).filter(|(_, tracked)| tracked.name.is_none()) {
        let [from, to] =
            [old, new].map(|tracking| tracking.get(id).map_or(*id, |tracked| tracked.id));
        if let Some(successor) = states.get(&from).map(BackendState::successor) {
            states.entry(to).or_insert(successor);
        }
    }
}
