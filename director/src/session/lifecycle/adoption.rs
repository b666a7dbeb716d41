//! Decides when this director *adopts* a session, which means that it becomes the session's owner.
//!
//! The owner counts and refreshes a session, but any director with the record can forward it. Another director adopts
//! the session only if the owner is down, draining or removed, or has stopped reporting the client's packets. The role
//! therefore stays stable when packets reach two directors.
#![forbid(unsafe_code)]

use super::proposals::{refresh_ms, spread};
use super::sweep::Step;
use crate::session::Slot;
use crate::session::state::Transition;
use crate::session::stats::count;
use crate::session::storage::record::{Record, half, high, low, word};

/// This director adopts a session whose owner is still serving only if the owner has reported no client packet for this
/// long.
pub(in crate::session) const OWNER_SILENT_MS: u64 = 10_000;

/// The maximum number of adoptions that are proposed per second after an owner has stopped serving.
const ADOPTIONS_PER_S: u64 = 20_000;

impl Step<'_> {
    /// Makes this director the owner if it receives the client's packets and the current owner does not. Returns true
    /// if the previous owner had departed. The adoption should then be proposed without waiting for the next refresh.
    pub(super) fn adopt(&mut self, slot: Slot, record: Record<'_>, due: u64) -> bool {
        let seen_locally = record.get(word::CLIENT + half::LOCAL);
        let seen_remotely = record.get(word::CLIENT + half::REMOTE);
        let me = self.table.me;
        if seen_locally == 0
            || seen_locally <= seen_remotely
            || record.owner() == me
            || self.has_departed(me)
        {
            return false;
        }
        let departed = self.has_departed(record.owner());
        // If the owner is still serving, adopt only when a refresh is due, and only after the owner has had time to
        // report a packet. Two routers that hash differently can send one client's packets to both directors, and the
        // ownership must not flap in that case.
        let refreshed = record.get(word::REFRESHED) + refresh_ms(record, slot);
        let report_deadline =
            seen_remotely + u64::from(high(record.get(word::TIMES))) / 4 + OWNER_SILENT_MS;
        let silent = self.now >= due.max(refreshed).max(report_deadline)
            && seen_locally >= seen_remotely + OWNER_SILENT_MS;
        if !departed && !silent {
            return false;
        }
        if departed && record.flags().is_ongoing() {
            let key = (record.owner(), self.table.session(slot).backend());
            *self.table.counts.adopted_from.lock().entry(key).or_default() += 1;
        }
        let generation = low(record.get(word::OWNER)).wrapping_add(1);
        self.table.apply_transition(record, Transition::Adopted);
        self.table.set_owner(record, self.table.me, generation);
        count(&self.table.counts.adopted);
        departed
    }

    /// Returns the delay before an adoption is proposed. The delay spreads out the proposals when millions of sessions
    /// are adopted.
    pub(super) fn adoption_delay(&self, slot: Slot, record: Record<'_>) -> u64 {
        let window = u64::from(self.table.sessions()) * 1_000 / ADOPTIONS_PER_S;
        window.min(refresh_ms(record, slot)) * u64::from(spread(slot)) / 256
    }
}
