//! Detects the two outages that can occur only if each shard is placed on a subset of the directors: a director reaches
//! no replica of a shard, or a shard has lost its majority although the cluster has not.

use std::collections::BTreeSet;

use holdfast_schema::flow::FlowKey;

use crate::director::Director;
use crate::director::process::Process;
use crate::world::World;
use crate::world::coverage::CoveragePoint;
use crate::world::paths::key_of;
use crate::world::trace::FlowId;

impl World {
    /// Whether director `id` neither stores a packet's shard nor can reach a running director that does.
    pub(in crate::world) fn is_cut_off_from_shard(&self, id: u32, packet: &[u8]) -> bool {
        let Some(key) = self.plan.placement.as_ref().and_then(|_| key_of(packet)) else {
            return false;
        };
        !self.processes().any(|(other, process)| {
            !self.is_outside(process, &key)
                && self.directors[other as usize - 1].is_running()
                && self.peers.is_connected(id, other)
        })
    }

    /// Records that director `id` has dropped a packet because it could not find the packet's session.
    pub(in crate::world) fn note_failed_failover(&mut self, id: u32, flow: FlowId, packet: &[u8]) {
        if self.is_cut_off_from_shard(id, packet) {
            self.coverage.reach(CoveragePoint::CutOffFromShard, 1);
            self.losses.cut_off_from_shard(flow, self.queue.now_us());
        }
    }

    /// Records the shards that have no majority after the death of a process. Records nothing after a single failure,
    /// because the placement must preserve every shard's majority in that case.
    pub(in crate::world) fn note_lost_majorities(&mut self, dead: &Process) {
        if self.plan.placement.is_none() || self.is_single_failure() {
            return;
        }
        let replica_id =
            |d: &Director| d.process.as_ref().map(|_| d.disks.identity.borrow().replica);
        let alive: BTreeSet<u64> = self.directors.iter().filter_map(replica_id).collect();
        for shard in self.shards.all() {
            let processes = self.processes().map(|(_, process)| process).chain([dead]);
            let states = processes
                .filter_map(|process| process.store.shard_states().get(usize::from(shard.0)));
            let newest = states.max_by_key(|state| (state.generation(), state.progress().applied));
            let Some(conf) = newest.map(|state| state.conf()) else { continue };
            let is_lost = |voters: &[u64]| {
                !voters.is_empty()
                    && 2 * voters.iter().filter(|v| alive.contains(v)).count() <= voters.len()
            };
            if is_lost(&conf.voters) || is_lost(&conf.voters_outgoing) {
                self.coverage.reach(CoveragePoint::ShardWithoutMajority, 1);
                self.shards.majority_lost_us.insert(shard, self.queue.now_us());
            }
        }
    }

    /// Whether the current failures count as a single failure. This is true if only one director has failed. It is also
    /// true if all failed directors share a failure domain, provided that the placement has settled and there are at
    /// least three domains.
    fn is_single_failure(&self) -> bool {
        let Some(placement) = &self.plan.placement else { return false };
        let has_failed = |id: &u32| self.process(*id).is_none_or(|p| p.store.caught_up().is_err());
        let all = 1..=self.plan.directors;
        let failed: Vec<u32> = all.clone().filter(has_failed).collect();
        let domains: BTreeSet<u32> = all.map(|id| placement.domain(id)).collect();
        let is_spread = self.is_settled() && self.shards.cluster.is_placed() && domains.len() >= 3;
        failed.len() == 1
            || is_spread
                && failed.iter().all(|id| placement.domain(*id) == placement.domain(failed[0]))
    }

    /// Whether the shard of this key has lost its majority, and the cluster has not regained a quorum since then.
    /// Directors need up to a second to notice the loss, so they may still report the old quorum. It is ignored during
    /// that second.
    pub(in crate::world) fn has_lost_majority(&self, key: &FlowKey) -> bool {
        let lost_us = self.shards.majority_lost_us.get(&self.shards.of(key));
        lost_us.is_some_and(|lost_us| match self.quorum_since_us {
            Some(since_us) => since_us <= *lost_us && self.now_us() < lost_us + 1_000_000,
            None => true,
        })
    }
}
