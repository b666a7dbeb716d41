//! Keeps floods of forged sessions out of the store, and makes those sessions evictable.
//!
//! A sender with a forged address can establish a UDP flow or a connection with direct server return, because it does
//! not have to receive any reply. While a listener has too many young sessions of these kinds, its new sessions are
//! *tentative*. A tentative session stays in the pool of half-open sessions, is evicted first, and is not replicated.
//! The client's next packet *confirms* the session, which makes it an ordinary one.
//!
//! The limit is 16,384 such sessions for a listener on one director, or fewer when half of the slots are in use.
//! Finished sessions do not count, and are never tentative. Tentative TCP and `dnat` sessions are still registered with
//! witnesses, because another director may receive their next packet.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicI32, AtomicU32, Ordering};

use ahash::RandomState;
use holdfast_schema::cluster::ListenerId;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::ForwardingMode;

use super::sweep::{REPEAT_MS, Step};
use crate::rate_limit::Rate;
use crate::session::state::{State, Transition};
use crate::session::storage::fingerprints::Fingerprints;
use crate::session::storage::record::{Record, high, word};
use crate::session::table::SessionTable;
use crate::session::{Session, Side, Slot};
use crate::tables::ForwardingTables;

/// The number of counters. Listeners whose IDs differ by a multiple of this number share a counter.
const COUNTERS: usize = 1_024;

/// A listener with more young, forgeable sessions than this counts as flooded, however large the table is.
const MAX_YOUNG: u32 = 16_384;

/// Divides a listener's limit on young sessions during a shortage. There is a shortage when the session table or the
/// half-open pool is at least half full.
const SCARCITY_DIVISOR: u32 = 16;

/// The sweep may confirm a tentative session of this age without a further client packet, in milliseconds.
const CONFIRM_AFTER_MS: u64 = 3_000;

/// The maximum number of tentative sessions that the sweep promotes to ordinary sessions per second.
const CONFIRMED_PER_SECOND: u32 = 200;

/// Counts, for each listener, the young or tentative sessions that a forged source address could have opened.
pub(in crate::session) struct ForgeableState {
    listeners: Box<[AtomicI32; COUNTERS]>,
    /// The number of directors, all of which replicate their sessions into this table.
    directors: AtomicU32,
    /// The number of listeners with more than `young_limit() / SCARCITY_DIVISOR` forgeable sessions. These listeners
    /// share one limit, because a flood may be spread over them. The value is 0 while their sum is within the limit.
    busy: AtomicU32,
    /// The flows whose first packet an overloaded worker has dropped.
    shed: Fingerprints,
}

impl ForgeableState {
    pub(in crate::session) fn new(max_half_open: u32, hasher: RandomState) -> ForgeableState {
        let listeners = Box::new([const { AtomicI32::new(0) }; COUNTERS]);
        ForgeableState {
            listeners,
            directors: AtomicU32::new(0),
            busy: AtomicU32::new(0),
            shed: Fingerprints::new(max_half_open, hasher),
        }
    }

    fn of(&self, listener: ListenerId) -> &AtomicI32 {
        &self.listeners[listener.0 as usize % COUNTERS]
    }

    /// Updates the listener's count of forgeable sessions after a state word has changed from `old` to `new`.
    pub(in crate::session) fn update(&self, record: Record<'_>, old: State, new: State) {
        let is_udp = is_udp(record);
        if !is_udp && record.mode() == ForwardingMode::FullNat {
            return;
        }
        let counts = |state: State| {
            (state.is_unreplicated() || state.is_tentative())
                && !state.is_finished()
                && (is_udp || state.flags().established())
        };
        let change = i32::from(counts(new)) - i32::from(counts(old));
        if change != 0 {
            self.of(listener_of(record)).fetch_add(change, Ordering::Relaxed);
        }
    }
}

fn listener_of(record: Record<'_>) -> ListenerId {
    ListenerId(high(record.get(word::TARGET)))
}

pub(in crate::session) fn is_udp(record: Record<'_>) -> bool {
    record.key(Side::Client).unpack().protocol == Protocol::Udp
}

/// The sessions that a flood with forged addresses may have opened.
#[derive(Clone, Copy)]
pub struct Tentative<'t> {
    pub(in crate::session) table: &'t SessionTable,
}

