//! Keeps the tail of a Raft log in memory: all entries that are not on disk yet, and as many earlier entries as fit.

use std::collections::VecDeque;

use raft::eraftpb::Entry;

/// The total size of the entries that are kept in memory, in bytes. Older entries are read from the disk.
pub const MAX_BYTES: usize = 2 << 20;

/// The total size of the entries that stay in memory although no replica is expected to need them, in bytes.
const SPARE_BYTES: usize = 64 << 10;

/// The approximate number of bytes that an entry occupies in memory.
pub fn size(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + 64
}

/// The last entries of a log.
pub struct Tail {
    entries: VecDeque<Entry>,
    bytes: usize,
    /// All entries up to this index are on disk. All later entries are in memory.
    written: u64,
    /// The pending disk writes. Each pair holds the write's number, which is that of its raft-rs `Ready`, and the index
    /// of the write's last entry that has not been replaced since.
    appends: VecDeque<(u64, u64)>,
}

impl Tail {
    /// Creates an empty tail for a log that is on disk up to `index`.
    pub fn starting_after(index: u64) -> Tail {
        Tail { entries: VecDeque::new(), bytes: 0, written: index, appends: VecDeque::new() }
    }

    /// Appends an entry.
    pub fn push(&mut self, entry: Entry) {
        self.bytes += size(&entry);
        self.entries.push_back(entry);
        self.trim();
    }

    /// Records that the most recently pushed entries belong to the write with this number.
    pub fn appended(&mut self, number: u64) {
        let last = self.entries.back().map_or(self.written, |e| e.index);
        self.appends.push_back((number, last));
    }

    /// Records that all writes up to and including write `number` have completed.
    pub fn mark_written(&mut self, number: u64) {
        while let Some((_, last)) = self.appends.front().filter(|(n, _)| *n <= number) {
            self.written = self.written.max(*last);
            self.appends.pop_front();
        }
        self.trim();
    }

    /// Records that the entries up to `index` were read from disk and so need no write.
    pub fn mark_stored(&mut self, index: u64) {
        self.written = self.written.max(index);
        self.trim();
    }

    /// Removes the entries from `index` on, which are no longer in the log.
    pub fn truncate_from(&mut self, index: u64) {
        while self.entries.back().is_some_and(|e| e.index >= index) {
            if let Some(removed) = self.entries.pop_back() {
                self.bytes -= size(&removed);
            }
        }
        // A pending write may contain entries that have now been replaced. Its completion must not mark their
        // replacements as written.
        self.written = self.written.min(index - 1);
        self.appends.iter_mut().for_each(|(_, last)| *last = (*last).min(index - 1));
    }

    /// Discards the entries up to `index`, which are no longer needed.
    pub fn discard_through(&mut self, index: u64) {
        while self.entries.front().is_some_and(|e| e.index <= index) {
            if let Some(removed) = self.entries.pop_front() {
                self.bytes -= size(&removed);
            }
        }
    }

    /// Index of the first entry in memory.
    pub fn first(&self) -> Option<u64> {
        self.entries.front().map(|e| e.index)
    }

    /// An entry, if it is in memory.
    pub fn get(&self, index: u64) -> Option<&Entry> {
        let at = index.checked_sub(self.first()?)?;
        self.entries.get(usize::try_from(at).ok()?)
    }

    /// Frees the memory of entries before `index`, if they are on disk.
    pub fn release_before(&mut self, index: u64) {
        self.trim_to(SPARE_BYTES, self.written.min(index.saturating_sub(1)));
    }

    fn trim(&mut self) {
        self.trim_to(MAX_BYTES, self.written);
    }

    /// Removes entries up to index `last` until at most `bytes` remain.
    fn trim_to(&mut self, bytes: usize, last: u64) {
        let on_disk = |entry: &Entry| entry.index <= last;
        while self.bytes > bytes
            && self.entries.len() > 1
            && self.entries.front().is_some_and(on_disk)
        {
            let Some(old) = self.entries.pop_front() else { break };
            self.bytes -= size(&old);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(tail: &mut Tail, index: u64, term: u64) {
        let data = vec![7; MAX_BYTES / 2].into();
        tail.push(Entry { index, term, data, ..Entry::default() });
    }

    #[test]
    fn unwritten_entries_stay_in_memory() {
        let mut tail = Tail::starting_after(1);
        for index in 2..=9 {
            push(&mut tail, index, 1);
            tail.appended(index);
        }
        assert_eq!(tail.first(), Some(2), "no entry is on disk yet, so all must stay in memory");
        tail.mark_written(5);
        assert_eq!(tail.first(), Some(6));
        tail.mark_written(9);
        assert_eq!((tail.first(), tail.get(9).map(|e| e.index)), (Some(9), Some(9)));
        assert!(tail.get(8).is_none() && tail.get(10).is_none());
    }

    #[test]
    fn earlier_write_does_not_mark_replacement_entries_written() {
        let mut tail = Tail::starting_after(1);
        (2..=5).for_each(|index| push(&mut tail, index, 1));
        tail.appended(1);
        tail.truncate_from(3);
        (3..=8).for_each(|index| push(&mut tail, index, 2));
        tail.appended(2);
        tail.mark_written(1);
        assert_eq!(tail.first(), Some(3), "only entry 2 is on disk in its current form");
        tail.mark_written(2);
        assert_eq!(tail.get(8).map(|e| e.term), Some(2));
        assert_eq!(tail.first(), Some(8));
    }

    #[test]
    fn replacements_of_stored_entries_count_as_unwritten() {
        let mut tail = Tail::starting_after(1);
        (2..=6).for_each(|index| push(&mut tail, index, 1));
        tail.mark_stored(6);
        tail.truncate_from(4);
        assert!(tail.get(4).is_none());
        (4..=8).for_each(|index| push(&mut tail, index, 2));
        assert_eq!(tail.first(), Some(4));
    }

    #[test]
    fn release_keeps_needed_and_unwritten_entries() {
        let mut tail = Tail::starting_after(0);
        for index in 1..=8 {
            tail.push(Entry { index, data: vec![7; SPARE_BYTES].into(), ..Entry::default() });
            tail.appended(index);
        }
        tail.mark_written(5);
        tail.release_before(3);
        assert_eq!(tail.first(), Some(3));
        tail.release_before(8);
        assert_eq!(tail.first(), Some(6));
    }
}
