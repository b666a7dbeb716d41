//! Uses loom to model the slab alone: its records, their versions, and the epochs that delay the reuse of slots. The
//! session index is reduced to one atomic word that holds a slot or none. This word gives weaker memory ordering than
//! the locks of the real index do, and the slab must be correct nevertheless.

use std::collections::BTreeSet;
use std::sync::Arc;

use loom::thread;

use super::check;
use crate::session::Slot;
use crate::session::storage::record::word;
use crate::session::storage::slab::Slab;
use crate::session::storage::sync::{AtomicU64, Ordering};

/// A slab with a one-entry index.
struct Bench {
    slab: Slab,
    entry: AtomicU64,
}

impl Bench {
    fn new(capacity: u32) -> Bench {
        Bench { slab: Slab::new(capacity), entry: AtomicU64::new(0) }
    }

    /// Creates a slab with one slot, which holds the session with key 7.
    fn with_session() -> (Arc<Bench>, Slot, u64) {
        let bench = Arc::new(Bench::new(1));
        let slot = bench.slab.take().unwrap();
        let version = bench.open(slot, 7);
        (bench, slot, version)
    }

    /// Writes a session into a slot and publishes it. The key is stored in two words, so that torn reads are detected.
    fn open(&self, slot: Slot, key: u64) -> u64 {
        let record = self.slab.record(slot);
        record.begin_write();
        record.put(word::KEY, key);
        record.put(word::TARGET, key);
        let version = record.publish();
        self.entry.store(u64::from(slot.0) + 1, Ordering::Release);
        version
    }

    fn found(&self) -> Option<Slot> {
        self.entry.load(Ordering::Acquire).checked_sub(1).map(|index| Slot(index as u32))
    }

    /// Whether a slot is live and has this key.
    fn verify(&self, slot: Slot, key: u64) -> bool {
        let record = self.slab.record(slot);
        let Some(version) = record.live_version() else { return false };
        record.get(word::KEY) == key && record.is_unchanged(version)
    }

    /// Ends the session in a slot, and opens the session with key 8 as soon as a slot is available.
    fn end_and_reuse(&self, slot: Slot, version: u64) {
        assert!(self.slab.record(slot).mark_free(version));
        self.entry.store(0, Ordering::Release);
        self.slab.retire(slot);
        // Reclaim twice, because the first `reclaim` only starts the epoch that the workers must reach.
        self.slab.reclaim(1);
        self.slab.reclaim(1);
        if let Some(again) = self.slab.take() {
            self.open(again, 8);
        }
    }
}

#[test]
fn models_published_session_is_read_completely() {
    check(|| {
        let bench = Arc::new(Bench::new(1));
        let slot = bench.slab.take().unwrap();
        let writer = bench.clone();
        let writing = thread::spawn(move || {
            writer.open(slot, 7);
        });
        if let Some(slot) = bench.found() {
            assert!(bench.verify(slot, 7));
            assert_eq!(bench.slab.record(slot).get(word::TARGET), 7);
        }
        writing.join().unwrap();
    });
}

/// A worker uses a slot while another thread frees the session. The slot must not be reused before the worker's next
/// quiescent point.
#[test]
fn models_slot_in_use_is_not_reused() {
    check(|| {
        let (bench, slot, version) = Bench::with_session();
        let worker = bench.slab.epochs.register();
        let other = bench.clone();
        let ending = thread::spawn(move || {
            other.end_and_reuse(slot, version);
        });
        if let Some(slot) = bench.found() {
            let record = bench.slab.record(slot);
            if bench.verify(slot, 7) {
                for _ in 0..2 {
                    assert_eq!(
                        record.get(word::TARGET),
                        7,
                        "the session changed while the worker held it"
                    );
                }
            }
        }
        worker.quiescent();
        ending.join().unwrap();
        worker.quiescent();
    });
}

/// A worker's cache keeps a slot across quiescent points. Comparing the key shows whether the slot still holds the
/// session, and the result of that comparison stays valid until the next quiescent point.
#[test]
fn models_stale_slot_never_matches_another_session() {
    check(|| {
        let (bench, slot, version) = Bench::with_session();
        let worker = bench.slab.epochs.register();
        let other = bench.clone();
        let ending = thread::spawn(move || {
            other.end_and_reuse(slot, version);
        });
        for _ in 0..2 {
            worker.quiescent();
            let record = bench.slab.record(slot);
            for key in [7, 8] {
                if bench.verify(slot, key) {
                    assert_eq!(record.get(word::TARGET), key);
                    break;
                }
            }
        }
        ending.join().unwrap();
    });
}

/// A thread that is neither worker nor guest cannot keep a slot from being reused while it reads the record. The
/// version alone must show whether the values belong to one session.
#[test]
fn models_version_detects_torn_unguarded_read() {
    check(|| {
        let (bench, slot, version) = Bench::with_session();
        let other = bench.clone();
        let ending = thread::spawn(move || {
            assert!(other.slab.record(slot).mark_free(version));
            other.slab.release(slot);
            let again = other.slab.take().unwrap();
            other.open(again, 8);
        });
        let record = bench.slab.record(slot);
        if let Some(version) = record.live_version() {
            let (key, target) = (record.get(word::KEY), record.get(word::TARGET));
            if record.is_unchanged(version) {
                assert_eq!(key, target, "torn read");
            }
        }
        ending.join().unwrap();
    });
}

/// Threads without a worker handle register as guests.
#[test]
fn models_guest_prevents_slot_reuse() {
    check(|| {
        let (bench, slot, version) = Bench::with_session();
        let other = bench.clone();
        let ending = thread::spawn(move || {
            assert!(other.slab.record(slot).mark_free(version));
            other.entry.store(0, Ordering::Release);
            other.slab.retire(slot);
            other.slab.reclaim(1);
            if let Some(again) = other.slab.take() {
                other.open(again, 8);
            }
        });
        {
            let _guest = bench.slab.epochs.guest();
            if let Some(slot) = bench.found()
                && bench.verify(slot, 7)
            {
                assert_eq!(bench.slab.record(slot).get(word::TARGET), 7);
            }
        }
        ending.join().unwrap();
    });
}

#[test]
fn models_concurrent_frees_succeed_only_once() {
    check(|| {
        let (bench, slot, version) = Bench::with_session();
        let other = bench.clone();
        let ending = thread::spawn(move || other.slab.record(slot).mark_free(version));
        let here = bench.slab.record(slot).mark_free(version);
        assert!(here ^ ending.join().unwrap());
        assert!(!bench.verify(slot, 7));
    });
}

/// Two threads take and release slots, and never hold the same slot. A counter in the head of the free list prevents
/// the ABA problem.
#[test]
fn models_a_free_slot_is_taken_once() {
    check(|| {
        let slab = Arc::new(Slab::new(2));
        let all: Vec<Slot> = std::iter::from_fn(|| slab.take()).collect();
        for slot in all {
            slab.release(slot);
        }
        let other = slab.clone();
        let taking = thread::spawn(move || {
            let first = other.take();
            if let Some(slot) = first {
                other.release(slot);
            }
            other.take()
        });
        let mine = slab.take();
        let other = taking.join().unwrap();
        let left = std::iter::from_fn(|| slab.take());
        let all: Vec<Slot> = mine.into_iter().chain(other).chain(left).collect();
        assert_eq!(all.len(), 2);
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), 2, "{all:?}");
    });
}
