//! Counts packets and events per listener and backend.
//!
//! Each (listener, backend) pair that has had a session on this director gets a *counter slot* (`CounterSlot`). The
//! slot's index is stored with each of the pair's sessions, both in the session table and in the XDP program's table.
//! Counting a packet therefore takes one array access (see the `traffic` module). Rarer events, such as resets, use
//! counters that all threads share.
//!
//! The number of slots is limited: a pair that finds no free slot is counted in `CounterSlot::OVERFLOW`. A slot is
//! closed when its listener or backend is removed from the configuration. The slot is reused once no thread can still
//! be counting for the old pair. If the other member of the pair is still configured, the slot's totals are carried
//! over to that member, so no total ever decreases.
#![forbid(unsafe_code)]

mod clients;
#[cfg(test)]
mod tests;
mod totals;
pub(crate) mod traffic;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_schema::cluster::{BackendId, ListenerId};
use parking_lot::Mutex;
use zerocopy::FromZeros;

use crate::tables::ConfiguredIds;
use totals::{
    CONNECT_MS, CONNECTS, EVENTS, HANDSHAKES, OPENED, REPLICATED, SESSIONS, UNREPLICATED,
};
pub use totals::{Event, Failure, Path, Sender, Totals};
use traffic::{SLOT_WORDS, Traffic};

/// The number of counter slots. It must match `bpf/fast_lane.h`.
pub const COUNTER_SLOTS: usize = 1 << 14;

/// The maximum number of slots that are tried for a pair, starting at the pair's hash position.
const MAX_PROBES: usize = 64;

/// The delay before a closed slot is reused, in milliseconds. It is longer than a worker needs for a batch of packets.
const REUSE_DELAY_MS: u64 = 10_000;

/// The index of a counter slot.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct CounterSlot(pub(crate) u16);

impl CounterSlot {
    /// The slot shared by all pairs that found no free slot.
    pub(crate) const OVERFLOW: CounterSlot = CounterSlot(0);
}

/// The placeholder for "no listener" or "no backend". This ID is never allocated, so it never counts as removed.
const NONE: u32 = u32::MAX;

/// The totals of a (listener, backend) pair.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PairTotals {
    /// The listener. `None` if these totals were carried over from removed listeners that used `backend`.
    pub listener: Option<ListenerId>,
    /// The backend. `None` if no backend was chosen, or if these totals were carried over from removed backends.
    pub backend: Option<BackendId>,
    /// The totals.
    pub totals: Totals,
}

/// The state that is needed only to read and close slots.
#[derive(Default)]
struct Registry {
    /// The packet counters. Those with a path count only packets of established sessions.
    traffic: Vec<(Option<Path>, Arc<Traffic>)>,
    /// The BPF program's counts of UDP requests. Their words are those of `struct request_counts`.
    requests: Option<Arc<Traffic>>,
    /// Totals carried over from closed slots, keyed by the listener or backend that remains.
    carried_over: BTreeMap<(u32, u32), Totals>,
    closed: Vec<u16>,
    /// The time at which the slots in `closed` were closed, in milliseconds.
    closed_ms: u64,
}

pub(crate) struct CounterSlots {
    /// The pair that owns each slot, or 0 if the slot is free.
    owners: Vec<AtomicU64>,
    /// [`EVENTS`] counters per slot.
    events: Vec<AtomicU64>,
    pub(crate) clients: clients::Clients,
    registry: Mutex<Registry>,
}

/// Encodes a pair as a slot owner. All bits are inverted so that 0 can mean "free".
fn encode_owner(listener: u32, backend: u32) -> u64 {
    !(u64::from(listener) << 32 | u64::from(backend))
}

fn decode_owner(owner: u64) -> (u32, u32) {
    ((!owner >> 32) as u32, !owner as u32)
}

fn is_removed(configured: &ConfiguredIds, (listener, backend): (u32, u32)) -> bool {
    configured.is_removed(ListenerId(listener), BackendId(backend))
}

impl CounterSlots {
    /// Panics if the counters cannot be allocated. Called only at startup.
    pub(crate) fn new() -> CounterSlots {
        let zeros =
            |words| AtomicU64::new_vec_zeroed(words).expect("cannot allocate the counter slots");
        CounterSlots {
            owners: zeros(COUNTER_SLOTS),
            events: zeros(COUNTER_SLOTS * EVENTS),
            clients: clients::Clients::new(),
            registry: Mutex::default(),
        }
    }

