//! Puts packets into the [waiting room](super::waiting_room), limits their queries, and hands those out for the resolver.

mod limiter;

use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::FlowKey;

use super::config::{CoreConfig, hasher};
use super::context::Context;
use super::counters::Count;
use super::packet::Packet;
use super::packet::frame::{Frame, HEADROOM, Release, Verdict};
use super::query::kinds::{MissKind, Priority};
use super::query::miss::MissQuery;
use super::query::tuning::{BATCH_NS, MARGIN_NS, QUERIES_PER_PACKET};
use super::waiting_room::{Buffer, Flow, WaitFor, WaitingRoom};
use crate::drop_reason::DropReason;
use limiter::{Limiter, sender_key};

/// The part of the core that holds packets until a query has a result, a lock is free, or a listener has capacity.
pub(crate) struct Waiting {
    room: WaitingRoom,
    limiter: Limiter,
}

/// Entering.
impl Waiting {
    pub(crate) fn new(config: &CoreConfig, seed: u64) -> Waiting {
        Waiting {
            room: WaitingRoom::new(config, hasher(seed, 1)),
            limiter: Limiter::new(config, hasher(seed, 3)),
        }
    }

    #[inline]
    pub(crate) fn room(&self) -> &WaitingRoom {
        &self.room
    }

    /// Whether a query of this priority could start. Consumes nothing.
    pub(crate) fn has_room_for(&self, ctx: &Context, key: &FlowKey, priority: Priority) -> bool {
        self.limiter.check(ctx, &self.room, key, priority).is_ok()
    }

    /// Holds a packet for a query, if the limiter admits the query. If the packet's flow is already waiting, the packet
    /// joins it without a new query.
    pub(crate) fn query(
        &mut self,
        ctx: &Context,
        packet: &Packet,
        query: MissQuery,
    ) -> Result<(), DropReason> {
        self.query_as(ctx, packet, query, query.kind.row().priority)
    }

    /// Like `query`, if a local record or a cookie justifies another priority than that of the query's kind.
    pub(crate) fn query_as(
        &mut self,
        ctx: &Context,
        packet: &Packet,
        query: MissQuery,
        priority: Priority,
    ) -> Result<(), DropReason> {
        let flow = self.admit_query(ctx, packet.key, query, priority)?;
        self.enter(ctx, packet.bytes(), &flow).map(drop)
    }

    /// Checks that `query` may start, and returns the waiting flow for the packets with `key`.
    pub(crate) fn admit_query(
        &mut self,
        ctx: &Context,
        key: &FlowKey,
        query: MissQuery,
        mut priority: Priority,
    ) -> Result<Flow, DropReason> {
        let mut flow = ctx.flow(query, WaitFor::Answer);
        flow.key = *key;
        if !self.room.contains(key) {
            if flow.queries >= QUERIES_PER_PACKET {
                return Err(DropReason::MissUnknown);
            }
            if priority == Priority::Unproven
                && (flow.queries > 0
                    || ctx.sessions.registrations().was_registered(&sender_key(key)))
            {
                priority = Priority::Established;
            }
            self.limiter.admit(ctx, &self.room, &mut flow, priority)?;
        }
        Ok(flow)
    }

    /// Holds a frame's bytes until the worker's next iteration. If other packets of the flow are already waiting, the
    /// frame queues behind them.
    pub(crate) fn defer(
        &mut self,
        ctx: &Context,
        bytes: &[u8],
        key: &FlowKey,
    ) -> Result<(), DropReason> {
        let flow = ctx.flow(MissQuery::new(*key, MissKind::Tcp), WaitFor::Lock);
        self.enter(ctx, bytes, &flow).map(drop)
    }

    /// Like `defer`, but drops the packet if the waiting room cannot take it.
    pub(crate) fn park(&mut self, ctx: &Context, packet: &Packet) -> Verdict {
        ctx.park_or_drop(self.defer(ctx, packet.bytes(), packet.key))
    }

