//! Decides whether the packets of an existing session may still pass. Three features can *fence* a backend, that is, stop
//! its traffic: a drain deadline, a database's promotion and `single-active`. With `single-active`, a director forwards
//! only to the backend whose lease it holds.
//!
//! Times are milliseconds of `CLOCK_MONOTONIC`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_schema::availability::Transitions;
use holdfast_schema::cluster::{BackendId, ClusterState, Drain, GroupId, ListenerId};
use holdfast_schema::format::Format;

use super::forwarding::ForwardingTables;

/// A director's permission to forward to the active backend of a group. Its end time can change without a rebuild of
/// the tables.
#[derive(Debug)]
pub struct Lease {
    /// The active backend.
    pub backend: BackendId,
    since_ms: u64,
    until_ms: AtomicU64,
}

/// The leases that a director holds.
pub type Leases = BTreeMap<GroupId, Arc<Lease>>;

impl Lease {
    /// A lease for the time from `since_ms` until `until_ms`.
    pub fn new(backend: BackendId, since_ms: u64, until_ms: u64) -> Arc<Lease> {
        Arc::new(Lease { backend, since_ms, until_ms: until_ms.into() })
    }

    /// Extends or shortens the lease.
    pub fn set_end(&self, until_ms: u64) {
        self.until_ms.store(until_ms, Ordering::Release);
    }

    /// Whether the lease has not ended yet.
    pub fn is_valid(&self, now_ms: u64) -> bool {
        now_ms < self.until_ms.load(Ordering::Acquire)
    }
}

/// The reason why a session's packets must not pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fence {
    /// The director holds no lease for the group. The session is kept, because its backend may still be active.
    Suspended,
    /// The session must end.
    Ended { since_ms: u64 },
}

/// A `drain-deadline`, or the immediate deadline of a former writer.
struct Deadline {
    duration_ms: u32,
    /// The drain's countdown, copied from the cluster state.
    stored: Option<Drain>,
    at_ms: u64,
}

pub(super) struct Fences {
    /// The groups with `single-active`, and their leases.
    leases: BTreeMap<GroupId, Option<Arc<Lease>>>,
    deadlines: BTreeMap<BackendId, Deadline>,
}

/// The backends of groups with one writer that may have no sessions. With `single-active`, the lease also excludes all
/// but the active backend.
fn replaced_writers(cluster: &ClusterState, transitions: &Transitions) -> Vec<BackendId> {
    let mut replaced = Vec::new();
    for group in cluster.groups.values().filter(|group| group.spec.has_one_writer()) {
        // A choice that was read from the disk may be outdated.
        if transitions.resuming.contains(&group.id) {
            continue;
        }
        let writer = transitions.active.get(&group.id).filter(|_| !group.spec.single_active);
        for backend in group.backends.values() {
            // Release 0.6.0 spreads sessions over all writers, and an upgrade must not end them.
            let is_exempt = cluster.format < Format::TWELFTH && !backend.spec.draining;
            let is_other = writer.is_some_and(|id| *id != backend.id) && !is_exempt;
            if is_other || transitions.fenced.contains(&backend.id) {
                replaced.push(backend.id);
            }
        }
    }
    replaced
}

impl Fences {
    pub(super) fn new(
        cluster: &ClusterState,
        leases: &Leases,
        transitions: &Transitions,
    ) -> Fences {
        let single = cluster.groups.values().filter(|group| group.spec.single_active);
        let backends = cluster.groups.values().flat_map(|group| group.backends.values());
        let deadlines = backends.filter(|b| b.spec.draining).filter_map(|b| {
            let stored = cluster.extensions.drains.backends.get(&b.id).copied();
            Some((
                b.id,
                Deadline { duration_ms: b.spec.drain_deadline_ms?, stored, at_ms: u64::MAX },
            ))
        });
        let replaced = replaced_writers(cluster, transitions);
        let immediate =
            |id: &BackendId| (*id, Deadline { duration_ms: 0, stored: None, at_ms: u64::MAX });
        Fences {
            leases: single.map(|group| (group.id, leases.get(&group.id).cloned())).collect(),
            deadlines: deadlines.chain(replaced.iter().map(immediate)).collect(),
        }
    }

