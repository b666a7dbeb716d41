//! Inserts session records from other directors. A record arrives either from the store (see `store_sink`) or in the
//! answer to a query.
#![forbid(unsafe_code)]

use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{
    DirectionState, ForwardingMode, Incarnation, SessionFlags, SessionRecord, supersedes,
};

use crate::session::EndReason;
use crate::session::Slot;
use crate::session::lifecycle::adoption::OWNER_SILENT_MS;
use crate::session::lifecycle::idle_expiry::is_expiring;
use crate::session::lifecycle::open::OpenError;
use crate::session::state::{Initially, State, Transition};
use crate::session::stats::count;
use crate::session::storage::index::{Busy, Target, Wait};
use crate::session::storage::key::PackedKey;
use crate::session::storage::record::{
    LISTENER_REPLICATE_AFTER, Record, TIME_BASE_MS, half, pack, word,
};
use crate::session::storage::sync::yield_now;
use crate::session::table::SessionTable;
use crate::syn_cookie::Cookie;

/// The number of times that a worker tries an insertion that conflicts with concurrent changes. After that, the worker
/// defers the insertion to its next batch of packets.
const WORKER_ATTEMPTS: usize = 8;

/// The number of times that a store thread tries an insertion. The conflicting thread needs only a few instructions to
/// finish, but it may have been preempted, so the store thread yields between attempts.
const STORE_ATTEMPTS: usize = 100_000;

/// The maximum number of refused records retried in one call.
const MAX_RETRIES_PER_CALL: usize = 1_024;

/// A snapshot of the session that currently holds a key in L2.
struct Occupant {
    slot: Slot,
    version: u64,
    incarnation: Incarnation,
    flags: SessionFlags,
}

/// What the session table currently holds for a flow key.
enum KeyState {
    Vacant,
    /// A session that is being freed. Its L2 entry is about to be removed.
    BeingFreed(Slot),
    Session(Occupant),
}

/// Where a record came from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::session) enum Source {
    /// The store applied the record.
    Store,
    /// Another director sent the record in its answer to a query.
    Peer,
    /// Like `Peer`, for a half-open session whose SYN-ACK the client has acknowledged.
    AcknowledgedPeer,
}

impl Source {
    fn wait(self) -> Wait {
        match self {
            Source::Store => Wait::Yes,
            Source::Peer | Source::AcknowledgedPeer => Wait::No,
        }
    }
}

/// Inserts and ends the sessions that the store and other directors report.
#[derive(Clone, Copy)]
pub struct Remote<'t> {
    pub(in crate::session) table: &'t SessionTable,
}

impl<'t> Remote<'t> {
    fn key_state(self, key: &PackedKey, wait: Wait) -> Result<KeyState, OpenError> {
        let found = self.with_record(key, wait, |record, target| match record.live_version() {
            None => KeyState::BeingFreed(target.slot()),
            Some(version) => KeyState::Session(Occupant {
                slot: target.slot(),
                version,
                incarnation: record.incarnation(),
                flags: record.flags(),
            }),
        })?;
        Ok(found.unwrap_or(KeyState::Vacant))
    }

    /// Inserts a session that another director returned for a query. The slot is valid until the end of the calling
    /// worker's batch (its next quiescent point).
    ///
    /// Fails with `Exists` if a local session with that key takes precedence, with `ReplyTaken` if a local session has
    /// a better claim to the reply key, and with `Removed` if the listener or backend no longer exists.
    pub fn install(self, record: &SessionRecord, now_ms: u64) -> Result<Slot, OpenError> {
        self.accept(record, now_ms + TIME_BASE_MS, Source::Peer)
    }

    pub(in crate::session) fn accept(
        self,
        remote: &SessionRecord,
        now: u64,
        source: Source,
    ) -> Result<Slot, OpenError> {
        let attempts = match source {
            Source::Store => STORE_ATTEMPTS,
            Source::Peer | Source::AcknowledgedPeer => WORKER_ATTEMPTS,
        };
        let accepted = self.accept_with_attempts(attempts, remote, now, source);
        if accepted.is_err() {
            count(&self.table.counts.refused);
        }
        accepted
    }

