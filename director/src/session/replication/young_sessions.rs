//! Provides the records of young sessions, so that they can be registered with their witnesses.
//!
//! A session is registered when it opens. All young sessions are registered again when a witness needs a full resync.
#![forbid(unsafe_code)]

use holdfast_schema::session::{ForwardingMode, SessionFlags, SessionRecord};

use crate::session::Registrations;
use crate::session::Slot;
use crate::session::lifecycle::tentative::is_udp;
use crate::session::storage::changed_slots::CHUNK_SLOTS;
use crate::session::storage::record::{TIME_BASE_MS, half, word};
use crate::session::table::SessionTable;

/// During a flood, a full resync omits half-open sessions that are at least this many milliseconds old.
const HANDSHAKE_MS: u64 = 1_000;

impl Registrations<'_> {
    /// Returns the record to register with the witnesses for the session in `slot`, or `None` if the session needs no
    /// registration. If the slot has been reused for another session, the result describes that session.
    ///
    /// The owner registers a session if the store lacks the session or its handshake state. Any director registers a
    /// session whose backend has rejected the connection with a reset, because the owner may be gone or may never see
    /// the reset. With full NAT, a director also registers a session if it has received the SYN-ACK in the owner's
    /// place.
    ///
    /// A session that has closed without being replicated is registered too, so that its witnesses learn of the close.
    pub fn young_record(self, slot: Slot, now_ms: u64) -> Option<SessionRecord> {
        self.record_to_register(slot, now_ms, true)
    }

    fn record_to_register(
        self,
        slot: Slot,
        now_ms: u64,
        with_closed: bool,
    ) -> Option<SessionRecord> {
        let record = self.table.record(slot);
        let version = record.live_version()?;
        let state = record.state();
        let flags = state.flags();
        let is_exempt = state.is_withheld() || state.is_stored() || state.is_freed();
        let closed = with_closed && !is_exempt && flags.established() && flags.closing();
        let unstored = state.is_unreplicated() || record.handshake_unstored(state) || closed;
        // If a session began with a SYN cookie, any director may connect it to its backend. Every director that has
        // handled its packets therefore registers it, not only the owner.
        let is_cookie = flags.has(SessionFlags::SYN_COOKIE) && !is_exempt && !flags.closing();
        let is_owned = state.is_owned();
        let connects = is_cookie && (is_owned || record.last_local_packet() != 0);
        // A *tentative* session may belong to a flood. Register it if another director may need the session to forward
        // a TCP client's ACK or a `dnat` backend's reply.
        let is_tentative = state.is_tentative();
        let is_needed = is_tentative
            && !is_exempt
            && !flags.closing()
            && (!is_udp(record) || record.mode() == ForwardingMode::Dnat);
        let has_syn_ack = record.mode() == ForwardingMode::FullNat
            && flags.has(SessionFlags::BACKEND_ANSWERED)
            && !flags.is_verified()
            && record.get(word::BACKEND + half::LOCAL) != 0;
        // The owner may be gone, so the director that sees the handshake complete or the session close reports that.
        let has_advanced = with_closed && flags.established() && record.last_local_packet() != 0;
        let reports =
            connects || (has_syn_ack || has_advanced) && unstored || record.denial_unstored(state);
        if !(is_owned && (unstored || is_needed) || reports) {
            return None;
        }
        self.table.flow_entries().collect_activity(record);
        let mut description = record.describe(now_ms + TIME_BASE_MS);
        if is_needed {
            // A tentative session may be forged, so register it as half-open. Witnesses limit the number of half-open
            // records and never propose them to the store.
            description.flags = SessionFlags::CLIENT_OPENED;
        }
        record.is_unchanged(version).then_some(description)
    }

    /// Whether a session has been half-open for at least `HANDSHAKE_MS`. During a flood, its SYN was then probably
    /// forged. Witnesses would evict such a session at once.
    fn is_stale_handshake(self, slot: Slot, now_ms: u64) -> bool {
        self.table.record(slot).state().may_be_forged()
            && self.table.session(slot).age_ms(now_ms) >= HANDSHAKE_MS
    }

    /// Clears the slot's `maybe_young` mark if the session no longer needs witnesses, so that later scans skip the
    /// slot.
    fn unmark_if_old(self, slot: usize) {
        let record = self.table.record(Slot(slot as u32));
        let is_old = || {
            let state = record.state();
            state.is_past_registration() && !record.handshake_unstored(state)
        };
        if is_old() {
            self.table.slab.maybe_young.take(slot / CHUNK_SLOTS, 1 << (slot % CHUNK_SLOTS));
            // Check again after clearing the mark, because another thread may have changed and marked the record
            // meanwhile.
            if !is_old() {
                self.table.slab.mark_maybe_young(record);
            }
        }
    }
}

/// An incremental scan of a table's young sessions. Once a scan finds that a session no longer needs witnesses, later
/// scans skip that session.
#[derive(Clone, Copy, Debug, Default)]
pub struct YoungScan {
    cursor: u32,
}

impl YoungScan {
    /// Advances the scan by up to `slots` steps. Each step reads one record or skips one chunk of slots. Visits at most
    /// `max_sessions` sessions, and returns whether the scan is complete. The scan misses sessions that are opened in
    /// slots that it has already passed.
    pub fn step(
        &mut self,
        table: &SessionTable,
        now_ms: u64,
        slots: usize,
        max_sessions: usize,
        mut visit: impl FnMut(SessionRecord),
    ) -> bool {
        let end = table.slab.high_water();
        let flooded = table.half_open().is_flooded();
        let mut remaining = max_sessions;
        for _ in 0..slots {
            if self.cursor >= end {
                return true;
            }
            if remaining == 0 {
                return false;
            }
            let Some(slot) = table.slab.maybe_young.next_in_chunk(self.cursor as usize) else {
                self.cursor = (self.cursor + 1).next_multiple_of(CHUNK_SLOTS as u32);
                continue;
            };
            if !(flooded && table.registrations().is_stale_handshake(Slot(slot as u32), now_ms))
                && let Some(record) =
                    table.registrations().record_to_register(Slot(slot as u32), now_ms, false)
            {
                visit(record);
                remaining -= 1;
            }
            table.registrations().unmark_if_old(slot);
            self.cursor = slot as u32 + 1;
        }
        self.cursor >= end
    }
}
