//! Passes address resolution requests from the workers to the daemon. A worker makes a request when it needs the MAC
//! address of an on-link address.

use std::sync::atomic::{AtomicU64, Ordering};

use ahash::RandomState;
use crossbeam_queue::ArrayQueue;
use holdfast_schema::flow::Addr;

/// The queue's capacity. If a request does not fit, the next packet to the same address repeats it.
const CAPACITY: usize = 1_024;

/// A bounded queue of addresses to resolve. Adding to it neither allocates nor waits.
#[derive(Debug)]
pub struct NeighbourRequests {
    queue: ArrayQueue<Addr>,
    /// Hashes of the queued addresses. They filter out repeated requests, so that one busy connection cannot fill the
    /// queue.
    queued: Box<[AtomicU64]>,
    hasher: RandomState,
}

impl Default for NeighbourRequests {
    fn default() -> NeighbourRequests {
        NeighbourRequests {
            queue: ArrayQueue::new(CAPACITY),
            queued: (0..CAPACITY).map(|_| AtomicU64::new(0)).collect(),
            hasher: RandomState::new(),
        }
    }
}

impl NeighbourRequests {
    /// Returns the cell of `queued` that belongs to an address, and the value that marks the address as queued.
    fn filter(&self, addr: &Addr) -> Option<(&AtomicU64, u64)> {
        let hash = self.hasher.hash_one(addr.0);
        Some((self.queued.get((hash >> 32) as usize % CAPACITY)?, hash | 1))
    }

    /// Queues an address, unless it is queued already or the queue is full.
    #[cold]
    pub fn add(&self, addr: &Addr) {
        let Some((cell, mark)) = self.filter(addr) else { return };
        if cell.load(Ordering::Relaxed) == mark || self.queue.is_full() {
            return;
        }
        // Mark the address before queueing it. Otherwise `take` could clear the cell first, and the mark would remain.
        cell.store(mark, Ordering::Relaxed);
        if self.queue.push(*addr).is_err() {
            cell.store(0, Ordering::Relaxed);
        }
    }

    /// Removes and returns the addresses that are queued now.
    pub fn take(&self) -> impl Iterator<Item = Addr> {
        let queued = std::iter::from_fn(|| self.queue.pop()).take(self.queue.len());
        queued.inspect(|addr| {
            if let Some((cell, _)) = self.filter(addr) {
                cell.store(0, Ordering::Relaxed);
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(n: u32) -> Addr {
        Addr::from_v4_octets(n.to_be_bytes())
    }

    #[test]
    fn repeated_request_is_queued_once_until_taken() {
        let requests = NeighbourRequests::default();
        for _ in 0..2 {
            (0..5_000).for_each(|_| requests.add(&addr(1)));
            assert_eq!(requests.take().collect::<Vec<_>>(), [addr(1)]);
        }
    }

    #[test]
    fn refused_request_is_accepted_once_queue_has_room() {
        let requests = NeighbourRequests::default();
        (0..50_000).for_each(|n| requests.add(&addr(n)));
        assert_eq!(requests.take().count(), CAPACITY);
        requests.add(&addr(49_999));
        assert_eq!(requests.take().collect::<Vec<_>>(), [addr(49_999)]);
    }
}
