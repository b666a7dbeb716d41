//! Provides the synchronisation primitives for the session records, their reclamation and the shared session index. The
//! models in `tests/loom_models` replace these primitives with loom's, which explore every order in which loads and
//! stores may take effect.
#![forbid(unsafe_code)]

pub(in crate::session) use real_or_model::*;

#[cfg(not(all(test, feature = "loom")))]
mod real_or_model {
    pub(in crate::session) use std::sync::atomic::{AtomicU32, AtomicU64, Ordering, fence};
    pub(in crate::session) use std::thread::yield_now;

    pub(in crate::session) use dashmap::DashMap;
    pub(in crate::session) use parking_lot::Mutex;

    pub(in crate::session) use crate::session::storage::shared_memory::SharedWords;
    use crate::session::storage::slab::WORDS;

    /// The maximum number of concurrent guests. A guest is a thread that accesses session records but is not a
    /// forwarding worker. Further guests wait briefly.
    pub(in crate::session) const GUESTS: usize = 64;

    /// Allocates zeroed words that use memory only once they are touched. Panics if the address space cannot hold them,
    /// which can happen only at startup (see `Slab::new`).
    pub(in crate::session) fn zeros(words: usize) -> SharedWords {
        SharedWords::new(words).expect(
            "cannot allocate memory for max_sessions records; choose a smaller max_sessions",
        )
    }

    /// The record that is returned for an index outside the slab (the array of records). It never holds a session.
    pub(in crate::session) fn dummy_record() -> &'static [AtomicU64; WORDS] {
        static DUMMY: [AtomicU64; WORDS] = [const { AtomicU64::new(0) }; WORDS];
        &DUMMY
    }
}

#[cfg(all(test, feature = "loom"))]
mod real_or_model {
    pub(in crate::session) use loom::sync::atomic::{AtomicU32, AtomicU64, Ordering, fence};
    pub(in crate::session) use loom::thread::yield_now;

    use crate::session::storage::slab::WORDS;
    pub(in crate::session) use crate::session::tests::loom_models::mock_dashmap::DashMap;

    /// The maximum number of concurrent guests (threads that access records but are not workers). The models have one
    /// such thread, which may be registered twice at the same time.
    pub(in crate::session) const GUESTS: usize = 2;

    pub(in crate::session) type SharedWords = Vec<AtomicU64>;

    pub(in crate::session) fn zeros(words: usize) -> SharedWords {
        (0..words).map(|_| AtomicU64::new(0)).collect()
    }

    pub(in crate::session) fn dummy_record() -> &'static [AtomicU64; WORDS] {
        panic!("no model uses an index outside its slab")
    }

    /// Wraps loom's mutex so that it has the same interface as `parking_lot::Mutex`.
    #[derive(Default)]
    pub(in crate::session) struct Mutex<T>(loom::sync::Mutex<T>);

    impl<T> Mutex<T> {
        pub(in crate::session) fn lock(&self) -> loom::sync::MutexGuard<'_, T> {
            self.0.lock().expect("the lock is not poisoned")
        }

        pub(in crate::session) fn try_lock(&self) -> Option<loom::sync::MutexGuard<'_, T>> {
            self.0.try_lock().ok()
        }
    }
}
