//! Limits the memory that the requests to the admin API take together.
//!
//! Two limits apply. Bodies in transit last as long as their client chooses, so each token has its own limit, and an
//! excess is refused. Parsing and handling depend on no client, so all requests share one limit, and wait their turn.

use std::collections::HashMap;
use std::sync::Arc;

use holdfast_node_os::sys::release_free_memory;
use holdfast_schema::config::limits::REQUEST_BYTES;
use holdfast_state_store::blocking::in_place;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

/// A request that needs no more than this is neither refused nor delayed. The number of requests is limited.
pub const SMALL_BYTES: usize = 256 << 10;

/// A body is refused while the other bodies of its token have this size, or those of all tokens twice this size.
/// Requests without a token have a separate limit, so that remote clients cannot lock out the operator on the machine.
const TRANSIT_BYTES: usize = REQUEST_BYTES;

/// The estimated memory of the requests that are handled at once. A request that needs more runs alone.
const WORK_BYTES: usize = 128 << 20;

/// The memory of a request that needs no more than this may stay with the allocator.
const KEPT_BYTES: usize = 8 << 20;

/// The memory of all requests.
pub struct Memory {
    /// The bytes in transit, by token.
    transit: Arc<Mutex<HashMap<Option<String>, usize>>>,
    work: Semaphore,
}

impl Default for Memory {
    fn default() -> Memory {
        Memory { transit: Arc::default(), work: Semaphore::new(WORK_BYTES) }
    }
}

impl Memory {
    /// Begins to count the body of a request or of a response.
    pub fn transit(&self, token: Option<&str>) -> Transit {
        Transit { all: self.transit.clone(), token: token.map(str::to_owned), bytes: 0 }
    }

    /// Waits until a request that needs `bytes` of memory may be handled. A small request needs no reservation.
    pub async fn reserve(&self, bytes: usize) -> Option<Reservation<'_>> {
        if bytes <= SMALL_BYTES {
            return None;
        }
        self.work.acquire_many(bytes.min(WORK_BYTES) as u32).await.ok().map(Reservation)
    }
}

/// The memory of a request that is being handled.
pub struct Reservation<'m>(SemaphorePermit<'m>);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        // The next request may run on another thread, which could not reuse what this one has freed.
        if self.0.num_permits() > KEPT_BYTES {
            in_place(release_free_memory);
        }
    }
}

/// A body counts as in transit while this value exists.
pub struct Transit {
    all: Arc<Mutex<HashMap<Option<String>, usize>>>,
    token: Option<String>,
    bytes: usize,
}

impl Transit {
    /// Counts further bytes of the body. Returns false if there is no room for them.
    pub fn grow(&mut self, bytes: usize) -> bool {
        let mut all = self.all.lock();
        let same_kind = all.iter().filter(|(token, _)| token.is_some() == self.token.is_some());
        let of_kind = same_kind.map(|(_, bytes)| bytes).sum::<usize>() - self.bytes;
        let of_token = all.get(&self.token).map_or(0, |bytes| bytes - self.bytes);
        let is_full =
            of_kind >= 2 * TRANSIT_BYTES || self.token.is_some() && of_token >= TRANSIT_BYTES;
        if is_full && self.bytes + bytes > SMALL_BYTES {
            return false;
        }
        *all.entry(self.token.clone()).or_default() += bytes;
        self.bytes += bytes;
        true
    }
}

impl Drop for Transit {
    fn drop(&mut self) {
        self.all.lock().retain(|token, bytes| {
            *bytes -= if *token == self.token { self.bytes } else { 0 };
            *bytes > 0
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn stalled_bodies_block_neither_small_requests_nor_the_socket() {
        let memory = Memory::default();
        let take = |token, bytes| {
            let mut transit = memory.transit(token);
            transit.grow(bytes).then_some(transit)
        };
        let held = [Some("a"), Some("a"), Some("b"), Some("c"), None]
            .map(|token| take(token, REQUEST_BYTES));
        assert_eq!(held.each_ref().map(Option::is_some), [true, false, true, false, true]);
        assert!(take(Some("a"), SMALL_BYTES).is_some());
        drop(held);
        assert!(memory.transit.lock().is_empty());
    }

    #[test]
    fn only_large_requests_wait_for_the_largest() {
        let memory = Memory::default();
        let starts = |bytes| memory.reserve(bytes).now_or_never();
        let largest = starts(usize::MAX).unwrap();
        assert!(starts(SMALL_BYTES).is_some() && starts(SMALL_BYTES + 1).is_none());
        drop(largest);
        assert!(starts(SMALL_BYTES + 1).is_some());
    }
}
