//! Implements the state machine of a shard. The state machine is deterministic, performs no I/O and reads no system
//! clock.
//!
//! The shard's clock is part of the state: each log entry records how far the leader's monotonic clock has advanced
//! since the previous entry. "Last seen" times are kept on that clock, so no machine's wall clock is involved.

mod expiry;
mod image;
mod journal;
mod packed;
mod table;
mod tombstones;

#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeSet;

use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{
    DirectionState, Incarnation, SessionChange, SessionFlags, SessionRecord, SessionSink,
    SessionUpdate,
};

use crate::codec::disk::StoredSession;
use crate::codec::subscription::Watchers;
use crate::codec::wire::{ChangeBatch, ShardEntry};
use crate::codec::{self, CodecError};

pub use expiry::{Expiry, MAX_CLOCK_STEP_MS, OwnerStatus};
pub use image::Dirty;
use journal::Journal;
use table::Table;
use tombstones::Tombstones;

/// The maximum number of sessions in a shard. The limit must be the same on every replica, because it affects the
/// result of a `Create` change. Even with the highest allowed `max-sessions` setting, a director's sessions fill each
/// of 16 shards only halfway. A director therefore reaches its own limit first.
pub const MAX_SESSIONS: usize = 1 << 23;

/// The sessions of one shard.
pub struct Shard {
    clock_ms: u64,
    table: Table,
    tombstones: Tombstones,
    /// Tombstones mark closed sessions that expired recently, and are grouped by second. This set lists the seconds
    /// whose tombstones have changed since the state was last saved to disk.
    dirty_tombstones: BTreeSet<u64>,
    replaced: bool,
    journal: Option<Journal>,
    max_sessions: usize,
    #[cfg(any(test, feature = "simulation"))]
    without_incarnations: bool,
}

/// Counts of what happened when an entry was applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShardApplied {
    /// The number of changes in the entry.
    pub changes: u64,
    /// The number of `Create` changes that were dropped because the shard was full.
    pub full: u64,
}

impl Default for Shard {
    fn default() -> Self {
        Shard::new()
    }
}

impl Shard {
    /// An empty shard.
    pub fn new() -> Shard {
        Shard {
            clock_ms: 0,
            table: Table::default(),
            tombstones: Tombstones::default(),
            dirty_tombstones: BTreeSet::new(),
            replaced: false,
            journal: None,
            max_sessions: MAX_SESSIONS,
            #[cfg(any(test, feature = "simulation"))]
            without_incarnations: false,
        }
    }

    /// Disables the incarnation check, so that any change to a key applies to the stored session. This deliberate bug
    /// is used to prove that the simulation detects the resulting errors.
    #[cfg(any(test, feature = "simulation"))]
    pub fn set_without_incarnations(&mut self) {
        self.without_incarnations = true;
    }

    /// Whether a change for the incarnation `requested` applies to the stored incarnation `existing`.
    fn matches_incarnation(&self, requested: &Incarnation, existing: &Incarnation) -> bool {
        #[cfg(any(test, feature = "simulation"))]
        if self.without_incarnations {
            return true;
        }
        requested == existing
    }

    /// The number of sessions in the shard.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Whether the shard has no sessions.
    pub fn is_empty(&self) -> bool {
        self.table.len() == 0
    }

    /// The shard's clock, in milliseconds.
    pub fn clock_ms(&self) -> u64 {
        self.clock_ms
    }

    /// Returns the session whose client-side addresses and ports match `key`.
    pub fn find(&self, key: &FlowKey) -> Option<SessionRecord> {
        self.table.get(key).map(|s| to_record(&s, self.clock_ms))
    }

    /// Returns all sessions, with ages relative to the shard's current clock.
    pub fn records(&self) -> Vec<SessionRecord> {
        self.table.iter().map(|s| to_record(&s, self.clock_ms)).collect()
    }

