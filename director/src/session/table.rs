//! Implements the table of all sessions on this director. It consists of the slab and L2, the index from flow keys to
//! slots that all threads share.
#![forbid(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ahash::RandomState;
use crossbeam_utils::CachePadded;
use holdfast_schema::bucket::{BucketKey, ShardTable};
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::flow::FlowKey;
use parking_lot::{Mutex, RwLock};

use super::access_log::LogCell;
use super::commits::CommitState;
use super::copies::CopyState;
use super::flow_entries::FlowEntryState;
use super::fragment_table::FragmentTable;
use super::handle::Session;
use super::lifecycle::finished::FinishedSessions;
use super::lifecycle::open::OpenError;
use super::lifecycle::syn_flood::PoolState;
use super::lifecycle::tentative::ForgeableState;
use super::lifecycle::unreported_closes::CloseInbox;
use super::registration_times::RegistrationTimes;
use super::shards::Shards;
use super::state::Transition;
use super::stats::{Counts, PassCounts, TableStats, count};
use super::{Side, Slot};
use crate::counter_slots::CounterSlots;
use crate::fast_lane::FastLane;
use crate::hook::Hook;
use crate::load::Load;
use crate::reach::ReachChecks;
use crate::session::replication::duplicate::queues::DuplicateQueues;
use crate::session::storage::index::{Busy, Index, Target, Wait};
use crate::session::storage::key::PackedKey;
use crate::session::storage::port_classes::ClassCounts;
use crate::session::storage::quiescence::WorkerHandle;
use crate::session::storage::record::{Record, TIME_BASE_MS, pack, word};
use crate::session::storage::refused_records::RefusedRecords;
use crate::session::storage::slab::Slab;
use crate::session::storage::sync::fence;
use crate::syn_cookie::KeyRing;
use crate::tables::ConfiguredIds;

/// The result of a lookup in L2.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lookup {
    /// The key belongs to this session, in this direction.
    Found(Slot, Side),
    /// No session has the key.
    Absent,
    /// Another thread held the lock for the key. Retry in the next batch.
    Contended,
}

/// The hooks that wake sleeping threads when the table has work for them.
#[derive(Debug, Default)]
pub struct TableHooks {
    /// Called when a session is added to an empty table.
    pub first_session: Hook,
    /// Called when [`Duplicates::next_reregistration`](super::Duplicates::next_reregistration) has a session.
    pub reregistration: Hook,
    /// Called when a SYN flood begins on a listener.
    pub flood: Hook,
    /// Called when a reset is queued for a duplicate session. Other resets need no hook, because workers queue them and
    /// send them before they sleep.
    pub(crate) reset: Hook,
}

/// All sessions this director created or replicates.
pub struct SessionTable {
    /// Wakes the threads that serve the table.
    pub hooks: TableHooks,
    /// The keys of SYN cookies.
    pub cookie_keys: KeyRing,
    pub(super) slab: Slab,
    pub(super) l2: Index,
    pub(super) classes: ClassCounts,
    pub(super) counts: CachePadded<Counts>,
    pub(super) pool: PoolState,
    pub(super) forgeable: ForgeableState,
    pub(super) finished: FinishedSessions,
    pub(super) counter_slots: CounterSlots,
    pub(super) load: Load,
    pub(super) refused: RefusedRecords,
    pub(super) closes: CloseInbox,
    pub(super) commits: CommitState,
    pub(super) copies: CopyState,
    pub(super) duplicates: DuplicateQueues,
    pub(super) registrations: RegistrationTimes,
    pub(super) fragments: FragmentTable,
    pub(super) flow_entries: FlowEntryState,
    pub(super) access_log: LogCell,
    reach: ReachChecks,
    pub(super) configured: RwLock<Arc<ConfiguredIds>>,
    pub(super) pass: Mutex<PassCounts>,
    pub(super) me: DirectorId,
    pub(super) next_counter: CachePadded<AtomicU64>,
    now: AtomicU64,
    pub(super) shards: Shards,
    #[cfg(feature = "simulation")]
    pub(super) expiry_cancellation_disabled: std::sync::atomic::AtomicBool,
    #[cfg(feature = "simulation")]
    pub(super) incarnation_check_disabled: std::sync::atomic::AtomicBool,
}

