//! Queues session changes until the Raft driver proposes them. There is one queue per shard.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_schema::session::SessionChange;
use parking_lot::Mutex;

use crate::error::Busy;
use crate::limits::Limits;

/// Holds each shard's changes until they are proposed. Other threads add changes, and the Raft driver takes them.
pub struct Feed {
    shards: Vec<Mutex<VecDeque<SessionChange>>>,
    limit: usize,
    notified: AtomicBool,
}

impl Feed {
    /// Creates an empty queue for each shard.
    pub fn new(shards: u16, limits: &Limits) -> Feed {
        let shards = (0..shards).map(|_| Mutex::default()).collect();
        Feed { shards, limit: limits.proposals_per_shard, notified: AtomicBool::new(false) }
    }

    /// Queues either all of the changes or none of them. `Ok(true)` means that the caller must wake all drivers.
    pub fn push(&self, shard: u16, changes: Vec<SessionChange>) -> Result<bool, Busy> {
        let queue = self.shards.get(usize::from(shard)).ok_or(Busy)?;
        let mut queue = queue.lock();
        if queue.len() + changes.len() > self.limit {
            return Err(Busy);
        }
        queue.extend(changes);
        Ok(!self.notified.swap(true, Ordering::AcqRel))
    }

    /// The number of queued changes.
    pub fn waiting(&self) -> usize {
        self.shards.iter().map(|q| q.lock().len()).sum()
    }

    pub(super) fn clear_notified(&self) {
        self.notified.store(false, Ordering::Release);
    }

    pub(crate) fn take(&self, shard: u16, max: usize) -> Vec<SessionChange> {
        let Some(queue) = self.shards.get(usize::from(shard)) else { return Vec::new() };
        let mut queue = queue.lock();
        let n = queue.len().min(max);
        queue.drain(..n).collect()
    }
}
