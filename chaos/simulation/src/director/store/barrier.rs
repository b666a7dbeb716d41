//! Tracks barriers. A barrier commits a no-op entry in every shard and collects the log indexes of those entries. Each
//! no-op follows all earlier proposals in its shard's log.

use std::collections::BTreeMap;

use holdfast_schema::cluster::DirectorId;
use holdfast_state_store::simulation::Input;
use tokio::sync::oneshot;

use super::store_message::{Outbox, StoreMessage};

/// The time after which a shard that has not answered is asked again, in microseconds.
const RETRY_US: u64 = 200_000;

/// A no-op that this director commits for another director's barrier.
struct RemoteRequest {
    to: DirectorId,
    round: u64,
    shard: u16,
    index: oneshot::Receiver<u64>,
}

/// The barriers that one process takes part in. The process has at most one barrier of its own in progress.
#[derive(Default)]
pub(super) struct Barriers {
    round: u64,
    shards: usize,
    indexes: BTreeMap<u16, u64>,
    requested_us: u64,
    own_noops: Vec<(u16, oneshot::Receiver<u64>)>,
    remote: Vec<RemoteRequest>,
}

impl Barriers {
    pub(super) fn begin(&mut self, shards: usize) {
        self.round += 1;
        self.shards = shards;
        self.indexes.clear();
        self.own_noops.clear();
        self.requested_us = 0;
    }

    pub(super) fn round(&self) -> u64 {
        self.round
    }

    /// Whether this director is waiting for a no-op to commit.
    pub(super) fn is_waiting(&self) -> bool {
        !self.own_noops.is_empty() || !self.remote.is_empty()
    }

    pub(super) fn indexes_if_complete(&self) -> Option<Vec<u64>> {
        let complete = self.shards > 0 && self.indexes.len() == self.shards;
        complete.then(|| self.indexes.values().copied().collect())
    }

    /// The shards for which a no-op must be requested now.
    pub(super) fn missing(&mut self, now_us: u64) -> Vec<u16> {
        if self.indexes.len() == self.shards || now_us < self.requested_us + RETRY_US {
            return Vec::new();
        }
        self.requested_us = now_us;
        (0..self.shards as u16).filter(|shard| !self.indexes.contains_key(shard)).collect()
    }

    /// Returns the Raft driver input that commits a no-op for this director's barrier.
    pub(super) fn commit(&mut self, shard: u16) -> Input {
        let (reply, index) = oneshot::channel();
        self.own_noops.push((shard, index));
        Input::Barrier(shard, reply)
    }

    /// Returns the Raft driver input that commits a no-op for another director's barrier.
    pub(super) fn commit_for(&mut self, to: DirectorId, round: u64, shard: u16) -> Option<Input> {
        let (reply, index) = oneshot::channel();
        self.remote.push(RemoteRequest { to, round, shard, index });
        Some(Input::Barrier(shard, reply))
    }

    /// Records the index of a no-op that another director committed for this director's barrier.
    pub(super) fn record_index(&mut self, round: u64, shard: u16, index: u64) {
        if round == self.round {
            self.indexes.insert(shard, index);
        }
    }

    /// Collects the indexes of committed no-ops.
    pub(super) fn collect_committed(&mut self, out: &Outbox) {
        let poll_index = |index: &mut oneshot::Receiver<u64>| match index.try_recv() {
            Ok(index) => Err(Some(index)),
            Err(oneshot::error::TryRecvError::Empty) => Ok(()),
            Err(oneshot::error::TryRecvError::Closed) => Err(None),
        };
        let indexes = &mut self.indexes;
        self.own_noops.retain_mut(|(shard, index)| match poll_index(index) {
            Ok(()) => true,
            Err(index) => {
                indexes.extend(index.map(|index| (*shard, index)));
                false
            }
        });
        self.remote.retain_mut(|remote| match poll_index(&mut remote.index) {
            Ok(()) => true,
            Err(index) => {
                if let Some(index) = index {
                    out.push(remote.to, StoreMessage::BarrierAt(remote.round, remote.shard, index));
                }
                false
            }
        });
    }
}