impl SessionTable {
    /// Creates a table for `max_sessions` sessions (at most 2^31 - 1), of which `max_half_open` may be half-open. All
    /// memory is allocated by this call. This director's boot count forms the high half of the incarnation counter,
    /// which distinguishes successive sessions with the same key.
    pub fn new(
        max_sessions: u32,
        max_half_open: u32,
        me: DirectorId,
        boot_count: u64,
    ) -> SessionTable {
        let hashers = [RandomState::new(), RandomState::new()];
        SessionTable::with_hashers(max_sessions, max_half_open, me, boot_count, hashers)
    }

    /// Like `new`, with seeded hashers, so that hash collisions are reproducible.
    pub fn seeded(
        max_sessions: u32,
        max_half_open: u32,
        me: DirectorId,
        boot_count: u64,
        seed: u64,
    ) -> SessionTable {
        let hashers = [1, 2].map(|n| RandomState::with_seeds(seed, n, n, n));
        SessionTable::with_hashers(max_sessions, max_half_open, me, boot_count, hashers)
    }

    fn with_hashers(
        max_sessions: u32,
        max_half_open: u32,
        me: DirectorId,
        boot_count: u64,
        [hasher, second_hasher]: [RandomState; 2],
    ) -> SessionTable {
        let max_sessions = max_sessions.clamp(1, i32::MAX as u32);
        let slab = Slab::new(max_sessions);
        slab.prefault();
        SessionTable {
            hooks: TableHooks::default(),
            cookie_keys: KeyRing::default(),
            slab,
            l2: Index::new(max_sessions, hasher.clone()),
            classes: ClassCounts::new(hasher),
            counts: CachePadded::default(),
            pool: PoolState::new(max_half_open, &second_hasher),
            forgeable: ForgeableState::new(max_half_open, second_hasher.clone()),
            finished: FinishedSessions::default(),
            counter_slots: CounterSlots::new(),
            load: Load::new(),
            refused: RefusedRecords::new(max_sessions),
            closes: CloseInbox::new(max_sessions),
            commits: CommitState::new(),
            copies: CopyState::new(max_sessions / 4),
            duplicates: DuplicateQueues::new(),
            fragments: FragmentTable::new(second_hasher.clone()),
            flow_entries: FlowEntryState::default(),
            access_log: LogCell::new(),
            reach: ReachChecks::default(),
            registrations: RegistrationTimes::new(max_sessions, second_hasher),
            configured: RwLock::default(),
            pass: Mutex::default(),
            me,
            next_counter: AtomicU64::new(boot_count << 32).into(),
            now: AtomicU64::new(TIME_BASE_MS),
            shards: Shards::new(),
            #[cfg(feature = "simulation")]
            expiry_cancellation_disabled: std::sync::atomic::AtomicBool::new(false),
            #[cfg(feature = "simulation")]
            incarnation_check_disabled: std::sync::atomic::AtomicBool::new(false),
        }
    }

    /// This director's ID.
    pub fn me(&self) -> DirectorId {
        self.me
    }

    /// The reachability checks of backends that answer clients directly.
    pub fn reach(&self) -> &ReachChecks {
        &self.reach
    }

    /// Registers a worker in the quiescence protocol, so that it can hold slots between its quiescent points.
    pub fn register_worker(self: &Arc<Self>) -> WorkerHandle {
        self.slab.epochs.register()
    }

    /// Advances the table's clock, which supplies the time when the store calls into the table. Workers call this
    /// function once per batch.
    #[inline]
    pub fn tick(&self, now_ms: u64) {
        let now = now_ms + TIME_BASE_MS;
        if self.now.load(Ordering::Relaxed) < now {
            self.now.store(now, Ordering::Relaxed);
            if let Some(fast_lane) = self.flow_entries.fast_lane() {
                fast_lane.renew_lease(now_ms);
            }
        }
    }

