//! Decides when the sweep proposes a new or updated session to the store.
#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use holdfast_schema::bucket::ShardSet;
use holdfast_schema::config::ReplicateAfter;
use holdfast_schema::copies::RESYNC_INTERVAL_MS;
use holdfast_schema::session::{DirectionState, SessionChange, SessionFlags, SessionUpdate};

use super::split_handshake;
use super::sweep::{REPEAT_MS, Step};
use super::tentative::is_udp;
use crate::rate_limit::Rate;
use crate::session::Slot;
use crate::session::state::{State, Transition};
use crate::session::storage::record::{
    LISTENER_REPLICATE_AFTER, Record, SENT_SHIFT, age, half, high, low, word,
};

/// The `replicate-after` value for a session whose listener no longer exists.
const DEFAULT_REPLICATE_AFTER_MS: u32 = 3_000;

/// Returns a session's refresh interval, which is a quarter of its idle timeout. The interval is shortened by up to an
/// eighth, depending on the slot, so that sessions that were opened together are not refreshed together.
pub(super) fn refresh_ms(record: Record<'_>, slot: Slot) -> u64 {
    let quarter = u64::from(high(record.get(word::TIMES))) / 4;
    quarter - quarter / 8 * u64::from(spread(slot)) / 256
}

/// Derives a pseudo-random number below 256 from the slot (Fibonacci hashing).
pub(super) fn spread(slot: Slot) -> u32 {
    slot.0.wrapping_mul(0x9e37_79b9) >> 24
}

