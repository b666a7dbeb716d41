//! A bounded in-memory table of other directors' young sessions.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use holdfast_schema::bucket::{BUCKETS, Bucket};
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{Incarnation, Known, SessionRecord};

use super::saying::REPEAT_MS;

/// How long (ms) a record is kept after its last registration. Owners repeat the registration of young sessions sooner.
/// If the owner is gone, the registration cannot be repeated, so the record is kept for its idle timeout.
pub const KEPT_MS: u64 = 30_000;

/// A session that its live owner has not registered again for this long (ms) has ended or been replicated. This is two
/// seconds more than the owner's repeat interval.
const OVER_MS: u64 = REPEAT_MS + 2_000;

/// Half-open sessions may use the capacity divided by this number, so that a SYN flood leaves room for other sessions.
const HALF_OPEN_PART: usize = 4;

/// How many records are examined to find an ended session to evict. Records whose owners are gone are skipped.
const ORPHANS_PASSED: usize = 8;

/// Interval (ms) at which an orphan (an established session whose owner is gone) is handed to its shard, until the
/// shard has applied it.
const HAND_OVER_MS: u64 = 1_000;

/// How many records one periodic call examines or expires. Registrations, answers to queries and the Raft driver are
/// blocked meanwhile (0.8 ms in a table of a million records). The next call follows within two milliseconds, so a
/// million records are examined within three seconds.
const STEP: usize = 1_024;

/// How many records each registration or lookup expires as a side effect. This is more than the call can add.
const FORGOTTEN: usize = 16;

/// A director and its boot count.
pub type Life = (DirectorId, u64);

type Map<V> = HashMap<FlowKey, V, ahash::RandomState>;

/// The outcome of a registration.
#[derive(Clone, PartialEq, Debug)]
pub enum Registered {
    /// The record was inserted or refreshed.
    Kept,
    /// The record replaced a duplicate that the given director had registered. That director adopts the new record.
    /// The second field is the record that was replaced.
    Took(DirectorId, Box<SessionRecord>),
    /// Another director has registered a duplicate (same key, same opening packet of the client) that takes precedence.
    /// Nothing was changed.
    Twin {
        /// The record that stays. The director that registered the duplicate adopts this record and resets its own
        /// half-open backend connection.
        kept: Box<SessionRecord>,
        /// The director that registered `kept`.
        by: DirectorId,
    },
    /// A newer incarnation of the key is stored already. Nothing was changed.
    Older,
    /// The table is full. The youngest session is the one to drop, and that is the new one. The witness treats the
    /// bucket as incomplete for a while.
    Full,
}

/// An established session whose owner is gone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Orphan {
    /// The session, with its ages as they are now.
    pub record: SessionRecord,
    /// Whether it was handed over before, and has not been applied since.
    pub again: bool,
}

struct Entry {
    record: SessionRecord,
    bucket: Bucket,
    said_by: Life,
    /// Time of the last registration. The record's ages are relative to it.
    said_ms: u64,
    /// The entry's key in `half_open`, if the session is half-open.
    said: Place,
    /// When the entry was last inserted into `order`.
    mention_ms: u64,
    /// The entry's key in `order`.
    mention: Place,
    /// The entry's key in `orphans`.
    turn: Option<Turn>,
}

/// A position in one of the ordered maps. All of them draw positions from one counter.
type Place = u64;

/// When (ms) an orphan is due to be handed to its shard, and its position among orphans that are due at the same time.
type Turn = (u64, Place);

/// Records, indexed by client key and by reply key. Times are milliseconds of any monotonic clock.
pub struct Young {
    entries: Map<Entry>,
    /// Client keys by reply key.
    replies: Map<FlowKey>,
    /// Each key once, least recently registered first. A plain queue would accumulate stale entries, and would need an
    /// occasional sweep of its whole length.
    order: BTreeMap<Place, FlowKey>,
    /// The half-open sessions, least recently registered first.
    half_open: BTreeMap<Place, FlowKey>,
    /// Established sessions whose owners are gone, each once, ordered by the time of their next handover to the shard.
    orphans: BTreeMap<Turn, FlowKey>,
    /// The range of `order` that remains to be searched for orphans after an owner has gone.
    unlooked: Option<Range<Place>>,
    /// The last position that was assigned.
    places: Place,
    capacity: usize,
    /// The members that are not down, and their boot counts.
    live: BTreeMap<DirectorId, u64>,
    /// Until when each bucket may lack a live session. Kept per protocol, so that a SYN flood does not affect UDP.
    unsure_until_ms: [[u64; BUCKETS]; 2],
    turned_away: u64,
    evicted: u64,
    handed_over: u64,
}

fn place_of(protocol: Protocol) -> usize {
    match protocol {
        Protocol::Tcp => 0,
        Protocol::Udp => 1,
    }
}

