//! Decides which backends of a group receive new sessions, and with which weight.
//!
//! A backend is *available* if it is healthy, not draining and has a weight above 0. A *tier* consists of a
//! group's primary or backup backends of one priority. One tier at a time receives the new sessions.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::cluster::{Backend, BackendId, Choices, Group, GroupId};

/// The number of steps in which slow start raises a backend's weight. The last step is the full weight.
pub const RAMP_STEPS: u8 = 10;

/// The changes of availability that take time. The leader of the cluster keeps the timers and publishes this value
/// together with the backends' health, so that all directors change at once.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Transitions {
    /// The groups that stay on their backup tier until their `failback-delay` has passed.
    pub on_backup: BTreeSet<GroupId>,
    /// The step of each backend whose slow start is not complete, from 1 to below [`RAMP_STEPS`].
    pub ramp: BTreeMap<BackendId, u8>,
    /// The proxies that are stopping. They receive no new sessions, but they are not unhealthy, because the clients of an
    /// unhealthy proxy are reset.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub stopping: BTreeSet<BackendId>,
    /// For each group, the backend priority that stays in use until `failback-delay` has passed. Groups at priority 0
    /// are omitted.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub on_priority: BTreeMap<GroupId, u16>,
    /// For each backend discovered through SRV records, the offset to add to its priority.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub srv_ranks: BTreeMap<BackendId, u16>,
    /// The backend that the leader has selected for each group with `single-active` or with one writer.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub active: BTreeMap<GroupId, BackendId>,
    /// The groups whose stored tier or active backend has not passed a health check since the restart. These groups
    /// keep the stored choice for now.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub resuming: BTreeSet<GroupId>,
    /// The former writers. They have no sessions until they are promoted again, or drained.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub fenced: BTreeSet<BackendId>,
}

impl Transitions {
    /// Rebuilds the transitions from the stored choices after a director restarts.
    pub fn resumed(stored: &Choices) -> Transitions {
        let Choices { version: _, active, on_backup, on_priority, srv_ranks, fenced } =
            stored.clone();
        let resuming = active.keys().chain(&on_backup).chain(on_priority.keys()).copied().collect();
        Transitions {
            on_backup,
            on_priority,
            srv_ranks,
            active,
            resuming,
            fenced,
            ..Default::default()
        }
    }

    /// Returns the fields that must survive a restart. The result replaces the stored `Choices` with version `version`.
    pub fn choices(&self, version: u64) -> Choices {
        // List every field, so that adding a field forces a decision here: store it, or ignore it if losing it in a
        // restart is harmless.
        let Transitions {
            on_backup,
            on_priority,
            srv_ranks,
            active,
            ramp: _,
            stopping: _,
            resuming: _,
            fenced,
        } = self;
        Choices {
            version,
            active: active.clone(),
            on_backup: on_backup.clone(),
            on_priority: on_priority.clone(),
            srv_ranks: srv_ranks.clone(),
            fenced: fenced.clone(),
        }
    }

    /// The tier that a group keeps using until its `failback-delay` has passed. If no such tier is recorded, returns
    /// the primary tier of priority 0.
    pub fn held_tier(&self, group: GroupId) -> Tier {
        let priority = self.on_priority.get(&group).copied().unwrap_or(0);
        Tier { backup: self.on_backup.contains(&group), priority }
    }
}

/// Identifies a *tier*: the backends of a group that have the same priority and backup flag. Lower tiers are used
/// first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Tier {
    /// Whether the tier consists of backup backends.
    pub backup: bool,
    /// The backends' priority.
    pub priority: u16,
}

/// The number of available backends in each tier that has any.
#[derive(Clone, Debug, Default)]
pub struct TierSizes(BTreeMap<Tier, u32>);

impl TierSizes {
    /// Counts an available backend.
    pub fn add(&mut self, tier: Tier) {
        *self.0.entry(tier).or_default() += 1;
    }

    /// The tier that receives the new sessions, and its size. A primary tier qualifies if it has `min_healthy`
    /// available backends; a backup tier needs only one. Returns `held` if it qualifies, and otherwise the lowest tier
    /// that qualifies. If no tier qualifies, returns the lowest tier that has an available backend.
    pub fn serving(&self, min_healthy: Option<u16>, held: Tier) -> Option<(Tier, u32)> {
        let mut all = self.0.iter().map(|(tier, size)| (*tier, *size));
        let needed = min_healthy.map_or(1, u32::from);
        let mut enough = all.clone().filter(|(tier, size)| tier.backup || *size >= needed);
        enough.clone().find(|(tier, _)| *tier == held).or(enough.next()).or(all.next())
    }
}

impl Backend {
    /// The backend's tier.
    pub fn tier(&self, transitions: &Transitions) -> Tier {
        let rank = transitions.srv_ranks.get(&self.id).copied().unwrap_or(0);
        Tier { backup: self.spec.backup, priority: self.spec.priority.saturating_add(rank) }
    }

    /// Whether the backend is available. `healthy` returns whether a backend is healthy.
    pub fn is_available(&self, healthy: &dyn Fn(BackendId) -> bool) -> bool {
        !self.spec.draining && self.spec.weight > 0 && healthy(self.id)
    }
}

impl Group {
    /// The declared backends in the order of the cluster file, and then the other backends by name.
    pub fn in_order(&self) -> Vec<&Backend> {
        let positions: BTreeMap<_, _> =
            self.spec.backends.iter().map(|b| &b.name).zip(0..).collect();
        let mut backends: Vec<&Backend> = self.backends.values().collect();
        backends.sort_by_cached_key(|b| positions.get(&b.spec.name).copied().unwrap_or(usize::MAX));
        backends
    }

    /// Counts the available backends.
    pub fn tier_sizes(
        &self,
        healthy: &dyn Fn(BackendId) -> bool,
        transitions: &Transitions,
    ) -> TierSizes {
        let mut sizes = TierSizes::default();
        for backend in self.backends.values().filter(|backend| backend.is_available(healthy)) {
            sizes.add(backend.tier(transitions));
        }
        sizes
    }

    /// The tier that receives the new sessions. If no backend is available, returns the lowest primary tier. Persistent
    /// clients can then stay on that tier's zero-weight backends.
    pub fn serving_tier(
        &self,
        healthy: &dyn Fn(BackendId) -> bool,
        transitions: &Transitions,
    ) -> Tier {
        let sizes = self.tier_sizes(healthy, transitions);
        let serving = sizes.serving(self.spec.min_healthy, transitions.held_tier(self.id));
        let primaries = self.backends.values().map(|b| b.tier(transitions)).filter(|t| !t.backup);
        serving.map(|(tier, _)| tier).or_else(|| primaries.min()).unwrap_or_default()
    }
}
