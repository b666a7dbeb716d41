//! Stores other directors' young sessions in a bounded in-memory table.
//!
//! The forwarding director (the *owner*) repeatedly registers each session with the session's witnesses. A witness
//! *hands over* an orphan by proposing it to its shard.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use holdfast_schema::bucket::{BUCKETS, Bucket};
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{Incarnation, SessionLookup, SessionRecord};

use super::registrar::REPEAT_MS;

/// The time for which a record is kept after its last registration, in milliseconds. Owners repeat their registrations
/// at a shorter interval. If the owner is gone, the registration cannot be repeated, so the record is kept for its idle
/// timeout.
pub const RETENTION_MS: u64 = 30_000;

/// If a live owner has not registered a session again within this many milliseconds, the session has ended or been
/// replicated. The value is two seconds more than the interval at which owners repeat their registrations.
const OVERDUE_MS: u64 = REPEAT_MS + 2_000;

/// Half-open sessions may fill at most the table's capacity divided by this number, so that a SYN flood leaves room for
/// other sessions.
const HALF_OPEN_DIVISOR: usize = 4;

/// The maximum number of records that are examined to find an ended session to evict. Records whose owners are gone are
/// skipped.
const EVICTION_SCAN_LIMIT: usize = 8;

/// The interval, in milliseconds, at which an orphan is handed to its shard again until the shard has applied it.
const HANDOVER_INTERVAL_MS: u64 = 1_000;

/// The maximum number of records that one periodic call (`orphans` or `expire`) examines or expires. Registrations,
/// answers to other directors' lookups and the Raft driver are blocked during the call (0.8 ms in a table of a million
/// records). The next call follows within two milliseconds, so a million records are examined within three seconds.
const SCAN_BUDGET: usize = 1_024;

/// The maximum number of records that each registration or lookup expires as a side effect. A registration adds fewer
/// records than it can expire, so expiry keeps up.
const EXPIRED_PER_CALL: usize = 16;

/// A director and its boot count.
pub type Boot = (DirectorId, u64);

type Map<V> = HashMap<FlowKey, V, ahash::RandomState>;

/// The outcome of a registration.
#[derive(Clone, PartialEq, Debug)]
pub enum RegisterOutcome {
    /// The record was inserted or refreshed.
    Stored,
    /// The new record replaced a duplicate session. The first field is the director that had registered the duplicate,
    /// and that now adopts the new record. The second field is the record that was replaced.
    Replaced(DirectorId, Box<SessionRecord>),
    /// Another director has registered a duplicate (same key, same opening packet of the client) that takes precedence.
    /// Nothing was changed.
    Duplicate {
        /// The record that stays in the table. The director whose registration was refused adopts this record and
        /// resets its own half-open backend connection.
        winner: Box<SessionRecord>,
        /// The director that registered `winner`.
        by: DirectorId,
    },
    /// A newer incarnation of the key is stored already. Nothing was changed.
    Older,
    /// The table is full, so the new session was dropped. For a while, the witness treats the session's bucket as
    /// incomplete: a lookup that finds nothing in that bucket is inconclusive.
    Full,
}

/// An established session whose owner is gone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Orphan {
    /// The session's record, with its age fields advanced to the current time.
    pub record: SessionRecord,
    /// Whether the session was handed to its shard before, and has not been applied since.
    pub is_retry: bool,
}

struct Entry {
    record: SessionRecord,
    bucket: Bucket,
    source: Boot,
    /// Time of the last registration. The record's ages are relative to it.
    registered_ms: u64,
    /// The entry's key in `half_open`, if the session is half-open.
    half_open_position: Position,
    /// The time at which the entry was last inserted into `order`.
    queued_ms: u64,
    /// The entry's key in `order`.
    order_position: Position,
    /// The entry's key in `orphans`.
    handover: Option<HandoverKey>,
}

/// A position in one of the ordered maps. All of them draw positions from one counter.
type Position = u64;

/// The time, in milliseconds, at which an orphan is due to be handed to its shard, and the orphan's position among
/// those that are due at the same time.
type HandoverKey = (u64, Position);

