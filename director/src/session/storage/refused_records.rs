//! Keeps aside the records from the store that the session table refused, so that their insertion can be retried and
//! queries (lookups requested by other directors) still find them. If there are too many records to keep, the table
//! becomes *incomplete*. An incomplete table never answers "no such session" until the store has resent all sessions of
//! the affected shards (a full resync).
#![forbid(unsafe_code)]

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use ahash::RandomState;
use holdfast_schema::bucket::ShardId;
use holdfast_schema::session::{Incarnation, SessionLookup, SessionRecord, SessionUpdate};
use parking_lot::{Mutex, MutexGuard};

use super::key::PackedKey;

/// The maximum number of records kept aside, however large the table is.
const MAX_RECORDS: u32 = 65_536;

/// A record that is kept aside.
struct RefusedRecord {
    record: SessionRecord,
    /// The time on the session table's clock at which the ages in the record were correct.
    as_of: u64,
    /// Whether another session holds this record's reply key (the flow key of the backend's packets). If so, a director
    /// that received this record could not use it.
    reply_taken: bool,
}

impl RefusedRecord {
    /// Returns a copy of the record whose ages are relative to `now`.
    fn aged_to(&self, now: u64) -> SessionRecord {
        let elapsed = u32::try_from(now.saturating_sub(self.as_of)).unwrap_or(u32::MAX);
        let mut record = self.record.clone();
        for age in
            [&mut record.created_age_ms, &mut record.client.age_ms, &mut record.backend_seen.age_ms]
        {
            *age = age.saturating_add(elapsed);
        }
        record
    }
}

/// The refused records, indexed by client key. The lock in [`RefusedRecords`] protects them.
#[derive(Default)]
pub(in crate::session) struct Records {
    max_records: usize,
    by_key: BTreeMap<PackedKey, RefusedRecord>,
    by_reply: HashMap<PackedKey, PackedKey, RandomState>,
    /// The key of the last record that was retried.
    cursor: Option<PackedKey>,
    /// A bit mask of the shards that have had records discarded.
    discarded: u64,
    /// A bit mask of the shards that are in a full resync.
    resyncing: u64,
}

impl Records {
    /// Removes a record unless it is newer than `incarnation`.
    pub(in crate::session) fn remove(&mut self, key: &PackedKey, incarnation: &Incarnation) {
        if self.by_key.get(key).is_some_and(|entry| entry.record.incarnation <= *incarnation)
            && let Some(entry) = self.by_key.remove(key)
        {
            let reply = PackedKey::new(&entry.record.reply);
            if self.by_reply.get(&reply) == Some(key) {
                self.by_reply.remove(&reply);
            }
        }
    }

    /// Removes the kept record that `remote`, a record from the store, supersedes. Returns false if the kept record
    /// takes precedence over `remote`.
    pub(in crate::session) fn replace(&mut self, remote: &SessionRecord) -> bool {
        let key = PackedKey::new(&remote.key);
        let Some(RefusedRecord { record: existing, .. }) = self.by_key.get(&key) else {
            return true;
        };
        let old = existing.incarnation;
        let replaced = old == remote.incarnation || remote.supersedes(existing);
        if replaced {
            self.remove(&key, &old);
        }
        replaced
    }

    /// Removes the records for which `predicate` returns true.
    pub(in crate::session) fn remove_where(&mut self, predicate: impl Fn(&SessionRecord) -> bool) {
        let removed: Vec<(PackedKey, Incarnation)> = self
            .by_key
            .iter()
            .filter(|(_, entry)| predicate(&entry.record))
            .map(|(key, entry)| (*key, entry.record.incarnation))
            .collect();
        for (key, incarnation) in removed.iter() {
            self.remove(key, incarnation);
        }
    }

    /// Keeps a record that the table refused, unless the session would yield its slot and port anyway.
    pub(in crate::session) fn insert(
        &mut self,
        record: &SessionRecord,
        shard: Option<ShardId>,
        as_of: u64,
        reply_taken: bool,
    ) {
        let key = PackedKey::new(&record.key);
        if !self.replace(record) || record.flags.closing() {
            return;
        }
        if self.by_key.len() >= self.max_records {
            self.discarded |= shard.map_or(u64::MAX, shard_bit);
            return;
        }
        self.by_reply.insert(PackedKey::new(&record.reply), key);
        self.by_key.insert(key, RefusedRecord { record: record.clone(), as_of, reply_taken });
    }

    /// The next record to retry. Returns `None` once after the last record, and then starts over.
    pub(in crate::session) fn next_retry(
        &mut self,
        now: u64,
    ) -> Option<(PackedKey, SessionRecord)> {
        let from = self.cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.by_key.range((from, Bound::Unbounded)).next();
        let next = next.map(|(key, entry)| (*key, entry.aged_to(now)));
        self.cursor = next.as_ref().map(|(key, _)| *key);
        next
    }