impl Tentative<'_> {
    /// Recounts the directors, and the busy listeners that share the limit on young sessions.
    pub(super) fn divide_young_limit(self, tables: &ForwardingTables) {
        self.table.forgeable.directors.store(tables.directors() as u32, Ordering::Relaxed);
        let limit = self.young_limit();
        let (busy, total) = tables
            .listeners()
            .iter()
            .map(|l| i64::from(self.table.forgeable.of(l.id).load(Ordering::Relaxed)))
            .filter(|count| *count > i64::from(limit / SCARCITY_DIVISOR))
            .fold((0, 0), |(busy, total), count| (busy + 1, total + count));
        let sharing = if total > i64::from(limit) { SCARCITY_DIVISOR.min(busy) } else { 0 };
        self.table.forgeable.busy.store(sharing, Ordering::Relaxed);
    }

    /// Whether the new session in `record`, with this state, must be tentative.
    #[inline]
    pub(in crate::session) fn must_include(self, record: Record<'_>, state: State) -> bool {
        !state.flags().established()
            && (is_udp(record) || record.mode().is_direct())
            && self.is_under_pressure(record, state)
    }

    fn is_under_pressure(self, record: Record<'_>, state: State) -> bool {
        let capacity = self.table.slab.capacity();
        let lacks_slots = self.table.room().live_sessions() >= capacity / 2;
        // Sessions that are never replicated do not count towards the limit on young sessions, so only a shortage of
        // slots or ports makes them tentative.
        if state.is_never_replicated() {
            let class = self.table.classes.counter_index(&record.key(Side::Backend));
            return lacks_slots || self.table.classes.is_half_used(class);
        }
        // Also lower the limit when the pool of half-open sessions is half full. A flood against several listeners
        // could fill that pool before any listener reaches its normal limit. A shortage of ports does not lower it,
        // because the flows of a merely busy listener would then lose their ports to other clients.
        let is_scarce = lacks_slots
            || self.table.counts.half_open.load(Ordering::Relaxed)
                > self.table.half_open().limit() / 2;
        self.exceeds_young_limit(listener_of(record), if is_scarce { SCARCITY_DIVISOR } else { 1 })
    }

    /// Whether a listener has so many young, forgeable sessions that its new sessions are tentative.
    pub fn has_flood_of_flows(self, listener: ListenerId) -> bool {
        self.exceeds_young_limit(listener, 1)
    }

    /// Whether a listener is the target of a flood, including a flood that is spread over several listeners.
    pub(crate) fn contributes_to_flood(self, listener: ListenerId) -> bool {
        self.exceeds_young_limit(
            listener,
            if self.table.half_open().is_crowded() { SCARCITY_DIVISOR } else { 1 },
        )
    }

    /// Records that a packet of this flow is dropped because of overload. Returns false if the flow has recently lost a
    /// packet in this way, in which case this packet should pass.
    pub(crate) fn shed_once(self, key: &FlowKey) -> bool {
        let is_first = !self.table.forgeable.shed.contains(key);
        self.table.forgeable.shed.insert(key);
        is_first
    }

    /// Whether a flush promotes a tentative session with this state to an ordinary session. Tentative
    /// sessions may be real, because a burst of real flows looks like a flood. A flush therefore promotes them, unless
    /// adding every director's tentative sessions would fill more than half of the table.
    pub(in crate::session) fn flush_confirms(self, state: State) -> bool {
        let flags = state.flags();
        if !state.is_tentative()
            || state.is_withheld()
            || state.is_expiring()
            || !flags.established()
            || flags.closing()
        {
            return false;
        }
        let others = self.table.forgeable.directors.load(Ordering::Relaxed).saturating_sub(1);
        let local = u64::from(self.table.counts.half_open.load(Ordering::Relaxed))
            + self.table.flush().unreplicated();
        u64::from(self.table.room().live_sessions()) + local * u64::from(others)
            <= u64::from(self.table.slab.capacity() / 2)
    }

    fn young_limit(self) -> u32 {
        let directors = self.table.forgeable.directors.load(Ordering::Relaxed).max(2);
        (self.table.slab.capacity() / 4 / directors).min(MAX_YOUNG)
    }

    fn exceeds_young_limit(self, listener: ListenerId, divisor: u32) -> bool {
        let limit =
            self.young_limit() / divisor.max(self.table.forgeable.busy.load(Ordering::Relaxed));
        self.table.forgeable.of(listener).load(Ordering::Relaxed) > limit.cast_signed()
    }
}

impl Session<'_> {
    /// Whether the session was opened during a flood, and its client has sent nothing since.
    #[inline]
    pub fn is_tentative(&self) -> bool {
        self.record.state().is_tentative()
    }

    /// Marks a half-open `dnat` session as tentative if the table is under pressure. No director recorded the SYN-ACK,
    /// so the client's ACK cannot be verified and may be forged.
    pub(crate) fn note_unverified(&self) {
        let state = self.record.state();
        if state.is_in_pool() && self.table.tentative().is_under_pressure(self.record, state) {
            self.table.apply_transition(self.record, Transition::Tentative);
        }
    }

    /// Makes a tentative session an ordinary one.
    pub(crate) fn confirm(&self) {
        self.table.apply_transition(self.record, Transition::Confirmed);
        self.table.mark_due(self.record);
    }
}

impl Step<'_> {
    /// Promotes tentative (possibly forged) sessions to ordinary sessions at a low rate, because a silent client may be
    /// real. During a flood, promotion stops once established sessions fill a quarter of the table. Returns the
    /// session's next due time.
    pub(super) fn review_tentative(&mut self, slot: Slot, record: Record<'_>) -> u64 {
        if self.policy.expects_move() && self.table.tentative().flush_confirms(record.state())
            || self.now >= record.get(word::CREATED) + CONFIRM_AFTER_MS
                && record.flags().established()
                && (self.has_room_for_unconfirmed() || !self.flooded)
                && self.may_confirm()
        {
            self.table.session(slot).confirm();
            return 0;
        }
        self.now + REPEAT_MS
    }

    /// Whether established sessions fill less than a quarter of the table.
    pub(super) fn has_room_for_unconfirmed(&self) -> bool {
        let half_open = self.table.counts.half_open.load(Ordering::Relaxed);
        self.table.room().live_sessions().saturating_sub(half_open) < self.table.slab.capacity() / 4
    }

    fn may_confirm(&mut self) -> bool {
        let rate = Rate::new(CONFIRMED_PER_SECOND, CONFIRMED_PER_SECOND);
        self.confirm_budget.take(&rate, self.now * 1_000_000)
    }
}