    /// Applies one log entry and notifies the sink. An entry that cannot be decoded changes nothing and returns an
    /// error. The replica must then stop, because its state would otherwise differ from that of the other replicas.
    pub fn apply(
        &mut self,
        entry: &[u8],
        sink: Option<&dyn SessionSink>,
    ) -> Result<ShardApplied, CodecError> {
        let entry: ShardEntry = codec::decode(entry)?;
        let batches: Vec<ChangeBatch> =
            entry.batches.iter().map(|b| codec::decode(b)).collect::<Result<_, _>>()?;
        self.clock_ms += u64::from(entry.elapsed_ms);
        self.dirty_tombstones.extend(self.tombstones.expire(self.clock_ms));
        let mut done = ShardApplied::default();
        for change in batches.into_iter().flat_map(|b| b.changes) {
            done.changes += 1;
            let key = change.key();
            let journalled = self.journal.is_some().then(|| (change.clone(), self.table.get(&key)));
            match change {
                SessionChange::Create(record) => {
                    if !self.create(record, sink) {
                        done.full += 1;
                        continue;
                    }
                }
                SessionChange::Update(update) => self.update(&update, sink),
                SessionChange::Expire { key, incarnation, last_seen_ms } => {
                    self.expire(&key, &incarnation, last_seen_ms, sink);
                }
                SessionChange::Hold { director, holds, .. } => {
                    if let Some(mut session) = self.table.get(&key) {
                        let (bits, bit) = (session.watchers.0, Watchers::bit(director));
                        session.watchers = Watchers(if holds { bits | bit } else { bits & !bit });
                        self.table.insert(&session);
                    }
                }
            }
            if let (Some(journal), Some((change, before))) = (&mut self.journal, journalled) {
                journal.record(self.clock_ms, change, (before, self.table.get(&key)));
            }
        }
        Ok(done)
    }

    /// Creates a session. Repeating the call is harmless. If a different session already has the same key,
    /// `SessionRecord::supersedes` decides which of the two is kept. Returns false if the shard is full.
    fn create(&mut self, record: SessionRecord, sink: Option<&dyn SessionSink>) -> bool {
        let (key, clock) = (record.key, self.clock_ms);
        let stored = match self.table.get(&key) {
            Some(mut existing)
                if self.matches_incarnation(&record.incarnation, &existing.record.incarnation) =>
            {
                merge_record(&mut existing, &record, clock);
                existing
            }
            Some(existing) if !record.supersedes(&existing.record) => existing,
            Some(_) => to_stored(record, clock),
            None if self.tombstones.blocks_create(&record.incarnation, record.flags) => {
                if let Some(sink) = sink {
                    sink.refused(&key, &record.incarnation);
                }
                return true;
            }
            None if self.table.len() >= self.max_sessions => return false,
            None => to_stored(record, clock),
        };
        self.table.insert(&stored);
        if let Some(sink) = sink {
            sink.created(&to_record(&stored, clock));
        }
        true
    }

    fn update(&mut self, update: &SessionUpdate, sink: Option<&dyn SessionSink>) {
        let clock = self.clock_ms;
        let Some(existing) = &mut self.table.get(&update.key) else { return };
        if !self.matches_incarnation(&update.incarnation, &existing.record.incarnation) {
            return;
        }
        let before = existing.record.flags;
        merge_flags(existing, update.flags, clock);
        existing.record.generation = existing.record.generation.wrapping_add(1);
        if let Some(owner) = update.new_owner() {
            existing.record.owner = owner;
        }
        if let Some(seen) = update.client {
            merge_direction(&mut existing.record.client, &mut existing.client_ms, seen, clock);
        }
        if let Some(seen) = update.backend_seen {
            merge_direction(
                &mut existing.record.backend_seen,
                &mut existing.backend_ms,
                seen,
                clock,
            );
        }
        self.table.insert(existing);
        let Some(sink) = sink else { return };
        sink.updated(update);
        // A director that was short of space may have freed its copy while the session was half-open. The
        // director needs the session now, so pass the whole session to the sink.
        if !before.established() && existing.record.flags.is_ongoing() {
            sink.created(&to_record(existing, clock));
        }
    }

