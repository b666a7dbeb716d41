//! Records the backends that are losing their sessions or clients, and since when.
//!
//! Times are milliseconds of `CLOCK_MONOTONIC`.

use std::collections::{HashMap, HashSet};

use ahash::RandomState;
use holdfast_schema::cluster::{BackendId, GroupId, ListenerId};
use holdfast_schema::flow::Protocol;

use super::forwarding::{BackendEntry, ForwardingTables, ListenerEntry};

/// The time of an event until [`ForwardingTables::with_dead_since`] has dated it.
const UNDATED: u64 = u64::MAX;

/// The state of a backend, as far as it concerns existing sessions.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Standing {
    /// A backend is *dead* if it is unhealthy while another backend of its group is eligible. If no backend is, the
    /// health check may be wrong.
    dead_since_ms: Option<u64>,
    draining_since_ms: Option<u64>,
    /// A backend has *vanished* if its discovery source no longer lists it. It is then draining too.
    pub(crate) vanished_since_ms: Option<u64>,
    /// Whether another tier serves the UDP flows of this backend's group. A draining backend keeps its flows.
    pub(crate) is_outranked: bool,
    /// Whether the backend's group has a UDP listener.
    has_flows: bool,
}

impl Standing {
    pub(crate) fn is_dead(&self) -> bool {
        self.dead_since_ms.is_some()
    }

    fn loses_flows(&self) -> bool {
        self.has_flows && (self.is_dead() || self.is_outranked)
    }

    pub(super) fn is_ordinary(&self) -> bool {
        !self.is_dead() && !self.is_outranked && self.draining_since_ms.is_none()
    }
}

pub(super) struct Standings {
    /// Ordinary backends have no entry.
    unusual: HashMap<BackendId, Standing, RandomState>,
    /// A hash of the listeners' settings that UDP flows follow.
    flow_settings: u64,
}

impl Standings {
    pub(super) fn new(
        listeners: &[ListenerEntry],
        backends: &HashMap<BackendId, BackendEntry, RandomState>,
    ) -> Standings {
        const HASHER: RandomState = RandomState::with_seeds(1, 2, 3, 4);
        let mut flow_groups = HashSet::new();
        let mut flow_settings = 0;
        for l in listeners.iter().filter(|listener| listener.protocol == Protocol::Udp) {
            flow_groups.extend(l.group);
            let settings = (l.id, l.group, l.mode, l.options.backend_port, l.idle_timeout_ms);
            flow_settings = HASHER.hash_one((flow_settings, settings, l.ports.ranges()));
        }
        let served: HashSet<GroupId> =
            backends.values().filter(|b| b.eligible()).map(|b| b.group).collect();
        let mut unusual = HashMap::default();
        for backend in backends.values() {
            let is_served = || served.contains(&backend.group);
            let is_draining = backend.draining || backend.vanished;
            if backend.keeps_clients() && !is_draining {
                continue;
            }
            let has_flows = flow_groups.contains(&backend.group);
            let standing = Standing {
                dead_since_ms: (!backend.healthy && is_served()).then_some(UNDATED),
                draining_since_ms: is_draining.then_some(UNDATED),
                vanished_since_ms: backend.vanished.then_some(UNDATED),
                is_outranked: has_flows && !backend.in_serving_tier && !is_draining && is_served(),
                has_flows,
            };
            if !standing.is_ordinary() {
                unusual.insert(backend.id, standing);
            }
        }
        Standings { unusual, flow_settings }
    }

    /// Whether a UDP flow that could stay with its backend under `previous` may have to leave now.
    pub(super) fn moves_flows_since(&self, previous: &Standings) -> bool {
        let lost_before = |id| previous.unusual.get(id).is_some_and(Standing::loses_flows);
        self.flow_settings != previous.flow_settings
            || self.unusual.iter().any(|(id, new)| new.loses_flows() && !lost_before(id))
    }

    pub(super) fn dead(&self) -> impl Iterator<Item = BackendId> {
        self.unusual.iter().filter(|(_, standing)| standing.is_dead()).map(|(id, _)| *id)
    }

    pub(super) fn backends(&self) -> impl Iterator<Item = BackendId> + Clone {
        self.unusual.keys().copied()
    }
}

impl ForwardingTables {
    /// Records when each backend became dead, vanished or began to drain, and starts new drain deadlines. The time is
    /// copied from `previous` if it is known there, and is otherwise `now_ms`.
    ///
    /// A backend without a health check result does not count as dead, and no flow leaves a tier of its group.
    #[must_use]
    pub fn with_dead_since(
        mut self,
        now_ms: u64,
        has_health_result: impl Fn(BackendId) -> bool,
        previous: Option<&ForwardingTables>,
    ) -> ForwardingTables {
        self.fences.start_deadlines(now_ms, previous.map(|p| &p.fences));
        let unchecked = self.backends.values().filter(|b| !b.healthy && !has_health_result(b.id));
        let undecided: HashSet<GroupId> = unchecked.map(|backend| backend.group).collect();
        let date = |new: Option<u64>, old: Option<u64>| new.and(old.or(new)).map(|t| t.min(now_ms));
        self.standings.unusual.retain(|id, new| {
            let old = previous.map(|previous| previous.standing(*id)).unwrap_or_default();
            let dead_since_ms = new.dead_since_ms.filter(|_| has_health_result(*id));
            new.dead_since_ms = date(dead_since_ms, old.dead_since_ms);
            new.draining_since_ms = date(new.draining_since_ms, old.draining_since_ms);
            new.vanished_since_ms = date(new.vanished_since_ms, old.vanished_since_ms);
            new.is_outranked &=
                self.backends.get(id).is_some_and(|b| !undecided.contains(&b.group));
            !new.is_ordinary()
        });
        self
    }

    #[inline]
    pub(crate) fn standing(&self, backend: BackendId) -> Standing {
        self.standings.unusual.get(&backend).copied().unwrap_or_default()
    }

    /// Whether the state of any backend can end or move a session.
    #[inline]
    pub(crate) fn has_endings(&self) -> bool {
        !self.standings.unusual.is_empty() || self.has_fences()
    }

    /// Changes with the listeners' settings that UDP flows follow.
    pub(crate) fn flow_settings(&self) -> u64 {
        self.standings.flow_settings
    }

    /// Whether a backend is unhealthy while another backend of its group is eligible.
    #[inline]
    pub fn is_dead(&self, backend: BackendId) -> bool {
        self.standing(backend).is_dead()
    }

    /// The milliseconds since a backend began to drain, or `None` if it is not draining.
    pub(crate) fn draining_for_ms(&self, backend: BackendId, now_ms: u64) -> Option<u64> {
        now_ms.checked_sub(self.standing(backend).draining_since_ms?)
    }

    /// The milliseconds since a backend has been dead for the listener's `reset-dead-after`, or `None` if it has not.
    pub fn resetting_for_ms(
        &self,
        listener: ListenerId,
        backend: BackendId,
        now_ms: u64,
    ) -> Option<u64> {
        let dead_ms = now_ms.checked_sub(self.standing(backend).dead_since_ms?)?;
        dead_ms.checked_sub(self.listener_by_id(listener)?.reset_dead_after_ms?.into())
    }
}
