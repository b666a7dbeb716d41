//! Implements quiescent-state-based reclamation, which delays the reuse of a freed slot until no worker can still be
//! using that slot.
//!
//! A *participant* is a registered thread: a worker or a temporary *guest*.
//!
//! The table has an epoch counter. Whenever a worker is quiescent, it publishes the counter's current value. Slots
//! freed before the counter reached `e` may be reused once every worker has published at least `e`.
#![forbid(unsafe_code)]

use std::sync::Arc;

use crossbeam_utils::CachePadded;

use super::sync::{AtomicU64, GUESTS, Mutex, Ordering, fence, yield_now};

/// The published epoch of an offline participant, which holds no slot.
const OFFLINE: u64 = u64::MAX;

type ObservedEpoch = Arc<CachePadded<AtomicU64>>;

/// The epoch counter of one table, and the epochs that its participants have published.
pub(in crate::session) struct Epochs {
    current: CachePadded<AtomicU64>,
    participants: Mutex<Vec<ObservedEpoch>>,
    guests: Vec<CachePadded<AtomicU64>>,
}

impl Default for Epochs {
    fn default() -> Epochs {
        let padded = |epoch| CachePadded::new(AtomicU64::new(epoch));
        Epochs {
            current: padded(0),
            participants: Mutex::default(),
            guests: std::iter::repeat_with(|| padded(OFFLINE)).take(GUESTS).collect(),
        }
    }
}

/// Registers a thread without a worker handle (a *guest*) for brief access. Slots that the thread sees are not reused
/// until this value is dropped.
pub(in crate::session) struct Guest<'e>(&'e AtomicU64);

impl Drop for Guest<'_> {
    fn drop(&mut self) {
        self.0.store(OFFLINE, Ordering::Release);
    }
}

impl Epochs {
    pub(in crate::session) fn register(self: &Arc<Self>) -> WorkerHandle {
        let mut participants = self.participants.lock();
        // Read the epoch under the lock, so that a thread that later advances the epoch finds this worker in the list.
        let observed: ObservedEpoch =
            Arc::new(CachePadded::new(AtomicU64::new(self.current.load(Ordering::SeqCst))));
        participants.push(observed.clone());
        WorkerHandle { epochs: self.clone(), observed }
    }

    /// Registers the calling thread as a guest. Workers must not call this, because it may wait for other guests.
    pub(in crate::session) fn guest(&self) -> Guest<'_> {
        loop {
            let epoch = self.current.load(Ordering::SeqCst);
            let free = self.guests.iter().find(|observed| {
                observed.load(Ordering::Relaxed) == OFFLINE
                    && observed
                        .compare_exchange(OFFLINE, epoch, Ordering::SeqCst, Ordering::Relaxed)
                        .is_ok()
            });
            if let Some(observed) = free {
                fence(Ordering::SeqCst);
                return Guest(observed);
            }
            yield_now();
        }
    }

    /// Starts a new epoch and returns it. Slots freed before this call may be reused once `passed` returns true for the
    /// returned epoch.
    pub(in crate::session) fn advance(&self) -> u64 {
        self.current.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Whether every participant has been quiescent since `epoch` began.
    pub(in crate::session) fn passed(&self, epoch: u64) -> bool {
        // Pairs with the fences in `online` and `guest`. Either this thread sees that a participant came online with an
        // older epoch, or that participant sees everything that happened before the epoch began.
        fence(Ordering::SeqCst);
        let passed = |observed: &AtomicU64| observed.load(Ordering::Acquire) >= epoch;
        self.guests.iter().all(|observed| passed(observed))
            && self.participants.lock().iter().all(|m| passed(m))
    }
}

/// One thread's registration in the quiescence protocol of a [`SessionTable`](crate::session::SessionTable).
///
/// Slots that the thread looked up are not reused before its next [`quiescent`](Self::quiescent). Dropping the handle
/// unregisters the thread.
pub struct WorkerHandle {
    epochs: Arc<Epochs>,
    observed: ObservedEpoch,
}

impl WorkerHandle {
    /// Declares that this thread holds no slot. Workers call this method between batches. It costs only two plain
    /// memory accesses.
    #[inline]
    pub fn quiescent(&self) {
        // The acquire load ensures that later lookups see every removal made before the loaded epoch began. The release
        // store ensures that all earlier reads of records finish before their slots are reused.
        let epoch = self.epochs.current.load(Ordering::Acquire);
        self.observed.store(epoch, Ordering::Release);
    }

    /// Declares that this thread holds no slot and will not look one up until it calls [`online`](Self::online). Call
    /// this method before a long sleep, so that the reuse of freed slots does not have to wait for this thread.
    pub fn offline(&self) {
        self.observed.store(OFFLINE, Ordering::Release);
    }

    /// Rejoins the protocol after `offline`.
    pub fn online(&self) {
        let epoch = self.epochs.current.load(Ordering::SeqCst);
        self.observed.store(epoch, Ordering::SeqCst);
        fence(Ordering::SeqCst);
    }
}

impl Drop for WorkerHandle {
    fn drop(&mut self) {
        self.epochs.participants.lock().retain(|observed| !Arc::ptr_eq(observed, &self.observed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoch_passes_when_all_workers_are_quiescent_or_offline() {
        let epochs = Arc::new(Epochs::default());
        let (a, b) = (epochs.register(), epochs.register());
        let first = epochs.advance();
        assert!(!epochs.passed(first));
        a.quiescent();
        assert!(!epochs.passed(first));
        b.offline();
        assert!(epochs.passed(first));
        b.online();
        assert!(
            epochs.passed(first),
            "a worker that came online after the epoch began must not delay that epoch"
        );
        let guest = epochs.guest();
        let third = epochs.advance();
        a.quiescent();
        b.quiescent();
        assert!(!epochs.passed(third));
        drop(guest);
        assert!(epochs.passed(third));
        let fourth = epochs.advance();
        a.quiescent();
        assert!(!epochs.passed(fourth));
        drop(b);
        assert!(epochs.passed(fourth));
    }
}
