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
use crate::session::Remote;
use crate::session::lifecycle::open::OpenError;
use crate::session::state::Transition;
use crate::session::storage::index::Wait;
use crate::session::storage::key::PackedKey;
use crate::session::storage::record::{Record, age, half, high, word};
use crate::session::table::SessionTable;
use crate::session::{EndReason, Side, Slot};

impl SessionSink for SessionTable {
    fn created(&self, record: &SessionRecord) {
        let now = self.now();
        match self.remote().accept(record, now, Source::Store) {
            Ok(_) | Err(OpenError::Exists(_) | OpenError::Removed) => {
                if let Some(mut refused) = self.refused.lock_if_nonempty() {
                    refused.replace(record);
                }
            }
            Err(error) => {
                let shard = self.shards().shard_of(self.shards().bucket_of(record));
                let mut refused = self.refused.lock();
                // Check the configuration while holding the lock on the refused records. The removal of a listener or
                // backend takes the same lock to discard its refused records, so it cannot miss this record.
                let configured =
                    self.removal().check_configured(record.listener, record.backend, Wait::Yes);
                if configured.is_ok() {
                    refused.insert(record, shard, now, error == OpenError::ReplyTaken);
                }
            }
        }
        // End the witness's copy last, so that a concurrent query finds the session in one of the two places.
        self.copies().end(&record.key, &record.incarnation);
    }

