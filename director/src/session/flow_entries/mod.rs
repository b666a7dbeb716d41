//! Adds sessions to the fast lane and removes them.
//!
//! One bit of a session's state word marks the session as eligible for the fast lane . Only `state/transition.rs`
//! computes that bit, from the other state bits. When a worker forwards a packet of an eligible session, the worker
//! adds the session to the fast lane. When a state change makes the session ineligible, the call that changes the state
//! also removes the session from the fast lane.
//!
//! A session that is still opening has flow entries too, which forward only the usual steps of its handshake
//! ([`progress`]).
//!
//! While a session is in the fast lane, each direction has a flow entry in memory that is shared with the XDP program.
//! The entry holds the time and sequence numbers of the last packet. [`FlowEntries::collect_activity`] copies these
//! values into the session's record before the record is used.
//!
//! An established session is eligible while it is not expiring, has no duplicate and has no unacknowledged PROXY
//! header. The fast lane checks neither routes nor access lists, so new tables remove the entries that they forbid or
//! would compile differently (`rewrites.rs`).
//!
//! If a new entry finds no room, the competing session that has been idle longest yields its entries, provided that it
//! has been idle for a second. That session's next packet inserts them again.
#![forbid(unsafe_code)]

mod progress;
mod rewrites;

use std::sync::{Arc, OnceLock};

use crossbeam_utils::CachePadded;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::SessionFlags;
use parking_lot::RwLock;

use crate::counter_slots::Path;
use crate::fast_lane::{FastLane, FlowEntrySpec, LastPacket, Opening, StoredRewrite, event};
use crate::session::lifecycle::tentative::is_udp;
use crate::session::storage::record::{
    Record, TIME_BASE_MS, half, high, low, pack, side_offset, word,
};
use crate::session::storage::sync::{Ordering, fence};
use crate::session::table::SessionTable;
use crate::session::{Lookup, Session, Side, Slot};
use crate::tables::{EntryVersion, ForwardingTables};

/// Both directions of a session, the client's first.
const SIDES: [Side; 2] = [Side::Client, Side::Backend];

/// A session yields its flow entries to another session only after this time without a packet, so that busy sessions do
/// not keep displacing each other.
const YIELD_AFTER_MS: u64 = 1_000;

/// The terms on which a session enters the fast lane.
pub(crate) struct LaneRequest {
    /// The number of the calling worker.
    pub(crate) worker: u16,
    /// The flags on which `opening` is based.
    pub(crate) flags: SessionFlags,
    /// The steps of the session's opening that remain, if any.
    pub(crate) opening: Option<Opening>,
    /// [`FlowEntrySpec::none_in_flight`] for the client and for the backend.
    pub(crate) none_in_flight: [bool; 2],
}

/// A table's link to the fast lane.
#[derive(Default)]
pub(super) struct FlowEntryState {
    fast_lane: OnceLock<Arc<FastLane>>,
    /// The oldest tables from which a worker may still insert flow entries. A worker holds one of the locks while it
    /// inserts. All have the same value, and their number keeps the workers from sharing a cache line.
    versions: [CachePadded<RwLock<EntryVersion>>; 16],
    #[cfg(feature = "simulation")]
    is_removal_disabled: std::sync::atomic::AtomicBool,
}

impl FlowEntryState {
    #[inline]
    pub(super) fn fast_lane(&self) -> Option<&Arc<FastLane>> {
        self.fast_lane.get()
    }
}

/// The sessions' entries in the fast lane.
#[derive(Clone, Copy)]
pub struct FlowEntries<'t> {
    pub(super) table: &'t SessionTable,
}

