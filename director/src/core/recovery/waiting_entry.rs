//! Puts packets into the waiting room, and hands out their queries for the resolver.

use holdfast_schema::flow::{FlowKey, Protocol};

use super::kinds::{MissKind, Priority};
use super::limiter::sender_key;
use super::miss::MissQuery;
use super::tuning::{BATCH_NS, MARGIN_NS, QUERIES_PER_PACKET};
use super::waiting_room::{Flow, WaitFor};
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::packet_meta::{Content, Meta};
use crate::core::{BatchContext, Core};
use crate::drop_reason::DropReason;

impl BatchContext<'_> {
    /// Creates a waiting flow. If the packet was just released from the waiting room, the flow inherits the start time
    /// and the query count of that earlier wait.
    pub(in crate::core) fn flow(&self, query: MissQuery, wait_for: WaitFor) -> Flow {
        let mut flow = Flow::new(query, wait_for, self.waited.map_or(self.now_ns, |w| w.since_ns));
        (flow.queries, flow.claim) = (self.waited.map_or(0, |w| w.queries), self.claim);
        flow
    }
}

impl Core {
    /// The query for a packet's session.
    pub(in crate::core) fn lookup_of(
        &self,
        ctx: &BatchContext<'_>,
        key: &FlowKey,
        meta: &Meta,
    ) -> MissQuery {
        let kind = match (&meta.content, key.protocol) {
            _ if self.denials.has_refusal(key) || self.unreachable.has_refusal(key) => {
                MissKind::Reset
            }
            (Content::Error, _) => MissKind::IcmpError,
            _ if ctx.tables.is_lip(&key.dst) => MissKind::LipReply,
            _ if !ctx.tables.is_vip(&key.dst) => MissKind::DnatReply,
            (_, Protocol::Tcp) => MissKind::Tcp,
            (_, Protocol::Udp) => MissKind::Udp,
        };
        MissQuery::new(*key, kind)
    }

    /// Holds a packet for a query, if the limiter admits the query. If the packet's flow is already waiting, the packet
    /// joins it without a new query.
    pub(in crate::core) fn query(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &Frame<'_>,
        query: (&FlowKey, MissQuery),
    ) -> Result<(), DropReason> {
        self.query_as(ctx, frame, query, query.1.kind.row().priority)
    }

    /// Like `query`, if a local record or a cookie justifies another priority than that of the query's kind.
    pub(in crate::core) fn query_as(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &Frame<'_>,
        query: (&FlowKey, MissQuery),
        priority: Priority,
    ) -> Result<(), DropReason> {
        let flow = self.admit_query(ctx, query, priority)?;
        self.enter(ctx, frame.packet(), &flow).map(drop)
    }

    /// Checks that `query` may start, and returns the waiting flow for the packets with `key`.
    pub(in crate::core) fn admit_query(
        &mut self,
        ctx: &BatchContext<'_>,
        (key, query): (&FlowKey, MissQuery),
        mut priority: Priority,
    ) -> Result<Flow, DropReason> {
        let mut flow = ctx.flow(query, WaitFor::Answer);
        flow.key = *key;
        if !self.room.contains(key) {
            if flow.queries >= QUERIES_PER_PACKET {
                return Err(DropReason::MissUnknown);
            }
            if priority == Priority::Unproven
                && (flow.queries > 0 || self.table.was_registered(&sender_key(key)))
            {
                priority = Priority::Established;
            }
            self.limiter.admit(ctx, &self.room, &mut flow, priority)?;
        }
        Ok(flow)
    }

    /// Holds a packet until a lock is free. If other packets of its flow are already waiting, the packet queues behind
    /// them.
    pub(in crate::core) fn defer(
        &mut self,
        ctx: &BatchContext<'_>,
        packet: &[u8],
        key: &FlowKey,
    ) -> Result<(), DropReason> {
        self.enter(ctx, packet, &ctx.flow(MissQuery::new(*key, MissKind::Tcp), WaitFor::Lock))
            .map(drop)
    }

    /// Like `defer`, but drops the packet if the waiting room cannot take it.
    pub(in crate::core) fn park(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &Frame<'_>,
        key: &FlowKey,
    ) -> Verdict {
        self.defer(ctx, frame.packet(), key)
            .map_or_else(|reason| self.drop(reason), |()| Verdict::Parked)
    }

    /// Puts a packet into the waiting room. For a flow's first packet, also starts the timers and returns the flow's
    /// ID.
    pub(in crate::core) fn enter(
        &mut self,
        ctx: &BatchContext<'_>,
        packet: &[u8],
        flow: &Flow,
    ) -> Result<Option<u64>, DropReason> {
        let id = self.room.park(flow, packet)?;
        self.counters.add(Count::Parked, 1);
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

    /// Appends the queries that are due to `out`. Their number is at most
    /// [`CoreConfig::waiting_flows`](crate::core::CoreConfig::waiting_flows), so a vector of that capacity never grows.
    pub fn take_queries(&mut self, now_ns: u64, out: &mut Vec<MissQuery>) {
        while let Some(flow) = self.room.queries.pop(now_ns).and_then(|id| self.room.by_id(id)) {
            self.counters.add(Count::Questions, 1);
            (flow.queries, flow.queried_ns) = (flow.queries.saturating_add(1), now_ns);
            out.push(flow.query);
        }
    }

    /// Handles a query from `take_queries` that did not fit into the caller's queue: counts the failure, and offers the
    /// query again later.
    pub fn query_refused(&mut self, now_ns: u64, query: &MissQuery) {
        self.counters.add(Count::QuestionsRefused, 1);
        if let Some(flow) = self.room.by_id(query.id) {
            (flow.queries, flow.queried_ns) = (flow.queries.saturating_sub(1), 0);
            self.room.queries.set(query.id, now_ns + MARGIN_NS);
        }
    }
}
