//! Implements the table of all sessions on this director. It consists of the slab and L2, the index from flow keys to
//! slots that all threads share.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use ahash::RandomState;
use crossbeam_utils::CachePadded;
use holdfast_schema::bucket::{BUCKETS, Bucket, BucketKey, ShardId, ShardSet, ShardTable};
use holdfast_schema::cluster::{BackendId, DirectorId, ListenerId};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{ForwardingMode, SessionRecord, TIME_WAIT_LINGER_MS};
use parking_lot::{Mutex, RwLock};

use super::commits::Commits;
use super::copies::Copies;
use super::fragment_table::FragmentTable;
use super::handle::Session;
use super::lifecycle::finished::FinishedSessions;
use super::lifecycle::tentative::ForgeableCounts;
use super::lifecycle::unreported_closes::CloseInbox;
use super::registration_times::RegistrationTimes;
use super::stats::{Counts, PassCounts, TableStats, count};
use super::transition::Transition;
use super::{Side, Slot};
use crate::counter_slots::CounterSlots;
use crate::fast_lane::FastLane;
use crate::hook::Hook;
use crate::load::Load;
use crate::reach::ReachChecks;
use crate::session::storage::duplicate_queues::Duplicates;
use crate::session::storage::fingerprints::Fingerprints;
use crate::session::storage::index::{Busy, Index, Target, Wait};
use crate::session::storage::key::PackedKey;
use crate::session::storage::port_classes::{CLASS_HALF_OPEN, ClassCounts};
use crate::session::storage::quiescence::WorkerHandle;
use crate::session::storage::record::{Record, TIME_BASE_MS, high, pack, state, word};
use crate::session::storage::refused_records::RefusedRecords;
use crate::session::storage::slab::Slab;
use crate::session::storage::sync::fence;
use crate::syn_cookie::KeyRing;
use crate::tables::{ConfiguredIds, EntryVersion};

