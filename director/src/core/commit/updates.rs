//! Sends the state changes of committed sessions to their witnesses. A worker puts these *updates* in the datagrams of
//! its next commits, or sends them alone.
//!
//! An update only refreshes a copy. If a witness knows another session of the flow, or does not answer, the session is
//! registered instead, which is reliable and resolves duplicates.

use std::collections::VecDeque;

use holdfast_schema::protection::{Commit, Mode};
use holdfast_schema::session::SessionRecord;

use super::send::{MAX_UPDATES, Recipients};
use crate::core::counters::Count;
use crate::core::{BatchContext, Core};
use crate::session::{MAX_ACKNOWLEDGEMENTS, Slot};

/// An update is sent without commits if the worker has sent no datagram for this time.
const INTERVAL_NS: u64 = 2_000_000;

/// The time for which acknowledgements are awaited. It ends before a client's first retransmission.
const TIMEOUT_NS: u64 = 100_000_000;

/// The maximum number of updates that are queued or unacknowledged.
const CAPACITY: usize = MAX_ACKNOWLEDGEMENTS / 2;

#[derive(Clone, Copy)]
struct Sent {
    slot: Slot,
    at_ns: u64,
    /// The number of witnesses that have yet to acknowledge the update.
    awaited: usize,
}

pub(super) struct Updates {
    unsent: VecDeque<Slot>,
    /// The updates from `first_ticket` on.
    sent: VecDeque<Sent>,
    first_ticket: u32,
}

impl Updates {
    pub(super) fn new() -> Updates {
        let (unsent, sent) = (VecDeque::with_capacity(CAPACITY), VecDeque::with_capacity(CAPACITY));
        Updates { unsent, sent, first_ticket: 0 }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.unsent.len() + self.sent.len()
    }

    /// Whether to send updates although no commits are sent. `idle_ns` is the time since the last datagram.
    pub(super) fn are_due(&self, idle_ns: u64) -> bool {
        self.unsent.len() >= MAX_UPDATES || !self.unsent.is_empty() && idle_ns >= INTERVAL_NS
    }
}

impl Core {
    /// Queues a session whose handshake has advanced, or that has closed.
    pub(in crate::core) fn queue_update(&mut self, ctx: &BatchContext<'_>, slot: Slot) {
        let updates = &mut self.commits.updates;
        // After a change of the membership, the previous witnesses need registrations too.
        if self.commits.plan.mode == Mode::Commit
            && ctx.now_ms >= self.witnesses_settled_ms
            && updates.len() < CAPACITY
            && self.table.session(slot).is_committed_here()
        {
            updates.unsent.push_back(slot);
        } else {
            self.queue_registration(slot);
        }
    }

    /// The number of updates that are queued or unacknowledged.
    pub fn updates(&self) -> u32 {
        self.commits.updates.len() as u32
    }

    /// Reads the acknowledgements, and registers the sessions whose updates have failed.
    pub(super) fn review_updates(&mut self, ctx: &BatchContext<'_>) {
        while let Some((ticket, is_stored)) = self.commits.inbox.acknowledgements.pop() {
            let updates = &mut self.commits.updates;
            let sent = updates.sent.get_mut(ticket.wrapping_sub(updates.first_ticket) as usize);
            let Some(sent) = sent.filter(|sent| sent.awaited > 0) else { continue };
            sent.awaited = if is_stored { sent.awaited - 1 } else { 0 };
            if !is_stored {
                let slot = sent.slot;
                self.register_instead(slot);
            }
        }
        while let Some(&sent) = self.commits.updates.sent.front()
            && (sent.awaited == 0 || ctx.now_ns >= sent.at_ns + TIMEOUT_NS)
        {
            self.commits.updates.sent.pop_front();
            self.commits.updates.first_ticket = self.commits.updates.first_ticket.wrapping_add(1);
            if sent.awaited > 0 {
                self.register_instead(sent.slot);
            }
        }
        if self.commits.plan.mode != Mode::Commit || self.commits.is_paused {
            while let Some(slot) = self.commits.updates.unsent.pop_front() {
                self.queue_registration(slot);
            }
        }
    }

    fn register_instead(&mut self, slot: Slot) {
        self.counters.add(Count::UpdatesFailed, 1);
        self.queue_registration(slot);
    }

    /// Adds the queued updates to the batch.
    pub(super) fn add_updates(&mut self, ctx: &BatchContext<'_>) {
        for _ in 0..MAX_UPDATES {
            let Some(slot) = self.commits.updates.unsent.pop_front() else { break };
            self.table.catch_up(slot);
            let Some(record) = self.table.young_record(slot, ctx.now_ms) else { continue };
            let Some(recipients) = self.recipients_of_update(ctx, slot, &record) else {
                self.queue_registration(slot);
                continue;
            };
            let updates = &mut self.commits.updates;
            let ticket = updates.first_ticket.wrapping_add(updates.sent.len() as u32);
            let awaited = recipients.iter().flatten().count();
            updates.sent.push_back(Sent { slot, at_ns: ctx.now_ns, awaited });
            let update = Commit { ticket, replaces: false, is_update: true, record };
            self.commits.batch.push((update, recipients));
            self.counters.add(Count::UpdatesSent, 1);
        }
    }

    /// The witnesses of the commit, and those that queries reach. Returns `None` if the session needs a registration.
    fn recipients_of_update(
        &self,
        ctx: &BatchContext<'_>,
        slot: Slot,
        record: &SessionRecord,
    ) -> Option<Recipients> {
        let session = self.table.session(slot);
        if !session.is_committed_here()
            || session.may_have_copy()
            || self.udp_replies(ctx, &record.key, slot).is_some()
        {
            return None;
        }
        let bucket = session.bucket();
        let queried = ctx.tables.witnesses().witnesses(bucket, self.table.me());
        let mut recipients = Recipients::default();
        for id in self.commits.plan.witnesses_of(bucket).chain(queried) {
            *recipients.iter_mut().find(|place| place.is_none_or(|other| other == id))? = Some(id);
        }
        Some(recipients)
    }
}
