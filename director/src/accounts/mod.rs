//! What is counted by listener and backend.
//!
//! Each pair of a listener and a backend that has had a session here has an *account*. Its number stands in the records of
//! their sessions and in the lines of the fast lane, so that a packet is counted by one look at an array
//! (`traffic`). What is rarer has counters that all threads share.
//!
//! There is an end to the accounts: sessions of pairs that find none count for `Account::OTHERS`. An account is closed
//! when its listener or backend was removed from the configuration, and used again when nobody can count for the old
//! pair any more. What it had counted for the one that stays is kept, so no sum ever goes backwards.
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

/// How many accounts there are. As in `bpf/lane.h`.
pub const ACCOUNTS: usize = 1 << 14;

/// So many places are tried for a pair, from its own on.
const PLACES: usize = 64;

/// How long (ms) a closed account rests: more than a worker needs for a batch.
const REST_MS: u64 = 10_000;

/// The number of an account.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Account(pub(crate) u16);

impl Account {
    /// That of all pairs that found none of their own.
    pub(crate) const OTHERS: Account = Account(0);
}

/// What stands for a listener or a backend where there is none. It is not given away, and so never removed.
const NONE: u32 = u32::MAX;

/// What was counted of a listener and a backend.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Counted {
    /// The listener. None: of all that this backend had before.
    pub listener: Option<ListenerId>,
    /// The backend. None: of no backend, or of all that this listener had before.
    pub backend: Option<BackendId>,
    /// What.
    pub sums: Sums,
}

/// What is only for those who read and close accounts.
#[derive(Default)]
struct Books {
    traffic: Vec<Arc<Traffic>>,
    /// What closed accounts have left, by what stays of their pair.
    left: BTreeMap<(u32, u32), Sums>,
    resting: Vec<u16>,
    /// Since when.
    since_ms: u64,
}

/// All accounts of a director.
pub(crate) struct Accounts {
    /// Whose each one is. 0: nobody's.
    owners: Vec<AtomicU64>,
    /// [`EVENTS`] an account.
    events: Vec<AtomicU64>,
    books: Mutex<Books>,
}

/// A pair as an owner. (All bits are turned, so that 0 is no pair.)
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
    /// Panics when the address space cannot hold them: at start only.
    pub(crate) fn new() -> Accounts {
        let zeros = |words| AtomicU64::new_vec_zeroed(words).expect("memory for the accounts");
        Accounts {
            owners: zeros(ACCOUNTS),
            events: zeros(ACCOUNTS * EVENTS),
            books: Mutex::default(),
        }
    }

    /// The account of a listener and a backend, which is theirs from now on. Never waits.
    pub(crate) fn of(&self, listener: ListenerId, backend: Option<BackendId>) -> Account {
        let wanted = owner(listener.0, backend.map_or(NONE, |backend| backend.0));
        // Fibonacci hashing; 0 is the others'.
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
        // One that was closed may lie before theirs. (Should two threads take two for them, both count.)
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

    /// A session began here.
    pub(crate) fn opened(&self, account: Account) {
        self.count(account, OPENED);
    }

    /// There is one session more that this director owns, or one less.
    pub(crate) fn sessions(&self, account: Account, more: bool) {
        self.step_gauge(account, SESSIONS, more);
    }

    /// Counts one open session more or less that the store has.
    pub(crate) fn replicated(&self, account: Account, more: bool) {
        self.step_gauge(account, REPLICATED, more);
    }

    /// Counts one open session more or less that this director owns and the store does not have.
    pub(crate) fn unreplicated(&self, account: Account, more: bool) {
        self.step_gauge(account, UNREPLICATED, more);
    }

    fn step_gauge(&self, account: Account, gauge: usize, more: bool) {
        if let Some(cell) = self.event(account, gauge) {
            let change = if more { 1 } else { u64::MAX };
            cell.fetch_add(change, Ordering::Relaxed);
        }
    }

    /// A reset was sent on, or sent.
    pub(crate) fn reset(&self, account: Account, by: Sender) {
        self.count(account, by.event());
    }

    /// A connection failed.
    pub(crate) fn failed(&self, account: Account, why: Failure) {
        self.count(account, why.event());
    }

    /// Where a thread is to count packets.
    pub(crate) fn worker(&self) -> Arc<Traffic> {
        let traffic = Arc::new(Traffic::of_one());
        self.add(traffic.clone());
        traffic
    }

    /// Packets are counted there, too.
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

    /// What was counted, by listener and backend; and for those without an account, together.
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

    /// Closes the accounts of what was removed. Their sessions have ended. To be called with each configuration: those
    /// closed before may be used again by then.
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
        // Sessions come and go by themselves; all others are sums.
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
