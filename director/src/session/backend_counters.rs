//! Counts sessions by listener and backend.
#![forbid(unsafe_code)]

use holdfast_schema::cluster::{BackendId, ListenerId};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::stats::count;
use super::table::SessionTable;
use super::transition::Transition;
use super::{Side, Slot};
use crate::counter_slots::{CounterSlot, CounterSlots, Failure, PairTotals, Totals};
use crate::load::{Change, Load, Standing};
use crate::session::storage::record::{Record, TIME_BASE_MS, high, low, state, word};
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
    fn from_state(bits: u64) -> Gauges {
        let open = bits & (state::DETACHED | state::DEAD | state::EXPIRING | state::OVERDUE) == 0
            && !SessionFlags((bits & state::FLAGS) as u16).closing();
        let owned = open && bits & state::OWNED != 0;
        let replicated = open && bits & state::ACKED != 0;
        let established = open && SessionFlags((bits & state::FLAGS) as u16).established();
        let client_finished =
            open && SessionFlags((bits & state::FLAGS) as u16).has(SessionFlags::CLIENT_FIN);
        Gauges {
            owned,
            replicated,
            unreplicated: owned && !replicated,
            in_share: open && bits & state::IN_SHARE != 0,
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

impl SessionTable {
    /// Returns the counters of each listener and backend, and the combined totals of sessions without a counter slot.
    pub fn counter_values(&self) -> (Vec<PairTotals>, Totals) {
        self.counter_slots.read()
    }

    /// The numbers of sessions in the whole cluster.
    #[inline]
    pub fn load(&self) -> &Load {
        &self.load
    }

    #[inline]
    pub(crate) fn counter_slots(&self) -> &CounterSlots {
        &self.counter_slots
    }

    #[inline]
    pub(crate) fn counter_slot(&self, slot: Slot) -> CounterSlot {
        self.record(slot).counter_slot()
    }

    pub(super) fn count_opened(&self, slot: Slot) {
        count(&self.counts.opened);
        self.counter_slots.count_opened(self.counter_slot(slot));
    }

    /// Returns the state word `bits`, with `IN_SHARE` set or cleared according to the current `ShareRule`.
    #[inline]
    pub(super) fn with_share(&self, record: Record<'_>, bits: u64) -> u64 {
        let (rule, has) = (&self.load.rule, |mask| bits & mask == mask);
        let in_share = if rule.is_empty() {
            false
        } else if has(state::ACKED | state::ADOPTED) {
            // Leave `IN_SHARE` unchanged for an adopted session until the adoption has been sent to the store.
            has(state::IN_SHARE)
        } else {
            let replaces_owner = |shard| rule.replaces(record.owner(), shard);
            has(state::OWNED)
                || has(state::ACKED) && self.shard_of(record.bucket()).is_some_and(replaces_owner)
        };
        if in_share { bits | state::IN_SHARE } else { bits & !state::IN_SHARE }
    }

    /// Recomputes the `IN_SHARE` bit for up to `budget` slots, starting at `first`. Returns the slot at which to
    /// continue, if any.
    pub fn recount(&self, first: u32, budget: u32) -> Option<u32> {
        let (end, high_water) = (first.saturating_add(budget), self.slab.high_water());
        let _guest = self.slab.epochs.guest();
        let records = (first..end.min(high_water)).map(|slot| self.record(Slot(slot)));
        for record in records.filter(|record| record.live_version().is_some()) {
            let bits = record.get(word::STATE);
            if self.with_share(record, bits) != bits {
                self.apply_transition(record, Transition::Recounted);
            }
        }
        (end < high_water).then_some(end)
    }

    /// Updates the gauges after a session's state has changed.
    #[inline]
    pub(super) fn count_session(&self, record: Record<'_>, old: u64, new: u64) {
        let (old, new) = (Gauges::from_state(old), Gauges::from_state(new));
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
            self.load.adjust(target, (&key.src, record.client_bits()), &change);
        }
        if new.owned != old.owned {
            self.counter_slots.adjust_sessions(record.counter_slot(), new.owned);
        }
        if new.replicated != old.replicated {
            self.counter_slots.adjust_replicated(record.counter_slot(), new.replicated);
        }
        if new.unreplicated != old.unreplicated {
            self.counter_slots.adjust_unreplicated(record.counter_slot(), new.unreplicated);
        }
    }

    /// Counts a failed connection if a session that has just timed out was never established. Only the session's owner
    /// counts the failure.
    pub(super) fn count_if_failed(&self, slot: Slot) {
        let record = self.record(slot);
        let (bits, flags) = (record.get(word::STATE), record.flags());
        if bits & state::OWNED == 0
            || flags.established()
            || flags.closing()
            || record.key(Side::Client).unpack().protocol != Protocol::Tcp
        {
            return;
        }
        // With direct server return, no director sees the backend's SYN-ACK, so assume that the backend answered.
        let answered = flags.has(SessionFlags::BACKEND_ANSWERED) || record.mode().is_direct();
        let reason = if answered { Failure::Unfinished } else { Failure::Unanswered };
        self.counter_slots.count_failure(record.counter_slot(), reason);
    }

    pub(super) fn release_counter_slots(&self, configured: &ConfiguredIds) {
        self.load.configure(configured);
        self.counter_slots.close(configured, self.now() - TIME_BASE_MS);
    }
}
