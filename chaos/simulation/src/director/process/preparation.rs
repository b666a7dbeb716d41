//! Prepares a simulated process for its planned change.

use holdfast_node_routing::announce::preparation::{BARRIER_TIMEOUT_MS, has_applied};
use holdfast_node_traffic::sessions::pass::must_flush;

use super::Process;

#[derive(Default)]
pub(super) struct Preparation {
    planned: Option<u64>,
    since_ms: u64,
    /// The time at which the last barrier began.
    barrier_ms: Option<u64>,
}

impl Preparation {
    pub(super) fn follow(&mut self, planned: Option<u64>, now_ms: u64) {
        if self.planned != planned {
            *self = Preparation { planned, since_ms: now_ms, barrier_ms: None };
        }
    }
}

impl Process {
    /// Advances the preparation. Returns the ID of the planned change once the process is prepared.
    pub(super) fn prepare(&mut self, now_ms: u64) -> Option<u64> {
        let planned = self.preparation.planned?;
        if self.preparation.barrier_ms.is_none_or(|at_ms| now_ms >= at_ms + 2 * BARRIER_TIMEOUT_MS)
        {
            if must_flush(&self.cluster, self.me)
                && self.table.flush().owns_unreplicated_before(self.preparation.since_ms)
            {
                return None;
            }
            self.preparation.barrier_ms = Some(now_ms);
            self.store.begin_barrier();
        }
        has_applied(&self.store.applied(), &self.store.barrier()?).then_some(planned)
    }
}
