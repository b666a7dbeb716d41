//! Adds sessions to the fast lane and removes them.
//!
//! One bit of the state word marks a session as eligible for the fast lane ([`state::QUIET`]). It is computed from the
//! other bits in [`derive`](super::transition) and nowhere else. A worker that forwards a packet of an eligible session
//! enters the session. Any state change that ends the eligibility removes the session in the same call.
//!
//! While a session is in the fast lane, its flow entries hold the time and sequence numbers of its last packets.
//! [`SessionTable::collect`] copies them into the record before the record is used.
#![forbid(unsafe_code)]

use std::sync::Arc;

use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::SessionFlags;

use super::record::{Record, TIME_BASE_MS, half, high, low, pack, side_words, state, word};
use super::sync::{Ordering, fence};
use super::table::SessionTable;
use super::{Lookup, Side, Slot};
use crate::fast_lane::{FastLane, News, Way};
use crate::tables::ForwardingTables;

/// Both directions of a session, the client's first.
const SIDES: [Side; 2] = [Side::Client, Side::Backend];

impl SessionTable {
    /// Attaches the fast lane to the table. Call it only once.
    pub fn set_lane(&self, lane: Arc<FastLane>) {
        self.accounts.add(lane.traffic().clone());
        let _ = self.lane.set(lane);
    }

    /// The fast lane, if there is one.
    #[inline]
    pub fn lane(&self) -> Option<&FastLane> {
        self.lane.get().map(Arc::as_ref)
    }

    /// Whether a flow's session is in the fast lane.
    pub fn is_in_lane(&self, key: &FlowKey) -> bool {
        matches!(self.lookup(key), Lookup::Found(slot, _) if self.lane_standing(slot).1)
    }

    /// Returns whether a session is eligible but not yet in the fast lane, and whether it is in the fast lane.
    #[inline]
    pub(crate) fn lane_standing(&self, slot: Slot) -> (bool, bool) {
        let bits = self.record(slot).get(word::STATE);
        let lane = bits & (state::QUIET | state::IN_LANE);
        (lane == state::QUIET, lane & state::IN_LANE != 0)
    }

    /// Whether to enter an eligible session after a worker has forwarded one of its packets. A UDP flow is entered only
    /// on the second such packet, because many flows end with their first reply.
    #[inline]
    pub(crate) fn is_worth_a_lane(&self, slot: Slot, protocol: Protocol) -> bool {
        protocol == Protocol::Tcp || self.record(slot).carried()
    }

    /// Enters a session into the fast lane. `hops` has the next hop for each side, and `silent` is a side that cannot
    /// have sent anything yet. Only workers may call this, because they keep the slot from being reused meanwhile.
    #[cold]
    pub(crate) fn enter_lane(&self, slot: Slot, hops: [(u16, u32); 2], silent: Option<Side>) {
        let (record, Some(lane)) = (self.record(slot), self.lane()) else { return };
        if !record.enter_lane() {
            return;
        }
        let keys = SIDES.map(|side| record.key(side).unpack());
        let prefaced = self.session(slot).flags().has(SessionFlags::PREFACED);
        let enter = |at: usize| {
            let first = side_words(SIDES[at]);
            // Use the local time only: packets that other directors reported must not count as seen here.
            let (here, (_, numbers)) = (record.get(first + half::LOCAL), record.merged(first));
            let news = News {
                seen_ms: here.saturating_sub(TIME_BASE_MS),
                numbers: (high(numbers), low(numbers)),
            };
            let way = Way {
                key: keys[at],
                other: keys[1 - at],
                from_backend: at == 1,
                prefaced,
                hop: hops[at],
                account: record.account(),
                news,
                clear: silent == Some(SIDES[at]),
            };
            lane.enter(&way).map_or(0, |line| line + 1)
        };
        // A direction that gets no flow entry is still forwarded by the worker.
        let before = record.0[word::LANE].swap(pack(enter(0), enter(1)), Ordering::AcqRel);
        self.take_out(record, before);
        // Pairs with the fence in `leave_lane`: either it sees the flow entries, or its state change is seen here.
        fence(Ordering::SeqCst);
        if record.get(word::STATE) & state::IN_LANE == 0 {
            self.leave_lane(record);
        }
    }

