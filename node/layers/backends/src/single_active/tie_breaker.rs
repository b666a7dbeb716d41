//! Lets a tie-breaker answer the directors' lease requests. The tie-breaker requests no leases itself.

use std::collections::BTreeSet;

use holdfast_schema::cluster::{ClusterState, DirectorId, GroupId};
use parking_lot::Mutex;

use super::grantor::Grantor;
use super::{Request, View};

/// The leases that a tie-breaker has granted.
pub struct TieBreakerGrants(Mutex<Grantor>);

impl TieBreakerGrants {
    /// Creates the state of a tie-breaker that has just started.
    pub fn new(now_ms: u64) -> TieBreakerGrants {
        TieBreakerGrants(Mutex::new(Grantor::new(now_ms)))
    }

    /// Answers a director's request.
    pub fn respond(
        &self,
        cluster: &ClusterState,
        from: DirectorId,
        Request::ActiveBackends(claims): Request,
        now_ms: u64,
    ) -> BTreeSet<GroupId> {
        let members = cluster.control_members().map(|member| member.id).collect();
        let selected = cluster.extensions.choices.active.clone();
        let view = View { members, newcomer: None, selected };
        self.0.lock().respond(&view, from, &claims, now_ms)
    }
}
