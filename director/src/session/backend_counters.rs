//! Counts sessions by listener and backend.
#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use holdfast_schema::cluster::{BackendId, ListenerId};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::state::{State, Transition};
use super::stats::count;
use super::table::SessionTable;
use super::{Side, Slot};
use crate::counter_slots::{CounterSlot, CounterSlots, Failure, PairTotals, Totals};
use crate::load::{Change, Standing};
use crate::session::storage::record::{Record, TIME_BASE_MS, high, low, word};
use crate::tables::ConfiguredIds;

/// The gauges in which a session is currently counted.
#[derive(Clone, Copy, PartialEq)]
struct Gauges {
    owned: bool,
    replicated: bool,
    unreplicated: bool,
    in_share: bool,
    established: bool,
    client_finished: bool,
}

impl Gauges {
    fn from_state(state: State) -> Gauges {
        let open = !state.is_gone() && !state.has_timed_out() && !state.flags().closing();
        let owned = open && state.is_owned();
        let replicated = open && state.is_stored();
        let established = open && state.flags().established();
        let client_finished = open && state.flags().has(SessionFlags::CLIENT_FIN);
        Gauges {
            owned,
            replicated,
            unreplicated: owned && !replicated,
            in_share: open && state.is_in_share(),
            established,
            client_finished,
        }
    }

    fn standing(self, protocol: Protocol, mode: ForwardingMode) -> Standing {
        // With direct server return, no director sees the backend's FIN, so the client's FIN ends the count.
        if self.client_finished && mode.is_direct() {
            return Standing::default();
        }
        let connected = self.established || protocol == Protocol::Udp;
        Standing {
            replicated: self.replicated,
            young: self.unreplicated,
            in_share: self.in_share,
            connected,
        }
    }
}

/// The counts of sessions by listener and backend.
#[derive(Clone, Copy)]
pub struct BackendCounters<'t> {
    pub(super) table: &'t SessionTable,
}

impl<'t> BackendCounters<'t> {
    /// Returns the counters of each listener and backend, and the combined totals of sessions without a counter slot.
    pub fn values(self) -> (Vec<PairTotals>, Totals) {
        self.table.counter_slots.read()
    }

    #[inline]
    pub(crate) fn slots(self) -> &'t CounterSlots {
        &self.table.counter_slots
    }

    #[inline]
    pub(crate) fn slot_of(self, slot: Slot) -> CounterSlot {
        self.table.record(slot).counter_slot()
    }

    #[inline]
    pub(super) fn count_opened(self, slot: Slot) {
        count(&self.table.counts.opened);
        self.table.counter_slots.count_opened(self.slot_of(slot));
    }

    /// Whether the current `ShareRule` includes a session in this director's share.
    #[inline]
    pub(super) fn belongs_in_share(self, record: Record<'_>, state: State) -> bool {
        let rule = &self.table.load.rule;
        if rule.is_empty() {
            false
        } else if state.is_stored() && state.is_adoption_unsent() {
            // An adopted session stays where it is until the adoption has been sent to the store.
            state.is_in_share()
        } else {
            let replaces_owner = |shard| rule.replaces(record.owner(), shard);
            state.is_owned()
                || state.is_stored()
                    && self.table.shards().shard_of(record.bucket()).is_some_and(replaces_owner)
        }
    }

    /// Applies the current `ShareRule` to up to `budget` slots, starting at `first`. Returns the slot at which to
    /// continue, if any.
    pub fn recount(self, first: u32, budget: u32) -> Option<u32> {
        let end = first.saturating_add(budget);
        let high_water = self.table.slab.high_water();
        let _guest = self.table.slab.epochs.guest();
        let records = (first..end.min(high_water)).map(|slot| self.table.record(Slot(slot)));
        for record in records.filter(|record| record.live_version().is_some()) {
            let state = record.state();
            if self.belongs_in_share(record, state) != state.is_in_share() {
                self.table.apply_transition(record, Transition::Recounted);
            }
        }
        (end < high_water).then_some(end)
    }

    /// Updates the gauges after a session's state has changed.
    #[inline]
    pub(super) fn count_session(self, record: Record<'_>, old: State, new: State) {
        let old = Gauges::from_state(old);
        let new = Gauges::from_state(new);
        if new == old {
            return;
        }
        let key = record.key(Side::Client).unpack();
        if let Some(change) = Change::between(
            old.standing(key.protocol, record.mode()),
            new.standing(key.protocol, record.mode()),
        ) {
            let target = record.get(word::TARGET);
            let target = (ListenerId(high(target)), BackendId(low(target)));
            self.table.load.adjust(target, (&key.src, record.client_bits()), &change);
        }
        if new.owned != old.owned {
            self.table.counter_slots.adjust_sessions(record.counter_slot(), new.owned);
        }
        if new.replicated != old.replicated {
            self.table.counter_slots.adjust_replicated(record.counter_slot(), new.replicated);
        }
        if new.unreplicated != old.unreplicated {
            self.table.counter_slots.adjust_unreplicated(record.counter_slot(), new.unreplicated);
        }
    }

    /// Counts a failed connection if a session that has just timed out was never established. Only the session's owner
    /// counts the failure.
    pub(super) fn count_if_failed(self, slot: Slot) {
        let record = self.table.record(slot);
        let state = record.state();
        let flags = record.flags();
        if !state.is_owned()
            || flags.established()
            || flags.closing()
            || record.key(Side::Client).unpack().protocol != Protocol::Tcp
        {
            return;
        }
        // With direct server return, no director sees the backend's SYN-ACK, so assume that the backend answered.
        let answered = flags.has(SessionFlags::BACKEND_ANSWERED) || record.mode().is_direct();
        let reason = if answered { Failure::Unfinished } else { Failure::Unanswered };
        self.table.counter_slots.count_failure(record.counter_slot(), reason);
    }

    pub(super) fn release_counter_slots(self, configured: &ConfiguredIds) {
        self.table.load.configure(configured);
        self.table.counter_slots.close(configured, self.table.now() - TIME_BASE_MS);
    }

    /// The number of sessions that this director has opened.
    pub fn opened(self) -> u64 {
        self.table.counts.opened.load(Ordering::Relaxed)
    }
}