    /// Removes a session's flow entries. The caller has already cleared `IN_LANE` in the state word.
    pub(super) fn leave_lane(&self, record: Record<'_>) {
        #[cfg(feature = "simulation")]
        if self.without_leaving.load(std::sync::atomic::Ordering::Relaxed) {
            return;
        }
        fence(Ordering::SeqCst);
        self.take_out(record, record.0[word::LANE].swap(0, Ordering::AcqRel));
    }

    /// Keeps sessions in the fast lane even when they are no longer eligible.
    #[cfg(feature = "simulation")]
    pub fn set_without_leaving(&self) {
        self.without_leaving.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Temporarily removes a session from the fast lane, so that a worker sees its packets or updates its next hops.
    #[cold]
    pub(crate) fn pause_lane(&self, slot: Slot) {
        let record = self.record(slot);
        record.pause_lane();
        self.leave_lane(record);
    }

    /// Removes a session with a dead backend from the fast lane if a worker can help its client. Workers move UDP
    /// flows to another backend, and reset connections that their listener has given up.
    #[cold]
    pub(super) fn leave_the_dead(&self, tables: &ForwardingTables, slot: Slot, now_ms: u64) {
        let session = self.session(slot);
        let backend = session.backend();
        let leaves = match session.key().protocol {
            Protocol::Udp => tables.is_dead(backend),
            Protocol::Tcp => tables.gives_up(session.listener(), backend, now_ms),
        };
        if leaves {
            self.pause_lane(slot);
        }
    }

    fn take_out(&self, record: Record<'_>, lines: u64) {
        let Some(lane) = self.lane().filter(|_| lines != 0) else { return };
        for (side, line) in SIDES.into_iter().zip([high(lines), low(lines)]) {
            if let Some(line) = line.checked_sub(1) {
                note(record, side, lane.leave(line));
            }
        }
    }

    /// Copies the times and sequence numbers from a session's flow entries into its record.
    #[inline]
    pub(super) fn collect(&self, record: Record<'_>) {
        if record.get(word::STATE) & state::IN_LANE != 0 {
            self.collect_from_lane(record);
        }
    }

    #[cold]
    fn collect_from_lane(&self, record: Record<'_>) {
        let Some(lane) = self.lane() else { return };
        let lines = record.0[word::LANE].load(Ordering::Acquire);
        let news = [high(lines), low(lines)].map(|line| line.checked_sub(1).map(|l| lane.news(l)));
        // If the session left meanwhile, the entries may be another session's. Leaving has then updated the record.
        fence(Ordering::Acquire);
        if record.get(word::LANE) == lines {
            for (side, news) in SIDES.into_iter().zip(news) {
                note(record, side, news.unwrap_or_default());
            }
        }
    }

    /// Like `collect`, by slot. For a worker that is processing a packet of the session.
    #[cold]
    pub(crate) fn collect_slot(&self, slot: Slot) {
        self.collect(self.record(slot));
    }

    /// Copies what a worker has recorded of a direction into its flow entry. Returns false if the session should be
    /// entered again, usually because its next hops are not of this generation.
    #[cold]
    pub(crate) fn note_in_lane(&self, slot: Slot, side: Side, generation: u32) -> bool {
        let (record, Some(lane)) = (self.record(slot), self.lane()) else { return true };
        let lines = record.0[word::LANE].load(Ordering::Acquire);
        let line = if side == Side::Client { high(lines) } else { low(lines) };
        let first = side_words(side);
        let Some(line) = line.checked_sub(1) else {
            // This direction got no flow entry. One may be free by now, so retry on one packet in a few hundred.
            return record.get(first + half::LOCAL) & 0xff != u64::from(slot.0) & 0xff;
        };
        let numbers = record.get(first + half::LOCAL_NUMBERS);
        let seen_ms = record.get(first + half::LOCAL).saturating_sub(TIME_BASE_MS);
        lane.note(line, &News { seen_ms, numbers: (high(numbers), low(numbers)) });
        lane.is_of(line, generation)
    }
}

/// Copies a flow entry's time and sequence numbers into a record, unless the record's are newer.
fn note(record: Record<'_>, side: Side, news: News) {
    let first = side_words(side);
    let then = news.seen_ms + TIME_BASE_MS;
    if news.seen_ms != 0 && then >= record.get(first + half::LOCAL) {
        record.put(first + half::LOCAL_NUMBERS, pack(news.numbers.0, news.numbers.1));
        record.put(first + half::LOCAL, then);
    }
}