    /// Converts the drains' remaining times to deadlines. A stored remaining time was measured in the past, so the
    /// computed deadline can be late but never early. If `previous` has an earlier deadline for the same drain, that
    /// deadline is more accurate and is kept.
    pub(super) fn start_deadlines(&mut self, now_ms: u64, previous: Option<&Fences>) {
        for (id, new) in &mut self.deadlines {
            let old = previous.and_then(|previous| previous.deadlines.get(id));
            let running = old.filter(|old| {
                old.duration_ms == new.duration_ms
                    && old.stored.zip(new.stored).is_none_or(|(a, b)| a.serial == b.serial)
            });
            let latest_ms =
                now_ms + u64::from(new.stored.map_or(new.duration_ms, |d| d.remaining_ms));
            new.at_ms = running.map_or(latest_ms, |old| old.at_ms.min(latest_ms));
        }
    }

    /// Whether, since `previous`, any group has become `single-active` or had its lease removed or replaced, or any
    /// backend has got an immediate deadline. The fast lane may then have sessions that must not pass.
    pub(super) fn revokes_since(&self, previous: &Fences) -> bool {
        let was_ended = |id| previous.deadlines.get(id).is_some_and(|old| old.duration_ms == 0);
        self.deadlines.iter().any(|(id, new)| new.duration_ms == 0 && !was_ended(id))
            || self.leases.iter().any(|(group, new)| match previous.leases.get(group) {
                Some(Some(old)) => new.as_ref().is_none_or(|new| !Arc::ptr_eq(old, new)),
                Some(None) => false,
                None => true,
            })
    }
}

impl ForwardingTables {
    /// The stored countdown of each drain, and its deadline on this director's clock.
    pub fn drain_deadlines(&self) -> impl Iterator<Item = (Drain, u64)> + Clone {
        self.fences
            .deadlines
            .values()
            .filter_map(|deadline| Some((deadline.stored?, deadline.at_ms)))
    }

    /// Whether a group with `single-active` has no valid lease, so that its packets are dropped.
    pub fn lacks_lease(&self, now_ms: u64) -> bool {
        self.fences.leases.values().any(|lease| lease.as_ref().is_none_or(|l| !l.is_valid(now_ms)))
    }

    /// Whether any session can be fenced.
    #[inline]
    pub(super) fn has_fences(&self) -> bool {
        !self.fences.leases.is_empty() || !self.fences.deadlines.is_empty()
    }

    /// Whether a group has `single-active`.
    pub(super) fn needs_lease(&self, group: GroupId) -> bool {
        self.fences.leases.contains_key(&group)
    }

    /// The fence for the sessions of a listener and a backend, if there is one.
    pub(crate) fn fence(
        &self,
        listener: ListenerId,
        backend: BackendId,
        now_ms: u64,
    ) -> Option<Fence> {
        if !self.has_fences() {
            return None;
        }
        if let Some(deadline) = self.fences.deadlines.get(&backend).filter(|d| now_ms >= d.at_ms) {
            return Some(Fence::Ended { since_ms: deadline.at_ms });
        }
        // Fall back to the listener's group if the backend is unknown. Another director may have opened the session
        // with a backend that these tables do not have yet.
        let group = self
            .backend(backend)
            .map(|b| b.group)
            .or_else(|| self.listener_by_id(listener)?.group)?;
        match self.fences.leases.get(&group)?.as_ref().filter(|lease| lease.is_valid(now_ms)) {
            Some(lease) if lease.backend == backend => None,
            Some(lease) => Some(Fence::Ended { since_ms: lease.since_ms }),
            None => Some(Fence::Suspended),
        }
    }

    /// The backends that are dead, draining or outranked, or have a deadline.
    pub(crate) fn ending_backends(&self) -> impl Iterator<Item = BackendId> + Clone {
        self.standings.backends().chain(self.fences.deadlines.keys().copied())
    }

    /// The backends for which this director has a lease, including leases that have expired.
    pub(crate) fn leased_backends(&self) -> impl Iterator<Item = BackendId> + Clone {
        self.fences.leases.values().flatten().map(|lease| lease.backend)
    }

    /// Whether these tables may end or move a backend's sessions at any time. For a configured backend, the result
    /// becomes true only if `ending_backends` or `leased_backends` gains an entry.
    pub(crate) fn may_end_sessions(&self, backend: BackendId) -> bool {
        let leases = &self.fences.leases;
        let is_standby =
            |group| matches!(leases.get(&group), Some(Some(lease)) if lease.backend != backend);
        !self.standing(backend).is_ordinary()
            || self.fences.deadlines.contains_key(&backend)
            || !leases.is_empty() && self.backend(backend).is_none_or(|b| is_standby(b.group))
    }

    /// Whether a session of this listener and backend must end.
    pub fn ends_sessions(&self, listener: ListenerId, backend: BackendId, now_ms: u64) -> bool {
        matches!(self.fence(listener, backend, now_ms), Some(Fence::Ended { .. }))
    }
}