    fn expire(
        &mut self,
        key: &FlowKey,
        incarnation: &Incarnation,
        last_seen_ms: u64,
        sink: Option<&dyn SessionSink>,
    ) {
        let due = self.table.get(key).is_some_and(|existing| {
            self.matches_incarnation(incarnation, &existing.record.incarnation)
                && last_seen(&existing) <= last_seen_ms
        });
        if due {
            if let Some(removed) = self.table.remove(key) {
                let flags = removed.record.flags;
                self.dirty_tombstones.extend(self.tombstones.add(
                    incarnation,
                    flags,
                    self.clock_ms,
                ));
            }
            if let Some(sink) = sink {
                sink.expired(key, incarnation);
            }
        }
    }
}

/// The time of the session's last packet, in milliseconds on the shard's clock. The result is 0 for a packet from
/// before that clock started.
fn last_seen(session: &StoredSession) -> u64 {
    session.client_ms.max(session.backend_ms).max(0) as u64
}

fn to_stored(record: SessionRecord, clock_ms: u64) -> StoredSession {
    let at = |age_ms: u32| clock_ms as i64 - i64::from(age_ms);
    StoredSession {
        created_ms: at(record.created_age_ms),
        client_ms: at(record.client.age_ms),
        backend_ms: at(record.backend_seen.age_ms),
        watchers: Watchers::default(),
        record,
    }
}

/// Converts a stored session to a record whose ages are relative to `clock_ms`.
fn to_record(session: &StoredSession, clock_ms: u64) -> SessionRecord {
    let age = |at: i64| (clock_ms as i64 - at).clamp(0, i64::from(u32::MAX)) as u32;
    let mut record = session.record.clone();
    record.created_age_ms = age(session.created_ms);
    record.client.age_ms = age(session.client_ms);
    record.backend_seen.age_ms = age(session.backend_ms);
    record
}

fn merge_record(existing: &mut StoredSession, new: &SessionRecord, clock_ms: u64) {
    merge_flags(existing, new.flags, clock_ms);
    existing.record.generation = existing.record.generation.max(new.generation);
    if merge_direction(&mut existing.record.client, &mut existing.client_ms, new.client, clock_ms) {
        existing.record.owner = new.owner;
    }
    merge_direction(
        &mut existing.record.backend_seen,
        &mut existing.backend_ms,
        new.backend_seen,
        clock_ms,
    );
}

/// Merges flags with a bitwise OR. A closed session is kept for a short time, which begins when the merged flags first
/// show that the session is closed. That time is not counted from the last packet, because two directors may each have
/// seen one FIN, and one director may have reported its FIN late.
fn merge_flags(existing: &mut StoredSession, new: SessionFlags, clock_ms: u64) {
    let was_closing = existing.record.flags.closing();
    existing.record.flags = existing.record.flags.with(new);
    if !was_closing && existing.record.flags.closing() {
        existing.client_ms = existing.client_ms.max(clock_ms as i64);
    }
}

/// Keeps the more recent of two states of one direction, and returns whether `new` was kept. A state consists of the
/// last packet's time, sequence number and acknowledgement number. The fields are taken together, because sequence
/// numbers wrap and cannot be compared. The shard's clock advances in steps, so times can be equal; `new` then wins.
fn merge_direction(
    existing: &mut DirectionState,
    existing_ms: &mut i64,
    new: DirectionState,
    clock_ms: u64,
) -> bool {
    let new_ms = clock_ms as i64 - i64::from(new.age_ms);
    let later = new_ms >= *existing_ms;
    // No change to the shard depends on the sequence numbers.
    *existing = if later { new.or_numbers_of(*existing) } else { existing.or_numbers_of(new) };
    *existing_ms = new_ms.max(*existing_ms);
    later
}