/// The table of young sessions, indexed by client key and by reply key (the flow key of the backend's packets). Times
/// are in milliseconds and may come from any monotonic clock.
pub struct YoungTable {
    /// The entries are boxed, because up to three quarters of a hash map's buckets are empty.
    entries: Map<Box<Entry>>,
    /// Maps each session's reply key to its client key.
    replies: Map<FlowKey>,
    /// The keys of all entries, least recently registered first. A plain queue would accumulate stale entries, and
    /// would need an occasional scan of its whole length.
    order: BTreeMap<Position, FlowKey>,
    /// The half-open sessions of each protocol, least recently registered first. These are the candidates for eviction.
    /// Sessions that began with a SYN cookie are not included, because they cannot be forged.
    half_open: [BTreeMap<Position, FlowKey>; 2],
    /// The orphans, ordered by the time of their next handover to the shard. Each orphan appears only once.
    orphans: BTreeMap<HandoverKey, FlowKey>,
    /// The range of `order` that remains to be searched for orphans after an owner has gone.
    unscanned: Option<Range<Position>>,
    /// The last position that was assigned.
    last_position: Position,
    capacity: usize,
    /// The members that are not down, and their boot counts.
    live: BTreeMap<DirectorId, u64>,
    /// For each protocol and bucket, the time until which the table may be missing a live session. The protocols are
    /// kept apart so that a SYN flood does not affect UDP.
    incomplete_until_ms: [[u64; BUCKETS]; 2],
    rejected: u64,
    evicted: u64,
    handed_over: u64,
}

fn protocol_index(protocol: Protocol) -> usize {
    match protocol {
        Protocol::Tcp => 0,
        Protocol::Udp => 1,
    }
}

impl YoungTable {
    /// Creates an empty table that holds at most `capacity` records.
    pub fn new(capacity: usize) -> YoungTable {
        YoungTable {
            entries: Map::default(),
            replies: Map::default(),
            order: BTreeMap::new(),
            half_open: Default::default(),
            orphans: BTreeMap::new(),
            unscanned: None,
            last_position: 0,
            capacity,
            live: BTreeMap::new(),
            incomplete_until_ms: [[0; BUCKETS]; 2],
            rejected: 0,
            evicted: 0,
            handed_over: 0,
        }
    }

    /// The number of records in the table.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether the table has no records.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The number of registrations that were rejected for lack of room.
    pub fn rejected(&self) -> u64 {
        self.rejected
    }

    /// The number of records that were evicted to make room for others.
    pub fn evicted(&self) -> u64 {
        self.evicted
    }

    /// The number of half-open records in the table.
    pub fn half_open(&self) -> usize {
        self.half_open.iter().map(BTreeMap::len).sum()
    }

    /// The maximum number of half-open records.
    pub fn half_open_capacity(&self) -> usize {
        (self.capacity / HALF_OPEN_DIVISOR).max(1)
    }

    /// The number of orphans that have been found but that their shards have not applied yet.
    pub fn waiting_orphans(&self) -> usize {
        self.orphans.len()
    }

    /// The number of orphans that have been handed to their shards so far. Retries are not counted.
    pub fn handed_over(&self) -> u64 {
        self.handed_over
    }

    /// The maximum number of records.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// The number of buckets for which the table may be missing a live session.
    pub fn incomplete_buckets(&self, now_ms: u64) -> usize {
        let [tcp, udp] = &self.incomplete_until_ms;
        tcp.iter().zip(udp).filter(|(tcp, udp)| **tcp.max(udp) > now_ms).count()
    }

    /// Sets the live directors, which are the ones that can repeat their registrations.
    pub fn set_live(&mut self, live: &BTreeMap<DirectorId, u64>) {
        if self.live == *live {
            return;
        }
        // Search for orphans only if a director that was live has gone. Records from directors that were not live were
        // already checked when they were registered.
        let gone = self.live.iter().any(|(id, boot_count)| live.get(id) != Some(boot_count));
        if (gone || self.live.is_empty()) && !self.order.is_empty() {
            self.unscanned = Some(0..self.last_position + 1);
        }
        self.live = live.clone();
    }

    /// Searches up to `limit` records for orphans, oldest first. The search iterates over `order` because the iteration
    /// order of `entries` is not reproducible.
    fn scan_for_orphans(&mut self, limit: usize) {
        let Some(unscanned) = self.unscanned.take() else { return };
        let mut rest = self.order.range(unscanned.clone());
        let keys: Vec<FlowKey> = rest.by_ref().take(limit).map(|(_, key)| *key).collect();
        self.unscanned = rest.next().map(|(next, _)| *next..unscanned.end);
        keys.iter().for_each(|key| self.queue_if_orphan(key));
    }