impl FlowEntries<'_> {
    /// Attaches the fast lane to the session table. Call this method only once.
    pub fn set_fast_lane(self, fast_lane: Arc<FastLane>) {
        self.table.counter_slots.add(Some(Path::FastLane), fast_lane.traffic().clone());
        self.table.counter_slots.add_requests(fast_lane.request_counts().clone());
        let _ = self.table.flow_entries.fast_lane.set(fast_lane);
    }

    /// Whether a flow's session is in the fast lane.
    pub fn is_in_fast_lane(self, key: &FlowKey) -> bool {
        matches!(self.table.lookup(key), Lookup::Found(slot, _) if self.status(slot).1)
    }

    /// Returns two flags: whether the session is eligible but not yet in the fast lane, and whether it is already
    /// there.
    #[inline]
    pub(crate) fn status(self, slot: Slot) -> (bool, bool) {
        let state = self.table.record(slot).state();
        (state.is_fast_lane_eligible() && !state.is_in_fast_lane(), state.is_in_fast_lane())
    }

    /// Prefetches the places in which [`FlowEntries::enter`] will look for room.
    pub(crate) fn prefetch_room(self, slot: Slot) {
        let Some(fast_lane) = self.table.fast_lane() else { return };
        let record = self.table.record(slot);
        fast_lane.prefetch_key(&record.key(Side::Client).unpack());
        if !record.mode().is_direct() {
            fast_lane.prefetch_key(&record.key(Side::Backend).unpack());
        }
    }

    /// Prefetches a session's record and flow entries.
    pub(crate) fn prefetch(self, slot: Slot) {
        self.table.slab.prefetch(slot.0);
        self.for_each_entry(slot, FastLane::prefetch_entry);
    }

    /// Adds a session to the fast lane, if the tables permit that. Only workers may call this method, because a slot is
    /// not reused while a worker is using it.
    #[inline(never)]
    pub(crate) fn enter(
        self,
        slot: Slot,
        tables: &ForwardingTables,
        now_ms: u64,
        LaneRequest { worker, flags, opening, none_in_flight }: &LaneRequest,
    ) {
        let record = self.table.record(slot);
        let Some(fast_lane) = self.table.fast_lane() else {
            return;
        };
        let session = self.table.session(slot);
        if !session.may_use_fast_lane(tables, now_ms) {
            return;
        }
        let Some(mut rewrites) = session.stored_rewrites(tables) else { return };
        if let Some(opening) = opening {
            let Some(progress) = self.progress(slot) else { return };
            progress.permit(opening);
            // The client's entry would forward nothing.
            if !flags.established() && opening.permitted == event::ANSWERED {
                rewrites[0] = None;
            }
        }
        // A worker has to count a flow's first reply.
        if opening.is_none() && is_udp(record) && !flags.has(SessionFlags::BACKEND_ANSWERED) {
            rewrites[1] = None;
        }
        let lock = self
            .table
            .flow_entries
            .versions
            .get(usize::from(*worker) % self.table.flow_entries.versions.len());
        let Some(oldest) = lock.and_then(|lock| lock.try_read()) else { return };
        if tables.entry_version < *oldest || !record.mark_in_fast_lane(opening.map(|_| *flags)) {
            return;
        }
        let enter = |at: usize| {
            let Some(stored) = rewrites[at] else { return 0 };
            let first = side_offset(SIDES[at]);
            // Use the time of the last packet that this director saw. Packets that other directors reported must not
            // count as local traffic.
            let seen_locally = record.get(first + half::LOCAL);
            let (_, numbers) = record.latest_observation(first);
            let activity = LastPacket {
                seen_ms: seen_locally.saturating_sub(TIME_BASE_MS),
                seq_ack: (high(numbers), low(numbers)),
            };
            let direction = FlowEntrySpec {
                key: record.key(SIDES[at]).unpack(),
                stored,
                counter_slot: record.counter_slot(),
                last_packet: activity,
                none_in_flight: none_in_flight[at],
                slot: slot.0,
                is_opening: opening.is_some(),
                counts_bytes: self.table.access_log().tally(slot).is_some(),
            };
            let displace = |_| {
                self.pause(self.longest_idle(&direction.key, now_ms)?);
                fast_lane.insert(&direction)
            };
            // An entry with an extension may need the room of two others.
            // A half-open session may be forged, so it displaces no other session.
            let displaced = if flags.established() { 2 } else { 0 };
            let entry = fast_lane.insert(&direction).or_else(|| (0..displaced).find_map(displace));
            entry.map_or(0, |entry| entry + 1)
        };
        // A direction that gets no flow entry is still forwarded by the worker.
        let before = record.0[word::FLOW_ENTRIES].swap(pack(enter(0), enter(1)), Ordering::AcqRel);
        self.remove(record, before);
        // Pairs with the fence in `leave`. Either that function sees the new flow entries, or the check below
        // sees that `IN_FAST_LANE` was cleared.
        fence(Ordering::SeqCst);
        if !record.state().is_in_fast_lane() {
            self.leave(record);
        }
    }

    /// Selects the session that yields its flow entry to `key`. Idle time decides, because nothing marks the end of a
    /// UDP flow or of an abandoned connection.
    fn longest_idle(self, key: &FlowKey, now_ms: u64) -> Option<Slot> {
        let keys = self.table.fast_lane()?.idle_keys(key, now_ms.checked_sub(YIELD_AFTER_MS)?);
        let candidates = keys.filter_map(|key| {
            let Lookup::Found(slot, _) = self.table.lookup(&key) else { return None };
            self.collect_activity(self.table.record(slot));
            let [client, backend] =
                SIDES.map(|side| self.table.session(slot).local_idle_ms(side, now_ms));
            Some((client.min(backend), slot))
        });
        let (idle_ms, slot) = candidates.max_by_key(|(idle_ms, _)| *idle_ms)?;
        (idle_ms >= YIELD_AFTER_MS).then_some(slot)
    }

    /// Whether a session's flow entries have the same effect as `rewrites`.
    pub(in crate::session) fn has_rewrites(
        self,
        slot: Slot,
        rewrites: &[Option<StoredRewrite>; 2],
    ) -> bool {
        let record = self.table.record(slot);
        let Some(fast_lane) = self.table.fast_lane() else {
            return true;
        };
        let entries = record.0[word::FLOW_ENTRIES].load(Ordering::Acquire);
        [high(entries), low(entries)].into_iter().zip(SIDES).zip(rewrites).all(
            |((entry, side), new)| {
                entry.checked_sub(1).zip(new.as_ref()).is_none_or(|(entry, new)| {
                    fast_lane.has_rewrite(entry, &record.key(side).unpack(), &new.rewrite)
                })
            },
        )
    }

    fn for_each_entry(self, slot: Slot, visit: impl Fn(&FastLane, u32)) {
        let Some(fast_lane) = self.table.fast_lane() else { return };
        let entries = self.table.record(slot).0[word::FLOW_ENTRIES].load(Ordering::Acquire);
        for entry in [high(entries), low(entries)].iter().filter_map(|entry| entry.checked_sub(1)) {
            visit(fast_lane, entry);
        }
    }

    /// Allows a session's next packets in the fast lane to overtake earlier packets that still wait for a worker.
    pub(crate) fn permit_overtaking(self, slot: Slot) {
        self.for_each_entry(slot, FastLane::clear_order);
    }

    /// Turns the flow entries of a session whose opening the fast lane has completed into ordinary ones.
    pub(in crate::session) fn end_opening(self, slot: Slot) {
        self.for_each_entry(slot, |fast_lane, entry| fast_lane.end_opening(entry, slot.0));
    }

    /// Prepares a session for a packet that a worker handles. If the packet interrupts a handshake that the fast lane
    /// follows, the worker takes over that handshake. Returns whether the session has any events.
    #[inline]
    pub(crate) fn take_from_fast_lane(self, slot: Slot) -> bool {
        let mut events = self.catch_up(slot);
        let state = self.table.record(slot).state();
        let flags = state.flags();
        if state.is_in_fast_lane()
            && !state.is_fast_lane_eligible()
            && (!flags.established() || flags.ending())
        {
            self.pause(slot);
            events = self.catch_up(slot);
        }
        events != 0
    }

    /// Removes a session's flow entries. The caller has already cleared `IN_FAST_LANE` in the state word.
    pub(in crate::session) fn leave(self, record: Record<'_>) {
        #[cfg(feature = "simulation")]
        if self.table.flow_entries.is_removal_disabled.load(std::sync::atomic::Ordering::Relaxed) {
            return;
        }
        fence(Ordering::SeqCst);
        self.remove(record, record.0[word::FLOW_ENTRIES].swap(0, Ordering::AcqRel));
    }

    /// Keeps sessions in the fast lane even when they are no longer eligible.
    #[cfg(feature = "simulation")]
    pub fn disable_removal(self) {
        self.table
            .flow_entries
            .is_removal_disabled
            .store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Temporarily removes a session from the fast lane, so that a worker sees the session's packets or updates its
    /// next hops.
    #[cold]
    pub(crate) fn pause(self, slot: Slot) {
        let record = self.table.record(slot);
        record.clear_in_fast_lane();
        self.leave(record);
    }

    fn remove(self, record: Record<'_>, entries: u64) {
        let Some(fast_lane) = self.table.fast_lane().filter(|_| entries != 0) else { return };
        for (side, entry) in SIDES.into_iter().zip([high(entries), low(entries)]) {
            if let Some(entry) = entry.checked_sub(1) {
                let (last_packet, bytes) = fast_lane.remove(entry, self.table.now() - TIME_BASE_MS);
                merge_activity(record, side, last_packet);
                if bytes != 0
                    && let Some(tally) =
                        self.table.access_log().tally(self.table.slab.slot_of(record))
                {
                    tally.add(side, bytes);
                }
            }
        }
    }

    /// Copies the times and sequence numbers from a session's flow entries into its record.
    #[inline]
    pub(in crate::session) fn collect_activity(self, record: Record<'_>) {
        if record.state().is_in_fast_lane() {
            self.collect_from_fast_lane(record);
        }
    }

    #[inline(never)]
    fn collect_from_fast_lane(self, record: Record<'_>) {
        let Some(fast_lane) = self.table.fast_lane() else { return };
        let entries = record.0[word::FLOW_ENTRIES].load(Ordering::Acquire);
        let activity = [high(entries), low(entries)].map(|entry| {
            entry.checked_sub(1).map(|l| fast_lane.last_packet(l, self.table.now() - TIME_BASE_MS))
        });
        // If the session left the fast lane meanwhile, the entries may belong to another session. In that case the
        // removal has already updated the record.
        fence(Ordering::Acquire);
        if record.get(word::FLOW_ENTRIES) == entries {
            for (side, activity) in SIDES.into_iter().zip(activity) {
                merge_activity(record, side, activity.unwrap_or_default());
            }
        }
    }

    /// Copies the time and sequence numbers that a worker has recorded for one direction into that direction's flow
    /// entry. Returns false if the session should be added to the fast lane again. The usual reason is that the entry's
    /// next hops are older than `generation`, the current version of the next hops. `is_opening` returns whether the
    /// session's opening is still incomplete.
    #[cold]
    pub(crate) fn update(
        self,
        slot: Slot,
        side: Side,
        generation: u32,
        is_opening: impl FnOnce() -> bool,
    ) -> bool {
        let record = self.table.record(slot);
        let Some(fast_lane) = self.table.fast_lane() else {
            return true;
        };
        let entries = record.0[word::FLOW_ENTRIES].load(Ordering::Acquire);
        let entry = if side == Side::Client { high(entries) } else { low(entries) };
        let first = side_offset(side);
        let Some(entry) = entry.checked_sub(1) else {
            // This direction got no flow entry. An entry may be free by now, so request a retry for about one packet in
            // 256.
            return record.get(first + half::LOCAL) & 0xff != u64::from(slot.0) & 0xff;
        };
        let numbers = record.get(first + half::LOCAL_SEQ_ACK);
        let seen_ms = record.get(first + half::LOCAL).saturating_sub(TIME_BASE_MS);
        fast_lane.set_last_packet(
            entry,
            &LastPacket { seen_ms, seq_ack: (high(numbers), low(numbers)) },
        );
        fast_lane.has_generation(entry, generation)
            && (!fast_lane.is_opening(entry) || is_opening())
    }

    /// Takes the selected sessions out of the fast lane, so that workers receive their packets.
    pub(crate) fn pause_where(self, selected: impl Fn(Slot, &Session<'_>) -> bool) {
        for slot in (0..self.table.slab.high_water()).map(Slot) {
            if self.status(slot).1 {
                let _guest = self.table.slab.epochs.guest();
                if self.table.record(slot).live_version().is_some()
                    && selected(slot, &self.table.session(slot))
                {
                    self.pause(slot);
                }
            }
        }
    }

    /// Like [`FlowEntries::is_in_fast_lane`], for a thread that is not a worker.
    pub fn exist_for(self, key: &FlowKey) -> bool {
        let _guest = self.table.slab.epochs.guest();
        self.is_in_fast_lane(key)
    }
}

/// Copies a flow entry's time and sequence numbers into a record, unless the record already has newer values.
fn merge_activity(record: Record<'_>, side: Side, activity: LastPacket) {
    let first = side_offset(side);
    let seen_at = activity.seen_ms + TIME_BASE_MS;
    if activity.seen_ms != 0 && seen_at >= record.get(first + half::LOCAL) {
        record.put(first + half::LOCAL_SEQ_ACK, pack(activity.seq_ack.0, activity.seq_ack.1));
        record.put(first + half::LOCAL, seen_at);
    }
}