    fn accept_with_attempts(
        self,
        attempts: usize,
        remote: &SessionRecord,
        now: u64,
        source: Source,
    ) -> Result<Slot, OpenError> {
        self.table.removal().check_configured(remote.listener, remote.backend, source.wait())?;
        let _guest = self.table.slab.epochs.guest();
        let key = PackedKey::new(&remote.key);
        let reply = PackedKey::new(&remote.reply);
        for attempt in 0..attempts {
            match self.try_accept(&key, &reply, remote, now, source)? {
                Some(slot) => return Ok(slot),
                None if attempt > 2 && source == Source::Store => yield_now(),
                None => {}
            }
        }
        Err(OpenError::Contended)
    }

    /// Retries the insertion of store records that the table refused earlier. Workers must not call this.
    pub(in crate::session) fn retry_refused(self) {
        let now = self.table.now();
        for _ in 0..MAX_RETRIES_PER_CALL {
            // Hold the lock during the retry, so that any change by the store to this record is applied either entirely
            // before or entirely after the retry.
            let Some(mut refused) = self.table.refused.lock_if_nonempty() else { return };
            let Some((key, remote)) = refused.next_retry(now) else { return };
            match self.accept_with_attempts(WORKER_ATTEMPTS, &remote, now, Source::Store) {
                Ok(_) | Err(OpenError::Exists(_) | OpenError::Removed) => {
                    refused.remove(&key, &remote.incarnation);
                }
                Err(OpenError::Full) => return,
                Err(error) => refused.note_retry_failed(&key, error == OpenError::ReplyTaken),
            }
        }
    }

    /// Whether the store should deliver all its sessions again. That is necessary if the table refused more records
    /// than it could keep for a retry, and is worthwhile once the table has room again.
    pub fn needs_resync(self) -> bool {
        self.table.refused.needs_resync() && !self.table.room().is_nearly_full()
    }

    /// Makes one attempt to insert a record. Returns `None` if another attempt is needed, because the table changed
    /// concurrently or a conflicting session had to be removed first.
    fn try_accept(
        self,
        key: &PackedKey,
        reply: &PackedKey,
        remote: &SessionRecord,
        now: u64,
        source: Source,
    ) -> Result<Option<Slot>, OpenError> {
        if let Some(slot) = self.merge_existing(key, remote, now, source)? {
            return Ok(Some(slot));
        }
        match self.key_state(key, source.wait())? {
            KeyState::Vacant => {}
            KeyState::BeingFreed(slot) => {
                self.table.finish_free(slot, source.wait());
                return Ok(None);
            }
            // The same session was inserted concurrently. The next attempt merges with it.
            KeyState::Session(occupant) if occupant.incarnation == remote.incarnation => {
                return Ok(None);
            }
            KeyState::Session(occupant) => {
                let existing = (&occupant.incarnation, occupant.flags);
                // Apply the same rule as the store, so that the table and the store choose the same session when two
                // sessions have one key.
                if !supersedes((&remote.incarnation, remote.flags), existing)
                    || remote.incarnation.is_duplicate_of(&occupant.incarnation)
                        && self.is_dead_end(remote)
                {
                    if source == Source::Store {
                        self.propose_over_stored(&occupant);
                    }
                    return Err(OpenError::Exists(occupant.slot));
                }
                let superseded =
                    self.table.opener().supersede(occupant.slot, occupant.version, source.wait());
                superseded.map_err(|Busy| self.table.opener().contended())?;
                return Ok(None);
            }
        }
        match self.key_state(reply, source.wait())? {
            KeyState::Vacant => {}
            KeyState::BeingFreed(slot) => {
                self.table.finish_free(slot, source.wait());
                return Ok(None);
            }
            KeyState::Session(occupant) if !has_better_claim(remote, &occupant) => {
                return Err(OpenError::ReplyTaken);
            }
            KeyState::Session(occupant) => {
                count(&self.table.counts.superseded);
                self.table.end(occupant.slot, occupant.version, source.wait(), EndReason::Replaced);
                return Ok(None);
            }
        }
        match self.insert_remote(key, reply, remote, now, source) {
            // Another thread inserted one of the keys concurrently, so look again.
            Err(OpenError::Exists(_) | OpenError::ReplyTaken) => Ok(None),
            Err(error) => Err(error),
            Ok(slot) => {
                count(&self.table.counts.received);
                Ok(Some(slot))
            }
        }
    }

