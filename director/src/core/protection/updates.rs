//! Sends the state changes of committed sessions to their witnesses. A worker puts these *updates* in the datagrams of
//! its next commits, or sends them alone.
//!
//! An update only refreshes or creates a copy. If a witness knows another session of the flow, or does not answer, the
//! session is registered instead, which is reliable and resolves duplicates.
//!
//! The session is also registered if it has a cookie or a duplicate or has moved, or if the membership has just
//! changed. Witnesses need to know of three events:
//!
//! - The backend answers. Its sequence number distinguishes the session from a duplicate.
//! - The handshake completes. A director that continues the session after a failover could not otherwise know that it
//!   is established.
//! - The session closes before it is replicated. Witnesses could otherwise replicate it as open.
//!
//! Without full NAT, the backend's answer may bypass the director, so an update also follows the commit at once. It
//! reaches the witness that has not answered. A pair has no such witness, and omits that update.

use std::collections::VecDeque;

use holdfast_schema::protection::{Commit, Mode};
use holdfast_schema::session::SessionRecord;

use super::Protection;
use super::send::{MAX_UPDATES, Recipients};
use crate::core::context::Context;
use crate::core::counters::Count;
use crate::session::{MAX_ACKNOWLEDGEMENTS, Session, Slot};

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
        Updates {
            unsent: VecDeque::with_capacity(CAPACITY),
            sent: VecDeque::with_capacity(CAPACITY),
            first_ticket: 0,
        }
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

impl Protection {
    /// Queues a session whose handshake has advanced, or that has closed.
    pub(crate) fn update(&mut self, ctx: &Context, slot: Slot) {
        let updates = &mut self.updates;
        // After a change of the membership, the previous witnesses need registrations too.
        if self.plan.mode == Mode::Commit
            && ctx.now_ms >= self.witnesses_settled_ms
            && updates.len() < CAPACITY
            && ctx.session(slot).is_committed_here()
        {
            updates.unsent.push_back(slot);
        } else {
            self.register(ctx, slot);
        }
    }

    /// Whether the witness that has just stored a session is the only one, so that an update would only repeat the commit.
    pub(super) fn has_sole_witness(&self, ctx: &Context, session: &Session<'_>) -> bool {
        ctx.tables.directors() == 2
            && self.plan.mode == Mode::Commit
            && ctx.now_ms >= self.witnesses_settled_ms
            && session.is_committed_here()
            && !session.may_have_copy()
    }

    /// The number of updates that are queued or unacknowledged.
    #[inline]
    pub(crate) fn updates(&self) -> usize {
        self.updates.len()
    }

    /// Reads the acknowledgements, and registers the sessions whose updates have failed.
    pub(crate) fn review_updates(&mut self, ctx: &Context) {
        while let Some((ticket, is_stored)) = self.inbox.acknowledgements.pop() {
            let updates = &mut self.updates;
            let sent = updates.sent.get_mut(ticket.wrapping_sub(updates.first_ticket) as usize);
            let Some(sent) = sent.filter(|sent| sent.awaited > 0) else { continue };
            sent.awaited = if is_stored { sent.awaited - 1 } else { 0 };
            if !is_stored {
                let slot = sent.slot;
                self.register_instead(ctx, slot);
            }
        }
        while let Some(&sent) = self.updates.sent.front()
            && (sent.awaited == 0 || ctx.now_ns >= sent.at_ns + TIMEOUT_NS)
        {
            self.updates.sent.pop_front();
            self.updates.first_ticket = self.updates.first_ticket.wrapping_add(1);
            if sent.awaited > 0 {
                self.register_instead(ctx, sent.slot);
            }
        }
        if self.plan.mode != Mode::Commit || self.is_paused {
            while let Some(slot) = self.updates.unsent.pop_front() {
                self.register(ctx, slot);
            }
        }
    }

    fn register_instead(&mut self, ctx: &Context, slot: Slot) {
        ctx.count(Count::UpdatesFailed);
        self.register(ctx, slot);
    }

    /// Adds the queued updates to the batch.
    pub(super) fn add_updates(&mut self, ctx: &Context) {
        for _ in 0..MAX_UPDATES {
            let Some(slot) = self.updates.unsent.pop_front() else { break };
            ctx.sessions.flow_entries().catch_up(slot);
            let Some(record) = ctx.sessions.registrations().young_record(slot, ctx.now_ms) else {
                continue;
            };
            let Some(recipients) = self.recipients_of_update(ctx, slot, &record) else {
                self.register(ctx, slot);
                continue;
            };
            let updates = &mut self.updates;
            let ticket = updates.first_ticket.wrapping_add(updates.sent.len() as u32);
            let awaited = recipients.iter().flatten().count();
            updates.sent.push_back(Sent { slot, at_ns: ctx.now_ns, awaited });
            let update = Commit { ticket, replaces: false, is_update: true, record };
            self.batch.push((update, recipients));
            ctx.count(Count::UpdatesSent);
        }
    }

    /// The witnesses of the commit, and those that queries reach. Returns `None` if the session needs a registration.
    fn recipients_of_update(
        &self,
        ctx: &Context,
        slot: Slot,
        record: &SessionRecord,
    ) -> Option<Recipients> {
        let session = ctx.session(slot);
        if !session.is_committed_here()
            || session.may_have_copy()
            || ctx.udp_replies(&record.key, &session).is_some()
        {
            return None;
        }
        let bucket = session.bucket();
        let queried = ctx.tables.witnesses().witnesses(bucket, ctx.sessions.me());
        let mut recipients = Recipients::default();
        for id in self.plan.witnesses_of(bucket).chain(queried) {
            *recipients.iter_mut().find(|place| place.is_none_or(|other| other == id))? = Some(id);
        }
        Some(recipients)
    }
}
