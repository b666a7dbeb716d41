//! Checks the session table with loom. Each model runs in every order in which the loads and stores of two threads may
//! take effect on weakly ordered memory, with a bounded number of preemptions.
//!
//! - `slab`: the slab without an index, including record versions and the epochs that delay the reuse of slots.
//! - `index`: [`SessionTable`] with its real L2 ([`Index`](crate::session::storage::index::Index)).
//! - `flow_cache`: the real L1 ([`FlowCache`]) over such a table.
//! - `duplicate`: a session that is replaced by another director's session for the same connection.
//!
//! loom cannot instrument dashmap, so [`mock_dashmap`] replaces it with one list behind a lock made of loom's atomics.
//! The code that uses the map is the production code, which tries or waits for the lock, compares keys in the slab, and
//! removes the entries of freed sessions. Counters use ordinary atomics, and locks that are never held across a step of
//! the protocol are ordinary locks, so loom does not explore their orderings.
//!
//! The models have limits. loom lets a load see any earlier store that the memory model permits, but never a later
//! store. The release in `WorkerHandle::quiescent` and the acquire in `Epochs::passed` keep a read of a record from
//! seeing such a later store, made for the slot's next session. No model would therefore fail if these two orderings
//! were removed. A model also has only a few sessions, two threads and a bounded number of preemptions.
//! `tests/stress.rs` has many sessions, threads and preemptions, but covers only the orders that happen to occur.

mod duplicate;
mod flow_cache;
mod index;
pub(in crate::session) mod mock_dashmap;
mod slab;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use loom::model::Builder;

use super::super::{FlowCache, OpenError};
use super::*;

/// The maximum number of steps in one execution. Opening a session alone takes about a hundred.
const STEPS: usize = 20_000;

/// The maximum number of preemptions in one execution. One preemption is needed to start the second thread, and one
/// more for each point at which the execution must switch threads.
const PREEMPTIONS: usize = 4;

/// Runs a model in all orders.
fn check(model: impl Fn() + Sync + Send + 'static) {
    let mut builder = Builder::new();
    builder.preemption_bound = Some(PREEMPTIONS);
    builder.max_branches = STEPS;
    builder.check(model);
}

/// Records whether any execution reached a condition. This matters because a model verifies only the cases it reaches.
#[derive(Clone, Default)]
struct CoveragePoint(Arc<AtomicBool>);

impl CoveragePoint {
    fn reached_if(&self, condition: bool) {
        self.0.fetch_or(condition, Ordering::Relaxed);
    }

    fn assert_reached(&self) {
        assert!(self.0.load(Ordering::Relaxed), "no execution reached the coverage point");
    }
}

/// A table with the same hashes in every execution, and a worker handle for it.
fn table_of(max_sessions: u32) -> (Arc<SessionTable>, WorkerHandle) {
    let table = Arc::new(SessionTable::seeded(max_sessions, max_sessions, ME, 1, 7));
    let worker = table.register_worker();
    (table, worker)
}

/// The idle timeout of the `n`th flow.
fn idle(n: u32) -> u32 {
    60_000 + n
}

/// The session of the `n`th flow. Its keys, backend and idle timeout all encode `n`.
fn flow(n: u32) -> NewSession {
    let new = new_session(n, n, established());
    NewSession { backend: BackendId(n), idle_timeout_ms: idle(n), ..new }
}

/// Removes flow 1, and opens flow 2 if the slot can be reused by then. Returns whether flow 2 was opened.
fn replace_first_flow(table: &SessionTable, slot: Slot) -> bool {
    assert!(table.removal().remove(slot, &key(1)));
    // Reclaim twice, because the first `reclaim` only starts the epoch that the workers must reach.
    table.reclaim(1);
    table.reclaim(1);
    table.opener().open(flow(2), 1).is_ok()
}

/// Panics unless the slot holds one consistent session that has the client key of flow `client`. Consistent means that
/// its reply key, backend and idle timeout all encode the same number, as in `flow(n)`. Returns that number.
fn check_consistent(table: &SessionTable, slot: Slot, client: u32) -> u32 {
    let read_flow = || {
        let session = table.session(slot);
        let n = session.backend().0;
        assert_eq!(session.key(), key(client));
        assert_eq!(session.idle_timeout_ms(), idle(n));
        assert_eq!(session.reply(), reply(n));
        n
    };
    let n = read_flow();
    assert_eq!(n, read_flow(), "the session changed while the worker held it");
    n
}

/// Looks up a key while no other thread is running. An extra lookup comes first, to remove any index entries that a
/// freed session left behind.
fn lookup_settled(table: &SessionTable, key: &FlowKey) -> Option<Slot> {
    table.lookup(key);
    lookup_slot(table, key).map(|(slot, _)| slot)
}

/// Waits until slots of ended sessions can be used again.
fn wait_for_reclaim(table: &SessionTable, worker: &WorkerHandle) {
    while table.reclaim(8) == 0 {
        worker.quiescent();
    }
}
