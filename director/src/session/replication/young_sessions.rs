//! Provides the records of young sessions for registration with their witnesses. A session is registered when it opens,
//! and all young sessions are registered again in a full resync.
//!
//! A young session is a session that has not been replicated yet. A witness is a director that keeps a copy of another
//! director's session until the session is replicated.
#![forbid(unsafe_code)]

use holdfast_schema::session::SessionRecord;

use crate::session::Slot;
use crate::session::storage::record::{TIME_BASE_MS, state, word};
use crate::session::table::SessionTable;

impl SessionTable {
    /// Returns the record to register with the witnesses for the session in this slot, if the session needs
    /// registering. That is the case if this director owns the session and the store lacks the session or its handshake
    /// state. A session whose backend has denied the connection with a reset is registered whatever its owner, because
    /// the owner may be gone or may never see the reset. A stale slot is safe; the result then describes the slot's
    /// current session.
    pub fn young_record(&self, slot: Slot, now_ms: u64) -> Option<SessionRecord> {
        let record = self.record(slot);
        let version = record.live_version()?;
        let bits = record.get(word::STATE);
        let unstored = bits & state::UNREPLICATED != 0 || record.handshake_unstored(bits);
        if !(bits & state::OWNED != 0 && unstored || record.denial_unstored(bits)) {
            return None;
        }
        self.collect_activity(record);
        let description = record.describe(now_ms + TIME_BASE_MS);
        record.is_unchanged(version).then_some(description)
    }
}

/// A walk over all young sessions of a table, in small steps.
#[derive(Clone, Copy, Debug, Default)]
pub struct YoungScan {
    cursor: u32,
}

impl YoungScan {
    /// Scans up to `slots` slots and visits at most `max_sessions` sessions. Returns whether the walk is complete.
    /// Sessions that open in slots already scanned are not visited.
    pub fn step(
        &mut self,
        table: &SessionTable,
        now_ms: u64,
        slots: usize,
        max_sessions: usize,
        mut visit: impl FnMut(SessionRecord),
    ) -> bool {
        let end = table.slab.high_water();
        let mut remaining = max_sessions;
        for _ in 0..slots {
            if self.cursor >= end {
                return true;
            }
            if remaining == 0 {
                return false;
            }
            if let Some(record) = table.young_record(Slot(self.cursor), now_ms) {
                visit(record);
                remaining -= 1;
            }
            self.cursor += 1;
        }
        self.cursor >= end
    }
}
