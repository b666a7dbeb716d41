//! Counters per listener and backend.
//!
//! Each (listener, backend) pair that has had a session on this director gets a *counter slot* (`Account`). The slot's
//! index is stored in the pair's session records and in the fast lane's flow entries, so counting a packet takes one
//! array access (`traffic`). Rarer events use counters that all threads share.
//!
//! The number of slots is limited: a pair that finds no free slot is counted in `Account::OTHERS`. A slot is closed
//! when its listener or backend is removed from the configuration, and reused once no thread can still be counting for
//! the old pair. Its totals are carried over to the listener or backend that remains, so no total ever decreases.
#![forbid(unsafe_code)]

mod sums;
#[cfg(test)]
mod tests;
pub(crate) mod traffic;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_schema::cluster::{BackendId, ListenerId};
use parking_lot::Mutex;
use zerocopy::FromZeros;

use crate::tables::Configured;
use sums::{EVENTS, OPENED, REPLICATED, SESSIONS, UNREPLICATED};
pub use sums::{Failure, Sender, Sums};
use traffic::Traffic;

/// Number of counter slots. Must match `bpf/fast_lane.h`.
pub const ACCOUNTS: usize = 1 << 14;

/// Number of slots probed for a pair, starting at the pair's hash position.
const PLACES: usize = 64;

/// Delay (ms) before a closed slot is reused. It is longer than a worker needs for a batch.
const REST_MS: u64 = 10_000;

/// The index of a counter slot.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Account(pub(crate) u16);

impl Account {
    /// The slot shared by all pairs that found no free slot.
    pub(crate) const OTHERS: Account = Account(0);
}

/// Placeholder for "no listener" or "no backend". This ID is never allocated, so it never counts as removed.
const NONE: u32 = u32::MAX;

/// The totals of a (listener, backend) pair.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Counted {
    /// The listener. `None` for the totals carried over from this backend's removed listeners.
    pub listener: Option<ListenerId>,
    /// The backend. `None` if no backend was chosen, or for the totals of this listener's removed backends.
    pub backend: Option<BackendId>,
    /// The totals.
    pub sums: Sums,
}

/// State needed only to read and close slots.
#[derive(Default)]
struct Books {
    traffic: Vec<Arc<Traffic>>,
    /// Totals carried over from closed slots, keyed by the listener or backend that remains.
    left: BTreeMap<(u32, u32), Sums>,
    resting: Vec<u16>,
    /// When the slots in `resting` were closed.
    since_ms: u64,
}

/// All counter slots of a director.
pub(crate) struct Accounts {
    /// The pair that owns each slot, or 0 if the slot is free.
    owners: Vec<AtomicU64>,
    /// [`EVENTS`] counters per slot.
    events: Vec<AtomicU64>,
    books: Mutex<Books>,
}

/// Encodes a pair as a slot owner. All bits are inverted so that 0 can mean "free".
fn owner(listener: u32, backend: u32) -> u64 {
    !(u64::from(listener) << 32 | u64::from(backend))
}

fn pair(owner: u64) -> (u32, u32) {
    ((!owner >> 32) as u32, !owner as u32)
}

fn removed(configured: &Configured, (listener, backend): (u32, u32)) -> bool {
    configured.removed(ListenerId(listener), BackendId(backend))
}

impl Accounts {
    /// Panics if the counters cannot be allocated. Called only at startup.
    pub(crate) fn new() -> Accounts {
        let zeros =
            |words| AtomicU64::new_vec_zeroed(words).expect("cannot allocate the counter slots");
        Accounts {
            owners: zeros(ACCOUNTS),
            events: zeros(ACCOUNTS * EVENTS),
            books: Mutex::default(),
        }
    }

    /// Returns the slot of a (listener, backend) pair, claiming one if necessary. Never blocks.
    pub(crate) fn of(&self, listener: ListenerId, backend: Option<BackendId>) -> Account {
        let wanted = owner(listener.0, backend.map_or(NONE, |backend| backend.0));
        // Fibonacci hashing. Slot 0 is reserved for `Account::OTHERS`.
        let first = (wanted.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) as usize;
        let places = || (first..first + PLACES).map(|place| 1 + place % (ACCOUNTS - 1));
        let cell = |place: usize| self.owners.get(place);
        let is_theirs =
            |place: &usize| cell(*place).is_some_and(|c| c.load(Ordering::Relaxed) == wanted);
        let take = |place: &usize| {
            cell(*place).is_some_and(|cell| {
                let taken = cell.compare_exchange(0, wanted, Ordering::AcqRel, Ordering::Relaxed);
                taken.is_ok() || taken == Err(wanted)
            })
        };
        // Search before claiming, because a freed slot may precede the pair's own. If two threads race and claim two
        // slots for one pair, both slots are included in its totals.
        let place = places().find(is_theirs).or_else(|| places().find(take));
        place.map_or(Account::OTHERS, |place| Account(place as u16))
    }