    /// Records why the latest retry failed.
    pub(in crate::session) fn note_retry_failed(&mut self, key: &PackedKey, reply_taken: bool) {
        if let Some(entry) = self.by_key.get_mut(key) {
            entry.reply_taken = reply_taken;
        }
    }
}

fn shard_bit(shard: ShardId) -> u64 {
    1 << (shard.0 % 64)
}

/// The refused records, with summaries that can be read without the lock.
pub(in crate::session) struct RefusedRecords {
    records: Mutex<Records>,
    /// The number of records. Readers skip the lock when it is 0.
    count: AtomicUsize,
    /// A bit mask of the shards that may have records which are neither kept aside nor in the session table.
    incomplete: AtomicU64,
}

/// A lock guard for the records. Dropping it updates the lock-free summaries.
pub(in crate::session) struct Locked<'r> {
    records: MutexGuard<'r, Records>,
    parent: &'r RefusedRecords,
}

impl std::ops::Deref for Locked<'_> {
    type Target = Records;

    fn deref(&self) -> &Records {
        &self.records
    }
}

impl std::ops::DerefMut for Locked<'_> {
    fn deref_mut(&mut self) -> &mut Records {
        &mut self.records
    }
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        let records = &self.records;
        self.parent.count.store(records.by_key.len(), Ordering::Release);
        self.parent.incomplete.store(records.discarded | records.resyncing, Ordering::Release);
    }
}

impl RefusedRecords {
    pub(in crate::session) fn new(capacity: u32) -> RefusedRecords {
        let max_records = (capacity / 4).clamp(2, MAX_RECORDS) as usize;
        RefusedRecords {
            records: Mutex::new(Records { max_records, ..Records::default() }),
            count: AtomicUsize::new(0),
            incomplete: AtomicU64::new(0),
        }
    }

    pub(in crate::session) fn lock(&self) -> Locked<'_> {
        Locked { records: self.records.lock(), parent: self }
    }

    /// Locks the records. Returns `None`, without locking, if there are none.
    pub(in crate::session) fn lock_if_nonempty(&self) -> Option<Locked<'_>> {
        (self.count.load(Ordering::Acquire) > 0).then(|| self.lock())
    }

    /// Applies an update from the store to a kept record.
    pub(in crate::session) fn update(&self, update: &SessionUpdate, now: u64) {
        let Some(mut records) = self.lock_if_nonempty() else { return };
        let Some(entry) = records.by_key.get_mut(&PackedKey::new(&update.key)) else { return };
        if entry.record.incarnation != update.incarnation {
            return;
        }
        let mut record = entry.aged_to(now);
        record.flags = record.flags.with(update.flags);
        if record.flags.closing() {
            return records.remove(&PackedKey::new(&update.key), &update.incarnation);
        }
        record.owner = update.new_owner().unwrap_or(record.owner);
        for (existing, seen) in
            [(&mut record.client, &update.client), (&mut record.backend_seen, &update.backend_seen)]
        {
            let Some(seen) = *seen else { continue };
            *existing = if seen.age_ms < existing.age_ms {
                seen.or_numbers_of(*existing)
            } else {
                existing.or_numbers_of(seen)
            };
        }
        entry.record = record;
        entry.as_of = now;
    }

    /// Starts a shard's full resync. Keeps only the records that `retain` selects, and clears the shard's discard flag.
    pub(in crate::session) fn begin_resync(
        &self,
        shard: ShardId,
        retain: impl Fn(&SessionRecord) -> bool,
    ) {
        let mut records = self.lock();
        records.discarded &= !shard_bit(shard);
        records.resyncing |= shard_bit(shard);
        records.remove_where(|record| !retain(record));
    }

    pub(in crate::session) fn end_resync(&self, shard: ShardId) {
        self.lock().resyncing &= !shard_bit(shard);
    }

    /// Answers a query for a key that the session table lacks. Call this function before searching the table, because
    /// refused records move into the table and never back.
    pub(in crate::session) fn find(&self, key: &PackedKey, now: u64) -> SessionLookup {
        let incomplete = self.incomplete.load(Ordering::Acquire) != 0;
        if let Some(records) = self.lock_if_nonempty() {
            let client = records.by_reply.get(key).unwrap_or(key);
            if let Some(entry) = records.by_key.get(client) {
                return if entry.reply_taken {
                    SessionLookup::Inconclusive
                } else {
                    SessionLookup::Session(Box::new(entry.aged_to(now)))
                };
            }
        }
        if incomplete { SessionLookup::Inconclusive } else { SessionLookup::NotFound }
    }

    /// The number of records kept aside.
    #[cfg(feature = "simulation")]
    pub(in crate::session) fn len(&self) -> usize {
        self.lock().by_key.len()
    }

    /// Whether records were discarded, and fewer than half the maximum are still kept aside.
    pub(in crate::session) fn needs_resync(&self) -> bool {
        let records = self.lock();
        records.discarded != 0 && records.by_key.len() * 2 < records.max_records
    }
}
