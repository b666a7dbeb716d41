//! Keeps the *copies* of other directors' young sessions that this director holds as their witness.
//!
//! A copy is a record in the slab. Its keys carry a mark in the index, so a copy can exist beside a local session with
//! the same flow key, such as a duplicate. Only queries find a copy, because they compare it with the other directors'
//! records. A copy is also `DETACHED`, which excludes it from replication, from listings and from the counts of connections.
#![forbid(unsafe_code)]

mod commit;
mod lifetime;
mod quota;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::copies::{BatchId, CopyStats, CopyTable, SessionCopy};
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{Incarnation, SessionRecord};
use parking_lot::{Mutex, RwLock};

use self::quota::Quota;
use super::state::{Initially, State, Transition};
use super::storage::index::Wait;
use super::storage::key::PackedKey;
use super::storage::record::{Record, half, low, pack, word};
use super::table::SessionTable;
use super::{OpenError, Side, Slot};
use crate::syn_cookie::Cookie;

/// The words that hold a copy's [`BatchId`]. They are unused otherwise, because a copy sees no packets and sends no reports.
const SENDER: usize = word::CLIENT + half::LOCAL_SEQ_ACK;
const SENDER_BOOT: usize = word::BACKEND + half::LOCAL_SEQ_ACK;
const BATCH_NUMBER: usize = word::REPORTED;

/// A table's state about its copies.
pub(super) struct CopyState {
    pub(super) quota: Quota,
    /// See [`CopyTable::set_resyncs`].
    resyncs: RwLock<Vec<BatchId>>,
    /// For each director that has gone down or restarted, its last entry in `resyncs` before that.
    last_resyncs: RwLock<Vec<BatchId>>,
    /// Set when a director goes down or restarts, until the sweep has noticed.
    has_lost_owner: AtomicBool,
    inherited: AtomicU64,
    /// Make [`CopyTable::put_copy`] atomic for a flow, because several threads store commits and registrations.
    writers: [Mutex<()>; 64],
}

impl CopyState {
    pub(super) fn new(limit: u32) -> CopyState {
        CopyState {
            quota: Quota::new(limit),
            resyncs: RwLock::default(),
            last_resyncs: RwLock::default(),
            has_lost_owner: AtomicBool::new(false),
            inherited: AtomicU64::new(0),
            writers: [const { Mutex::new(()) }; 64],
        }
    }

    /// Whether a director has gone down or restarted since the last call.
    pub(super) fn take_lost_owner(&self) -> bool {
        self.has_lost_owner.swap(false, Ordering::AcqRel)
    }
}

impl Record<'_> {
    pub(super) fn is_copy(&self) -> bool {
        self.state().is_copy()
    }

    fn batch(&self) -> BatchId {
        let director = DirectorId(low(self.get(SENDER)));
        BatchId { director, boot: self.get(SENDER_BOOT), number: self.get(BATCH_NUMBER) }
    }

    fn describe_copy(&self, now: u64) -> SessionCopy {
        SessionCopy { record: self.describe(now), batch: self.batch() }
    }

    /// Writes the words that each registration replaces. A cookie session's first registration can race with its
    /// commit, and must not erase the backend's answer.
    fn put_registration(&self, SessionCopy { record, batch }: &SessionCopy, now: u64) {
        for (first, seen) in [(word::CLIENT, record.client), (word::BACKEND, record.backend_seen)] {
            if first == word::BACKEND && record.flags.awaits_backend() {
                continue;
            }
            self.put(first + half::REMOTE_SEQ_ACK, pack(seen.seq, seen.ack));
            self.put(first + half::REMOTE, now.saturating_sub(seen.age_ms.into()).max(1));
        }
        if !record.flags.awaits_backend() {
            self.put_cookie(Cookie::of(record));
        }
        self.put(word::OWNER, pack(record.owner.0, record.generation));
        self.put(word::REFRESHED, now);
        self.put(SENDER, batch.director.0.into());
        self.put(SENDER_BOOT, batch.boot);
        self.put(BATCH_NUMBER, batch.number);
    }
}

/// The copies of other directors' sessions that this director holds as their witness.
#[derive(Clone, Copy)]
pub struct Copies<'t> {
    pub(super) table: &'t SessionTable,
}