    fn queue_if_orphan(&mut self, key: &FlowKey) {
        if let Some(entry) = self.entries.get_mut(key)
            && entry.handover.is_none()
            && is_orphan(entry, &self.live)
        {
            self.last_position += 1;
            let handover = (0, self.last_position);
            entry.handover = Some(handover);
            self.orphans.insert(handover, *key);
        }
    }

    /// Returns up to `limit` orphans that are due to be handed to their shards, for the first time or again. Their
    /// owners are gone and will not replicate them. The caller reports applied sessions with [`YoungTable::forget`].
    ///
    /// Call this periodically: after an owner has gone, finding all orphans takes one call per `SCAN_BUDGET` records.
    pub fn orphans(&mut self, now_ms: u64, limit: usize) -> Vec<Orphan> {
        self.scan_for_orphans(SCAN_BUDGET);
        self.expire(now_ms);
        let mut due = Vec::new();
        // Bound the loop: if the owner turns out to be alive, none of its entries is an orphan any more.
        for _ in 0..SCAN_BUDGET {
            let next = self.orphans.first_entry().filter(|next| next.key().0 <= now_ms);
            let Some(next) = next.filter(|_| due.len() < limit) else { break };
            let ((at_ms, _), key) = next.remove_entry();
            let Some(entry) = self.entries.get_mut(&key) else { continue };
            entry.handover = None;
            if !is_orphan(entry, &self.live) {
                continue;
            }
            let is_retry = at_ms > 0;
            self.handed_over += u64::from(!is_retry);
            due.push(Orphan { record: aged(entry, now_ms), is_retry });
            self.last_position += 1;
            let handover = (now_ms.max(1) + HANDOVER_INTERVAL_MS, self.last_position);
            entry.handover = Some(handover);
            self.orphans.insert(handover, key);
        }
        due
    }

    /// Whether the table has orphans, or may have some because the search is unfinished. This matters because only its
    /// witnesses hold an orphan, and after a membership change, other directors may ask different witnesses for it.
    pub fn has_orphans(&self) -> bool {
        !self.orphans.is_empty() || self.unscanned.is_some()
    }

    /// All records, each with the director that registered it, least recently registered first.
    #[cfg(feature = "simulation")]
    pub fn records(&mut self, now_ms: u64) -> Vec<(SessionRecord, Boot)> {
        self.expire(now_ms);
        let entries = self.order.values().filter_map(|key| self.entries.get(key));
        entries.map(|entry| (aged(entry, now_ms), entry.source)).collect()
    }

