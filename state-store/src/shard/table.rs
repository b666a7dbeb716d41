//! Stores a shard's sessions by key. The sessions are kept in numbered slots, so that they can be scanned in small
//! steps. A shard, or session group, is one of the Raft groups that replicate sessions.

use std::collections::HashMap;

use holdfast_schema::flow::FlowKey;

use crate::codec::disk::StoredSession;

/// The sessions, indexed by key. Slots are reused, but a session never moves to another slot. A scan in slot order
/// therefore visits every session that exists for the whole duration of the scan.
#[derive(Default)]
pub struct Table {
    index: HashMap<FlowKey, u32, ahash::RandomState>,
    slots: Vec<Option<StoredSession>>,
    free: Vec<u32>,
}

impl Table {
    /// The number of sessions.
    pub fn len(&self) -> usize {
        self.index.len()
    }

    /// The session with this key.
    pub fn get(&self, key: &FlowKey) -> Option<&StoredSession> {
        self.slots.get(*self.index.get(key)? as usize)?.as_ref()
    }

    /// Returns a mutable reference to the session with this key.
    pub fn get_mut(&mut self, key: &FlowKey) -> Option<&mut StoredSession> {
        self.slots.get_mut(*self.index.get(key)? as usize)?.as_mut()
    }

    /// Inserts a session, replacing any session with the same key.
    pub fn insert(&mut self, session: StoredSession) {
        let key = session.record.key;
        if let Some(slot) = self.index.get(&key) {
            self.slots[*slot as usize] = Some(session);
            return;
        }
        let slot = match self.free.pop() {
            Some(slot) => {
                self.slots[slot as usize] = Some(session);
                slot
            }
            None => {
                self.slots.push(Some(session));
                (self.slots.len() - 1) as u32
            }
        };
        self.index.insert(key, slot);
    }

    /// Removes and returns the session with this key.
    pub fn remove(&mut self, key: &FlowKey) -> Option<StoredSession> {
        let slot = self.index.remove(key)?;
        self.free.push(slot);
        self.slots[slot as usize].take()
    }

    /// All sessions, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &StoredSession> {
        self.slots.iter().flatten()
    }

    /// Scans `budget` slots, starting at slot `cursor`. Returns their sessions and the cursor for the next call. The
    /// returned cursor is 0 once the scan has reached the last slot.
    pub fn walk(
        &self,
        cursor: usize,
        budget: usize,
    ) -> (impl Iterator<Item = &StoredSession>, usize) {
        let from = cursor.min(self.slots.len());
        let to = (from + budget).min(self.slots.len());
        let next = if to >= self.slots.len() { 0 } else { to };
        (self.slots[from..to].iter().flatten(), next)
    }

    /// Removes all sessions.
    pub fn clear(&mut self) {
        *self =
            Table { index: HashMap::with_hasher(self.index.hasher().clone()), ..Table::default() };
    }
}