impl Young {
    /// An empty table for at most `capacity` records.
    pub fn new(capacity: usize) -> Young {
        Young {
            entries: Map::default(),
            replies: Map::default(),
            order: BTreeMap::new(),
            half_open: BTreeMap::new(),
            orphans: BTreeMap::new(),
            unlooked: None,
            places: 0,
            capacity,
            live: BTreeMap::new(),
            unsure_until_ms: [[0; BUCKETS]; 2],
            turned_away: 0,
            evicted: 0,
            handed_over: 0,
        }
    }

    /// How many records it holds.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether it holds none.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// How many registrations were rejected for lack of room.
    pub fn turned_away(&self) -> u64 {
        self.turned_away
    }

    /// How many records were evicted to make room for others.
    pub fn evicted(&self) -> u64 {
        self.evicted
    }

    /// How many half-open records it holds.
    pub fn half_open(&self) -> usize {
        self.half_open.len()
    }

    /// How many half-open records it holds at most.
    pub fn half_open_capacity(&self) -> usize {
        (self.capacity / HALF_OPEN_PART).max(1)
    }

    /// How many sessions whose owners are gone have been found, and have not been applied yet.
    pub fn waiting_orphans(&self) -> usize {
        self.orphans.len()
    }

    /// How many sessions were handed to their shards so far, repetitions not counted.
    pub fn handed_over(&self) -> u64 {
        self.handed_over
    }

    /// How many records it holds at most.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// How many buckets may lack a live session.
    pub fn unsure_buckets(&self, now_ms: u64) -> usize {
        let [tcp, udp] = &self.unsure_until_ms;
        tcp.iter().zip(udp).filter(|(tcp, udp)| **tcp.max(udp) > now_ms).count()
    }

    /// Sets the live directors, which are the ones that can repeat their registrations.
    pub fn set_live(&mut self, live: &BTreeMap<DirectorId, u64>) {
        if self.live == *live {
            return;
        }
        // Only directors that were live matter. Records from other directors were checked when they were registered.
        let gone = self.live.iter().any(|(id, life)| live.get(id) != Some(life));
        if (gone || self.live.is_empty()) && !self.order.is_empty() {
            self.unlooked = Some(0..self.places + 1);
        }
        self.live = live.clone();
    }

    /// Searches up to `most` records for orphans, oldest first. It iterates over `order` because the iteration order of
    /// `entries` is not reproducible.
    fn look(&mut self, most: usize) {
        let Some(unlooked) = self.unlooked.take() else { return };
        let mut rest = self.order.range(unlooked.clone());
        let keys: Vec<FlowKey> = rest.by_ref().take(most).map(|(_, key)| *key).collect();
        self.unlooked = rest.next().map(|(next, _)| *next..unlooked.end);
        keys.iter().for_each(|key| self.look_at(key));
    }

    fn look_at(&mut self, key: &FlowKey) {
        if let Some(entry) = self.entries.get_mut(key)
            && entry.turn.is_none()
            && is_orphan(entry, &self.live)
        {
            self.places += 1;
            let turn = (0, self.places);
            entry.turn = Some(turn);
            self.orphans.insert(turn, *key);
        }
    }

    /// Returns up to `most` orphans that are due to be handed to their shards, for the first time or again. Their
    /// owners are gone and will not replicate them. The caller reports applied sessions with [`Young::applied`].
    ///
    /// Call this periodically: after an owner has gone, finding all orphans takes one call per `STEP` records.
    pub fn orphans(&mut self, now_ms: u64, most: usize) -> Vec<Orphan> {
        self.look(STEP);
        self.expire(now_ms);
        let mut due = Vec::new();
        // Bound the loop: if the owner turns out to be alive, none of its entries is an orphan any more.
        for _ in 0..STEP {
            let next = self.orphans.first_entry().filter(|next| next.key().0 <= now_ms);
            let Some(next) = next.filter(|_| due.len() < most) else { break };
            let ((at_ms, _), key) = next.remove_entry();
            let Some(entry) = self.entries.get_mut(&key) else { continue };
            entry.turn = None;
            if !is_orphan(entry, &self.live) {
                continue;
            }
            let again = at_ms > 0;
            self.handed_over += u64::from(!again);
            due.push(Orphan { record: aged(entry, now_ms), again });
            self.places += 1;
            let turn = (now_ms.max(1) + HAND_OVER_MS, self.places);
            entry.turn = Some(turn);
            self.orphans.insert(turn, key);
        }
        due
    }

    /// Whether there are orphans, or may be because the search is unfinished. Only witnesses have these sessions, and
    /// not necessarily the witnesses that are queried now.
    pub fn has_orphans(&self) -> bool {
        !self.orphans.is_empty() || self.unlooked.is_some()
    }

