//! Keeps aside the store records that the table refused, so that queries still find them and their insertion can be
//! retried. If there are too many to keep, the table becomes *incomplete*. It then denies no key until the store has
//! done a full resync of the affected shards.
#![forbid(unsafe_code)]

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use ahash::RandomState;
use holdfast_schema::bucket::ShardId;
use holdfast_schema::session::{Incarnation, Known, SessionRecord, SessionUpdate};
use parking_lot::{Mutex, MutexGuard};

use super::key::PackedKey;

/// The maximum number of records kept aside, however large the table is.
const MOST: u32 = 65_536;

/// A record that is kept aside.
struct Aside {
    record: SessionRecord,
    /// The table time to which the record's ages are relative.
    told: u64,
    /// Another session holds its reply key, so a director that received this record could not use it.
    reply_taken: bool,
}

impl Aside {
    /// The record with ages relative to `now`.
    fn at(&self, now: u64) -> SessionRecord {
        let passed = u32::try_from(now.saturating_sub(self.told)).unwrap_or(u32::MAX);
        let mut record = self.record.clone();
        for age in
            [&mut record.created_age_ms, &mut record.client.age_ms, &mut record.backend_seen.age_ms]
        {
            *age = age.saturating_add(passed);
        }
        record
    }
}

/// The records, by client key; behind the lock of [`Refused`].
#[derive(Default)]
pub(super) struct Records {
    most: usize,
    by_key: BTreeMap<PackedKey, Aside>,
    by_reply: HashMap<PackedKey, PackedKey, RandomState>,
    /// The key of the last record that was retried.
    cursor: Option<PackedKey>,
    /// A bit mask of the shards that have had records discarded.
    forgotten: u64,
    /// A bit mask of the shards that are in a full resync.
    telling: u64,
}

impl Records {
    /// Removes a record unless it is newer than `incarnation`.
    pub(super) fn remove(&mut self, key: &PackedKey, incarnation: &Incarnation) {
        if self.by_key.get(key).is_some_and(|aside| aside.record.incarnation <= *incarnation)
            && let Some(aside) = self.by_key.remove(key)
        {
            let reply = PackedKey::new(&aside.record.reply);
            if self.by_reply.get(&reply) == Some(key) {
                self.by_reply.remove(&reply);
            }
        }
    }

    /// Removes the record that a store record supersedes. Returns false if the kept record takes precedence.
    pub(super) fn replace(&mut self, said: &SessionRecord) -> bool {
        let key = PackedKey::new(&said.key);
        let Some(Aside { record: kept, .. }) = self.by_key.get(&key) else { return true };
        let gone = kept.incarnation;
        let replaced = gone == said.incarnation || said.prevails_over(kept);
        if replaced {
            self.remove(&key, &gone);
        }
        replaced
    }

    /// Removes the records for which `goes` returns true.
    pub(super) fn forget(&mut self, goes: impl Fn(&SessionRecord) -> bool) {
        let gone: Vec<(PackedKey, Incarnation)> = self
            .by_key
            .iter()
            .filter(|(_, aside)| goes(&aside.record))
            .map(|(key, aside)| (*key, aside.record.incarnation))
            .collect();
        gone.iter().for_each(|(key, incarnation)| self.remove(key, incarnation));
    }

    /// Keeps a record that the table refused.
    pub(super) fn keep(
        &mut self,
        record: &SessionRecord,
        shard: Option<ShardId>,
        told: u64,
        reply_taken: bool,
    ) {
        let key = PackedKey::new(&record.key);
        if !self.replace(record) {
            return;
        }
        if self.by_key.len() >= self.most {
            self.forgotten |= shard.map_or(u64::MAX, bit);
            return;
        }
        self.by_reply.insert(PackedKey::new(&record.reply), key);
        self.by_key.insert(key, Aside { record: record.clone(), told, reply_taken });
    }

    /// The next record to retry. Returns `None` once after the last record, and then starts over.
    pub(super) fn next(&mut self, now: u64) -> Option<(PackedKey, SessionRecord)> {
        let from = self.cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.by_key.range((from, Bound::Unbounded)).next();
        let next = next.map(|(key, aside)| (*key, aside.at(now)));
        self.cursor = next.as_ref().map(|(key, _)| *key);
        next
    }

