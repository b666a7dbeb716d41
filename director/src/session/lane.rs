//! Which sessions the XDP program forwards by itself.
//!
//! One bit of the state word says that a session's packets need no thought ([`state::QUIET`]); it follows from the
//! others in [`derive`](super::transition) and nowhere else. A worker that forwards a packet of such a session
//! enters it. Whoever makes a change that ends the quiet takes it out, in the same call.
//!
//! What was last seen of a session in the lane stands there. It is brought into the record before somebody goes by
//! the record: [`SessionTable::collect`].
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
    /// Opens the fast lane to its sessions. Once.
    pub fn set_lane(&self, lane: Arc<FastLane>) {
        self.accounts.add(lane.traffic().clone());
        let _ = self.lane.set(lane);
    }

    /// The fast lane, if there is one.
    #[inline]
    pub fn lane(&self) -> Option<&FastLane> {
        self.lane.get().map(Arc::as_ref)
    }

    /// Whether the packets of a flow are forwarded without thought, as far as they need none.
    pub fn is_in_lane(&self, key: &FlowKey) -> bool {
        matches!(self.lookup(key), Lookup::Found(slot, _) if self.lane_standing(slot).1)
    }

    /// Whether a session could be in the lane and is not, and whether it is.
    #[inline]
    pub(crate) fn lane_standing(&self, slot: Slot) -> (bool, bool) {
        let bits = self.record(slot).get(word::STATE);
        let lane = bits & (state::QUIET | state::IN_LANE);
        (lane == state::QUIET, lane & state::IN_LANE != 0)
    }

    /// Whether a session that could be in the lane is worth entering, now that a worker has carried a packet of it: many
    /// UDP flows end with their first answer.
    #[inline]
    pub(crate) fn is_worth_a_lane(&self, slot: Slot, protocol: Protocol) -> bool {
        protocol == Protocol::Tcp || self.record(slot).carried()
    }

    /// Enters a session, whose next hops are these by side. For workers only: they keep the slot from being used again
    /// meanwhile. `silent` is a side that cannot have sent anything yet.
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
            // What others report is no news of this director's.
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
        // One that found no place stays as it is: the worker carries it.
        let before = record.0[word::LANE].swap(pack(enter(0), enter(1)), Ordering::AcqRel);
        self.take_out(record, before);
        // With the fence in `leave_lane`: either it sees the lines, or the change before it is seen here.
        fence(Ordering::SeqCst);
        if record.get(word::STATE) & state::IN_LANE == 0 {
            self.leave_lane(record);
        }
    }

    /// Takes a session out that needs thought from now on. (Its state says so already.)
    pub(super) fn leave_lane(&self, record: Record<'_>) {
        #[cfg(feature = "simulation")]
        if self.without_leaving.load(std::sync::atomic::Ordering::Relaxed) {
            return;
        }
        fence(Ordering::SeqCst);
        self.take_out(record, record.0[word::LANE].swap(0, Ordering::AcqRel));
    }

    /// Leaves sessions in the lane whose packets need thought.
    #[cfg(feature = "simulation")]
    pub fn set_without_leaving(&self) {
        self.without_leaving.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Takes a session out whose packets are to go by a worker for a while, or with other next hops.
    #[cold]
    pub(crate) fn pause_lane(&self, slot: Slot) {
        let record = self.record(slot);
        record.pause_lane();
        self.leave_lane(record);
    }

    /// Takes sessions with a dead backend out of the lane for whose clients a worker can do something: it finds datagrams
    /// another one, and resets connections that their listener has given up.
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

    /// Brings into a record what the lane has seen of its session.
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
        // Another session's, if this one has left meanwhile (and then it has brought the news itself).
        fence(Ordering::Acquire);
        if record.get(word::LANE) == lines {
            for (side, news) in SIDES.into_iter().zip(news) {
                note(record, side, news.unwrap_or_default());
            }
        }
    }

    /// The same by slot, for a worker that has a packet of the session.
    #[cold]
    pub(crate) fn collect_slot(&self, slot: Slot) {
        self.collect(self.record(slot));
    }

    /// Tells the lane what a worker has seen of a session that is in it. False: its next hops are not those of this
    /// generation.
    #[cold]
    pub(crate) fn note_in_lane(&self, slot: Slot, side: Side, generation: u32) -> bool {
        let (record, Some(lane)) = (self.record(slot), self.lane()) else { return true };
        let lines = record.0[word::LANE].load(Ordering::Acquire);
        let line = if side == Side::Client { high(lines) } else { low(lines) };
        let first = side_words(side);
        let Some(line) = line.checked_sub(1) else {
            // It found no place. There may be one by now: one of some hundred packets tries.
            return record.get(first + half::LOCAL) & 0xff != u64::from(slot.0) & 0xff;
        };
        let numbers = record.get(first + half::LOCAL_NUMBERS);
        let seen_ms = record.get(first + half::LOCAL).saturating_sub(TIME_BASE_MS);
        lane.note(line, &News { seen_ms, numbers: (high(numbers), low(numbers)) });
        lane.is_of(line, generation)
    }
}

/// Notes in a record what is not older than what it has.
fn note(record: Record<'_>, side: Side, news: News) {
    let first = side_words(side);
    let then = news.seen_ms + TIME_BASE_MS;
    if news.seen_ms != 0 && then >= record.get(first + half::LOCAL) {
        record.put(first + half::LOCAL_NUMBERS, pack(news.numbers.0, news.numbers.1));
        record.put(first + half::LOCAL, then);
    }
}