/// The placeholder for a shard that is not known yet.
const NO_SHARD: u16 = u16::MAX;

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
    /// Called when [`SessionTable::next_reregistration`] has a session.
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
    pub(super) forgeable: ForgeableCounts,
    pub(super) finished: FinishedSessions,
    pub(super) counter_slots: CounterSlots,
    pub(super) load: Load,
    pub(super) refused: RefusedRecords,
    pub(super) closes: CloseInbox,
    pub(crate) commits: Commits,
    pub(super) copies: Copies,
    pub(super) duplicates: Duplicates,
    pub(super) registrations: RegistrationTimes,
    /// Fingerprints of the evicted sessions whose SYN was sent to the backend again as a probe. They let the director
    /// recognize the resulting SYN-ACK.
    pub(super) evicted: Fingerprints,
    /// The flows whose first packet an overloaded worker has dropped.
    pub(super) shed: Fingerprints,
    /// The handshakes without a session whose ACK has arrived.
    pub(super) acknowledged: Fingerprints,
    pub(super) fragments: FragmentTable,
    reach: ReachChecks,
    pub(super) configured: RwLock<Arc<ConfiguredIds>>,
    pub(super) pass: Mutex<PassCounts>,
    pub(super) me: DirectorId,
    pub(super) max_half_open: u32,
    pub(super) next_counter: CachePadded<AtomicU64>,
    /// The oldest tables from which a worker may still insert flow entries. A worker holds one of the locks while it
    /// inserts. All have the same value, and their number keeps the workers from sharing a cache line.
    pub(super) entry_versions: [CachePadded<RwLock<EntryVersion>>; 16],
    pub(super) fast_lane: OnceLock<Arc<FastLane>>,
    /// The number of random samples drawn so far to choose half-open sessions for eviction.
    pub(super) samples_drawn: AtomicU64,
    now: AtomicU64,
    shards: Vec<AtomicU16>,
    stored_shards: AtomicU64,
    shards_with_quorum: AtomicU64,
    bucket_key: OnceLock<BucketKey>,
    #[cfg(feature = "simulation")]
    pub(super) expiry_cancellation_disabled: std::sync::atomic::AtomicBool,
    #[cfg(feature = "simulation")]
    pub(super) incarnation_check_disabled: std::sync::atomic::AtomicBool,
    #[cfg(feature = "simulation")]
    pub(super) duplicate_check_disabled: std::sync::atomic::AtomicBool,
    #[cfg(feature = "simulation")]
    pub(super) fast_lane_removal_disabled: std::sync::atomic::AtomicBool,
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
            forgeable: ForgeableCounts::new(),
            finished: FinishedSessions::default(),
            counter_slots: CounterSlots::new(),
            load: Load::new(),
            refused: RefusedRecords::new(max_sessions),
            closes: CloseInbox::new(max_sessions),
            commits: Commits::new(),
            copies: Copies::new(max_sessions / 4),
            duplicates: Duplicates::new(),
            acknowledged: Fingerprints::new(max_half_open, second_hasher.clone()),
            shed: Fingerprints::new(max_half_open, second_hasher.clone()),
            evicted: Fingerprints::new(max_half_open, second_hasher.clone()),
            fragments: FragmentTable::new(second_hasher.clone()),
            reach: ReachChecks::default(),
            registrations: RegistrationTimes::new(max_sessions, second_hasher),
            configured: RwLock::default(),
            pass: Mutex::default(),
            me,
            max_half_open,
            next_counter: AtomicU64::new(boot_count << 32).into(),
            entry_versions: Default::default(),
            fast_lane: OnceLock::new(),
            samples_drawn: AtomicU64::new(0),
            now: AtomicU64::new(TIME_BASE_MS),
            shards: (0..BUCKETS).map(|_| AtomicU16::new(NO_SHARD)).collect(),
            stored_shards: AtomicU64::new(ShardSet::ALL.0),
            shards_with_quorum: AtomicU64::new(ShardSet::NONE.0),
            bucket_key: OnceLock::new(),
            #[cfg(feature = "simulation")]
            expiry_cancellation_disabled: std::sync::atomic::AtomicBool::new(false),
            #[cfg(feature = "simulation")]
            incarnation_check_disabled: std::sync::atomic::AtomicBool::new(false),
            #[cfg(feature = "simulation")]
            duplicate_check_disabled: std::sync::atomic::AtomicBool::new(false),
            #[cfg(feature = "simulation")]
            fast_lane_removal_disabled: std::sync::atomic::AtomicBool::new(false),
        }
    }

    /// This director's ID.
    pub fn me(&self) -> DirectorId {
        self.me
    }

    /// The shards whose replicated sessions are all in this table. For a session of any other shard, this director has
    /// to query its peers.
    #[inline]
    pub fn stored_shards(&self) -> ShardSet {
        ShardSet(self.stored_shards.load(Ordering::Relaxed))
    }

    /// Sets the result of [`SessionTable::stored_shards`].
    pub fn set_stored_shards(&self, shards: ShardSet) {
        self.stored_shards.store(shards.0, Ordering::Relaxed);
    }

    /// The shards whose leaders this director can reach.
    pub fn shards_with_quorum(&self) -> ShardSet {
        ShardSet(self.shards_with_quorum.load(Ordering::Relaxed))
    }

    /// Sets the result of [`SessionTable::shards_with_quorum`].
    pub fn set_shards_with_quorum(&self, shards: ShardSet) {
        // Write only if the value has changed, because a write invalidates the cache line, and workers read the
        // neighbouring fields for each packet.
        if self.shards_with_quorum() != shards {
            self.shards_with_quorum.store(shards.0, Ordering::Relaxed);
        }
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
            if let Some(fast_lane) = self.fast_lane.get() {
                fast_lane.renew_lease(now_ms);
            }
        }
    }

    /// The latest time passed to `tick`, as table time (that is, with `TIME_BASE_MS` added).
    pub(super) fn now(&self) -> u64 {
        self.now.load(Ordering::Relaxed)
    }

    /// Sets the key that hashes clients to buckets, and the mapping from buckets to shards. Both are fixed at `cluster
    /// init`. The sweep calls this with the values from its forwarding tables.
    pub fn set_cluster(&self, key: &BucketKey, table: &ShardTable) {
        if self.bucket_key.set(*key).is_ok() {
            #[cfg(not(all(test, feature = "loom")))]
            self.write_identity(key);
            for (bucket, shard) in Bucket::all().zip(&self.shards) {
                shard.store(table.shard(bucket).0, Ordering::Relaxed);
            }
        }
    }

    pub(super) fn shard_of(&self, bucket: Bucket) -> Option<ShardId> {
        let shard = self.shards.get(bucket.index())?.load(Ordering::Relaxed);
        (shard != NO_SHARD).then_some(ShardId(shard))
    }

    pub(super) fn bucket_of(&self, record: &SessionRecord) -> Bucket {
        match (record.mode, self.bucket_key.get()) {
            (ForwardingMode::FullNat, _) | (_, None) => {
                Bucket::of_local_port(record.reply.dst_port)
            }
            (_, Some(key)) => record.bucket(key),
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
        let detached = side == Side::Client && record.get(word::STATE) & state::DETACHED != 0;
        !detached && record.key(side) == *key && record.is_unchanged(version)
    }

    /// Makes a record due, so that the sweep examines it in its next pass.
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
        if owned != (record.get(word::STATE) & state::OWNED != 0) {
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

    /// Frees this session's client key for a newer session. The port stays reserved if the backend is in TIME_WAIT.
    pub(super) fn supersede(&self, slot: Slot, version: u64, wait: Wait) -> Result<(), Busy> {
        // If the entry is gone, another thread has already superseded the session.
        if self.unlink(slot, Side::Client, wait)? {
            self.detach_or_free(slot, version, wait);
        }
        Ok(())
    }

    /// Detaches or frees a session that has lost its client key to a newer one.
    pub(super) fn detach_or_free(&self, slot: Slot, version: u64, wait: Wait) {
        let record = self.record(slot);
        count(&self.counts.superseded);
        let flags = record.flags();
        let limit_ms = flags.idle_limit_ms(high(record.get(word::TIMES)));
        if flags.closing() && limit_ms == TIME_WAIT_LINGER_MS {
            self.apply_transition(record, Transition::Superseded);
            self.mark_due(record);
        } else {
            self.free(slot, version, wait);
        }
    }

    /// Makes freed slots available again, provided that all workers have been quiescent.
    pub fn reclaim(&self, budget: usize) -> usize {
        self.slab.reclaim(budget)
    }

    /// Calls `visit` with each session's record and with a flag that is true if the store is known to have the session.
    /// This function serves operators' requests. It runs concurrently with other threads and skips records that change
    /// while being read.
    pub fn for_each(&self, now_ms: u64, mut visit: impl FnMut(&SessionRecord, bool)) {
        self.for_each_seen(now_ms, |record, acknowledged, _| visit(record, acknowledged));
    }

    /// Like `for_each`, but reads a session only if `selects` accepts its listener and backend.
    pub fn for_each_of(
        &self,
        now_ms: u64,
        selects: impl Fn(ListenerId, BackendId) -> bool,
        mut visit: impl FnMut(&SessionRecord),
    ) {
        let slots = (0..self.slab.high_water()).map(Slot).filter(|slot| {
            let session = self.session(*slot);
            selects(session.listener(), session.backend())
        });
        self.visit_slots(slots, now_ms, |record, _, _| visit(record));
    }

    /// Like `for_each`, but also passes the number of milliseconds since this director last saw a packet from the
    /// client, or `None` if it never saw one.
    pub fn for_each_seen(&self, now_ms: u64, visit: impl FnMut(&SessionRecord, bool, Option<u32>)) {
        self.visit_slots((0..self.slab.high_water()).map(Slot), now_ms, visit);
    }

    fn visit_slots(
        &self,
        slots: impl Iterator<Item = Slot>,
        now_ms: u64,
        mut visit: impl FnMut(&SessionRecord, bool, Option<u32>),
    ) {
        for slot in slots {
            let record = self.record(slot);
            let Some(version) = record.live_version() else { continue };
            self.collect_activity(record);
            let now = now_ms + TIME_BASE_MS;
            let (description, seen) = (record.describe(now), record.local_client_age(now));
            let bits = record.get(word::STATE);
            if record.is_unchanged(version) && bits & state::DETACHED == 0 {
                visit(&description, bits & state::ACKED != 0, seen);
            }
        }
    }

    /// The number of ports in use in the port class to which this reply key belongs.
    pub fn class_used(&self, reply: &FlowKey) -> u32 {
        self.classes.used(self.classes.counter_index(&PackedKey::new(reply)))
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
            max_half_open: self.max_half_open,
            half_open: counts.half_open.load(Ordering::Relaxed),
            unreplicated: self.unreplicated(),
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

    /// The number of sessions that this director has opened.
    pub fn opened(&self) -> u64 {
        self.counts.opened.load(Ordering::Relaxed)
    }

    /// The current number of sessions, including a witness's copies.
    pub fn sessions(&self) -> u32 {
        self.counts.sessions.load(Ordering::Relaxed)
    }

    /// Sets the number of ports in each class that new sessions may use.
    pub fn set_class_ports(&self, ports: u32) {
        self.classes.set_usable(ports);
    }

    /// Whether live sessions nearly fill the table. If they do, no session is kept longer than necessary.
    pub(super) fn is_nearly_full(&self) -> bool {
        let capacity = self.slab.capacity();
        self.live_sessions() >= capacity - capacity / 8
    }

    /// Whether a lingering session takes room that new sessions need. That is the case if the table is nearly full or
    /// the session's port class is half used. For a half-open session, it is also the case if the number of half-open
    /// sessions has reached half of its limit, either in the table or in the port class.
    pub(super) fn blocks_new_sessions(&self, record: Record<'_>) -> bool {
        let reply = record.key(Side::Backend);
        let class = self.classes.counter_index(&reply);
        let half_open_class = self.classes.half_open_index(&reply, record.mode());
        let half_open = record.get(word::STATE) & state::HALF_OPEN != 0;
        self.is_nearly_full()
            || self.classes.is_half_used(class)
            || half_open
                && (self.counts.half_open.load(Ordering::Relaxed) >= self.max_half_open / 2
                    || self.classes.half_open(half_open_class) >= CLASS_HALF_OPEN / 2)
    }

    /// The number of sessions that a flush (the immediate replication before a drain or stop) has to wait for: those
    /// that the store has not acknowledged, that are not closing, and that are not excluded from replication. During a
    /// SYN flood, half-open sessions are not counted.
    pub fn unreplicated(&self) -> u64 {
        let all = self.counts.unreplicated.load(Ordering::Relaxed);
        let flooded = self.is_flooded();
        let flood =
            if flooded { self.counts.unreplicated_half_open.load(Ordering::Relaxed) } else { 0 };
        u64::try_from(all - flood).unwrap_or(0)
    }

    /// Counts the sessions created before `created_ms` that a flush has yet to store, or whose handshake state it has
    /// yet to store. Unlike [`Self::unreplicated`], the count reaches 0 while new sessions arrive. Scans all records.
    pub fn unreplicated_before(&self, created_ms: u64) -> u64 {
        self.awaited_by_flush(created_ms).count() as u64
    }

    /// Whether this director owns a session that [`Self::unreplicated_before`] counts. Sessions that it has only
    /// fetched could prolong a drain indefinitely.
    pub fn owns_unreplicated_before(&self, created_ms: u64) -> bool {
        self.awaited_by_flush(created_ms).any(|bits| bits & state::OWNED != 0)
    }

    /// The state words of the sessions that a flush waits for.
    fn awaited_by_flush(&self, created_ms: u64) -> impl Iterator<Item = u64> {
        let (before, flooded) = (created_ms + TIME_BASE_MS, self.is_flooded());
        (0..self.slab.high_water()).filter_map(move |slot| {
            let record = self.record(Slot(slot));
            record.live_version()?;
            let bits = record.get(word::STATE);
            let is_awaited = !(flooded && state::is_unverified(bits))
                && (bits & state::UNREPLICATED != 0 || record.handshake_unstored(bits))
                || self.flush_confirms(bits);
            (is_awaited && record.get(word::CREATED) < before).then_some(bits)
        })
    }
}