    /// Registers a session that belongs to `bucket`, merging it with any stored record of the same incarnation. A
    /// director that does not own the session can add information that the owner may lack, but the record stays
    /// attributed to the director that registered it before.
    pub fn register(
        &mut self,
        now_ms: u64,
        bucket: Bucket,
        mut source: Boot,
        mut record: SessionRecord,
    ) -> RegisterOutcome {
        self.expire_up_to(now_ms, EXPIRED_PER_CALL);
        let key = record.key;
        let (mut loser, mut handover) = (None, None);
        if let Some(stored) = self.entries.get(&key) {
            let (old, new) = (&stored.record.incarnation, &record.incarnation);
            let duplicate = old != new && old.isn == new.isn && stored.source != source;
            // If two directors each opened a session for the same UDP flow, the first registration wins. There is no
            // handshake that would show which session the client uses.
            let later = duplicate && !old.is_duplicate_of(new) && !record.flags.established();
            // A registration from a director that does not own the session never decides between duplicates.
            let from_non_owner = duplicate && record.owner != source.0;
            if old != new && (later || from_non_owner || !record.supersedes(&stored.record)) {
                return match duplicate {
                    true => {
                        let by = stored.source.0;
                        RegisterOutcome::Duplicate { winner: Box::new(aged(stored, now_ms)), by }
                    }
                    false => RegisterOutcome::Older,
                };
            }
            loser = duplicate.then(|| {
                RegisterOutcome::Replaced(stored.source.0, Box::new(aged(stored, now_ms)))
            });
            // An owner that was declared down but is alive keeps registering the session. Such a registration must not
            // change the time of the next handover.
            handover = stored.handover.filter(|_| old == new);
            if old == new {
                let known = aged(stored, now_ms);
                let ownership = if record.owner == source.0 {
                    (record.owner, record.generation)
                } else {
                    source = stored.source;
                    (known.owner, known.generation)
                };
                record.merge(&known);
                (record.owner, record.generation) = ownership;
            }
            self.remove(&key);
        } else if !self.make_room(now_ms, record.flags.is_verified()) {
            self.rejected += 1;
            self.mark_incomplete(now_ms, bucket, key.protocol);
            return RegisterOutcome::Full;
        }
        // Only one session can use a local port at a time, so an earlier session with this reply key has ended.
        if let Some(ended) = self.replies.get(&record.reply).copied() {
            self.remove(&ended);
        }
        self.replies.insert(record.reply, key);
        self.last_position += 1;
        let position = self.last_position;
        let half_open = !record.flags.is_verified();
        let mut entry = Entry {
            record,
            bucket,
            source,
            registered_ms: now_ms,
            half_open_position: position,
            queued_ms: now_ms,
            order_position: position,
            handover: None,
        };
        // The owner may have died before its last batch of registrations arrived.
        if is_orphan(&entry, &self.live) && !self.live.is_empty() {
            let handover = handover.unwrap_or((0, position));
            entry.handover = Some(handover);
            self.orphans.insert(handover, key);
        }
        if half_open {
            self.half_open[protocol_index(key.protocol)].insert(position, key);
        }
        self.order.insert(position, key);
        self.entries.insert(key, Box::new(entry));
        loser.unwrap_or(RegisterOutcome::Stored)
    }

    /// Looks up a packet's flow key, which may be a client key or a reply key.
    pub fn find(&mut self, now_ms: u64, bucket: Bucket, key: &FlowKey) -> SessionLookup {
        self.expire_up_to(now_ms, EXPIRED_PER_CALL);
        let client = self.replies.get(key).unwrap_or(key);
        match self.entries.get(client) {
            Some(entry) => SessionLookup::Session(Box::new(aged(entry, now_ms))),
            None if self.incomplete_until_ms[protocol_index(key.protocol)][bucket.index()]
                > now_ms =>
            {
                SessionLookup::Inconclusive
            }
            None => SessionLookup::NotFound,
        }
    }

    /// Forgets a session that its shard now has. Also forgets an orphan with the same key, unless the orphan supersedes
    /// the replicated session.
    pub fn on_replicated(&mut self, record: &SessionRecord) {
        self.forget(&record.key, &record.incarnation);
        if self.unscanned.is_some() {
            self.queue_if_orphan(&record.key);
        }
        let refused = |e: &Entry| e.handover.is_some() && !e.record.supersedes(record);
        if self.entries.get(&record.key).map(Box::as_ref).is_some_and(refused) {
            self.remove(&record.key);
        }
    }