    /// The latest time passed to `tick`, as table time (that is, with `TIME_BASE_MS` added).
    #[inline]
    pub(super) fn now(&self) -> u64 {
        self.now.load(Ordering::Relaxed)
    }

    /// Sets the key that hashes clients to buckets, and the mapping from buckets to shards. Both are fixed at `cluster
    /// init`. The sweep calls this with the values from its forwarding tables.
    pub fn set_cluster(&self, key: &BucketKey, table: &ShardTable) {
        if self.shards.set_cluster(key, table) {
            #[cfg(not(all(test, feature = "loom")))]
            self.restart().write_identity(key);
        }
    }

    /// Looks up the session that a packet with this key belongs to. Never waits.
    pub fn lookup(&self, key: &FlowKey) -> Lookup {
        let key = PackedKey::new(key);
        let target = match self.l2.get(&self.slab, &key, Wait::No) {
            Ok(None) => return Lookup::Absent,
            Ok(Some(target)) => Some(target),
            Err(Busy) => None,
        };
        if let Some(target) = target {
            if self.matches(target.slot(), target.side(), &key) {
                return Lookup::Found(target.slot(), target.side());
            }
            // The session is being freed, and its entry will be gone by the next batch.
            self.finish_free(target.slot(), Wait::No);
        }
        count(&self.counts.contended);
        Lookup::Contended
    }

