//! Packet and byte counters per counter slot. Each row has a single writer: a worker, or the XDP program on one CPU.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering};

use super::{ACCOUNTS, Account};
use crate::fast_lane::Words;

/// Words per slot: packets and bytes from clients, then from backends. Must match `bpf/fast_lane.h`.
pub(crate) const ACCOUNT: usize = 4;

/// One or more rows, each with the packet counters of all slots.
#[derive(Debug)]
pub(crate) struct Traffic(Words);

impl Traffic {
    /// Wraps memory that holds [`ACCOUNTS`] times [`ACCOUNT`] words per row.
    pub(crate) fn new(words: Words) -> Traffic {
        Traffic(words)
    }

    /// A row for one thread.
    pub(super) fn of_one() -> Traffic {
        Traffic(Words::owned(ACCOUNTS * ACCOUNT))
    }

    /// Counts a packet in the first row. Only the row's writer may call this, because it uses plain loads and stores.
    #[inline]
    pub(crate) fn count(&self, account: Account, from_backend: bool, bytes: u64) {
        let first = usize::from(account.0) * ACCOUNT + 2 * usize::from(from_backend);
        let add =
            |cell: &AtomicU64, n| cell.store(cell.load(Ordering::Relaxed) + n, Ordering::Relaxed);
        if let Some([packets, sum]) = self.0.get().get(first..first + 2) {
            add(packets, 1);
            add(sum, bytes);
        }
    }

    fn rows(&self, account: Account) -> impl Iterator<Item = &[AtomicU64]> {
        let first = usize::from(account.0) * ACCOUNT;
        let rows = self.0.get().chunks(ACCOUNTS * ACCOUNT);
        rows.filter_map(move |row| row.get(first..first + ACCOUNT))
    }

    /// Adds a slot's counters from all rows to `sums`.
    pub(super) fn add_to(&self, account: Account, sums: &mut [u64; ACCOUNT]) {
        for row in self.rows(account) {
            for (sum, cell) in sums.iter_mut().zip(row) {
                *sum += cell.load(Ordering::Relaxed);
            }
        }
    }

    /// Returns the totals of one slot.
    #[cfg(test)]
    pub(crate) fn of(&self, account: Account) -> [u64; ACCOUNT] {
        let mut sums = [0; ACCOUNT];
        self.add_to(account, &mut sums);
        sums
    }

    /// Resets a slot's counters to zero. No thread may be counting in this slot.
    pub(super) fn clear(&self, account: Account) {
        self.rows(account).flatten().for_each(|cell| cell.store(0, Ordering::Relaxed));
    }
}
