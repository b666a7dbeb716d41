//! Stores a shard's sessions by key. The sessions are kept in numbered slots, so that they can be scanned in small
//! steps.

use std::cell::Cell;
use std::collections::HashSet;
use std::sync::Arc;

use hashbrown::HashTable;
use holdfast_schema::flow::FlowKey;

use super::packed::Packed;
use crate::codec::disk::StoredSession;

/// The number of slots that are allocated together. The table grows without copying its sessions, so it leaves no freed
/// memory behind.
const CHUNK_SLOTS: usize = u128::BITS as usize;

#[derive(Default)]
struct Chunk {
    /// The slots are copy-on-write, so that [`Table::freeze`] can share them.
    slots: Arc<[Option<Packed>]>,
    /// One bit for each slot whose session has changed since the last call to [`Table::take_changed`].
    changed: u128,
    /// One bit for each slot whose session has changed since [`Table::review`] last visited it.
    unreviewed: Cell<u128>,
    /// No session has a deadline before this time, except possibly those marked in `unreviewed`.
    deadline_ms: Cell<u64>,
}

/// An entry of the index. It holds the key's hash, so that the index can grow without reading the sessions.
#[derive(Clone, Copy)]
struct Indexed {
    hash: u32,
    slot: u32,
}

/// The sessions, indexed by key. Slots are reused, but a session never moves to another slot. A scan in slot order
/// therefore visits every session that exists for the whole duration of the scan.
#[derive(Default)]
pub struct Table {
    hasher: ahash::RandomState,
    index: HashTable<Indexed>,
    chunks: Vec<Chunk>,
    free: Vec<u32>,
    /// The keys that were removed since the last call to [`Table::take_changed`], and have not been inserted again.
    removed: HashSet<FlowKey, ahash::RandomState>,
}

/// Extends a hash to 64 bits, because the index uses both the lowest and the highest bits.
fn widen(hash: u32) -> u64 {
    (u64::from(hash) << 32) | u64::from(hash)
}

/// The number of a slot's chunk, and the slot's position in that chunk.
fn locate(slot: u32) -> (usize, usize) {
    (slot as usize / CHUNK_SLOTS, slot as usize % CHUNK_SLOTS)
}

impl Table {
    /// The number of sessions.
    pub fn len(&self) -> usize {
        self.index.len()
    }

    /// The number of slots that are or were in use.
    fn slots(&self) -> usize {
        self.index.len() + self.free.len()
    }

    fn at(&self, slot: u32) -> Option<&Packed> {
        let (chunk, position) = locate(slot);
        self.chunks[chunk].slots[position].as_ref()
    }

    /// Returns a key's hash, and its slot if the key is in the table.
    fn find(&self, key: &FlowKey) -> (u32, Option<u32>) {
        let hash = self.hasher.hash_one(key) as u32;
        let matches = |entry: &Indexed| {
            entry.hash == hash && self.at(entry.slot).is_some_and(|s| s.keys()[0] == *key)
        };
        (hash, self.index.find(widen(hash), matches).map(|entry| entry.slot))
    }

    /// A copy of the session with this key.
    pub fn get(&self, key: &FlowKey) -> Option<StoredSession> {
        self.at(self.find(key).1?).map(Packed::unpack)
    }

    /// Inserts a session, replacing any session with the same key.
    pub fn insert(&mut self, session: &StoredSession) {
        let key = &session.record.key;
        let (hash, existing) = self.find(key);
        let slot = existing.unwrap_or_else(|| {
            let slot = self.allocate();
            self.index
                .insert_unique(widen(hash), Indexed { hash, slot }, |entry| widen(entry.hash));
            self.removed.remove(key);
            slot
        });
        let (chunk, position) = locate(slot);
        let chunk = &mut self.chunks[chunk];
        Arc::make_mut(&mut chunk.slots)[position] = Some(Packed::new(session));
        chunk.changed |= 1 << position;
        *chunk.unreviewed.get_mut() |= 1 << position;
    }

    fn allocate(&mut self) -> u32 {
        if let Some(slot) = self.free.pop() {
            return slot;
        }
        let slot = self.slots();
        if slot.is_multiple_of(CHUNK_SLOTS) {
            let slots = (0..CHUNK_SLOTS).map(|_| None).collect();
            self.chunks.push(Chunk { slots, ..Chunk::default() });
        }
        slot as u32
    }

