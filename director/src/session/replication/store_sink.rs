//! Applies the store's session changes to the session table, and answers the store's lookups.
//!
//! The calls come from the store's apply threads (one at a time per shard) and from its network tasks. While these
//! threads access records, they register as *guests*, which keeps the records from being reused. A record that the
//! table cannot insert is *refused*, and is kept aside for a retry.
#![forbid(unsafe_code)]

use std::collections::HashMap;

use ahash::RandomState;
use holdfast_schema::bucket::ShardId;
use holdfast_schema::copies::CopyTable;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::protection::CommitTable;
use holdfast_schema::session::{
    CLOSE_LINGER_MS, Incarnation, SessionLookup, SessionRecord, SessionSink, SessionUpdate,
};

use super::remote_records::Source;
use crate::session::lifecycle::open::OpenError;
use crate::session::storage::index::Wait;
use crate::session::storage::key::PackedKey;
use crate::session::storage::record::{Record, age, half, high, state, word};
use crate::session::table::SessionTable;
use crate::session::transition::Transition;
use crate::session::{Side, Slot};

impl SessionSink for SessionTable {
    fn created(&self, record: &SessionRecord) {
        let now = self.now();
        match self.accept(record, now, Source::Store) {
            Ok(_) | Err(OpenError::Exists(_) | OpenError::Removed) => {
                if let Some(mut refused) = self.refused.lock_if_nonempty() {
                    refused.replace(record);
                }
            }
            Err(error) => {
                let shard = self.shard_of(self.bucket_of(record));
                let mut refused = self.refused.lock();
                // Check the configuration while holding the lock on the refused records. The removal of a listener or
                // backend takes the same lock to discard its refused records, so it cannot miss this record.
                let configured = self.check_configured(record.listener, record.backend, Wait::Yes);
                if configured.is_ok() {
                    refused.insert(record, shard, now, error == OpenError::ReplyTaken);
                }
            }
        }
        // End the witness's copy last, so that a concurrent query finds the session in one of the two places.
        self.end_copy(&record.key, &record.incarnation);
    }

    fn refused(&self, key: &FlowKey, incarnation: &Incarnation) {
        self.end_copy(key, incarnation);
        // The store knows that the session has closed. This director missed the close, because it was restarting or was
        // not subscribed to the session. The local copy must go, because every flush would wait for it to be
        // replicated. Once the store had forgotten the close, it would even accept the copy as an open session.
        let (_guest, now) = (self.slab.epochs.guest(), self.now());
        let ended = self.with_record(&PackedKey::new(key), Wait::Yes, |record, target| {
            let version = record.live_version()?;
            let last = record.last_local_packet();
            // Free the copy if it has forwarded no packet, or none recently. With direct server return, free it only if
            // it has never forwarded a packet, because the backend may still be sending after the client's FIN.
            let is_silent = age(now, last) >= CLOSE_LINGER_MS;
            let has_ended = self.applies_to(incarnation, record)
                && record.get(word::STATE) & state::UNREPLICATED != 0
                && (last == 0 || is_silent && !record.mode().is_direct());
            has_ended.then_some((target.slot(), version))
        });
        if let Ok(Some(Some((slot, version)))) = ended {
            self.free(slot, version, Wait::Yes);
        }
    }

    fn updated(&self, update: &SessionUpdate) {
        let now = self.now();
        self.refused.update(update, now);
        let _guest = self.slab.epochs.guest();
        let _ = self.with_record(&PackedKey::new(&update.key), Wait::Yes, |record, _| {
            if record.live_version().is_none() || !self.applies_to(&update.incarnation, record) {
                return;
            }
            self.note_stored_flags(record, update.flags);
            let halves = [(word::CLIENT, &update.client), (word::BACKEND, &update.backend_seen)];
            for (first, last_packet_time) in halves {
                // Ignore an update that this director sent itself, unless it has since restarted and lost its own data.
                let is_own_report = update.from == self.me && record.get(first + half::LOCAL) != 0;
                if let Some(last_packet_time) = last_packet_time.as_ref().filter(|_| !is_own_report)
                {
                    record.store_report(first, last_packet_time, now);
                }
            }
            if let Some(owner) = update.new_owner() {
                if owner != record.owner() {
                    let generation = record.get(word::OWNER) as u32;
                    self.set_owner(record, owner, generation.wrapping_add(1));
                }
                self.apply_transition(record, Transition::OwnerConfirmed);
            }
            if !record.flags().has(update.flags) {
                self.apply_transition(record, Transition::FlagsSet(update.flags));
                self.mark_due(record);
            }
        });
    }

    fn expired(&self, key: &FlowKey, incarnation: &Incarnation) {
        self.end_copy(key, incarnation);
        let key = PackedKey::new(key);
        if let Some(mut refused) = self.refused.lock_if_nonempty() {
            refused.remove(&key, incarnation);
        }
        self.end_lost_session(&key, true, |record| self.applies_to(incarnation, record));
    }

    fn released(&self, key: &FlowKey, incarnation: &Incarnation) {
        let key = PackedKey::new(key);
        if let Some(mut refused) = self.refused.lock_if_nonempty() {
            refused.remove(&key, incarnation);
        }
        self.end_lost_session(&key, false, |record| self.applies_to(incarnation, record));
    }