    fn refused(&self, key: &FlowKey, incarnation: &Incarnation) {
        self.copies().end(key, incarnation);
        // The store knows that the session has closed. This director missed the close, because it was restarting or was
        // not subscribed to the session. The local copy must go, because every flush would wait for it to be
        // replicated. Once the store had forgotten the close, it would even accept the copy as an open session.
        let _guest = self.slab.epochs.guest();
        let now = self.now();
        let ended = self.remote().with_record(&PackedKey::new(key), Wait::Yes, |record, target| {
            let version = record.live_version()?;
            let last = record.last_local_packet();
            // Free the copy if it has forwarded no packet, or none recently. With direct server return, free it only if
            // it has never forwarded a packet, because the backend may still be sending after the client's FIN.
            let is_silent = age(now, last) >= CLOSE_LINGER_MS;
            let has_ended = self.remote().applies_to(incarnation, record)
                && record.state().is_unreplicated()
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
        let _ =
            self.remote().with_record(&PackedKey::new(&update.key), Wait::Yes, |record, target| {
                if record.live_version().is_none()
                    || !self.remote().applies_to(&update.incarnation, record)
                {
                    return;
                }
                self.remote().note_stored_flags(record, update.flags);
                let halves =
                    [(word::CLIENT, &update.client), (word::BACKEND, &update.backend_seen)];
                for (first, last_packet_time) in halves {
                    // Ignore an update that this director sent itself, unless it has since restarted and lost its own data.
                    let is_own_report =
                        update.from == self.me && record.get(first + half::LOCAL) != 0;
                    if let Some(last_packet_time) =
                        last_packet_time.as_ref().filter(|_| !is_own_report)
                    {
                        record.store_report(first, last_packet_time, now);
                    }
                }
                if update.from != self.me && update.client.or(update.backend_seen).is_some() {
                    self.access_log().note_shared(target.slot());
                }
                if let Some(owner) = update.new_owner() {
                    if owner != record.owner() {
                        let generation = record.get(word::OWNER) as u32;
                        self.set_owner(record, owner, generation.wrapping_add(1));
                    }
                    self.apply_transition(record, Transition::OwnerConfirmed);
                }
                if !record.flags().has(update.flags) {
                    self.apply_transition(record, Transition::Reported(update.flags));
                    self.mark_due(record);
                }
            });
    }

    fn expired(&self, key: &FlowKey, incarnation: &Incarnation) {
        self.copies().end(key, incarnation);
        let key = PackedKey::new(key);
        if let Some(mut refused) = self.refused.lock_if_nonempty() {
            refused.remove(&key, incarnation);
        }
        self.remote()
            .end_lost_session(&key, true, |record| self.remote().applies_to(incarnation, record));
    }

    fn released(&self, key: &FlowKey, incarnation: &Incarnation) {
        let key = PackedKey::new(key);
        if let Some(mut refused) = self.refused.lock_if_nonempty() {
            refused.remove(&key, incarnation);
        }
        self.remote()
            .end_lost_session(&key, false, |record| self.remote().applies_to(incarnation, record));
    }

    fn installed(&self, shard: ShardId, records: &[SessionRecord]) {
        let mut snapshot: HashMap<PackedKey, Incarnation, RandomState> =
            HashMap::with_capacity_and_hasher(records.len(), RandomState::new());
        for record in records {
            snapshot.insert(PackedKey::new(&record.key), record.incarnation);
        }
        self.refused.begin_resync(shard, |refused| {
            self.shards().shard_of(self.shards().bucket_of(refused)) != Some(shard)
                || snapshot.get(&PackedKey::new(&refused.key)) == Some(&refused.incarnation)
        });
        for record in records.iter() {
            self.created(record);
        }
        self.refused.end_resync(shard);
        for index in 0..self.slab.high_water() {
            let record = self.record(Slot(index));
            let Some(version) = record.live_version() else { continue };
            let state = record.state();
            let bucket = record.bucket();
            let key = record.key(Side::Client);
            let incarnation = record.incarnation();
            // If the version is unchanged, the values read above all belong to the same session. `end_lost_session`
            // checks the session again.
            if !record.is_unchanged(version)
                || !state.is_stored()
                || self.shards().shard_of(bucket) != Some(shard)
                || snapshot.get(&key) == Some(&incarnation)
            {
                continue;
            }
            self.remote().end_lost_session(&key, false, |record| {
                record.incarnation() == incarnation && record.state().is_stored()
            });
        }
    }

    fn duplicate_found(&self, first: &SessionRecord) {
        self.duplicates().handle(first);
    }

    fn registered(&self, records: &[SessionRecord]) {
        for record in records {
            self.registrations().note(&record.key);
            self.registrations().note(&record.reply);
            self.room().displace_finished_flow(record);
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
            return self.fragments().find(key);
        }
        let now = self.now();
        let key = PackedKey::new(key);
        let refused_answer = self.refused.find(&key, now);
        let _guest = self.slab.epochs.guest();
        let found = self.remote().with_record(&key, Wait::Yes, |record, _| {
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

impl Remote<'_> {
    /// Whether a store change for `incarnation` applies to this record. (The simulation can disable the check, to
    /// verify that the resulting failures are detected.)
    pub(in crate::session) fn applies_to(
        self,
        incarnation: &Incarnation,
        record: Record<'_>,
    ) -> bool {
        #[cfg(feature = "simulation")]
        if self.table.incarnation_check_disabled.load(std::sync::atomic::Ordering::Relaxed) {
            return true;
        }
        record.incarnation() == *incarnation
    }

    /// Makes store changes apply to the local session with the same key, even if the incarnations differ.
    #[cfg(feature = "simulation")]
    pub fn disable_incarnation_check(self) {
        self.table.incarnation_check_disabled.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Whether this director itself saw a packet within the session's idle limit.
    fn is_active_locally(self, record: Record<'_>, now: u64) -> bool {
        if !self.table.expiry().can_cancel() {
            return false;
        }
        let limit = record.flags().idle_limit_ms(high(record.get(word::TIMES)));
        let last_packet_time = record.last_local_packet();
        last_packet_time != 0 && age(now, last_packet_time) < limit
    }

    /// Ends a session that was in the store and no longer is, unless the session is active at this director. If
    /// `probe_ends` is set, the client and backend are first probed to see whether they still have the connection.
    fn end_lost_session(
        self,
        key: &PackedKey,
        probe_ends: bool,
        is_lost: impl FnOnce(Record<'_>) -> bool,
    ) {
        let _guest = self.table.slab.epochs.guest();
        let now = self.table.now();
        let to_free = self.with_record(key, Wait::Yes, |record, target| {
            let version = record.live_version()?;
            if !is_lost(record) {
                return None;
            }
            if self.is_active_locally(record, now) {
                self.table.expiry().cancel(record);
                return None;
            }
            if self.table.expiry().half_closed_recheck_at(record, now).is_some() {
                // Mark the session as not stored. Because it is closed, it is not actually proposed again, so only this
                // director keeps a copy.
                self.table.expiry().propose_again(record);
                return None;
            }
            if probe_ends && self.table.expiry().begin(record, now) {
                return None;
            }
            Some((target.slot(), version))
        });
        let Ok(Some(Some((slot, version)))) = to_free else { return };
        if !probe_ends {
            self.table.free(slot, version, Wait::Yes);
        } else if self.table.end(slot, version, Wait::Yes, EndReason::Idle) {
            self.table.counters().count_if_failed(slot);
        }
    }
}
