//! Lets a tie-breaker grant the directors' claims. The tie-breaker makes no claims of its own.

use std::collections::BTreeSet;

use holdfast_schema::cluster::{ClusterState, DirectorId, GroupId};
use parking_lot::Mutex;

use super::grantor::Grantor;
use super::{Request, View};
use crate::os::clock::mono_ms;

/// A tie-breaker's grants.
pub struct TieBreakerGrants(Mutex<Grantor>);

impl Default for TieBreakerGrants {
    fn default() -> Self {
        TieBreakerGrants(Mutex::new(Grantor::new(mono_ms())))
    }
}

impl TieBreakerGrants {
    /// Answers a director's request.
    pub fn respond(
        &self,
        cluster: &ClusterState,
        from: DirectorId,
        Request::ActiveBackends(claims): Request,
    ) -> BTreeSet<GroupId> {
        let members = cluster.control_members().map(|member| member.id).collect();
        let view = View { members, selected: cluster.extensions.choices.active.clone() };
        self.0.lock().respond(&view, from, &claims, mono_ms())
    }
}