    fn installed(&self, shard: ShardId, records: &[SessionRecord]) {
        let mut snapshot: HashMap<PackedKey, Incarnation, RandomState> =
            HashMap::with_capacity_and_hasher(records.len(), RandomState::new());
        for record in records {
            snapshot.insert(PackedKey::new(&record.key), record.incarnation);
        }
        self.refused.begin_resync(shard, |refused| {
            self.shard_of(self.bucket_of(refused)) != Some(shard)
                || snapshot.get(&PackedKey::new(&refused.key)) == Some(&refused.incarnation)
        });
        records.iter().for_each(|record| self.created(record));
        self.refused.end_resync(shard);
        for index in 0..self.slab.high_water() {
            let record = self.record(Slot(index));
            let Some(version) = record.live_version() else { continue };
            let (bits, bucket) = (record.get(word::STATE), record.bucket());
            let (key, incarnation) = (record.key(Side::Client), record.incarnation());
            // If the version is unchanged, the values read above all belong to the same session. `end_lost_session`
            // checks the session again.
            if !record.is_unchanged(version)
                || bits & state::ACKED == 0
                || self.shard_of(bucket) != Some(shard)
                || snapshot.get(&key) == Some(&incarnation)
            {
                continue;
            }
            self.end_lost_session(&key, false, |record| {
                record.incarnation() == incarnation && record.get(word::STATE) & state::ACKED != 0
            });
        }
    }

    fn duplicate_found(&self, first: &SessionRecord) {
        self.handle_duplicate(first);
    }

    fn registered(&self, records: &[SessionRecord]) {
        for record in records {
            self.note_registration(&record.key);
            self.note_registration(&record.reply);
            self.displace_finished_flow(record);
        }
    }

    fn copies(&self) -> Option<&dyn CopyTable> {
        Some(self)
    }

    fn commits(&self) -> Option<&dyn CommitTable> {
        Some(self)
    }

    fn find(&self, key: &FlowKey) -> SessionLookup {
        if key.is_fragment() {
            return self.find_fragment(key);
        }
        let now = self.now();
        let key = PackedKey::new(key);
        let refused_answer = self.refused.find(&key, now);
        let _guest = self.slab.epochs.guest();
        let found = self.with_record(&key, Wait::Yes, |record, _| {
            record.live_version()?;
            // The session exists, so the answer must not be "no such session", even if the record cannot be sent.
            let answer = record.query_answer(now);
            Some(answer.map_or(SessionLookup::Inconclusive, |answer| {
                SessionLookup::Session(Box::new(answer))
            }))
        });
        match found {
            Ok(Some(Some(known))) => known,
            Ok(_) => refused_answer,
            Err(_) => SessionLookup::Inconclusive,
        }
    }
}

impl SessionTable {
    /// Whether a store change for `incarnation` applies to this record. (The simulation can disable the check, to
    /// verify that the resulting failures are detected.)
    pub(in crate::session) fn applies_to(
        &self,
        incarnation: &Incarnation,
        record: Record<'_>,
    ) -> bool {
        #[cfg(feature = "simulation")]
        if self.incarnation_check_disabled.load(std::sync::atomic::Ordering::Relaxed) {
            return true;
        }
        record.incarnation() == *incarnation
    }

    /// Makes store changes apply to the local session with the same key, even if the incarnations differ.
    #[cfg(feature = "simulation")]
    pub fn disable_incarnation_check(&self) {
        self.incarnation_check_disabled.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Whether this director itself saw a packet within the session's idle limit.
    fn is_active_locally(&self, record: Record<'_>, now: u64) -> bool {
        if !self.can_cancel_expiry() {
            return false;
        }
        let limit = record.flags().idle_limit_ms(high(record.get(word::TIMES)));
        let last_packet_time = record.last_local_packet();
        last_packet_time != 0 && age(now, last_packet_time) < limit
    }

    /// Ends a session that was in the store and no longer is, unless the session is active at this director. If
    /// `probe_ends` is set, the client and backend are first probed to see whether they still have the connection.
    fn end_lost_session(
        &self,
        key: &PackedKey,
        probe_ends: bool,
        is_lost: impl FnOnce(Record<'_>) -> bool,
    ) {
        let _guest = self.slab.epochs.guest();
        let now = self.now();
        let to_free = self.with_record(key, Wait::Yes, |record, target| {
            let version = record.live_version()?;
            if !is_lost(record) {
                return None;
            }
            if self.is_active_locally(record, now) {
                self.cancel_expiry(record);
                return None;
            }
            if self.half_closed_recheck_at(record, now).is_some() {
                // Mark the session as not stored. Because it is closed, it is not actually proposed again, so only this
                // director keeps a copy.
                self.propose_again(record);
                return None;
            }
            if probe_ends && self.begin_expiring(record, now) {
                return None;
            }
            Some((target.slot(), version))
        });
        if let Ok(Some(Some((slot, version)))) = to_free
            && self.free(slot, version, Wait::Yes)
            && probe_ends
        {
            self.count_if_failed(slot);
        }
    }
}
