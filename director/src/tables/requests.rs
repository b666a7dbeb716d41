//! Passes address resolution requests from the workers to the daemon. A worker makes a request when it needs the MAC
//! address of an on-link address.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Waker;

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
    /// Woken by the first request after each [`NeighbourRequests::take`].
    waker: Waker,
    woken: AtomicBool,
}

impl Default for NeighbourRequests {
    fn default() -> NeighbourRequests {
        NeighbourRequests::with_waker(Waker::noop().clone())
    }
}

impl NeighbourRequests {
    /// Creates an empty queue. The workers call `waker`, so it must neither allocate nor wait.
    pub fn with_waker(waker: Waker) -> NeighbourRequests {
        let queued = (0..CAPACITY).map(|_| AtomicU64::new(0)).collect();
        let (hasher, woken) = (RandomState::new(), false.into());
        NeighbourRequests { queue: ArrayQueue::new(CAPACITY), queued, hasher, waker, woken }
    }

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
        } else if !self.woken.swap(true, Ordering::AcqRel) {
            self.waker.wake_by_ref();
        }
    }

    /// Removes and returns the addresses that are queued now.
    pub fn take(&self) -> impl Iterator<Item = Addr> {
        self.woken.swap(false, Ordering::AcqRel);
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

    #[test]
    fn first_request_after_each_read_wakes_the_reader() {
        struct Wakes(AtomicU64);
        impl std::task::Wake for Wakes {
            fn wake(self: std::sync::Arc<Self>) {
                self.0.fetch_add(1, Ordering::Relaxed);
            }
        }
        let wakes = std::sync::Arc::new(Wakes(0.into()));
        let requests = NeighbourRequests::with_waker(wakes.clone().into());
        for reads in 1..=2 {
            (1..=3).for_each(|n| requests.add(&std::net::IpAddr::from([10, 0, 0, n]).into()));
            assert_eq!(wakes.0.load(Ordering::Relaxed), reads);
            assert_eq!(requests.take().count(), 3);
        }
    }
}
