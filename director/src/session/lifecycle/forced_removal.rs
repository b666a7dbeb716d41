//! Removes the sessions of a listener or backend that an operator has removed by force.
//!
//! A draining listener or backend stays in the configuration until its sessions have ended. If the listener or backend
//! disappears earlier, an operator has forced the removal. Its sessions are then removed too, because another machine
//! may get the backend's address. Every director frees its copies of these sessions, and treats their later packets as
//! unknown. A director also refuses new copies of the sessions. Such copies can still arrive, because slower directors
//! may report the sessions, and because the store keeps them until they expire.
#![forbid(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::Ordering;

use holdfast_schema::cluster::{BackendId, ListenerId};
use holdfast_schema::flow::FlowKey;

use super::open::OpenError;
use crate::session::EndReason;
use crate::session::handle::Session;
use crate::session::storage::index::Wait;
use crate::session::storage::key::PackedKey;
use crate::session::storage::sync::fence;
use crate::session::table::SessionTable;
use crate::session::{Side, Slot};
use crate::tables::ConfiguredIds;

/// The number of records to scan in one go. The scanning thread registers as a guest (a temporary reader of records),
/// which keeps freed slots from being reused. It therefore drops and renews its registration after each chunk.
const SCAN_CHUNK: u32 = 4_096;

/// Removes sessions by force, and refuses those of removed listeners and backends.
#[derive(Clone, Copy)]
pub struct Removal<'t> {
    pub(in crate::session) table: &'t SessionTable,
}

impl Removal<'_> {
    /// Updates the set of configured listeners and backends. If any were removed, scans all session records, frees the
    /// affected sessions, and refuses such sessions from now on. Returns the number of sessions freed.
    ///
    /// Call this method after giving the workers the new forwarding tables. If a worker is refused a session because it
    /// still used the old tables, its retry then uses the new tables.
    pub fn configure(self, configured: &Arc<ConfiguredIds>) -> usize {
        let before = std::mem::replace(&mut *self.table.configured.write(), configured.clone());
        if !configured.has_removals_since(&before) {
            self.table.counters().release_counter_slots(configured);
            self.table.access_log().configure(configured.logged());
            return 0;
        }
        let removed = |listener, backend| configured.is_removed(listener, backend);
        self.table.refused.lock().remove_where(|record| removed(record.listener, record.backend));
        // Pairs with the fence in `check_published`: either the thread that publishes a session sees the removal, or
        // this scan sees the session.
        fence(Ordering::SeqCst);
        let ended = self.remove_where(|session| removed(session.listener(), session.backend()));
        self.table.counts.removed.fetch_add(ended as u64, Ordering::Relaxed);
        self.table.counters().release_counter_slots(configured);
        // This follows the removal, so that the sessions of a removed listener are still logged.
        self.table.access_log().configure(configured.logged());
        ended
    }

    /// Fails if the listener or the backend was removed.
    #[inline]
    pub(in crate::session) fn check_configured(
        self,
        listener: ListenerId,
        backend: BackendId,
        wait: Wait,
    ) -> Result<(), OpenError> {
        let configured = match wait {
            Wait::Yes => self.table.configured.read(),
            Wait::No => {
                self.table.configured.try_read().ok_or_else(|| self.table.opener().contended())?
            }
        };
        if configured.is_removed(listener, backend) { Err(OpenError::Removed) } else { Ok(()) }
    }

    /// Like `check_configured`, but for a session whose record was just made visible to other threads.
    #[inline]
    pub(in crate::session) fn check_published(
        self,
        slot: Slot,
        wait: Wait,
    ) -> Result<(), OpenError> {
        fence(Ordering::SeqCst);
        let session = self.table.session(slot);
        self.check_configured(session.listener(), session.backend(), wait)
    }

    /// Ends a session at once. Returns false if `key` is no longer the session's client key.
    pub fn remove(self, slot: Slot, key: &FlowKey) -> bool {
        let _guest = self.table.slab.epochs.guest();
        let Some(version) = self.table.record(slot).live_version() else { return false };
        self.table.matches(slot, Side::Client, &PackedKey::new(key))
            && self.table.end(slot, version, Wait::Yes, EndReason::Removed)
    }

    /// Immediately ends all sessions for which `predicate` returns true, and returns their number.
    pub fn remove_where(self, predicate: impl Fn(&Session<'_>) -> bool) -> usize {
        let end = self.table.slab.high_water();
        let mut removed = 0;
        for first in (0..end).step_by(SCAN_CHUNK as usize) {
            let _guest = self.table.slab.epochs.guest();
            for slot in (first..end.min(first + SCAN_CHUNK)).map(Slot) {
                // `free` checks the version, so a record that was rewritten meanwhile is left alone.
                if let Some(version) = self.table.record(slot).live_version()
                    && predicate(&self.table.session(slot))
                    && self.table.end(slot, version, Wait::Yes, EndReason::Removed)
                {
                    removed += usize::from(!self.table.record(slot).is_copy());
                }
            }
        }
        removed
    }
}