    /// Forgets a session that is now stored elsewhere.
    pub fn forget(&mut self, key: &FlowKey, incarnation: &Incarnation) {
        if self.entries.get(key).is_some_and(|e| e.record.incarnation == *incarnation) {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: &FlowKey) {
        if let Some(removed) = self.entries.remove(key) {
            self.replies.remove(&removed.record.reply);
            self.order.remove(&removed.order_position);
            self.half_open[protocol_index(key.protocol)].remove(&removed.half_open_position);
            if let Some(handover) = removed.handover {
                self.orphans.remove(&handover);
            }
        }
    }

    /// Returns whether there is room for a new record, evicting another record if necessary and allowed.
    fn make_room(&mut self, now_ms: u64, is_verified: bool) -> bool {
        if !is_verified && self.half_open() >= self.half_open_capacity() {
            return self.evict_half_open(now_ms);
        }
        self.entries.len() < self.capacity
            || self.evict_overdue(now_ms)
            || is_verified && self.evict_half_open(now_ms)
    }

    /// Evicts the least recently registered session, if its registration is overdue.
    fn evict_overdue(&mut self, now_ms: u64) -> bool {
        for _ in 0..EVICTION_SCAN_LIMIT {
            let Some(entry) = self.oldest() else { return false };
            if now_ms < entry.queued_ms + OVERDUE_MS {
                return false;
            }
            let key = entry.record.key;
            if !self.is_gone(entry.source) {
                self.evict(now_ms, &key);
                return true;
            }
            // The owner is gone and cannot repeat the registration, so keep the record.
            self.requeue(now_ms, &key);
        }
        false
    }

    /// Evicts the oldest half-open session from whichever protocol, TCP or UDP, has more of them. The oldest record is
    /// the least useful, because a real handshake needs its record for only one round trip.
    fn evict_half_open(&mut self, now_ms: u64) -> bool {
        let longest = self.half_open.iter().max_by_key(|queue| queue.len());
        let Some(&key) = longest.and_then(|queue| queue.values().next()) else { return false };
        self.evict(now_ms, &key);
        true
    }

    /// Evicts a session that may still be live, and marks its bucket as incomplete.
    fn evict(&mut self, now_ms: u64, key: &FlowKey) {
        if let Some(bucket) = self.entries.get(key).map(|e| e.bucket) {
            self.mark_incomplete(now_ms, bucket, key.protocol);
            self.evicted += 1;
        }
        self.remove(key);
    }

    fn mark_incomplete(&mut self, now_ms: u64, bucket: Bucket, protocol: Protocol) {
        self.incomplete_until_ms[protocol_index(protocol)][bucket.index()] = now_ms + RETENTION_MS;
    }

    /// Removes up to `SCAN_BUDGET` records whose registration has not been repeated for too long.
    pub fn expire(&mut self, now_ms: u64) {
        self.expire_up_to(now_ms, SCAN_BUDGET);
    }

    fn expire_up_to(&mut self, now_ms: u64, limit: usize) {
        for _ in 0..limit {
            let Some(entry) = self.oldest() else { return };
            if now_ms < entry.queued_ms + RETENTION_MS {
                return;
            }
            let key = entry.record.key;
            let until_ms = entry.registered_ms + u64::from(entry.record.idle_timeout_ms);
            if self.is_gone(entry.source) && now_ms < until_ms {
                self.requeue(now_ms, &key);
            } else {
                self.remove(&key);
            }
        }
    }

    /// The first entry in `order`.
    fn oldest(&self) -> Option<&Entry> {
        self.entries.get(self.order.values().next()?).map(Box::as_ref)
    }

    /// Whether the director is down, removed or restarted. In each case it cannot repeat the registrations that it made
    /// with this boot count.
    fn is_gone(&self, (director, boot_count): Boot) -> bool {
        self.live.get(&director) != Some(&boot_count)
    }

    fn requeue(&mut self, now_ms: u64, key: &FlowKey) {
        // Check the entry now, because its new position may be past the range that remains to be searched.
        self.queue_if_orphan(key);
        let Some(entry) = self.entries.get_mut(key) else { return };
        self.order.remove(&entry.order_position);
        self.last_position += 1;
        entry.order_position = self.last_position;
        entry.queued_ms = now_ms;
        self.order.insert(entry.order_position, *key);
    }
}

/// Whether this session will only be replicated if its witness hands it to the shard.
fn is_orphan(entry: &Entry, live: &BTreeMap<DirectorId, u64>) -> bool {
    let (owner, boot_count) = entry.source;
    let flags = entry.record.flags;
    live.get(&owner) != Some(&boot_count) && flags.established() && !flags.closing()
}

/// Returns the entry's record with its age fields advanced to `now_ms`.
fn aged(entry: &Entry, now_ms: u64) -> SessionRecord {
    older_by(&entry.record, now_ms.saturating_sub(entry.registered_ms))
}

/// Returns a copy of the record with its age fields increased by `ms`.
pub(super) fn older_by(record: &SessionRecord, ms: u64) -> SessionRecord {
    let since = ms.min(u64::from(u32::MAX)) as u32;
    let mut record = record.clone();
    record.created_age_ms = record.created_age_ms.saturating_add(since);
    record.client.age_ms = record.client.age_ms.saturating_add(since);
    record.backend_seen.age_ms = record.backend_seen.age_ms.saturating_add(since);
    record
}

#[cfg(test)]
pub(crate) mod tests;
