//! Makes finished sessions yield their slots and local ports, oldest first.
//!
//! A session is *finished* once it has been quiet for [`QUIET_MS`] after its close. A UDP flow closes only by
//! `udp-replies`. All other sessions are *live*, and only they count towards a shortage.
//!
//! A finished session yields in two steps. Shortly before its slot or port is needed, the LIP's director *ends* it by
//! setting `RESET`, so that the store and the witnesses drop their copies. The session is freed when the need arises,
//! whether or not they have done so.
//!
//! The rule needs no quorum, and covers replicated sessions and copies too.
#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::sync::atomic::{AtomicI32, Ordering};

use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionFlags, SessionRecord};
use parking_lot::Mutex;

use super::sweep::Step;
use crate::session::EndReason;
use crate::session::Room;
use crate::session::state::{State, Transition};
use crate::session::storage::index::Wait;
use crate::session::storage::key::PackedKey;
use crate::session::storage::record::{Record, word};
use crate::session::{Side, Slot};

/// The time in which a session's last packets, and the network's duplicates of them, are assumed to arrive.
pub(crate) const QUIET_MS: u64 = 1_000;

/// The maximum number of finished sessions that an insertion examines.
const VISITS_PER_INSERTION: usize = 8;

/// The maximum number of finished sessions that a step of the sweep ends or frees.
const VISITS_PER_STEP: usize = 512;

/// The maximum number of freed slots that an insertion reclaims when the free list is empty.
const RECLAIM_BUDGET: usize = 64;

#[derive(Clone, Copy)]
struct Entry {
    slot: Slot,
    version: u64,
    queued_at: u64,
}

/// The finished sessions, oldest first. Entries outlive their sessions, and only the sweep makes the queue grow.
#[derive(Default)]
struct Queue {
    entries: VecDeque<Entry>,
    /// The number of leading entries that have passed the first step of yielding.
    ended: usize,
}

impl Queue {
    fn pop(&mut self) -> Option<Entry> {
        self.ended = self.ended.saturating_sub(1);
        self.entries.pop_front()
    }
}

/// A table's finished sessions.
#[derive(Default)]
pub(in crate::session) struct FinishedSessions {
    count: AtomicI32,
    queue: Mutex<Queue>,
}

impl Record<'_> {
    /// The time at which a live session with this state finishes, unless a packet arrives.
    pub(super) fn finishes_at(&self, state: State) -> Option<u64> {
        (!state.is_finished() && state.may_finish()).then(|| self.last_packet() + QUIET_MS)
    }

    /// Whether the store still takes this closed session for an open one.
    fn close_unstored(&self) -> bool {
        let state = self.state();
        state.is_stored()
            && !state.is_detached()
            && self.flags().closing()
            && !SessionFlags(self.get(word::REPORTED) as u16).closing()
    }
}

