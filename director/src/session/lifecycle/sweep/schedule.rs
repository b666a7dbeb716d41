//! Selects the slots of the session table that each pass of the sweep visits. A slot is skipped only if a visit would
//! have no effect.
#![forbid(unsafe_code)]

use std::collections::BTreeSet;
use std::ops::Range;

use holdfast_schema::cluster::{BackendId, DirectorId};

use super::Step;
use crate::session::Slot;
use crate::session::state::State;
use crate::session::stats::{Categories, PassCounts};
use crate::session::storage::changed_slots::CHUNK_SLOTS;
use crate::session::storage::deadlines::{Deadlines, NextVisit};
use crate::session::storage::record::word;

/// The results of the last visit to each slot.
#[derive(Default)]
pub(super) struct Schedule {
    pub(super) deadlines: Deadlines,
    categories: Vec<Categories>,
    /// The sum of `categories`.
    pub(super) counts: PassCounts,
    /// The lists that [`Step::is_watched`] depends on, as they were in the previous step.
    departed: Vec<DirectorId>,
    ending_backends: Vec<BackendId>,
    leased_backends: Vec<BackendId>,
    flow_settings: u64,
}

impl Schedule {
    /// Visits each slot in `slots` that has changed or is due.
    pub(super) fn visit(&mut self, step: &mut Step<'_>, slots: Range<usize>) {
        let flow_settings = step.forwarding.flow_settings();
        // A new entry in one of these lists can affect any session, so all slots become due.
        if replace(&mut self.departed, step.policy.departed.iter().copied())
            | replace(&mut self.ending_backends, step.forwarding.ending_backends())
            | replace(&mut self.leased_backends, step.forwarding.leased_backends())
            | (std::mem::replace(&mut self.flow_settings, flow_settings) != flow_settings)
            | step.table.copies.take_lost_owner()
        {
            self.deadlines.make_all_due();
        }
        if slots.end > self.categories.len() {
            self.deadlines.grow(slots.end);
            self.categories.resize(slots.end, Categories::default());
        }
        let mut first = slots.start;
        while first < slots.end {
            let chunk = first / CHUNK_SLOTS;
            let position = first % CHUNK_SLOTS;
            let count = (slots.end - first).min(CHUNK_SLOTS - position);
            self.visit_chunk(step, chunk, u64::MAX >> (CHUNK_SLOTS - count) << position);
            first += count;
        }
    }

    fn visit_chunk(&mut self, step: &mut Step<'_>, chunk: usize, slots: u64) {
        let mut selected =
            step.table.slab.changed.take(chunk, slots) | self.deadlines.due(chunk, step.now);
        if step.policy.expects_move() || !step.quorum_everywhere {
            selected |= self.deadlines.unsettled(chunk);
        }
        self.deadlines.reschedule(chunk, selected & slots, |index| {
            let slot = Slot(index as u32);
            let new = step.visit(slot).map(Categories::of).unwrap_or_default();
            self.counts.replace(std::mem::replace(&mut self.categories[index], new), new);
            step.progress.visited += 1;
            step.next_visit(slot)
        });
    }
}

/// Replaces the contents of a list, and returns whether it has gained an entry.
fn replace<T: Copy + Ord>(list: &mut Vec<T>, new: impl Iterator<Item = T> + Clone) -> bool {
    if new.clone().eq(list.iter().copied()) {
        return false;
    }
    let old: BTreeSet<T> = list.drain(..).collect();
    list.extend(new);
    list.iter().any(|entry| !old.contains(entry))
}

impl Step<'_> {
    /// Decides when to visit a slot again. [`Step::visit`] acts on some records before their deadline, and this
    /// function must account for each such case.
    fn next_visit(&self, slot: Slot) -> NextVisit {
        let record = self.table.record(slot);
        if record.live_version().is_none() {
            // Keep a record due while it is still being written. This visit may have cleared the slot's change mark, so
            // the finished record might otherwise not be visited.
            return NextVisit { at: if record.is_free() { u64::MAX } else { 0 }, unsettled: false };
        }
        let state = record.state();
        let flags = state.flags();
        let due = record.get(word::DUE).min(record.finishes_at(state).unwrap_or(u64::MAX));
        if state.is_copy() {
            let may_need_probes =
                self.forwarding.may_end_sessions(self.table.session(slot).backend());
            return NextVisit { at: due, unsettled: may_need_probes };
        }
        NextVisit {
            at: if self.is_watched(slot, state) { 0 } else { due },
            unsettled: !flags.established()
                || flags.closing()
                || state.is_unreplicated()
                || state.is_tentative()
                || record.handshake_unstored(state),
        }
    }

    /// Whether every pass must visit a session. The sweep has to react to the packets of such a session, and packets do
    /// not mark a slot as changed.
    fn is_watched(&self, slot: Slot, state: State) -> bool {
        self.awaits_adoption(self.table.record(slot), state)
            || state.is_unconnected_cookie()
            || state.is_inherited_handshake()
            || !self.flooded && super::split_handshake::is_unconfirmed(&self.table.session(slot))
            || self.forwarding.may_end_sessions(self.table.session(slot).backend())
            || self.has_shortened_timeout(slot, state)
    }
}