    /// Returns the slot of a (listener, backend) pair, claiming one if necessary. Never blocks.
    pub(crate) fn slot_for(&self, listener: ListenerId, backend: Option<BackendId>) -> CounterSlot {
        let pair_owner = encode_owner(listener.0, backend.map_or(NONE, |backend| backend.0));
        // Fibonacci hashing. Slot 0 is reserved for `CounterSlot::OVERFLOW`.
        let first = (pair_owner.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) as usize;
        let candidates =
            || (first..first + MAX_PROBES).map(|index| 1 + index % (COUNTER_SLOTS - 1));
        let cell = |index: usize| self.owners.get(index);
        let is_owned =
            |index: &usize| cell(*index).is_some_and(|c| c.load(Ordering::Relaxed) == pair_owner);
        let claim = |index: &usize| {
            cell(*index).is_some_and(|cell| {
                let taken =
                    cell.compare_exchange(0, pair_owner, Ordering::AcqRel, Ordering::Relaxed);
                taken.is_ok() || taken == Err(pair_owner)
            })
        };
        // Search all candidates before claiming one, because a freed slot may come before the slot that the pair
        // already has. If two threads race and claim two slots for one pair, the pair's totals include both slots.
        let index = candidates().find(is_owned).or_else(|| candidates().find(claim));
        index.map_or(CounterSlot::OVERFLOW, |index| CounterSlot(index as u16))
    }

    /// The backend that a slot counts for.
    pub(crate) fn backend_of(&self, counter_slot: CounterSlot) -> Option<BackendId> {
        let owner = self.owners.get(usize::from(counter_slot.0))?.load(Ordering::Relaxed);
        Some(decode_owner(owner).1).filter(|backend| *backend != NONE).map(BackendId)
    }

    fn event(&self, counter_slot: CounterSlot, event: usize) -> Option<&AtomicU64> {
        self.events.get(usize::from(counter_slot.0) * EVENTS + event)
    }