impl Room<'_> {
    /// The number of sessions that do not yield their slots.
    #[inline]
    pub fn live_sessions(self) -> u32 {
        self.table.sessions().saturating_sub(self.finished_sessions())
    }

    #[inline]
    fn finished_sessions(self) -> u32 {
        self.table.finished.count.load(Ordering::Relaxed).max(0).cast_unsigned()
    }

    /// Updates the counts of finished sessions after a state word has changed from `old` to `new`.
    #[inline]
    pub(in crate::session) fn count_finished(self, record: Record<'_>, old: State, new: State) {
        if old.is_finished() != new.is_finished() {
            let change = if new.is_finished() { 1 } else { -1 };
            self.table.finished.count.fetch_add(change, Ordering::Relaxed);
            if !new.is_copy() {
                let class = self.table.classes.counter_index(&record.key(Side::Backend));
                self.table.classes.add_finished(class, change);
            }
        }
    }

    /// The number of sessions that must go for `1 / divisor` of the slots to be unused.
    #[inline]
    pub(super) fn excess(self, divisor: u32) -> usize {
        let capacity = self.table.slab.capacity();
        self.table.sessions().saturating_sub(capacity - capacity.div_ceil(divisor)) as usize
    }

    /// Takes an unused slot for a local or remote session. Never waits.
    #[inline]
    pub(in crate::session) fn take_slot(self) -> Option<Slot> {
        self.yield_slots(VISITS_PER_INSERTION, Wait::No);
        self.table.slab.take().or_else(|| {
            self.table.slab.reclaim(RECLAIM_BUDGET);
            self.table.slab.take()
        })
    }

    /// Frees the oldest finished sessions until a sixteenth of the slots are unused, and returns their number. The
    /// margin is needed because a freed slot cannot be reused at once.
    fn yield_slots(self, visits: usize, wait: Wait) -> usize {
        let is_needed = || self.excess(16) > 0;
        let Some(mut queue) = is_needed().then(|| self.table.finished.queue.try_lock()).flatten()
        else {
            return 0;
        };
        let mut freed = 0;
        for _ in (0..visits.min(queue.entries.len())).take_while(|_| is_needed()) {
            let Some(entry) = queue.pop().filter(|entry| self.is_current(entry)) else { continue };
            let record = self.table.record(entry.slot);
            // A close that awaits the quorum yields last. Its record survives a restart, unlike a saved close.
            if record.last_packet() >= entry.queued_at
                || record.close_unstored() && self.excess(32) == 0
            {
                queue.entries.push_back(Entry { queued_at: self.table.now(), ..entry });
            } else {
                freed += usize::from(self.table.end(
                    entry.slot,
                    entry.version,
                    wait,
                    EndReason::Evicted,
                ));
            }
        }
        freed
    }

    fn is_current(self, entry: &Entry) -> bool {
        let record = self.table.record(entry.slot);
        record.live_version() == Some(entry.version) && record.state().is_finished()
    }

    /// The slot and version of the session with this reply key, if that session is finished and still quiet.
    fn finished_on(self, reply: &FlowKey) -> Option<(Slot, u64)> {
        let slot =
            self.table.l2.get(&self.table.slab, &PackedKey::new(reply), Wait::No).ok()??.slot();
        let record = self.table.record(slot);
        let version = record.live_version()?;
        (record.state().is_finished() && self.table.now() >= record.last_packet() + QUIET_MS)
            .then_some((slot, version))
    }

    /// Frees a finished flow whose local port another director has given to `next`. This director may have missed the
    /// flow's end, and no sequence number would reveal that.
    pub(in crate::session) fn displace_finished_flow(self, next: &SessionRecord) {
        if next.key.protocol != Protocol::Udp || next.mode != ForwardingMode::FullNat {
            return;
        }
        let _guest = self.table.slab.epochs.guest();
        let _ = self.table.remote().with_record(
            &PackedKey::new(&next.reply),
            Wait::Yes,
            |record, target| {
                if let Some(version) = record.live_version()
                    && record.state().may_finish()
                    && record.incarnation() < next.incarnation
                {
                    self.table.free(target.slot(), version, Wait::Yes);
                }
            },
        );
    }

    fn end_finished(self, record: Record<'_>) {
        if !record.flags().has(SessionFlags::RESET) {
            record.put(word::REFRESHED, self.table.now());
            self.table.apply_transition(record, Transition::Ended);
            self.table.mark_due(record);
        }
    }

    /// Ends the finished session, if any, whose local port will soon be needed.
    pub(crate) fn prepare_port(self, reply: &FlowKey) {
        if let Some((slot, _)) = self.finished_on(reply) {
            self.end_finished(self.table.record(slot));
        }
    }

    /// Frees the finished session, if any, that has this reply key. Unless `is_urgent` is set, the session must have
    /// been ended. Returns its stamp, which the port's next session must exceed to displace any remaining copy.
    pub(crate) fn yield_port(self, reply: &FlowKey, is_urgent: bool) -> Option<u64> {
        let (slot, version) = self.finished_on(reply)?;
        let record = self.table.record(slot);
        let may_yield = is_urgent || record.flags().has(SessionFlags::RESET);
        (may_yield && self.table.end(slot, version, Wait::No, EndReason::Evicted))
            .then(|| record.get(word::STAMP))
    }
}

impl Step<'_> {
    /// Marks a session as finished if its time has come. Returns its state word.
    pub(super) fn finish_if_quiet(&mut self, slot: Slot, version: u64) -> State {
        let table = self.table;
        let record = self.table.record(slot);
        let state = record.state();
        if record.finishes_at(state).is_none_or(|at| self.now < at) {
            return state;
        }
        let new = table.apply_transition(record, Transition::Finished);
        if state.is_tentative() {
            table.mark_due(record);
        }
        table.finished.queue.lock().entries.push_back(Entry { slot, version, queued_at: self.now });
        new
    }

    fn owns_port(&self, record: Record<'_>) -> bool {
        self.forwarding.own_lips().contains(&record.key(Side::Backend).unpack().dst)
    }

    /// Ends the oldest finished sessions once seven eighths of the slots are in use, and frees those that must yield.
    pub(super) fn make_room(&mut self) {
        let table = self.table;
        let mut queue = table.finished.queue.lock();
        while queue.entries.front().is_some_and(|entry| !table.room().is_current(entry)) {
            queue.pop();
        }
        if queue.entries.len() > 2 * table.room().finished_sessions() as usize + VISITS_PER_STEP {
            queue.entries.retain(|entry| table.room().is_current(entry));
            queue.ended = 0;
        }
        let first = queue.ended;
        queue.ended =
            table.room().excess(8).min(queue.entries.len()).clamp(first, first + VISITS_PER_STEP);
        for entry in queue.entries.range(first..queue.ended) {
            let record = table.record(entry.slot);
            if table.room().is_current(entry)
                && record.last_packet() < entry.queued_at
                && self.owns_port(record)
                && !record.is_copy()
            {
                table.room().end_finished(record);
            }
        }
        drop(queue);
        self.progress.freed += table.room().yield_slots(VISITS_PER_STEP, Wait::Yes);
    }
}
