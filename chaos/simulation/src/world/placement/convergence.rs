//! Checks that the placement converges, and that the Raft groups follow it.

use std::collections::BTreeSet;

use holdfast_schema::cluster::{DirectorId, MemberState};

use super::replicas;
use crate::world::World;

/// The placement is *settled* when no replica has had to move for this many microseconds.
const SETTLED_US: u64 = 3_000_000;

impl World {
    /// Tracks whether replicas have stopped moving. If they have, checks the directors' copies of the sessions. Call
    /// this periodically.
    pub(in crate::world) fn check_placement(&mut self) {
        if self.plan.placement.is_none() {
            return;
        }
        let now_us = self.now_us();
        let is_at_rest =
            self.calm.calm_until(now_us - 1) >= now_us && self.pending_move().is_none();
        let since_us = self.shards.at_rest_since_us.unwrap_or(now_us);
        self.shards.at_rest_since_us = is_at_rest.then_some(since_us);
        if is_at_rest { self.check_copies() } else { self.shards.wrong_copies.clear() }
    }

    pub(super) fn is_settled(&self) -> bool {
        self.shards.at_rest_since_us.is_some_and(|since_us| self.now_us() >= since_us + SETTLED_US)
    }

    /// The number of directors that should store each shard.
    fn copies(&self) -> usize {
        self.shards.cluster.spec.session_copies.limit().min(self.directors.len())
    }

    /// Describes why replicas may still move: a director is out of service, or a Raft group's members differ from its
    /// placement.
    fn pending_move(&self) -> Option<String> {
        let cluster = &self.shards.cluster;
        let is_active = |id: u32| {
            self.process(id).is_some_and(|process| {
                process.is_serving()
                    && process.cluster().members[&DirectorId(id)].state == MemberState::Active
            })
        };
        if let Some(id) = (1..=self.plan.directors).find(|id| !is_active(*id)) {
            return Some(format!("director {id} is not serving"));
        }
        for shard in self.shards.all() {
            let placed = replicas(cluster, shard);
            let replica_id =
                |id: &u32| self.directors[*id as usize - 1].disks.identity.borrow().replica;
            let expected: BTreeSet<u64> = placed.iter().map(replica_id).collect();
            for (id, process) in self.processes() {
                let Some(state) = process.store.shard_states().get(usize::from(shard.0)) else {
                    continue;
                };
                let (conf, stores) = (state.conf(), process.store.shards_stored().contains(shard));
                let in_group: BTreeSet<_> =
                    conf.voters.iter().chain(&conf.learners).copied().collect();
                let follows = placed.len() == self.copies()
                    && in_group == expected
                    && conf.voters.len() == if placed.len() < 5 { 3 } else { 5 }
                    && conf.voters_outgoing.is_empty()
                    && state.has_leader()
                    && stores == placed.contains(&id)
                    && stores != state.is_subscriber();
                if !follows {
                    return Some(format!(
                        "{shard:?} is placed on {placed:?} (replicas {expected:?}), but director {id} has {state:?}"
                    ));
                }
            }
        }
        None
    }

    /// Returns a message if replicas are still moving, or are poorly spread over the directors and failure domains.
    pub(in crate::world) fn placement_problem(&self) -> Option<String> {
        let placement = self.plan.placement.as_ref()?;
        if !self.is_settled() {
            return self.pending_move().or(Some("replicas keep moving".to_owned()));
        }
        let all: BTreeSet<u32> = (1..=self.plan.directors).collect();
        let placed: Vec<_> = self.shards.all().map(|s| replicas(&self.shards.cluster, s)).collect();
        let domains = |ids: &BTreeSet<u32>| {
            ids.iter().map(|id| placement.domain(*id)).collect::<BTreeSet<_>>().len()
        };
        if placed.iter().any(|ids| domains(ids) < domains(&all).min(self.copies())) {
            return Some(format!("a shard could span more failure domains: {placed:?}"));
        }
        // Compare the loads of directors only within a failure domain, because domains of different sizes make unequal
        // loads unavoidable.
        let load = |id: u32| placed.iter().filter(|ids| ids.contains(&id)).count();
        let named = |id: u32| placement.domains.get(id as usize - 1);
        let is_overloaded =
            |a: u32| all.iter().any(|b| named(a) == named(*b) && load(a) > load(*b) + 1);
        let overloaded = all.iter().find(|id| is_overloaded(**id))?;
        Some(format!("director {overloaded} has more than its share: {placed:?}"))
    }
}