    /// Merges a record into the local session with the same incarnation, if there is one.
    fn merge_existing(
        self,
        key: &PackedKey,
        remote: &SessionRecord,
        now: u64,
        source: Source,
    ) -> Result<Option<Slot>, OpenError> {
        let merged = self.with_record(key, source.wait(), |record, target| {
            if record.live_version().is_none() || !self.applies_to(&remote.incarnation, record) {
                return None;
            }
            record.learn_cookie(Cookie::of(remote));
            record.store_report(word::CLIENT, &remote.client, now);
            if backend_was_seen(remote) {
                record.store_report(word::BACKEND, &remote.backend_seen, now);
            }
            let mut transition = Transition::QueryAnswered(remote.flags);
            if source == Source::Store {
                transition = Transition::Stored(remote.flags);
                // Record that the store has these flags before setting them on the session. Otherwise the sweep
                // would send the flags back to the store as a change.
                self.note_stored_flags(record, remote.flags);
                if self.predates_adoption(record, remote, now) {
                    self.table.apply_transition(record, Transition::Adopted);
                } else if remote.generation >= record.get(word::OWNER) as u32 {
                    self.table.set_owner(record, remote.owner, remote.generation);
                }
            }
            self.table.apply_transition(record, transition);
            self.table.mark_due(record);
            Some(target.slot())
        })?;
        Ok(merged.flatten())
    }

    /// Whether a handshake waits for a dead backend. Its repeated SYN may have opened a later session with a live one,
    /// which must not yield to it.
    pub(in crate::session) fn is_dead_end(self, remote: &SessionRecord) -> bool {
        !remote.flags.is_verified()
            && !remote.flags.has(SessionFlags::BACKEND_ANSWERED)
            && self.table.configured.try_read().is_some_and(|ids| ids.is_dead(remote.backend))
    }

    /// Whether the store's record still names the creator of a session that this director has just adopted. Every witness
    /// proposes a failed director's sessions, and a delayed proposal seems to have the client's latest packet.
    fn predates_adoption(self, record: Record<'_>, remote: &SessionRecord, now: u64) -> bool {
        record.state().is_owned()
            && remote.owner != self.table.me
            && remote.owner == remote.incarnation.creator
            && record.local_client_age(now).is_some_and(|age| u64::from(age) < OWNER_SILENT_MS)
    }

    /// Proposes the local session again, because the store keeps another session under the same key. The store chose
    /// that session without knowing that the local session is established. The store now ignores updates of the local
    /// session, but would accept a new proposal to create it. A session that has already timed out is not proposed.
    fn propose_over_stored(self, occupant: &Occupant) {
        let record = self.table.record(occupant.slot);
        let state = record.state();
        let same = record.live_version() == Some(occupant.version);
        if same && state.is_stored() && !state.is_expiring() {
            self.table.expiry().propose_again(record);
        }
    }

    /// Records flags that the store is known to have.
    pub(in crate::session) fn note_stored_flags(self, record: Record<'_>, flags: SessionFlags) {
        use std::sync::atomic::Ordering::Relaxed;
        record.0[word::REPORTED].fetch_or(u64::from(flags.0), Relaxed);
    }

