//! Tracks the directors' current subnets, against which a configuration is validated. The member list has only the
//! subnets that each director had when it started.

use std::borrow::Cow;

use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::prefix::Prefix;

use super::Store;

impl Store {
    /// Records the subnets that a director has reported in this incarnation. An empty list is ignored.
    pub fn report_connected(&self, director: DirectorId, incarnation: u64, connected: &[Prefix]) {
        if !connected.is_empty() {
            self.shared.connected.lock().insert(director, (incarnation, connected.to_vec()));
        }
    }

    /// The cluster state with the members' current subnets.
    pub fn with_current_subnets<'c>(&self, cluster: &'c ClusterState) -> Cow<'c, ClusterState> {
        let mut current = Cow::Borrowed(cluster);
        for (id, (incarnation, connected)) in self.shared.connected.lock().iter() {
            let has_changed = cluster
                .members
                .get(id)
                .is_some_and(|m| m.incarnation == *incarnation && m.connected != *connected);
            if has_changed {
                current
                    .to_mut()
                    .members
                    .entry(*id)
                    .and_modify(|member| member.connected.clone_from(connected));
            }
        }
        current
    }
}