    fn count(&self, counter_slot: CounterSlot, event: usize) {
        if let Some(cell) = self.event(counter_slot, event) {
            cell.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts a session opened on this director.
    pub(crate) fn count_opened(&self, counter_slot: CounterSlot) {
        self.count(counter_slot, OPENED);
    }

    /// Counts a completed TCP handshake.
    pub(crate) fn count_handshake(&self, counter_slot: CounterSlot) {
        self.count(counter_slot, HANDSHAKES);
    }

    /// Counts the time that a backend took to accept a SYN.
    pub(crate) fn count_connect_time(&self, counter_slot: CounterSlot, time_ms: u64) {
        self.count(counter_slot, CONNECTS);
        if let Some(cell) = self.event(counter_slot, CONNECT_MS).filter(|_| time_ms > 0) {
            cell.fetch_add(time_ms, Ordering::Relaxed);
        }
    }

    /// Increments or decrements the number of sessions that this director owns.
    pub(crate) fn adjust_sessions(&self, counter_slot: CounterSlot, increment: bool) {
        self.adjust_gauge(counter_slot, SESSIONS, increment);
    }

    /// Increments or decrements the number of open sessions that are in the store.
    pub(crate) fn adjust_replicated(&self, counter_slot: CounterSlot, increment: bool) {
        self.adjust_gauge(counter_slot, REPLICATED, increment);
    }

    /// Increments or decrements the number of open sessions that this director owns and that are not in the store.
    pub(crate) fn adjust_unreplicated(&self, counter_slot: CounterSlot, increment: bool) {
        self.adjust_gauge(counter_slot, UNREPLICATED, increment);
    }

    fn adjust_gauge(&self, counter_slot: CounterSlot, gauge: usize, increment: bool) {
        if let Some(cell) = self.event(counter_slot, gauge) {
            let change = if increment { 1 } else { u64::MAX };
            cell.fetch_add(change, Ordering::Relaxed);
        }
    }

    /// Counts a reset that was forwarded or generated.
    pub(crate) fn count_reset(&self, counter_slot: CounterSlot, sender: Sender) {
        self.count(counter_slot, sender.event());
    }

    /// Counts an event for the listener's verdict.
    pub(crate) fn count_event(&self, counter_slot: CounterSlot, event: Event) {
        self.count(counter_slot, event.event());
    }

    /// Counts a failed connection.
    pub(crate) fn count_failure(&self, counter_slot: CounterSlot, reason: Failure) {
        self.count(counter_slot, reason.event());
    }

    /// Creates and registers packet counters for one worker thread.
    pub(crate) fn register_worker(&self, path: Option<Path>) -> Arc<Traffic> {
        let traffic = Arc::new(Traffic::single_row());
        self.add(path, traffic.clone());
        traffic
    }

    /// Registers packet counters so that they are included in the totals. `path` is set if they count the packets of
    /// established sessions.
    pub(crate) fn add(&self, path: Option<Path>, traffic: Arc<Traffic>) {
        self.registry.lock().traffic.push((path, traffic));
    }

    /// Registers the counts of UDP requests without a session. Each request counts as an opened session.
    pub(crate) fn add_requests(&self, counts: Arc<Traffic>) {
        self.registry.lock().requests = Some(counts);
    }

    fn slot_totals(&self, registry: &Registry, counter_slot: CounterSlot) -> Totals {
        let mut sums = Totals::default();
        for (event, sum) in sums.events.iter_mut().enumerate() {
            *sum = self.event(counter_slot, event).map_or(0, |cell| cell.load(Ordering::Relaxed));
        }
        if let Some(requests) = &registry.requests {
            let mut counts = [0; SLOT_WORDS];
            requests.add_to(counter_slot, &mut counts);
            let events = [OPENED, Event::Expected.event(), Event::Replied.event()];
            for (event, count) in events.into_iter().zip(counts) {
                sums.events[event] += count;
            }
        }
        let packets = |sums: &Totals| sums.forwarded(false).0 + sums.forwarded(true).0;
        for (path, traffic) in &registry.traffic {
            let before = packets(&sums);
            traffic.add_to(counter_slot, &mut sums.traffic);
            if let Some(path) = path {
                sums.established[*path as usize] += packets(&sums) - before;
            }
        }
        sums
    }

    /// Returns the totals per listener and backend, and the combined totals of the pairs without a slot.
    pub(crate) fn read(&self) -> (Vec<PairTotals>, Totals) {
        let registry = self.registry.lock();
        let in_use = (0u16..).zip(&self.owners).filter_map(|(counter_slot, cell)| {
            let owner = cell.load(Ordering::Acquire);
            (owner != 0).then(|| {
                (decode_owner(owner), self.slot_totals(&registry, CounterSlot(counter_slot)))
            })
        });
        let carried_over = registry.carried_over.iter().map(|(pair, sums)| (*pair, *sums));
        let to_id = |id: u32| (id != NONE).then_some(id);
        let pairs = in_use.chain(carried_over).map(|((listener, backend), totals)| PairTotals {
            listener: to_id(listener).map(ListenerId),
            backend: to_id(backend).map(BackendId),
            totals,
        });
        (pairs.collect(), self.slot_totals(&registry, CounterSlot::OVERFLOW))
    }

    /// Closes the slots of removed listeners and backends, whose sessions have ended. Also frees the slots that were
    /// closed at least `REUSE_DELAY_MS` ago. Call this method for every new configuration.
    pub(crate) fn close(&self, configured: &ConfiguredIds, now_ms: u64) {
        let mut registry = self.registry.lock();
        if !registry.closed.is_empty() && now_ms < registry.closed_ms + REUSE_DELAY_MS {
            return;
        }
        for counter_slot in std::mem::take(&mut registry.closed) {
            self.clear(&mut registry, CounterSlot(counter_slot), configured);
        }
        registry.carried_over.retain(|pair, _| !is_removed(configured, *pair));
        let removed_slots = (0u16..).zip(&self.owners).filter_map(|(counter_slot, cell)| {
            let owner = cell.load(Ordering::Relaxed);
            (owner != 0 && is_removed(configured, decode_owner(owner))).then_some(counter_slot)
        });
        registry.closed = removed_slots.collect();
        registry.closed_ms = now_ms;
    }

    fn clear(
        &self,
        registry: &mut Registry,
        counter_slot: CounterSlot,
        configured: &ConfiguredIds,
    ) {
        let Some(cell) = self.owners.get(usize::from(counter_slot.0)) else { return };
        let mut sums = self.slot_totals(registry, counter_slot);
        // Gauges are not carried over; only cumulative counters are.
        for gauge in [SESSIONS, REPLICATED, UNREPLICATED] {
            sums.events[gauge] = 0;
        }
        let (listener, backend) = decode_owner(cell.load(Ordering::Relaxed));
        for remaining in [(listener, NONE), (NONE, backend)] {
            if remaining != (NONE, NONE) && !is_removed(configured, remaining) {
                *registry.carried_over.entry(remaining).or_default() += &sums;
            }
        }
        for event in 0..EVENTS {
            if let Some(cell) = self.event(counter_slot, event) {
                cell.store(0, Ordering::Relaxed);
            }
        }
        registry.traffic.iter().for_each(|(_, traffic)| traffic.clear(counter_slot));
        if let Some(requests) = &registry.requests {
            requests.clear(counter_slot);
        }
        cell.store(0, Ordering::Release);
    }
}
