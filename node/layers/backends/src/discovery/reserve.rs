//! Decides how long an unlisted backend stays in reserve.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_schema::cluster::{BackendId, ClusterState, discovered_name};
use holdfast_schema::config::DiscoverySpec;
use holdfast_schema::format::Format;

/// The backends that have been unlisted since before the daemon started.
///
/// Release 0.6.0, which has no default `remove-after`, may have left them there, and they may be all that serves
/// their group. The default therefore spares them until the format switches. `status` names their source as empty.
#[derive(Default)]
pub struct Reserve {
    inherited: Option<BTreeSet<BackendId>>,
}

impl Reserve {
    /// Must be called with every state, also while another director leads.
    pub fn observe(&mut self, cluster: &ClusterState) {
        if cluster.format >= Format::TWELFTH {
            self.inherited = Some(BTreeSet::new());
        } else if self.inherited.as_ref().is_none_or(|inherited| !inherited.is_empty()) {
            let now = unlisted(cluster).into_keys().collect();
            self.inherited = Some(self.inherited.as_ref().map(|old| old & &now).unwrap_or(now));
        }
    }

    /// The unlisted backends that expire, with their `remove-after`.
    pub fn limits(&self, cluster: &ClusterState) -> BTreeMap<BackendId, Duration> {
        let mut limits = BTreeMap::new();
        for (id, source) in unlisted(cluster) {
            let is_inherited = self.inherited.as_ref().is_some_and(|ids| ids.contains(&id));
            if source.remove_after_ms.is_some() || !is_inherited {
                limits.insert(id, Duration::from_millis(source.remove_after_ms().into()));
            }
        }
        limits
    }
}

fn unlisted(cluster: &ClusterState) -> BTreeMap<BackendId, &DiscoverySpec> {
    let mut found = BTreeMap::new();
    for (name, group) in &cluster.groups {
        for source in &group.spec.discovery {
            let Some(state) = cluster.discovery.source(name, &source.name) else { continue };
            for (address, _) in state.backends.iter().filter(|(_, backend)| backend.unlisted) {
                let backend = group.backends.get(&discovered_name(&source.name, *address));
                found.extend(backend.map(|backend| (backend.id, source)));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::super::plan::tests::{Leader, hosts};
    use super::*;

    #[test]
    fn upgrade_spares_a_serving_reserve_until_the_format_switches() {
        let mut leader = Leader::new();
        leader.record.cluster.format = Format::ELEVENTH;
        leader.receive("a", hosts(&[2]));
        leader.receive("b", hosts(&[3]));
        leader.receive("a", hosts(&[]));
        let mut reserve = Reserve::default();
        let mut limits = |leader: &Leader| {
            reserve.observe(&leader.record.cluster);
            Vec::from_iter(reserve.limits(&leader.record.cluster).values().map(Duration::as_secs))
        };
        assert_eq!(limits(&leader), [0; 0]);
        leader.receive("b", hosts(&[]));
        assert_eq!(limits(&leader), [30]);
        leader.record.cluster.format = Format::TWELFTH;
        assert_eq!(limits(&leader), [30, 30]);
    }
}