    /// Like `park`, and counts that another thread holds a lock which the packet needs.
    pub(crate) fn await_lock(&mut self, ctx: &Context, packet: &Packet) -> Verdict {
        ctx.count(Count::ContendedLookups);
        self.park(ctx, packet)
    }

    /// Parks a packet until there is capacity for its session, unless the packet has already waited or the waiting room
    /// is short of space. If a handshake is in progress, `backend` is its backend. Returns whether the packet was
    /// parked.
    pub(crate) fn await_capacity(
        &mut self,
        ctx: &Context,
        packet: &Packet,
        backend: Option<BackendId>,
    ) -> bool {
        let mut flow =
            ctx.flow(MissQuery::new(*packet.key, MissKind::Tcp), WaitFor::Capacity(backend));
        flow.since_ns = ctx.now_ns;
        // A packet that has already waited is not held again. The exception is a packet with a SYN cookie that has
        // waited only for the cookie's claim or for the backend's answer.
        ctx.waited.is_none_or(|waited| ctx.claim.is_some() && waited.wait_for == WaitFor::Answer)
            && self.room.may_hold(&packet.key.src)
            && self.enter(ctx, packet.bytes(), &flow).is_ok()
    }

    /// Puts a frame's bytes into the waiting room. For a flow's first packet, also starts the timers and returns the
    /// flow's ID.
    pub(crate) fn enter(
        &mut self,
        ctx: &Context,
        bytes: &[u8],
        flow: &Flow,
    ) -> Result<Option<u64>, DropReason> {
        let id = self.room.park(flow, bytes)?;
        ctx.count(Count::Parked);
        if let Some(id) = id {
            // Add a pause if a released packet waits for the same event again, because retrying in a tight loop would
            // delay the other flows.
            let event = |f: &Flow| (f.wait_for, f.query.kind, f.query.ack);
            let repeats = u64::from(ctx.waited.is_some_and(|waited| event(waited) == event(flow)));
            self.room.checks.set(id, ctx.now_ns + repeats * BATCH_NS / 4);
            if flow.wait_for == WaitFor::Answer {
                self.room.queries.set(id, ctx.now_ns + repeats * MARGIN_NS);
            }
        }
        Ok(id)
    }
}

/// Timers.
impl Waiting {
    /// Schedules an immediate check of this flow, if it waits.
    pub(crate) fn wake(&mut self, key: &FlowKey) {
        self.room.wake(key);
    }

    /// Makes sure that a flow is checked by this time.
    pub(crate) fn check_by(&mut self, flow: &Flow, due_ns: u64) {
        self.room.checks.advance(flow.query.id, due_ns);
    }

    /// Sets the time at which the query of the flow with this ID is sent.
    pub(crate) fn query_at(&mut self, id: u64, due_ns: u64) {
        self.room.queries.set(id, due_ns);
    }

    /// Sets the time of the next SYN for a flow that waits for its backend.
    pub(crate) fn schedule_syn(&mut self, flow: &Flow, due_ns: u64) {
        if let Some(waiting) = self.room.by_id(flow.query.id) {
            waiting.next_syn_ns = Some(due_ns);
            self.check_by(flow, due_ns);
        }
    }

    /// A flow whose check is due.
    pub(crate) fn next_check(&mut self, now_ns: u64) -> Option<Flow> {
        let id = self.room.checks.pop(now_ns)?;
        let flow = self.flow(id)?;
        // Check the flow again later, because other threads do not notify this worker when they change the session
        // table. The interval grows with the time that the flow has waited.
        let interval_ns = BATCH_NS.max(now_ns.saturating_sub(flow.since_ns) / 4);
        self.room.checks.set(id, now_ns + interval_ns);
        Some(flow)
    }
}

/// Queries.
impl Waiting {
    /// Appends the queries that are due to `out`, and returns their number.
    pub(crate) fn take_queries(&mut self, now_ns: u64, out: &mut Vec<MissQuery>) -> usize {
        let before = out.len();
        while let Some(flow) = self.room.queries.pop(now_ns).and_then(|id| self.room.by_id(id)) {
            flow.queries = flow.queries.saturating_add(1);
            flow.queried_ns = now_ns;
            out.push(flow.query);
        }
        out.len() - before
    }

