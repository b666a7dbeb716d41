//! One deadline for each waiting flow, in a tournament tree: every node holds the earliest entry below it.

/// A deadline and a flow's ID. The low 32 bits of the ID are the index of the flow's leaf in the tree.
type Entry = (u64, u64);

/// The deadline of a stopped timer.
pub(crate) const NEVER: u64 = u64::MAX;

pub(crate) struct Timers(Vec<Entry>);

impl Timers {
    pub(super) fn new(flows: usize) -> Timers {
        Timers(vec![(NEVER, 0); 2 * flows])
    }

    /// Sets the deadline of the flow with this ID.
    pub(crate) fn set(&mut self, id: u64, due_ns: u64) {
        let (mut at, mut entry) = (self.0.len() / 2 + id as u32 as usize, (due_ns, id));
        while at > 0
            && let Some(node) = self.0.get_mut(at).filter(|node| **node != entry)
        {
            *node = entry;
            entry = self.0.get(at ^ 1).map_or(entry, |sibling| entry.min(*sibling));
            at /= 2;
        }
    }

    /// Brings a deadline forward to `due_ns`, unless it is earlier already.
    pub(crate) fn advance(&mut self, id: u64, due_ns: u64) {
        if self.0.get(self.0.len() / 2 + id as u32 as usize).is_some_and(|leaf| due_ns < leaf.0) {
            self.set(id, due_ns);
        }
    }

    /// Stops the earliest timer if it is due, and returns its ID.
    pub(crate) fn pop(&mut self, now_ns: u64) -> Option<u64> {
        let (_, id) = *self.0.get(1).filter(|(due_ns, _)| *due_ns <= now_ns)?;
        self.set(id, NEVER);
        Some(id)
    }
}
