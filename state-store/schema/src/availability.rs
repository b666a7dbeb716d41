//! Decides which backends of a group receive new sessions, and with which weight.
//!
//! A backend is *available* if it is healthy, not draining and has a weight above 0. A group has two *tiers*: its
//! primary backends and its backup backends. One tier at a time receives the new sessions.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::cluster::{Backend, BackendId, Group, GroupId};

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
}

impl Backend {
    /// Whether the backend is available. `healthy` returns whether a backend is healthy.
    pub fn is_available(&self, healthy: &dyn Fn(BackendId) -> bool) -> bool {
        !self.spec.draining && self.spec.weight > 0 && healthy(self.id)
    }
}

impl Group {
    /// Whether the group has fewer available primary backends than its `min-healthy`.
    pub fn lacks_primaries(&self, healthy: &dyn Fn(BackendId) -> bool) -> bool {
        let needed = usize::from(self.spec.min_healthy.unwrap_or(1));
        let available =
            self.backends.values().filter(|b| !b.spec.backup && b.is_available(healthy));
        available.take(needed).count() < needed
    }

    /// Whether the backup tier receives the new sessions. Without an available backup backend, the remaining primary
    /// backends serve, however few they are.
    pub fn uses_backups(
        &self,
        healthy: &dyn Fn(BackendId) -> bool,
        transitions: &Transitions,
    ) -> bool {
        self.backends.values().any(|b| b.spec.backup && b.is_available(healthy))
            && (transitions.on_backup.contains(&self.id) || self.lacks_primaries(healthy))
    }
}
