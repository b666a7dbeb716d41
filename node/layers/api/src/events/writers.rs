//! Derives the events of groups that have one active backend: switches and fences.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_admin::Event;
use holdfast_schema::availability::Transitions;
use holdfast_schema::cluster::{BackendId, ClusterState, GroupId};

/// The choices that the event log has reported.
#[derive(Default)]
pub(super) struct Writers {
    /// Each group's latest active backend, also while the group has none.
    active: BTreeMap<GroupId, BackendId>,
    fenced: BTreeSet<BackendId>,
}

impl Writers {
    /// Returns the changes since the last call. A group's first active backend is no change.
    pub(super) fn observe(&mut self, cluster: &ClusterState, now: &Transitions) -> Vec<Event> {
        let mut events = Vec::new();
        let mut active = BTreeMap::new();
        for (group_name, group) in &cluster.groups {
            let former = self.active.get(&group.id).copied();
            let current = now.active.get(&group.id).copied().or(former);
            active.extend(current.map(|id| (group.id, id)));
            for (name, backend) in &group.backends {
                if now.fenced.contains(&backend.id) && !self.fenced.contains(&backend.id) {
                    events.push(Event {
                        is_failure: true,
                        text: format!("backend {group_name}/{name} is fenced"),
                        reason: Some("a promoted server has replaced it as the writer".into()),
                        ..Event::default()
                    });
                }
                if current == Some(backend.id) && former.is_some_and(|id| id != backend.id) {
                    let text = format!("backend {group_name}/{name} is active");
                    events.push(Event { text, ..Event::default() });
                }
            }
        }
        self.active = active;
        self.fenced.clone_from(&now.fenced);
        events
    }
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::{configured, id};

    use super::*;

    #[test]
    fn each_switch_and_fence_is_reported_once() {
        let cluster = configured(
            r#"
            kind = "cluster"
            [[group]]
            name = "db"
            backend = [{ name = "a", address = "10.0.0.1:5432" }, { name = "b", address = "10.0.0.2:5432" }]
            "#,
        );
        let group = cluster.groups["db"].id;
        let backend = |name| id(&cluster, "db", name);
        let mut writers = Writers::default();
        for (active, fenced, expected) in [
            (Some("a"), None, ""),
            (None, None, ""),
            (Some("a"), None, ""),
            (None, Some("a"), "backend db/a is fenced"),
            (Some("b"), Some("a"), "backend db/b is active"),
            (Some("b"), Some("a"), ""),
            (Some("a"), Some("b"), "backend db/a is active, backend db/b is fenced"),
        ] {
            let now = Transitions {
                active: active.map(|name| (group, backend(name))).into_iter().collect(),
                fenced: fenced.map(backend).into_iter().collect(),
                ..Transitions::default()
            };
            let events = writers.observe(&cluster, &now);
            assert_eq!(Vec::from_iter(events.into_iter().map(|e| e.text)).join(", "), expected);
        }
    }
}
