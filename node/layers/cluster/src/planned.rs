//! Lets the control leader end a planned change if the director that started it can no longer do so.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_node_os::clock::{TICK, mono_ms};
use holdfast_schema::cluster::{ClusterState, ControlCommand};

use crate::Node;

/// The maximum duration of a planned change, in milliseconds. Normally the initiating director ends its own change, and
/// `DOWN_MS` applies if that director is down. This limit is therefore for a director that is up but stuck. The limit
/// must leave enough time to replicate millions of sessions.
const MAX_DURATION_MS: u64 = 600_000;

/// The delay between a director going down and the end of its planned change, in milliseconds. The delay lets the
/// traffic finish moving to other directors.
const DOWN_MS: u64 = 10_000;

/// Records, for each planned change, the time at which it was first seen and the time at which its director went down.
#[derive(Default)]
pub struct Watch {
    seen_ms: BTreeMap<u64, u64>,
    down_ms: BTreeMap<u64, u64>,
}

impl Watch {
    /// Returns the IDs of the planned changes that are overdue and must be ended now.
    pub fn overdue(&mut self, cluster: &ClusterState, now_ms: u64) -> Vec<u64> {
        let exists = |id: &u64| cluster.planned.iter().any(|p| p.id == *id);
        self.seen_ms.retain(|id, _| exists(id));
        self.down_ms.retain(|id, _| exists(id));
        let mut overdue = Vec::new();
        for planned in &cluster.planned {
            let id = planned.id;
            let seen = *self.seen_ms.entry(id).or_insert(now_ms);
            let gone = cluster.members.get(&planned.director).is_none_or(|m| m.down);
            let since = gone.then(|| *self.down_ms.entry(id).or_insert(now_ms));
            if !gone {
                self.down_ms.remove(&id);
            }
            if now_ms >= seen + MAX_DURATION_MS || since.is_some_and(|at| now_ms >= at + DOWN_MS) {
                overdue.push(id);
            }
        }
        overdue
    }
}

/// Tracks planned changes and, on the control leader, ends the overdue ones.
pub async fn run(node: Arc<Node>) {
    let (mut watch, mut changes) = (Watch::default(), node.changes());
    loop {
        if node.cluster().is_some_and(|cluster| !cluster.planned.is_empty()) {
            tokio::time::sleep(TICK).await
        } else {
            changes.wait(None).await
        }
        let Some(cluster) = node.cluster() else { continue };
        // Followers track the changes too, so that a newly elected leader already knows how old each change is.
        let overdue = watch.overdue(&cluster, mono_ms());
        if node.control_term().is_none() {
            continue;
        }
        for id in overdue {
            tracing::warn!(id, "ending a planned change that has timed out");
            let command = ControlCommand::EndPlanned { id };
            if let Err(error) = node.store.control(command, TICK * 5).await {
                tracing::warn!(id, %error, "cannot end the planned change; retrying");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::{cluster, member};
    use holdfast_schema::cluster::{PlannedChange, PlannedKind};

    use super::*;

    fn with_member(down: bool) -> ClusterState {
        let mut cluster = cluster();
        let member = member(1, down);
        let id = member.id;
        cluster.members.insert(id, member);
        cluster.planned = vec![PlannedChange { id: 5, director: id, kind: PlannedKind::Join }];
        cluster
    }

    #[test]
    fn planned_change_ends_on_timeout_or_when_director_is_down() {
        let mut watch = Watch::default();
        let (up, down) = (with_member(false), with_member(true));
        assert!(watch.overdue(&up, 1_000).is_empty());
        assert!(watch.overdue(&down, 20_000).is_empty());
        assert!(watch.overdue(&up, 29_000).is_empty(), "the director is up again");
        assert!(watch.overdue(&down, 31_000).is_empty());
        assert_eq!(watch.overdue(&down, 41_000), [5]);
        assert!(
            watch.overdue(&up, 1_000 + MAX_DURATION_MS - 1).is_empty(),
            "until the timeout, the change is left to the director that began it"
        );
        assert_eq!(watch.overdue(&up, 1_000 + MAX_DURATION_MS), [5]);
    }
}
