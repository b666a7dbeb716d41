//! Tracks the progress of this director's flushes. This module does no I/O.
//!
//! When a planned change begins, every director *flushes*: it immediately replicates all sessions that exist at that
//! time. The work is done by the *sweep*, which visits the whole session table in repeated passes.

use std::collections::BTreeMap;

use holdfast_schema::cluster::PlannedChange;

/// The flush state of one planned change.
#[derive(Clone, Copy, Debug)]
struct FlushState {
    /// The time at which this director first saw the planned change.
    since_ms: u64,
    /// The number of sweep passes completed since `since_ms`.
    passes: u64,
    /// Whether all sessions that existed at `since_ms` are replicated.
    done: bool,
}

/// The planned changes in progress, by ID.
#[derive(Debug, Default)]
pub struct Flushes(BTreeMap<u64, FlushState>);

impl Flushes {
    /// Starts a flush for each new planned change, and forgets the changes that have ended.
    pub fn begin(&mut self, planned: &[PlannedChange], now_ms: u64) {
        if self.0.is_empty() && planned.is_empty() {
            return;
        }
        self.0.retain(|id, _| planned.iter().any(|p| p.id == *id));
        for change in planned {
            self.0.entry(change.id).or_insert(FlushState {
                since_ms: now_ms,
                passes: 0,
                done: false,
            });
        }
    }

    /// Records a completed sweep pass. A flush needs at least two completed passes, because the first of them may have
    /// started before the flush began and so may have skipped sessions. `unreplicated_before` counts the sessions that
    /// existed at a given time and are not replicated yet.
    pub fn pass_complete(&mut self, unreplicated_before: impl Fn(u64) -> u64) {
        for state in self.0.values_mut().filter(|state| !state.done) {
            state.passes += 1;
            state.done = state.passes >= 2 && unreplicated_before(state.since_ms) == 0;
        }
    }

    /// Whether all sessions that existed when this change began are replicated.
    pub fn done(&self, planned: u64) -> bool {
        self.0.get(&planned).is_some_and(|state| state.done)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::{DirectorId, PlannedKind};

    use super::*;

    #[test]
    fn flush_completes_after_two_passes_once_older_sessions_are_replicated() {
        let planned =
            vec![PlannedChange { id: 7, director: DirectorId(1), kind: PlannedKind::Join }];
        let mut flushes = Flushes::default();
        flushes.begin(&planned, 1_000);
        flushes.pass_complete(|_| 0);
        assert!(!flushes.done(7), "the first pass may have begun before the flush");
        flushes.begin(&planned, 1_500);
        flushes.pass_complete(|since_ms| if since_ms == 1_000 { 3 } else { 0 });
        assert!(!flushes.done(7));
        flushes.pass_complete(|_| 0);
        assert!(flushes.done(7));
        flushes.pass_complete(|_| 9);
        assert!(flushes.done(7), "later sessions do not affect the flush");
        flushes.begin(&[], 2_000);
        assert!(!flushes.done(7));
    }
}