    /// Begins to write another director's session into an unused slot. The caller adds the last packets and the state.
    pub(in crate::session) fn begin_remote(
        self,
        slot: Slot,
        key: &PackedKey,
        reply: &PackedKey,
        remote: &SessionRecord,
        now: u64,
    ) -> Record<'t> {
        let record = self.table.record(slot);
        record.begin_write();
        record.put_keys(key, reply, remote.mode, self.table.shards().bucket_of(remote));
        record.put_counters(
            self.table.counter_slots.slot_for(remote.listener, Some(remote.backend)),
            self.table.load.client_bits(remote.listener),
        );
        record.put(word::TARGET, pack(remote.listener.0, remote.backend.0));
        record.put_incarnation(&remote.incarnation);
        record.put_cookie(Cookie::of(remote));
        record.put(word::CREATED, now.saturating_sub(u64::from(remote.created_age_ms)).max(1));
        record.put(word::TIMES, pack(remote.idle_timeout_ms, LISTENER_REPLICATE_AFTER));
        record.put(word::FLOW_ENTRIES, 0);
        record.put(word::OWNER, pack(remote.owner.0, remote.generation));
        for first in [word::CLIENT, word::BACKEND] {
            record.put(first + half::LOCAL, 0);
            record.put(first + half::REMOTE, 0);
        }
        record.put(word::REFRESHED, now);
        record.put(word::DUE, 0);
        record
    }

    fn insert_remote(
        self,
        key: &PackedKey,
        reply: &PackedKey,
        remote: &SessionRecord,
        now: u64,
        source: Source,
    ) -> Result<Slot, OpenError> {
        // The local limit on half-open sessions does not cover those of other directors. Refuse such sessions when the
        // table is nearly full, so that they do not take the room that established sessions need.
        let may_be_forged = !remote.flags.is_verified() && source != Source::AcknowledgedPeer;
        if may_be_forged && self.table.room().is_nearly_full() {
            return Err(OpenError::HalfOpenFull);
        }
        let expiring = source != Source::Store && is_expiring(remote);
        if expiring && self.table.room().is_nearly_full() {
            return Err(OpenError::Full);
        }
        let slot = self.table.room().take_slot().ok_or(OpenError::Full)?;
        let record = self.begin_remote(slot, key, reply, remote, now);
        let max_age_ms = if expiring { remote.idle_limit_ms() } else { u32::MAX };
        let capped =
            |half: &DirectionState| DirectionState { age_ms: half.age_ms.min(max_age_ms), ..*half };
        record.store_report(word::CLIENT, &capped(&remote.client), now);
        if backend_was_seen(remote) {
            record.store_report(word::BACKEND, &capped(&remote.backend_seen), now);
        }
        let mut state = State::new(remote.flags);
        if expiring {
            count(&self.table.counts.expired);
            state = state.with(Initially::Expiring);
        }
        if source == Source::Store {
            state = state.with(Initially::Stored);
            record.put(word::REPORTED, u64::from(remote.flags.0));
        } else {
            // Only a query with the client's acknowledgement number can reveal a duplicate of such a handshake.
            if remote.mode != ForwardingMode::FullNat || remote.flags.established() {
                state = state.with(Initially::Queried);
            }
            record.put(word::REPORTED, 0);
        }
        if remote.owner == self.table.me {
            state = state.with(Initially::Owned);
        }
        // During a flood, make a session from a peer tentative too. Otherwise, with `dnat`, the director that receives
        // the reply to a forged datagram would replicate the forged flow.
        if source == Source::Peer
            && self.table.tentative().must_include(record, state)
            && self.table.half_open().reserve(reply, remote.mode).is_ok()
        {
            state = state.with(Initially::Tentative).with(Initially::InPool);
        }
        self.table.init_state(record, state);
        let version = record.publish();
        self.table.opener().insert_keys(slot, version, None, source.wait()).map(|()| slot)
    }

    /// Runs `visit` on the record for a key. The caller must be registered as a guest (a temporary reader of records),
    /// so that the slot is not reused even if the session ends. Returns `Err` if the part of L2 that holds the key is
    /// locked, which cannot happen with `Wait::Yes`.
    pub(in crate::session) fn with_record<T>(
        self,
        key: &PackedKey,
        wait: Wait,
        visit: impl FnOnce(Record<'_>, Target) -> T,
    ) -> Result<Option<T>, OpenError> {
        let target = self.table.target(key, wait)?;
        Ok(target.map(|target| {
            self.table.flow_entries().catch_up(target.slot());
            visit(self.table.record(target.slot()), target)
        }))
    }
}

/// Whether a record's backend side describes a real packet, as opposed to a placeholder with the creation time. The
/// difference matters because the backend's sequence numbers decide which session a client's ACK belongs to.
///
/// The store merges flags separately from sequence numbers, so a half-open record can combine `BACKEND_ANSWERED` from
/// one director with the placeholder from another. Sequence and acknowledgement numbers of zero therefore count as the
/// placeholder. The exception is a client whose initial sequence number is `u32::MAX`, because a real SYN-ACK then
/// acknowledges 0.
fn backend_was_seen(remote: &SessionRecord) -> bool {
    let is_placeholder = remote.key.protocol == Protocol::Tcp
        && !remote.flags.is_verified()
        && (remote.backend_seen.seq, remote.backend_seen.ack) == (0, 0)
        && remote.incarnation.isn != u32::MAX;
    remote.flags.has(SessionFlags::BACKEND_ANSWERED) && !is_placeholder || remote.flags.closing()
}

/// Whether a remote record may take a reply key from the local session that holds the key. If exactly one of the two
/// sessions is established and open, that session wins, because the other session's SYN ran into the existing
/// connection at the backend. Otherwise the newer session wins.
fn has_better_claim(remote: &SessionRecord, occupant: &Occupant) -> bool {
    match (remote.flags.is_ongoing(), occupant.flags.is_ongoing()) {
        (true, false) => true,
        (false, true) => false,
        _ => remote.incarnation > occupant.incarnation,
    }
}