    /// Removes and returns the session with this key.
    pub fn remove(&mut self, key: &FlowKey) -> Option<StoredSession> {
        let (hash, slot) = self.find(key);
        let slot = slot?;
        self.index.find_entry(widen(hash), |entry| entry.slot == slot).ok()?.remove();
        self.free.push(slot);
        self.removed.insert(*key);
        let (chunk, position) = locate(slot);
        Arc::make_mut(&mut self.chunks[chunk].slots)[position]
            .take()
            .map(|session| session.unpack())
    }

    /// All sessions, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = StoredSession> {
        self.chunks.iter().flat_map(|chunk| chunk.slots.iter()).flatten().map(Packed::unpack)
    }

    /// Like [`Table::iter`], but later changes of the table do not affect the result. No session is copied in advance.
    pub fn freeze(&self) -> impl Iterator<Item = StoredSession> + Send + use<> {
        let chunks: Vec<_> = self.chunks.iter().map(|chunk| chunk.slots.clone()).collect();
        chunks.into_iter().flat_map(|slots| {
            (0..CHUNK_SLOTS).filter_map(move |at| slots[at].as_ref().map(Packed::unpack))
        })
    }

    /// Scans `budget` slots, starting at slot `cursor`. Returns their sessions and the cursor for the next call. The
    /// returned cursor is 0 once the scan has reached the last slot.
    pub fn walk(
        &self,
        cursor: usize,
        budget: usize,
    ) -> (impl Iterator<Item = StoredSession>, usize) {
        let from = cursor.min(self.slots());
        let to = (from + budget).min(self.slots());
        let next = if to >= self.slots() { 0 } else { to };
        ((from..to).filter_map(|slot| self.at(slot as u32)).map(Packed::unpack), next)
    }

    /// The number of chunks.
    pub fn chunks(&self) -> usize {
        self.chunks.len()
    }

    /// Visits a chunk's changed sessions. If any deadline in the chunk may be before `clock_ms`, visits all its
    /// sessions. `visit` returns the session's deadline.
    pub fn review(&self, chunk: usize, clock_ms: u64, mut visit: impl FnMut(StoredSession) -> u64) {
        let Chunk { slots, unreviewed, deadline_ms, .. } = &self.chunks[chunk];
        let mut selected = unreviewed.take();
        if deadline_ms.get() < clock_ms {
            selected = u128::MAX;
            deadline_ms.set(u64::MAX);
        }
        while selected != 0 {
            if let Some(session) = &slots[selected.trailing_zeros() as usize] {
                deadline_ms.set(deadline_ms.get().min(visit(session.unpack())));
            }
            selected &= selected - 1;
        }
    }

    /// Reports each key that was inserted or removed since the last call, with its session if it has one.
    pub fn take_changed(&mut self, mut report: impl FnMut(&FlowKey, Option<&StoredSession>)) {
        for key in std::mem::take(&mut self.removed).iter() {
            report(key, None);
        }
        for chunk in self.chunks.iter_mut().filter(|chunk| chunk.changed != 0) {
            let changed = std::mem::take(&mut chunk.changed);
            let slots = chunk.slots.iter().enumerate().filter(|(at, _)| changed & (1 << at) != 0);
            for session in slots.filter_map(|(_, slot)| slot.as_ref()).map(Packed::unpack) {
                report(&session.record.key, Some(&session));
            }
        }
    }

    /// Marks all sessions as changed, or as unchanged.
    pub fn set_all_changed(&mut self, changed: bool) {
        self.chunks
            .iter_mut()
            .for_each(|chunk| chunk.changed = if changed { u128::MAX } else { 0 });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::shard::tests::{key, record};

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn table_and_its_reported_changes_match_a_map(
            steps in prop::collection::vec((0..400u16, 0..100u8), 1..2_000),
        ) {
            let mut table = Table::default();
            let (mut expected, mut saved) = (BTreeMap::new(), BTreeMap::new());
            for (time, (n, action)) in (0..).zip(steps) {
                if action == 0 {
                    table.take_changed(|key, session| {
                        saved.remove(key);
                        saved.extend(session.map(|session| (*key, session.clone())));
                    });
                    prop_assert_eq!(&saved, &expected);
                } else if action < 30 {
                    prop_assert_eq!(table.remove(&key(n)), expected.remove(&key(n)));
                } else {
                    let record = record(n, 1, 0);
                    let session = StoredSession { client_ms: time, ..crate::shard::to_stored(record, 0) };
                    table.insert(&session);
                    expected.insert(key(n), session);
                }
                prop_assert_eq!(table.get(&key(n)), expected.get(&key(n)).cloned());
            }
            prop_assert_eq!(table.len(), expected.len());
            let walked: BTreeMap<_, _> = table.walk(0, 400).0.map(|s| (s.record.key, s)).collect();
            prop_assert_eq!(walked, expected);
        }
    }
}
