//! Tracks the progress of this director's flushes. This module does no I/O.
//!
//! When a planned change begins, every director *flushes*: it immediately replicates all sessions that exist at that
//! time. The work is done by the *sweep*, which visits the whole session table in repeated passes.

use std::collections::BTreeMap;

use holdfast_director::session::{AwaitedSessions, SessionTable};
use holdfast_schema::cluster::PlannedChange;
use holdfast_schema::session::SessionRecord;

/// The flush state of one planned change.
#[derive(Debug)]
struct FlushState {
    /// The time at which this director first saw the planned change.
    since_ms: u64,
    /// The number of sweep passes completed since `since_ms`.
    passes: u64,
    /// The sessions that were still unreplicated after the sweep's second pass.
    awaited: Option<AwaitedSessions>,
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
                awaited: None,
                done: false,
            });
        }
    }

    /// Records a completed sweep pass. A flush needs at least two completed passes, because the first of them may have
    /// started before the flush began and so may have skipped sessions.
    pub fn pass_complete(&mut self, table: &SessionTable) {
        for state in self.0.values_mut().filter(|state| !state.done) {
            state.passes += 1;
            if state.passes >= 2 {
                let awaited =
                    state.awaited.get_or_insert_with(|| table.awaited_by_flush(state.since_ms));
                state.done = awaited.update(table) == 0;
            }
        }
    }

    /// One of the sessions that a flush is waiting for.
    pub fn first_awaited(&self, table: &SessionTable, now_ms: u64) -> Option<SessionRecord> {
        self.0.values().find_map(|state| state.awaited.as_ref()?.first(table, now_ms))
    }

    /// Whether all sessions that existed when this change began are replicated.
    pub fn done(&self, planned: u64) -> bool {
        self.0.get(&planned).is_some_and(|state| state.done)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::{DirectorId, PlannedKind};
    use holdfast_schema::session::SessionSink;

    use super::*;
    use crate::sessions::gather::tests::record;

    #[test]
    fn flush_completes_after_two_passes_once_older_sessions_are_replicated() {
        let planned =
            vec![PlannedChange { id: 7, director: DirectorId(1), kind: PlannedKind::Join }];
        let (mut flushes, table) =
            (Flushes::default(), SessionTable::seeded(64, 16, DirectorId(2), 1, 1));
        flushes.begin(&planned, 1_000);
        flushes.pass_complete(&table);
        assert!(!flushes.done(7), "the first pass may have begun before the flush");
        let old = SessionRecord { created_age_ms: 900, ..record(1, 1, 0) };
        table.install(&old, 1_500).unwrap();
        flushes.begin(&planned, 1_500);
        flushes.pass_complete(&table);
        assert!(!flushes.done(7));
        assert_eq!(flushes.first_awaited(&table, 1_500).unwrap().key, old.key);
        table.created(&old);
        let mut later = old.clone();
        (later.key.src_port, later.reply.dst_port) = (2, 2_048);
        table.install(&later, 1_500).unwrap();
        flushes.pass_complete(&table);
        assert!(flushes.done(7), "a session that is fetched later does not prolong the flush");
        flushes.begin(&[], 2_000);
        assert!(!flushes.done(7));
    }
}