impl Copies<'_> {
    /// The slot and version of the copy with this key. The caller must be a guest.
    fn find_copy(self, key: &FlowKey) -> Option<(Slot, u64)> {
        let target = self.table.target(&PackedKey::of_copy(key), Wait::Yes).ok()??;
        let slot = target.slot();
        let version = self.table.record(target.slot()).live_version();
        if version.is_none() {
            // Do not wait for the thread that is freeing the copy.
            let _ = self.table.unlink(slot, target.side(), Wait::Yes);
        }
        Some((slot, version?))
    }

    /// Frees the copy of a session that the store has, or knows to have ended.
    pub(super) fn end(self, key: &FlowKey, incarnation: &Incarnation) {
        let _guest = self.table.slab.epochs.guest();
        if let Some((slot, version)) = self.find_copy(key)
            && self.table.record(slot).incarnation() == *incarnation
        {
            self.table.free(slot, version, Wait::Yes);
        }
    }

    fn insert(self, copy: &SessionCopy) -> Result<(), OpenError> {
        let remote = &copy.record;
        let now = self.table.now();
        self.table.removal().check_configured(remote.listener, remote.backend, Wait::Yes)?;
        // Only one session can use a local port at a time, so an earlier session with this reply key has ended.
        if let Some((slot, version)) = self.find_copy(&remote.reply) {
            self.table.free(slot, version, Wait::Yes);
        }
        let state = State::new(remote.flags).with(Initially::Copy);
        let slot = self.take_slot_for_copy(remote, state).ok_or(OpenError::Full)?;
        let key = PackedKey::of_copy(&remote.key);
        let reply = PackedKey::of_copy(&remote.reply);
        let record = self.table.remote().begin_remote(slot, &key, &reply, remote, now);
        record.put_registration(copy, now);
        self.table.init_state(record, state);
        let version = record.publish();
        self.table.opener().insert_keys(slot, version, None, Wait::Yes)?;
        self.queue_if_half_open(slot, version);
        Ok(())
    }

    /// Passes a registered close on to the ordinary session that this director has inherited. That session
    /// would otherwise be replicated as an open one.
    fn share_close(self, remote: &SessionRecord) {
        let _ = self.table.remote().with_record(
            &PackedKey::new(&remote.key),
            Wait::Yes,
            |record, _| {
                if record.live_version().is_some()
                    && record.state().is_inherited()
                    && !record.flags().has(remote.flags)
                    && record.incarnation() == remote.incarnation
                {
                    self.table.apply_transition(record, Transition::Reported(remote.flags));
                    self.table.mark_due(record);
                }
            },
        );
    }

    /// All copies. The table must not change during the iteration.
    #[cfg(feature = "simulation")]
    pub fn all(self) -> impl Iterator<Item = SessionCopy> {
        let records = (0..self.table.slab.high_water()).map(|slot| self.table.record(Slot(slot)));
        let copies = records.filter(|record| record.live_version().is_some() && record.is_copy());
        copies.map(|record| record.describe_copy(self.table.now()))
    }

    /// Whether the session with this key was inherited from its owner.
    #[cfg(feature = "simulation")]
    pub fn is_inherited(self, key: &FlowKey) -> bool {
        let state =
            self.table.remote().with_record(&PackedKey::new(key), Wait::Yes, |r, _| r.state());
        state.ok().flatten().is_some_and(|state| state.is_inherited())
    }
}

impl CopyTable for SessionTable {
    fn copy(&self, key: &FlowKey) -> Option<SessionCopy> {
        let _guest = self.slab.epochs.guest();
        Some(self.record(self.copies().find_copy(key)?.0).describe_copy(self.now()))
    }

    fn put_copy(&self, copy: &SessionCopy, expected: Option<Incarnation>) -> bool {
        let _guest = self.slab.epochs.guest();
        let remote = &copy.record;
        let writers = &self.copies.writers;
        let _writer = writers[usize::from(remote.key.src_port) % writers.len()].lock();
        let present = self.copies().find_copy(&remote.key);
        if present.map(|(slot, _)| self.record(slot).incarnation()) != expected {
            return false;
        }
        if remote.flags.closing() {
            self.copies().share_close(remote);
        }
        if let Some((slot, version)) = present {
            let record = self.record(slot);
            if expected == Some(remote.incarnation)
                && record.key(Side::Backend).unpack() == remote.reply
            {
                record.put_registration(copy, self.now());
                self.apply_transition(record, Transition::Reported(remote.flags));
                return record.live_version() == Some(version);
            }
            self.free(slot, version, Wait::Yes);
        }
        // Equal keys would collide with each other in every attempt. No director creates such a session.
        remote.key == remote.reply
            || matches!(
                self.copies().insert(copy),
                Ok(()) | Err(OpenError::Full | OpenError::Removed)
            )
    }

    fn may_lack_copies(&self, protocol: Protocol, bucket: Bucket) -> bool {
        self.copies.quota.is_incomplete(protocol, bucket, self.now())
    }

    fn set_resyncs(&self, resyncs: Vec<BatchId>) {
        if *self.copies.resyncs.read() == resyncs {
            return;
        }
        let mut known = self.copies.resyncs.write();
        let remains = |old: &BatchId| {
            resyncs.iter().any(|new| (new.director, new.boot) == (old.director, old.boot))
        };
        let has_lost_owner = known.is_empty() || !known.iter().all(remains);
        let mut last = self.copies.last_resyncs.write();
        for lost in known.iter().filter(|old| !remains(old)) {
            last.retain(|earlier| earlier.director != lost.director);
            last.push(*lost);
        }
        *known = resyncs;
        self.copies.has_lost_owner.fetch_or(has_lost_owner, Ordering::AcqRel);
    }

    fn copy_stats(&self) -> CopyStats {
        let inherited = self.copies.inherited.load(Ordering::Relaxed);
        CopyStats { inherited, ..self.copies.quota.stats(self.now()) }
    }
}
