//! Tracks which listeners and backends exist and which were removed.
#![forbid(unsafe_code)]

use holdfast_schema::cluster::{BackendId, ClusterState, ListenerId};

/// The IDs of listeners or of backends. IDs are allocated in order and never reused, so an ID that is not in use was
/// either removed or belongs to a configuration that this director has not received yet.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct Numbers {
    /// The IDs in use, sorted.
    used: Vec<u32>,
    /// The next ID to be allocated.
    next: u32,
}

impl Numbers {
    fn new(used: impl Iterator<Item = u32>, next: u32) -> Numbers {
        let mut used: Vec<u32> = used.collect();
        used.sort_unstable();
        Numbers { used, next }
    }

    fn removed(&self, number: u32) -> bool {
        number < self.next && self.used.binary_search(&number).is_err()
    }

    fn removes_since(&self, before: &Numbers) -> bool {
        // An ID that was allocated and removed between the two configurations may have sessions from other directors.
        let in_between = before.next..self.next;
        before.used.iter().copied().chain(in_between).any(|number| self.removed(number))
    }
}

/// The listener and backend IDs of one configuration.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Configured {
    listeners: Numbers,
    backends: Numbers,
}

impl Configured {
    /// Collects the IDs from the cluster's configuration.
    pub fn of(cluster: &ClusterState) -> Configured {
        let listeners = cluster.listeners.values().map(|listener| listener.id.0);
        let backends = cluster.groups.values().flat_map(|group| group.backends.values());
        Configured {
            listeners: Numbers::new(listeners, cluster.next.listener),
            backends: Numbers::new(backends.map(|backend| backend.id.0), cluster.next.backend),
        }
    }

    /// Whether the listener or the backend was removed, which ends their sessions. A draining backend does not count as
    /// removed, and neither does an ID that this director has not seen yet.
    pub fn removed(&self, listener: ListenerId, backend: BackendId) -> bool {
        self.listeners.removed(listener.0) || self.backends.removed(backend.0)
    }

    /// Whether any listener or backend was removed since `before`.
    pub(crate) fn removes_since(&self, before: &Configured) -> bool {
        self.listeners.removes_since(&before.listeners)
            || self.backends.removes_since(&before.backends)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixture;

    fn configured(backends: usize, change: impl Fn(&mut ClusterState)) -> Configured {
        let mut cluster = fixture::cluster(&vec![1; backends]);
        change(&mut cluster);
        Configured::of(&cluster)
    }

    fn remove(cluster: &mut ClusterState, backend: &str) {
        cluster.groups.get_mut("web").unwrap().backends.remove(backend).unwrap();
    }

    #[test]
    fn allocated_but_absent_id_counts_as_removed() {
        let all = configured(3, |_| {});
        let less = configured(3, |cluster| remove(cluster, "b2"));
        for backend in 1..5 {
            let gone =
                |configured: &Configured| configured.removed(ListenerId(1), BackendId(backend));
            assert!(!gone(&all), "{backend}: in use, or not allocated yet");
            assert_eq!(gone(&less), backend == 2);
        }
        assert!(!all.removed(ListenerId(2), BackendId(1)), "not known yet");
        let unheard = configured(3, |cluster| cluster.listeners.clear());
        assert!(unheard.removed(ListenerId(1), BackendId(1)));
        assert!(!unheard.removed(ListenerId(2), BackendId(1)));
    }

    #[test]
    fn draining_health_and_weight_remove_nothing() {
        let before = configured(2, |_| {});
        let after = configured(2, |cluster| {
            for backend in cluster.groups.get_mut("web").unwrap().backends.values_mut() {
                backend.spec.draining = true;
                backend.spec.weight = 0;
            }
        });
        assert_eq!(before, after);
        assert!(!after.removes_since(&before));
    }

    #[test]
    fn removal_is_detected_once_even_if_addition_was_missed() {
        let (nothing, all) = (Configured::default(), configured(3, |_| {}));
        assert!(!configured(4, |_| {}).removes_since(&all), "a backend was added");
        let less = configured(3, |cluster| remove(cluster, "b2"));
        assert!(less.removes_since(&all));
        assert!(!less.removes_since(&less.clone()));
        // After startup, and when a backend was added and removed between two configurations seen here.
        let came_and_went = configured(4, |cluster| remove(cluster, "b4"));
        assert!(less.removes_since(&nothing));
        assert!(came_and_went.removes_since(&all));
        assert!(came_and_went.removed(ListenerId(1), BackendId(4)));
    }
}
