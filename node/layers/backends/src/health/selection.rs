//! Selects the active backend of each group with `single-active`. The leader stores the result in the control group.
//! Any selection is safe, because leases keep two backends from being active at once. This module does no I/O.

use std::collections::BTreeMap;

use holdfast_schema::availability::Transitions;
use holdfast_schema::cluster::{Backend, BackendId, Group};

/// Selects the next active backend. A change ends all connections, so `current` is replaced in only two cases: it is
/// known to be unavailable, or the group has a `failback-delay` and a backend in a better tier is available.
pub fn select(
    group: &Group,
    current: Option<BackendId>,
    healthy: &BTreeMap<BackendId, bool>,
    transitions: &Transitions,
) -> Option<BackendId> {
    // For the first selection, unchecked backends count as candidates. If the best candidate is unchecked, wait for its
    // health check, so that the selection does not change again a moment later.
    let may_be_healthy = |id| healthy.get(&id).copied().unwrap_or(current.is_none_or(|c| c == id));
    let is_usable =
        |backend: &Backend| Some(backend.id) == current && backend.is_available(&may_be_healthy);
    if group.spec.failback_after_ms().is_none() && group.backends.values().any(is_usable) {
        return current;
    }
    let tier = group.serving_tier(&may_be_healthy, transitions);
    let mut candidates = group.in_order();
    candidates.retain(|b| b.tier(transitions) == tier && b.is_available(&may_be_healthy));
    if candidates.iter().any(|backend| Some(backend.id) == current) {
        return current;
    }
    candidates.first().map(|backend| backend.id).filter(|id| healthy.contains_key(id)).or(current)
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::GroupId;
    use holdfast_schema::config::{BackendSpec, GroupSpec};

    use super::*;

    #[test]
    fn active_backend_changes_only_when_necessary() {
        let backend = |id: u32| {
            let spec = BackendSpec { priority: (id == 3).into(), ..Default::default() };
            (id.to_string(), Backend { id: BackendId(id), spec: spec.into() })
        };
        let mut group = Group {
            id: GroupId(1),
            spec: GroupSpec::new("g"),
            backends: (1..=3).map(backend).collect(),
        };
        for (current, states, expected) in [
            (None, "?++", None),
            (None, "+??", Some(1)),
            (Some(1), "?++", Some(1)),
            (Some(1), "-++", Some(2)),
            (Some(2), "+++", Some(2)),
            (Some(2), "---", Some(2)),
            (Some(2), "?-+", Some(3)),
            (Some(3), "-++", Some(2)),
        ] {
            let checked = (1..).map(BackendId).zip(states.chars()).filter(|(_, s)| *s != '?');
            let healthy = checked.map(|(id, state)| (id, state == '+')).collect();
            let selected =
                select(&group, current.map(BackendId), &healthy, &Transitions::default());
            assert_eq!(selected, expected.map(BackendId), "{current:?} with {states}");
        }
        group.spec.single_active = true;
        let healthy = (1..=3).map(|id| (BackendId(id), true)).collect();
        let current = Some(BackendId(3));
        assert_eq!(select(&group, current, &healthy, &Transitions::default()), current);
    }
}
