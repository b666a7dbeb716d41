//! Finds the sessions that a flush has to wait for.
#![forbid(unsafe_code)]

use holdfast_schema::session::SessionRecord;

use crate::session::Slot;
use crate::session::storage::record::{Record, TIME_BASE_MS, state, word};
use crate::session::table::SessionTable;

/// The sessions that a flush waits for. The set never grows, so sessions that this director fetches later cannot
/// prolong the flush. Omitting them is safe: they were on other directors when the flush began, and those directors
/// flush too.
#[derive(Debug)]
pub struct AwaitedSessions(Vec<(Slot, u64)>);

impl AwaitedSessions {
    /// Removes the sessions that have been stored or have ended, and returns the number that remain.
    pub fn update(&mut self, table: &SessionTable) -> usize {
        let flooded = table.is_flooded();
        self.0.retain(|(slot, version)| {
            let record = table.record(*slot);
            record.live_version() == Some(*version) && table.delays_flush(record, flooded)
        });
        self.0.len()
    }

    /// One of the remaining sessions.
    pub fn first(&self, table: &SessionTable, now_ms: u64) -> Option<SessionRecord> {
        self.0.first().map(|(slot, _)| table.session(*slot).describe(now_ms))
    }
}

impl SessionTable {
    /// Whether a flush must wait for this session. This is true if the flush must replicate the session, and the store
    /// lacks either the session or its current handshake state.
    fn delays_flush(&self, record: Record<'_>, flooded: bool) -> bool {
        let bits = record.get(word::STATE);
        !(flooded && state::is_unverified(bits))
            && (bits & state::UNREPLICATED != 0 || record.handshake_unstored(bits))
            || self.flush_confirms(bits)
    }

    /// Finds the sessions created before `created_ms` that a flush has to wait for. The method scans all session records.
    pub fn awaited_by_flush(&self, created_ms: u64) -> AwaitedSessions {
        let (before, flooded) = (created_ms + TIME_BASE_MS, self.is_flooded());
        let awaited = (0..self.slab.high_water()).map(Slot).filter_map(|slot| {
            let record = self.record(slot);
            let version = record.live_version()?;
            (self.delays_flush(record, flooded) && record.get(word::CREATED) < before)
                .then_some((slot, version))
        });
        AwaitedSessions(awaited.collect())
    }

    /// Counts the sessions that [`awaited_by_flush`](Self::awaited_by_flush) finds. While new sessions keep arriving,
    /// [`unreplicated`](Self::unreplicated) may never reach 0, but this count reaches 0 once the store has acknowledged
    /// all older sessions.
    pub fn unreplicated_before(&self, created_ms: u64) -> u64 {
        self.awaited_by_flush(created_ms).0.len() as u64
    }
}