    /// All records, each with the director that registered it, least recently registered first.
    #[cfg(feature = "simulation")]
    pub fn records(&mut self, now_ms: u64) -> Vec<(SessionRecord, Life)> {
        self.expire(now_ms);
        let entries = self.order.values().filter_map(|key| self.entries.get(key));
        entries.map(|entry| (aged(entry, now_ms), entry.said_by)).collect()
    }

    /// Registers a session of this bucket, merging it with any stored record of the same incarnation. A director that
    /// does not own the session can add information that the owner may lack, but the record stays attributed to the
    /// director that registered it before.
    pub fn register(
        &mut self,
        now_ms: u64,
        bucket: Bucket,
        mut said_by: Life,
        mut record: SessionRecord,
    ) -> Registered {
        self.forget(now_ms, FORGOTTEN);
        let key = record.key;
        let (mut loser, mut turn) = (None, None);
        if let Some(kept) = self.entries.get(&key) {
            let (old, new) = (&kept.record.incarnation, &record.incarnation);
            let twin = old != new && old.isn == new.isn && kept.said_by != said_by;
            // If two directors each opened a session for the same UDP flow, the first registration wins. There is no
            // handshake that would show which session the client uses.
            let later = twin && !old.is_twin_of(new) && !record.flags.established();
            // A registration from a director that does not own the session never decides between duplicates.
            let heard = twin && record.owner != said_by.0;
            if old != new && (later || heard || !record.prevails_over(&kept.record)) {
                return match twin {
                    true => {
                        let by = kept.said_by.0;
                        Registered::Twin { kept: Box::new(aged(kept, now_ms)), by }
                    }
                    false => Registered::Older,
                };
            }
            loser = twin.then(|| Registered::Took(kept.said_by.0, Box::new(aged(kept, now_ms))));
            // An owner that was declared down but is alive keeps registering the session. Keep its handover time.
            turn = kept.turn.filter(|_| old == new);
            if old == new {
                let known = aged(kept, now_ms);
                let whose = if record.owner == said_by.0 {
                    (record.owner, record.generation)
                } else {
                    said_by = kept.said_by;
                    (known.owner, known.generation)
                };
                record.merge(&known);
                (record.owner, record.generation) = whose;
            }
            self.remove(&key);
        } else if !self.make_room(now_ms, record.flags.established()) {
            self.turned_away += 1;
            self.mark_unsure(now_ms, bucket, key.protocol);
            return Registered::Full;
        }
        // A local port belongs to one session, so an earlier session with this reply key has ended.
        if let Some(ended) = self.replies.get(&record.reply).copied() {
            self.remove(&ended);
        }
        self.replies.insert(record.reply, key);
        self.places += 1;
        let place = self.places;
        let half_open = !record.flags.established();
        let mut entry = Entry {
            record,
            bucket,
            said_by,
            said_ms: now_ms,
            said: place,
            mention_ms: now_ms,
            mention: place,
            turn: None,
        };
        // The owner may have died before its last batch arrived.
        if is_orphan(&entry, &self.live) && !self.live.is_empty() {
            let turn = turn.unwrap_or((0, place));
            entry.turn = Some(turn);
            self.orphans.insert(turn, key);
        }
        if half_open {
            self.half_open.insert(place, key);
        }
        self.order.insert(place, key);
        self.entries.insert(key, entry);
        loser.unwrap_or(Registered::Kept)
    }

    /// Looks up a packet's key, which may be of either direction.
    pub fn find(&mut self, now_ms: u64, bucket: Bucket, key: &FlowKey) -> Known {
        self.forget(now_ms, FORGOTTEN);
        let client = self.replies.get(key).unwrap_or(key);
        match self.entries.get(client) {
            Some(entry) => Known::Session(Box::new(aged(entry, now_ms))),
            None if self.unsure_until_ms[place_of(key.protocol)][bucket.index()] > now_ms => {
                Known::Unsure
            }
            None => Known::Nobody,
        }
    }

    /// Forgets a session that its shard now has. Also forgets an orphan with the same key that would lose against it.
    pub fn replicated(&mut self, record: &SessionRecord) {
        self.applied(&record.key, &record.incarnation);
        if self.unlooked.is_some() {
            self.look_at(&record.key);
        }
        let refused = |e: &Entry| e.turn.is_some() && !e.record.prevails_over(record);
        if self.entries.get(&record.key).is_some_and(refused) {
            self.remove(&record.key);
        }
    }