    /// Takes back a query that could not be sent, and offers it again later.
    pub(crate) fn postpone_query(&mut self, now_ns: u64, id: u64) {
        if let Some(flow) = self.room.by_id(id) {
            flow.queries = flow.queries.saturating_sub(1);
            flow.queried_ns = 0;
            self.query_at(id, now_ns + MARGIN_NS);
        }
    }

    /// Adds tokens to the limiter, because this flow's session was found.
    pub(crate) fn credit(&mut self, ctx: &Context, flow: &Flow) {
        let sender = sender_key(&flow.key);
        if !flow.query.has_record() && !ctx.sessions.registrations().was_registered(&sender) {
            self.limiter.on_found(ctx, &flow.query);
        }
        // Each further fragmented packet of this sender needs a query of its own. Mark the sender as registered, so
        // that those queries are exempt from the limit on queries that find nothing.
        if flow.key.is_fragment() {
            ctx.sessions.registrations().note(&sender);
        }
    }

    /// Charges the limiter for a query that has found nothing. Returns whether the result is out of date, because the
    /// session was registered meanwhile.
    pub(crate) fn charge(&mut self, ctx: &Context, flow: &Flow, is_unanswered: bool) -> bool {
        self.limiter.on_futile(ctx, flow, is_unanswered);
        let is_outdated =
            ctx.sessions.registrations().registered_since(&flow.key, flow.queried_ns / 1_000_000);
        if !is_unanswered && !is_outdated {
            ctx.sessions.registrations().forget(&sender_key(&flow.key));
        }
        is_outdated
    }

    /// Whether queries like this one usually find their sessions.
    pub(crate) fn finds_sessions(&self, ctx: &Context, query: &MissQuery) -> bool {
        self.limiter.finds_sessions(ctx, query)
    }

    /// Whether the directors that answer queries are overloaded.
    pub(crate) fn are_replicas_overloaded(&self, ctx: &Context) -> bool {
        self.limiter.is_overloaded(ctx.now_ns)
    }
}

/// Leaving.
impl Waiting {
    /// The flow with this ID, if it still waits.
    pub(crate) fn flow(&mut self, id: u64) -> Option<Flow> {
        self.room.by_id(id).copied()
    }

    /// Takes a flow out of the room. The caller must then take all of its packets with [`Self::take`].
    pub(crate) fn detach(&mut self, key: &FlowKey) -> Option<Flow> {
        self.room.detach(key)
    }

    /// Takes the next packet of a detached flow. The caller must return the buffer with [`Self::recycle`].
    pub(crate) fn take(&mut self, flow: &mut Flow) -> Option<Buffer> {
        self.room.take(flow)
    }

    pub(crate) fn recycle(&mut self, buffer: Buffer) {
        self.room.recycle(buffer);
    }

    /// Drops the waiting packets of a flow.
    pub(crate) fn discard(
        &mut self,
        ctx: &Context,
        key: &FlowKey,
        reason: DropReason,
        release: &mut Release<'_>,
    ) {
        let Some(mut chain) = self.detach(key) else { return };
        while let Some(mut buffer) = self.take(&mut chain) {
            release(&mut Frame::new(&mut buffer.data, HEADROOM, buffer.len), ctx.drop(reason));
            self.recycle(buffer);
        }
    }

    /// Drops all packets, and returns their number.
    pub(crate) fn discard_all(&mut self) -> usize {
        let before = self.room.len();
        while let Some(flow) = self.room.checks.pop(u64::MAX - 1).and_then(|id| self.flow(id)) {
            let Some(mut chain) = self.detach(&flow.key) else { continue };
            while let Some(buffer) = self.take(&mut chain) {
                self.recycle(buffer);
            }
        }
        before - self.room.len()
    }
}