    /// Returns the session in a slot. The call is always safe, but the result is meaningful only if the calling thread
    /// has looked up or verified the slot since its last quiescent point.
    #[inline]
    pub fn session(&self, slot: Slot) -> Session<'_> {
        Session { table: self, record: self.slab.record(slot), slot }
    }

    /// Returns the session in a slot if the session is live and has `key` as its key for `side`. Use this function to
    /// revalidate a slot that was kept across a quiescent point.
    #[inline]
    pub fn verify(&self, slot: Slot, side: Side, key: &FlowKey) -> Option<Session<'_>> {
        self.matches(slot, side, &PackedKey::new(key)).then(|| self.session(slot))
    }

    #[inline]
    pub(super) fn record(&self, slot: Slot) -> Record<'_> {
        self.slab.record(slot)
    }

    #[inline]
    pub(super) fn matches(&self, slot: Slot, side: Side, key: &PackedKey) -> bool {
        let record = self.slab.record(slot);
        let Some(version) = record.live_version() else { return false };
        // A detached session's client key belongs to its successor.
        let detached = side == Side::Client && record.state().is_detached();
        !detached && record.key(side) == *key && record.is_unchanged(version)
    }

    /// Makes a record due, so that the sweep examines it in its next pass.
    #[inline]
    pub(super) fn mark_due(&self, record: Record<'_>) {
        // Pairs with the fence in the sweep: either the sweep sees the changed state, or the zero written below
        // overwrites the due time that the sweep sets.
        fence(Ordering::SeqCst);
        if record.get(word::DUE) != 0 {
            record.put(word::DUE, 0);
            self.slab.mark_changed(record);
        }
    }

    pub(super) fn set_owner(&self, record: Record<'_>, owner: DirectorId, generation: u32) {
        record.put(word::OWNER, pack(owner.0, generation));
        self.slab.mark_changed(record);
        let owned = owner == self.me;
        if owned != (record.state().is_owned()) {
            self.apply_transition(record, Transition::Owned(owned));
        }
    }

    /// Frees the session with this version: removes its keys, releases its local port and retires its slot. If the
    /// index is locked and the caller may not wait, the next thread to find the session finishes the work. If no other
    /// thread finds the session, the sweep does. Returns false if another thread freed the session first.
    pub(super) fn free(&self, slot: Slot, version: u64, wait: Wait) -> bool {
        let record = self.record(slot);
        if !record.mark_free(version) {
            return false;
        }
        self.apply_transition(record, Transition::Freed);
        self.counts.sessions.fetch_sub(1, Ordering::Relaxed);
        if !record.is_copy() {
            count(&self.counts.freed);
        }
        self.unlink_and_retire(slot, wait);
        true
    }

    /// Finishes any work that `free` had to leave undone. With `Wait::No`, the work may be left undone again.
    pub(super) fn finish_free(&self, slot: Slot, wait: Wait) {
        let record = self.record(slot);
        if record.live_version().is_none() && record.take_linked() {
            self.unlink_and_retire(slot, wait);
        }
    }

    /// Removes the index entries of a freed session and retires its slot. Only one thread at a time runs this for a
    /// slot: first the thread that freed the session, and later the thread that cleared `LINKED`.
    fn unlink_and_retire(&self, slot: Slot, wait: Wait) {
        let client = self.unlink(slot, Side::Client, wait);
        let backend = self.unlink(slot, Side::Backend, wait);
        if client.and(backend).is_ok() {
            self.slab.retire(slot);
        } else {
            count(&self.counts.contended);
            self.apply_transition(self.record(slot), Transition::StillLinked);
        }
    }

    /// Removes the L2 entry for one side of a session, and returns whether the entry existed.
    pub(super) fn unlink(&self, slot: Slot, side: Side, wait: Wait) -> Result<bool, Busy> {
        let removed = self.l2.remove(&self.slab, Target::new(slot, side), wait)?;
        if removed && side == Side::Backend && !self.record(slot).is_copy() {
            self.classes.release(self.classes.counter_index(&self.record(slot).key(side)));
        }
        Ok(removed)
    }

    /// Makes freed slots available again, provided that all workers have been quiescent.
    pub fn reclaim(&self, budget: usize) -> usize {
        self.slab.reclaim(budget)
    }

    /// The table's statistics.
    pub fn stats(&self) -> TableStats {
        let counts = &self.counts;
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let (duplicates_adopted, duplicates_rejected) = self.duplicates.counts();
        TableStats {
            duplicates_adopted,
            duplicates_rejected,
            capacity: self.slab.capacity(),
            sessions: self.sessions().saturating_sub(self.copies.quota.total()),
            high_water: self.slab.high_water(),
            max_half_open: self.half_open().limit(),
            half_open: counts.half_open.load(Ordering::Relaxed),
            unreplicated: self.flush().unreplicated(),
            pass: *self.pass.lock(),
            passes: get(&counts.passes),
            opened: get(&counts.opened),
            received: get(&counts.received),
            freed: get(&counts.freed),
            contended: get(&counts.contended),
            full: get(&counts.full),
            half_open_full: get(&counts.half_open_full),
            class_full: get(&counts.class_full),
            refused: get(&counts.refused),
            removed: get(&counts.removed),
            superseded: get(&counts.superseded),
            expiries_cancelled: get(&counts.expiries_cancelled),
            recovered: get(&counts.recovered),
            half_open_evicted: get(&counts.half_open_evicted),
            expired: get(&counts.expired),
            ends_unanswered: get(&counts.ends_unanswered),
            ends_unprobed: get(&counts.ends_unprobed),
            adopted: get(&counts.adopted),
        }
    }

    /// The current number of sessions, including a witness's copies.
    #[inline]
    pub fn sessions(&self) -> u32 {
        self.counts.sessions.load(Ordering::Relaxed)
    }

    /// Looks up a key in L2. If the part of L2 that holds the key is locked, counts the contention and fails.
    #[inline]
    pub(super) fn target(&self, key: &PackedKey, wait: Wait) -> Result<Option<Target>, OpenError> {
        self.l2.get(&self.slab, key, wait).map_err(|Busy| self.opener().contended())
    }

    /// The numbers of sessions in the whole cluster.
    #[inline]
    pub fn load(&self) -> &Load {
        &self.load
    }

    /// The fast lane, if there is one.
    #[inline]
    pub fn fast_lane(&self) -> Option<&Arc<FastLane>> {
        self.flow_entries.fast_lane()
    }

    /// Sets the maximum number of copies of live sessions. The default is a quarter of the table.
    #[must_use]
    pub fn with_max_copies(mut self, limit: u32) -> SessionTable {
        self.copies = CopyState::new(limit.min(self.slab.capacity()));
        self
    }
}