    fn event(&self, account: Account, event: usize) -> Option<&AtomicU64> {
        self.events.get(usize::from(account.0) * EVENTS + event)
    }

    fn count(&self, account: Account, event: usize) {
        if let Some(cell) = self.event(account, event) {
            cell.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts a session opened on this director.
    pub(crate) fn opened(&self, account: Account) {
        self.count(account, OPENED);
    }

    /// Increments or decrements the number of sessions that this director owns.
    pub(crate) fn sessions(&self, account: Account, more: bool) {
        self.step_gauge(account, SESSIONS, more);
    }

    /// Increments or decrements the number of open sessions that are in the store.
    pub(crate) fn replicated(&self, account: Account, more: bool) {
        self.step_gauge(account, REPLICATED, more);
    }

    /// Increments or decrements the number of open sessions that this director owns and that are not in the store.
    pub(crate) fn unreplicated(&self, account: Account, more: bool) {
        self.step_gauge(account, UNREPLICATED, more);
    }

    fn step_gauge(&self, account: Account, gauge: usize, more: bool) {
        if let Some(cell) = self.event(account, gauge) {
            let change = if more { 1 } else { u64::MAX };
            cell.fetch_add(change, Ordering::Relaxed);
        }
    }

    /// Counts a reset that was forwarded or generated.
    pub(crate) fn reset(&self, account: Account, by: Sender) {
        self.count(account, by.event());
    }

    /// Counts a failed connection.
    pub(crate) fn failed(&self, account: Account, why: Failure) {
        self.count(account, why.event());
    }

    /// Creates and registers the packet counters for one worker thread.
    pub(crate) fn worker(&self) -> Arc<Traffic> {
        let traffic = Arc::new(Traffic::of_one());
        self.add(traffic.clone());
        traffic
    }

    /// Registers packet counters so that they are included in the totals.
    pub(crate) fn add(&self, traffic: Arc<Traffic>) {
        self.books.lock().traffic.push(traffic);
    }

    fn sums(&self, books: &Books, account: Account) -> Sums {
        let mut sums = Sums::default();
        for (event, sum) in sums.events.iter_mut().enumerate() {
            *sum = self.event(account, event).map_or(0, |cell| cell.load(Ordering::Relaxed));
        }
        books.traffic.iter().for_each(|traffic| traffic.add_to(account, &mut sums.traffic));
        sums
    }

    /// Returns the totals per listener and backend, and the combined totals of the pairs without a slot.
    pub(crate) fn read(&self) -> (Vec<Counted>, Sums) {
        let books = self.books.lock();
        let in_use = (0u16..).zip(&self.owners).filter_map(|(account, cell)| {
            let owner = cell.load(Ordering::Acquire);
            (owner != 0).then(|| (pair(owner), self.sums(&books, Account(account))))
        });
        let left = books.left.iter().map(|(pair, sums)| (*pair, *sums));
        let one = |number: u32| (number != NONE).then_some(number);
        let counted = in_use.chain(left).map(|((listener, backend), sums)| Counted {
            listener: one(listener).map(ListenerId),
            backend: one(backend).map(BackendId),
            sums,
        });
        (counted.collect(), self.sums(&books, Account::OTHERS))
    }

    /// Closes the slots of removed listeners and backends, whose sessions have ended. Call this for every new
    /// configuration: it also frees the slots that were closed at least `REST_MS` ago.
    pub(crate) fn close(&self, configured: &Configured, now_ms: u64) {
        let mut books = self.books.lock();
        if !books.resting.is_empty() && now_ms < books.since_ms + REST_MS {
            return;
        }
        for account in std::mem::take(&mut books.resting) {
            self.clear(&mut books, Account(account), configured);
        }
        books.left.retain(|pair, _| !removed(configured, *pair));
        let gone = (0u16..).zip(&self.owners).filter_map(|(account, cell)| {
            let owner = cell.load(Ordering::Relaxed);
            (owner != 0 && removed(configured, pair(owner))).then_some(account)
        });
        books.resting = gone.collect();
        books.since_ms = now_ms;
    }

    fn clear(&self, books: &mut Books, account: Account, configured: &Configured) {
        let Some(cell) = self.owners.get(usize::from(account.0)) else { return };
        let mut sums = self.sums(books, account);
        // Gauges are not carried over; only cumulative counters are.
        for gauge in [SESSIONS, REPLICATED, UNREPLICATED] {
            sums.events[gauge] = 0;
        }
        let (listener, backend) = pair(cell.load(Ordering::Relaxed));
        for stays in [(listener, NONE), (NONE, backend)] {
            if stays != (NONE, NONE) && !removed(configured, stays) {
                *books.left.entry(stays).or_default() += &sums;
            }
        }
        for event in 0..EVENTS {
            if let Some(cell) = self.event(account, event) {
                cell.store(0, Ordering::Relaxed);
            }
        }
        books.traffic.iter().for_each(|traffic| traffic.clear(account));
        cell.store(0, Ordering::Release);
    }
}
