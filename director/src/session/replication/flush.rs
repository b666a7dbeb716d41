//! Counts the sessions that a flush has to wait for.
#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use crate::session::Slot;
use crate::session::state::State;
use crate::session::storage::record::{TIME_BASE_MS, word};
use crate::session::table::SessionTable;

/// The sessions that must be replicated before a drain or a stop.
#[derive(Clone, Copy)]
pub struct Flush<'t> {
    pub(in crate::session) table: &'t SessionTable,
}

impl Flush<'_> {
    /// The number of sessions that a flush (the immediate replication before a drain or stop) has to wait for: those
    /// that the store has not acknowledged, that are not closing, and that are not excluded from replication. During a
    /// SYN flood, half-open sessions are not counted.
    pub fn unreplicated(self) -> u64 {
        let all = self.table.counts.unreplicated.load(Ordering::Relaxed);
        let flooded = self.table.half_open().is_flooded();
        let flood = if flooded {
            self.table.counts.unreplicated_half_open.load(Ordering::Relaxed)
        } else {
            0
        };
        u64::try_from(all - flood).unwrap_or(0)
    }

    /// Counts the sessions created before `created_ms` that a flush has yet to store, or whose handshake state it has
    /// yet to store. Unlike [`Self::unreplicated`], the count reaches 0 while new sessions arrive. Scans all records.
    pub fn unreplicated_before(self, created_ms: u64) -> u64 {
        self.awaited_by_flush(created_ms).count() as u64
    }

    /// Whether this director owns a session that [`Self::unreplicated_before`] counts. Sessions that it has only
    /// fetched could prolong a drain indefinitely.
    pub fn owns_unreplicated_before(self, created_ms: u64) -> bool {
        self.awaited_by_flush(created_ms).any(|state| state.is_owned())
    }

    /// The states of the sessions that a flush waits for.
    fn awaited_by_flush(self, created_ms: u64) -> impl Iterator<Item = State> {
        let before = created_ms + TIME_BASE_MS;
        let flooded = self.table.half_open().is_flooded();
        (0..self.table.slab.high_water()).filter_map(move |slot| {
            let record = self.table.record(Slot(slot));
            record.live_version()?;
            let state = record.state();
            let is_awaited = !(flooded && state.is_unverified())
                && (state.is_unreplicated() || record.handshake_unstored(state))
                || self.table.tentative().flush_confirms(state);
            (is_awaited && record.get(word::CREATED) < before).then_some(state)
        })
    }

    /// Updates the counts of sessions that a flush has to wait for.
    #[inline]
    pub(in crate::session) fn count_unreplicated(self, old: State, new: State) {
        for (all, counted) in [
            (true, &self.table.counts.unreplicated),
            (false, &self.table.counts.unreplicated_half_open),
        ] {
            let counts = |state: State| state.is_unreplicated() && (all || state.is_unverified());
            let change = i64::from(counts(new)) - i64::from(counts(old));
            if change != 0 {
                counted.fetch_add(change, Ordering::Relaxed);
            }
        }
    }
}