    /// Forgets a session that is now stored elsewhere.
    pub fn applied(&mut self, key: &FlowKey, incarnation: &Incarnation) {
        if self.entries.get(key).is_some_and(|e| e.record.incarnation == *incarnation) {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: &FlowKey) {
        if let Some(gone) = self.entries.remove(key) {
            self.replies.remove(&gone.record.reply);
            self.order.remove(&gone.mention);
            self.half_open.remove(&gone.said);
            if let Some(turn) = gone.turn {
                self.orphans.remove(&turn);
            }
        }
    }

    /// Returns whether there is room for a new record, evicting another record if necessary and allowed.
    fn make_room(&mut self, now_ms: u64, established: bool) -> bool {
        if !established && self.half_open.len() >= self.half_open_capacity() {
            return self.drop_half_open(now_ms, OVER_MS);
        }
        self.entries.len() < self.capacity
            || self.drop_over(now_ms)
            || established && self.drop_half_open(now_ms, 0)
    }

    /// Evicts the least recently registered session, if its registration is overdue.
    fn drop_over(&mut self, now_ms: u64) -> bool {
        for _ in 0..ORPHANS_PASSED {
            let Some(entry) = self.oldest() else { return false };
            if now_ms < entry.mention_ms + OVER_MS {
                return false;
            }
            let key = entry.record.key;
            if !self.is_gone(entry.said_by) {
                self.give_way(now_ms, &key);
                return true;
            }
            // The owner is gone and cannot repeat the registration, so keep the record.
            self.mention_again(now_ms, &key);
        }
        false
    }

    /// Evicts the oldest half-open session, if it was last registered at least `age_ms` ago.
    fn drop_half_open(&mut self, now_ms: u64, age_ms: u64) -> bool {
        let Some(key) = self.half_open.values().next().copied() else { return false };
        if self.entries.get(&key).is_some_and(|entry| now_ms < entry.said_ms + age_ms) {
            return false;
        }
        self.give_way(now_ms, &key);
        true
    }

    /// Evicts a session that may still be live, and marks its bucket as incomplete.
    fn give_way(&mut self, now_ms: u64, key: &FlowKey) {
        if let Some(bucket) = self.entries.get(key).map(|e| e.bucket) {
            self.mark_unsure(now_ms, bucket, key.protocol);
            self.evicted += 1;
        }
        self.remove(key);
    }

    fn mark_unsure(&mut self, now_ms: u64, bucket: Bucket, protocol: Protocol) {
        self.unsure_until_ms[place_of(protocol)][bucket.index()] = now_ms + KEPT_MS;
    }

    /// Removes up to `STEP` records whose registration has not been repeated for too long.
    pub fn expire(&mut self, now_ms: u64) {
        self.forget(now_ms, STEP);
    }

    fn forget(&mut self, now_ms: u64, most: usize) {
        for _ in 0..most {
            let Some(entry) = self.oldest() else { return };
            if now_ms < entry.mention_ms + KEPT_MS {
                return;
            }
            let key = entry.record.key;
            let until_ms = entry.said_ms + u64::from(entry.record.idle_timeout_ms);
            if self.is_gone(entry.said_by) && now_ms < until_ms {
                self.mention_again(now_ms, &key);
            } else {
                self.remove(&key);
            }
        }
    }

    /// The first entry in `order`.
    fn oldest(&self) -> Option<&Entry> {
        self.entries.get(self.order.values().next()?)
    }

    /// Whether the director is down, removed or restarted, and so cannot repeat the registrations of this boot.
    fn is_gone(&self, (director, life): Life) -> bool {
        self.live.get(&director) != Some(&life)
    }

    fn mention_again(&mut self, now_ms: u64, key: &FlowKey) {
        // Check the entry now, because its new position may be past the range that remains to be searched.
        self.look_at(key);
        let Some(entry) = self.entries.get_mut(key) else { return };
        self.order.remove(&entry.mention);
        self.places += 1;
        entry.mention = self.places;
        entry.mention_ms = now_ms;
        self.order.insert(entry.mention, *key);
    }
}

/// Whether this session will only be replicated if its witness hands it to the shard.
fn is_orphan(entry: &Entry, live: &BTreeMap<DirectorId, u64>) -> bool {
    let (owner, life) = entry.said_by;
    let flags = entry.record.flags;
    live.get(&owner) != Some(&life) && flags.established() && !flags.closing()
}

/// The record with its ages as they are now.
fn aged(entry: &Entry, now_ms: u64) -> SessionRecord {
    older_by(&entry.record, now_ms.saturating_sub(entry.said_ms))
}

/// A copy of a record whose ages are greater by `ms`.
pub(super) fn older_by(record: &SessionRecord, ms: u64) -> SessionRecord {
    let since = ms.min(u64::from(u32::MAX)) as u32;
    let mut record = record.clone();
    record.created_age_ms = record.created_age_ms.saturating_add(since);
    record.client.age_ms = record.client.age_ms.saturating_add(since);
    record.backend_seen.age_ms = record.backend_seen.age_ms.saturating_add(since);
    record
}

#[cfg(test)]
#[path = "young_tests.rs"]
pub(crate) mod tests;
