//! Decides when a driver holds session changes back until its next tick, to batch them.
//!
//! A log entry costs several messages and a write on each replica, whatever its size. Without this batching, and with
//! many shards, each entry would hold only one or two changes even at thousands of changes a second.
//!
//! Under load, changes are collected for up to 50 ms at the proposer, and again at the leader.

/// The driver counts as busy if it handles at least this many batches of changes between two ticks.
const BUSY_BATCHES: usize = 8;

/// Counts the batches of session changes from this director and its peers, in the current and the previous tick
/// interval.
#[derive(Default)]
pub(super) struct Pacing {
    since_tick: usize,
    before_tick: usize,
}

impl Pacing {
    pub(super) fn count_batch(&mut self) {
        self.since_tick += 1;
    }

    pub(super) fn tick(&mut self) {
        self.before_tick = std::mem::take(&mut self.since_tick);
    }

    /// Whether changes wait for the next tick.
    pub(super) fn collects(&self) -> bool {
        self.since_tick.max(self.before_tick) >= BUSY_BATCHES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_collected_only_while_there_are_many() {
        let mut pacing = Pacing::default();
        (1..BUSY_BATCHES).for_each(|_| pacing.count_batch());
        assert!(!pacing.collects());
        pacing.count_batch();
        assert!(pacing.collects());
        pacing.tick();
        assert!(pacing.collects());
        pacing.count_batch();
        pacing.tick();
        assert!(!pacing.collects());
    }
}
