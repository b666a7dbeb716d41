//! Tracks which listeners and backends exist and which were removed.
#![forbid(unsafe_code)]

use holdfast_schema::bucket::BucketKey;
use holdfast_schema::cluster::{BackendId, ClusterState, Listener, ListenerId};
use holdfast_schema::config::AccessLog;

/// The IDs of listeners or of backends. IDs are allocated in order and never reused, so an ID that is not in use was
/// either removed or belongs to a configuration that this director has not received yet.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct IdSet {
    /// The IDs in use, sorted.
    used: Vec<u32>,
    /// The next ID to be allocated.
    next: u32,
}

impl IdSet {
    fn new(used: impl Iterator<Item = u32>, next: u32) -> IdSet {
        let mut used: Vec<u32> = used.collect();
        used.sort_unstable();
        IdSet { used, next }
    }

    fn is_removed(&self, id: u32) -> bool {
        id < self.next && self.used.binary_search(&id).is_err()
    }

    fn has_removals_since(&self, before: &IdSet) -> bool {
        // An ID that was allocated and removed between the two configurations may still be used by sessions from other
        // directors.
        let new_ids = before.next..self.next;
        before.used.iter().copied().chain(new_ids).any(|id| self.is_removed(id))
    }
}

/// The listener and backend IDs of one configuration.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ConfiguredIds {
    listeners: IdSet,
    backends: IdSet,
    /// The cluster's hash key, and the listeners with a limit per client, sorted. Each listener comes with the number
    /// of leading bits that identify a client in the 128-bit form of its address.
    client_limits: Option<(BucketKey, Vec<(ListenerId, u8)>)>,
    /// The listeners whose sessions are written to an access log, sorted.
    logged: Vec<ListenerId>,
    /// The dead backends, sorted.
    dead: Vec<BackendId>,
}

impl ConfiguredIds {
    /// Collects the IDs from the cluster's configuration.
    pub fn from_cluster(cluster: &ClusterState) -> ConfiguredIds {
        let listeners = cluster.listeners.values().map(|listener| listener.id.0);
        let backends = cluster.groups.values().flat_map(|group| group.backends.values());
        let mut limited = Vec::new();
        for Listener { id, spec } in cluster.listeners.values() {
            if spec
                .options
                .max_connections_per_client
                .or(spec.options.max_new_connections_per_client)
                .is_some()
            {
                limited.push((
                    *id,
                    spec.client_prefix_length().saturating_add(if spec.vip.is_ipv4() {
                        96
                    } else {
                        0
                    }),
                ));
            }
        }
        limited.sort_unstable();
        let has_log =
            |listener: &&Listener| listener.spec.options.http.access_log != AccessLog::Off;
        let mut logged = Vec::from_iter(cluster.listeners.values().filter(has_log).map(|l| l.id));
        logged.sort_unstable();
        ConfiguredIds {
            logged,
            dead: Vec::new(),
            client_limits: (!limited.is_empty()).then_some((cluster.bucket_key, limited)),
            listeners: IdSet::new(listeners, cluster.next.listener),
            backends: IdSet::new(backends.map(|backend| backend.id.0), cluster.next.backend),
        }
    }

    pub(super) fn with_dead(mut self, dead: impl Iterator<Item = BackendId>) -> ConfiguredIds {
        self.dead.extend(dead);
        self.dead.sort_unstable();
        self
    }

    pub(crate) fn is_dead(&self, backend: BackendId) -> bool {
        self.dead.binary_search(&backend).is_ok()
    }

    /// Whether the listener or the backend was removed, which ends their sessions. A draining backend does not count as
    /// removed, and neither does an ID that this director has not seen yet.
    pub fn is_removed(&self, listener: ListenerId, backend: BackendId) -> bool {
        self.listeners.is_removed(listener.0) || self.backends.is_removed(backend.0)
    }

    /// Whether a backend belongs to a configuration that this director has not received yet.
    pub(crate) fn is_future(&self, backend: BackendId) -> bool {
        backend.0 >= self.backends.next
    }

    /// The cluster's hash key and the listeners with a limit per client, if there is such a listener.
    pub(crate) fn client_limits(&self) -> Option<(&BucketKey, &[(ListenerId, u8)])> {
        self.client_limits.as_ref().map(|(key, listeners)| (key, listeners.as_slice()))
    }

    /// The listeners whose sessions are written to an access log, sorted.
    pub(crate) fn logged(&self) -> &[ListenerId] {
        &self.logged
    }

    /// Whether any listener or backend was removed since `before`.
    pub(crate) fn has_removals_since(&self, before: &ConfiguredIds) -> bool {
        self.listeners.has_removals_since(&before.listeners)
            || self.backends.has_removals_since(&before.backends)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixture;

    fn configured(backends: usize, change: impl Fn(&mut ClusterState)) -> ConfiguredIds {
        let mut cluster = fixture::cluster(&vec![1; backends]);
        change(&mut cluster);
        ConfiguredIds::from_cluster(&cluster)
    }

    fn remove(cluster: &mut ClusterState, backend: &str) {
        cluster.groups.get_mut("web").unwrap().backends.remove(backend).unwrap();
    }

    #[test]
    fn allocated_but_absent_id_counts_as_removed() {
        let all = configured(3, |_| {});
        let reduced = configured(3, |cluster| remove(cluster, "b2"));
        for backend in 1..5 {
            let is_gone = |configured: &ConfiguredIds| {
                configured.is_removed(ListenerId(1), BackendId(backend))
            };
            assert!(!is_gone(&all), "backend ID {backend} is either in use or not allocated yet");
            assert_eq!(is_gone(&reduced), backend == 2);
        }
        assert!(
            !all.is_removed(ListenerId(2), BackendId(1)),
            "an ID that is not allocated yet does not count as removed"
        );
        let no_listeners = configured(3, |cluster| cluster.listeners.clear());
        assert!(no_listeners.is_removed(ListenerId(1), BackendId(1)));
        assert!(!no_listeners.is_removed(ListenerId(2), BackendId(1)));
    }

    #[test]
    fn drain_health_or_weight_change_is_not_a_removal() {
        let before = configured(2, |_| {});
        let after = configured(2, |cluster| {
            for backend in cluster.groups.get_mut("web").unwrap().backends.values_mut() {
                backend.spec.draining = true;
                backend.spec.weight = 0;
            }
        });
        assert_eq!(before, after);
        assert!(!after.has_removals_since(&before));
    }

    #[test]
    fn removal_is_detected_once_even_if_addition_was_missed() {
        let (nothing, all) = (ConfiguredIds::default(), configured(3, |_| {}));
        assert!(!configured(4, |_| {}).has_removals_since(&all), "a backend was added");
        let reduced = configured(3, |cluster| remove(cluster, "b2"));
        assert!(reduced.has_removals_since(&all));
        assert!(!reduced.has_removals_since(&reduced.clone()));
        // A removal is also detected right after startup, and when a backend was both added and removed between two
        // configurations that this director saw.
        let added_and_removed = configured(4, |cluster| remove(cluster, "b4"));
        assert!(reduced.has_removals_since(&nothing));
        assert!(added_and_removed.has_removals_since(&all));
        assert!(added_and_removed.is_removed(ListenerId(1), BackendId(4)));
    }
}