impl Step<'_> {
    /// Whether the session's shard accepts proposals now.
    pub(super) fn accepts_proposals(&self, record: Record<'_>) -> bool {
        let full = self.policy.full;
        let has_room = || !full.contains(self.forwarding.shard(record.bucket()));
        self.has_quorum(record) && (full == ShardSet::NONE || has_room())
    }

    /// For a session that is in the store, proposes an update if the store lacks a change or a refresh is due.
    pub(super) fn refresh(&mut self, slot: Slot, record: Record<'_>, due: u64) -> u64 {
        let state = record.state();
        let flags = state.flags();
        let reported = record.get(word::REPORTED);
        let stored = SessionFlags(reported as u16);
        let sent = SessionFlags((reported >> SENT_SHIFT) as u16);
        if !stored.has(flags) {
            if !self.accepts_proposals(record) {
                return self.now + REPEAT_MS;
            }
            if sent == flags && self.now < due {
                return due;
            }
            return self.update(record, flags);
        }
        let interval = refresh_ms(record, slot);
        let last = record.get(word::REFRESHED);
        let forced =
            state.is_adoption_unsent() || state.is_adoption_unconfirmed() || state.has_drifted();
        let is_due = self.now >= last + interval || forced && self.now >= due;
        if !is_due {
            return if forced { due } else { last + interval };
        }
        if !forced && (record.last_local_packet() <= last || flags.closing()) {
            self.release_if_unused(record, state, due);
            return self.now + interval;
        }
        if !self.accepts_proposals(record) {
            return self.now + REPEAT_MS;
        }
        let repeat_at = self.update(record, flags);
        if state.is_adoption_unconfirmed() { repeat_at } else { self.now + interval }
    }

    /// Proposes an update. Returns the time at which to repeat the update if the store has not confirmed it.
    fn update(&mut self, record: Record<'_>, flags: SessionFlags) -> u64 {
        // Clear the pending bits first, so that later changes cause another update.
        self.table.apply_transition(record, Transition::Updated);
        // Report only packets that this director saw. If directors repeated each other's reports, a packet would appear
        // slightly more recent with each repetition.
        let half = |first: usize| {
            let seen_at = record.get(first + half::LOCAL);
            let numbers = record.get(first + half::LOCAL_SEQ_ACK);
            (seen_at != 0).then(|| DirectionState {
                age_ms: age(self.now, seen_at),
                seq: high(numbers),
                ack: low(numbers),
            })
        };
        let update = SessionUpdate {
            key: record.key(crate::session::Side::Client).unpack(),
            incarnation: record.incarnation(),
            from: self.table.me,
            owner: record.owner(),
            flags,
            client: half(word::CLIENT),
            backend_seen: half(word::BACKEND),
        };
        self.propose(record, flags, SessionChange::Update(update));
        self.progress.updated += 1;
        self.now + REPEAT_MS
    }

    /// Proposes a session that the store is not known to have, once the session is old enough.
    pub(in crate::session) fn promote(
        &mut self,
        slot: Slot,
        record: Record<'_>,
        state: State,
        due: u64,
        expires: u64,
    ) -> u64 {
        if state.is_tentative() {
            return self.review_tentative(slot, record);
        }
        if !state.is_unreplicated() {
            return expires;
        }
        let flags = state.flags();
        let proposed = state.was_proposed();
        let propose_at = if proposed {
            due
        } else if self.should_flush(state) || state.is_inherited() && flags.established() {
            self.now
        } else if flags.established() {
            record.get(word::CREATED) + self.replicate_after_ms(record)
        } else if split_handshake::may_be_split(&self.table.session(slot)) {
            let share_at = record.get(word::CREATED) + split_handshake::SHARE_AFTER_MS;
            if !split_handshake::awaits_syn_ack(&self.table.session(slot)) {
                // The client's ACK changes no flag, so it does not make the session due.
                return share_at.max(self.now + REPEAT_MS);
            }
            if self.flooded && self.now >= share_at && !self.may_share_in_flood() {
                return self.now + REPEAT_MS;
            }
            share_at
        } else {
            // The session becomes due when it is established.
            return expires;
        };
        if self.now < propose_at {
            return propose_at;
        }
        // While the store is unavailable, only the witness's copy shows that a UDP flow is active. With a short timeout,
        // that copy would look idle before the next resync.
        let is_late = proposed || !self.accepts_proposals(record);
        let is_short = u64::from(high(record.get(word::TIMES))) < 3 * RESYNC_INTERVAL_MS;
        if is_late && is_short && is_udp(record) {
            self.table.duplicates().queue_reregistration(slot);
        }
        if self.accepts_proposals(record) {
            self.table.apply_transition(record, Transition::Proposed);
            let description = record.describe(self.now);
            self.propose(record, description.flags, SessionChange::Create(description));
            self.progress.created += 1;
        }
        self.now + REPEAT_MS
    }

    /// Takes a token for the replication of a half-open session, if one is available.
    fn may_share_in_flood(&mut self) -> bool {
        let per_second = split_handshake::SHARED_PER_SECOND_IN_FLOOD;
        self.share_budget.take(&Rate::new(per_second, per_second), self.now * 1_000_000)
    }

    pub(super) fn replicate_after_ms(&self, record: Record<'_>) -> u64 {
        let session_delay = low(record.get(word::TIMES));
        if session_delay != LISTENER_REPLICATE_AFTER {
            return u64::from(session_delay);
        }
        let listener = holdfast_schema::cluster::ListenerId(high(record.get(word::TARGET)));
        let after = self.forwarding.listener_by_id(listener).map(|entry| entry.replicate_after);
        u64::from(match after {
            Some(ReplicateAfter::Millis(ms)) => ms,
            Some(ReplicateAfter::Never) | None => DEFAULT_REPLICATE_AFTER_MS,
        })
    }

    fn propose(&mut self, record: Record<'_>, flags: SessionFlags, change: SessionChange) {
        // The store's threads write the low 16 bits of this word, so replace only the higher bits, atomically.
        let cell = &record.0[word::REPORTED];
        let sent = u64::from(flags.0) << SENT_SHIFT;
        let set = |reported: u64| Some(reported & u64::from(u16::MAX) | sent);
        let _ = cell.try_update(Ordering::Relaxed, Ordering::Relaxed, set);
        record.put(word::REFRESHED, self.now);
        self.out.push((self.forwarding.shard(record.bucket()), change));
    }
}
