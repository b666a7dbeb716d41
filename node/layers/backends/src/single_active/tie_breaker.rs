//! Lets a tie-breaker answer the directors' lease requests. The tie-breaker requests no leases itself.

use std::collections::BTreeSet;

use holdfast_node_os::clock::mono_ms;
use holdfast_schema::cluster::{ClusterState, DirectorId, GroupId};
use parking_lot::Mutex;

use super::grantor::Grantor;
use super::{Request, View};

/// The leases that a tie-breaker has granted.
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