    /// Records why the latest retry failed.
    pub(super) fn refused_again(&mut self, key: &PackedKey, reply_taken: bool) {
        if let Some(aside) = self.by_key.get_mut(key) {
            aside.reply_taken = reply_taken;
        }
    }
}

fn bit(shard: ShardId) -> u64 {
    1 << (shard.0 % 64)
}

/// The refused records, with summaries that can be read without the lock.
pub(super) struct Refused {
    records: Mutex<Records>,
    /// The number of records. Readers skip the lock when it is 0.
    waiting: AtomicUsize,
    /// A bit mask of the shards that have records which are neither here nor in the table.
    incomplete: AtomicU64,
}

/// A lock guard for the records. Dropping it updates the lock-free summaries.
pub(super) struct Locked<'r> {
    records: MutexGuard<'r, Records>,
    of: &'r Refused,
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
        self.of.waiting.store(records.by_key.len(), Ordering::Release);
        self.of.incomplete.store(records.forgotten | records.telling, Ordering::Release);
    }
}

impl Refused {
    pub(super) fn new(capacity: u32) -> Refused {
        let most = (capacity / 4).clamp(2, MOST) as usize;
        Refused {
            records: Mutex::new(Records { most, ..Records::default() }),
            waiting: AtomicUsize::new(0),
            incomplete: AtomicU64::new(0),
        }
    }

    pub(super) fn lock(&self) -> Locked<'_> {
        Locked { records: self.records.lock(), of: self }
    }

    /// Locks the records. Returns `None`, without locking, if there are none.
    pub(super) fn some(&self) -> Option<Locked<'_>> {
        (self.waiting.load(Ordering::Acquire) > 0).then(|| self.lock())
    }

    /// Applies an update from the store to a kept record.
    pub(super) fn update(&self, update: &SessionUpdate, now: u64) {
        let Some(mut records) = self.some() else { return };
        let Some(aside) = records.by_key.get_mut(&PackedKey::new(&update.key)) else { return };
        if aside.record.incarnation != update.incarnation {
            return;
        }
        let mut record = aside.at(now);
        record.flags = record.flags.with(update.flags);
        record.owner = update.new_owner().unwrap_or(record.owner);
        for (kept, seen) in
            [(&mut record.client, &update.client), (&mut record.backend_seen, &update.backend_seen)]
        {
            if let Some(seen) = seen.filter(|seen| seen.age_ms < kept.age_ms) {
                *kept = seen;
            }
        }
        aside.record = record;
        aside.told = now;
    }

    /// Starts a shard's full resync. Keeps only the records that `stays` selects, and clears the shard's discard flag.
    pub(super) fn begin_telling(&self, shard: ShardId, stays: impl Fn(&SessionRecord) -> bool) {
        let mut records = self.lock();
        records.forgotten &= !bit(shard);
        records.telling |= bit(shard);
        records.forget(|record| !stays(record));
    }

    /// Ends a shard's full resync.
    pub(super) fn end_telling(&self, shard: ShardId) {
        self.lock().telling &= !bit(shard);
    }

    /// Answers a query for a key that the table lacks. Call it before searching the table, because records move from
    /// here to the table and never back.
    pub(super) fn find(&self, key: &PackedKey, now: u64) -> Known {
        let incomplete = self.incomplete.load(Ordering::Acquire) != 0;
        if let Some(records) = self.some() {
            let client = records.by_reply.get(key).unwrap_or(key);
            if let Some(aside) = records.by_key.get(client) {
                return match aside.reply_taken {
                    true => Known::Unsure,
                    false => Known::Session(Box::new(aside.at(now))),
                };
            }
        }
        if incomplete { Known::Unsure } else { Known::Nobody }
    }

    /// The number of records kept aside.
    #[cfg(feature = "simulation")]
    pub(super) fn len(&self) -> usize {
        self.lock().by_key.len()
    }

    /// Whether records were discarded, and fewer than half the maximum are still kept aside.
    pub(super) fn wants_all(&self) -> bool {
        let records = self.lock();
        records.forgotten != 0 && records.by_key.len() * 2 < records.most
    }
}
