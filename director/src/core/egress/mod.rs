//! Finds next hops, counts the packets that leave, and limits the ICMP errors that the director sends.

mod hop_cache;
pub(super) mod resets;
mod stateless;
mod tunnel_errors;

use std::sync::Arc;

use holdfast_schema::flow::FlowKey;

use super::config::{CoreConfig, hasher};
use super::context::{Context, Found};
use super::counters::Count;
use super::packet::frame::Verdict;
use super::packet::local_reply::IcmpError;
use super::packet::{Packet, local_reply};
use super::step::Obstacle;
use crate::counter_slots::traffic::Traffic;
use crate::counter_slots::{CounterSlot, Path};
use crate::drop_reason::DropReason;
use crate::rate_limit::{PrefixBudget, Rate, TokenBucket};
use crate::rewrite::Rewrite;
use crate::session::SessionTable;
use crate::tables::NextHop;
use hop_cache::HopCache;

/// The part of the core that prepares frames for transmission.
pub(crate) struct Egress {
    hops: HopCache,
    /// Limits ICMP packet-too-big errors. Path MTU discovery depends on them, so they have their own budget, which
    /// neither other ICMP errors nor a single prefix can use up.
    too_big_budget: PrefixBudget,
    icmp_rate: Rate,
    icmp_bucket: TokenBucket,
    /// The packet counts for each listener and backend, without the packets of established sessions.
    traffic: Arc<Traffic>,
    /// The same counts for the packets of established sessions.
    established_traffic: Arc<Traffic>,
}

impl Egress {
    pub(crate) fn new(sessions: &SessionTable, config: &CoreConfig, seed: u64) -> Egress {
        let icmp_rate = Rate::new(config.icmp_errors_per_second, config.icmp_error_burst);
        let too_big_rate = Rate::new(config.too_big_per_second, config.too_big_burst);
        Egress {
            hops: HopCache::new(),
            too_big_budget: PrefixBudget::new(too_big_rate, icmp_rate, hasher(seed, 5)),
            icmp_rate,
            icmp_bucket: TokenBucket::default(),
            traffic: sessions.counters().slots().register_worker(None),
            established_traffic: sessions.counters().slots().register_worker(Some(Path::Worker)),
        }
    }

    /// Forgets the next hops, because the routes may change between batches.
    #[inline]
    pub(crate) fn begin_batch(&mut self) {
        self.hops.invalidate();
    }

    /// The next hop towards a flow's source.
    pub(crate) fn hop_to_source(&mut self, ctx: &Context, key: &FlowKey) -> Option<NextHop> {
        self.hops.get(ctx, key)
    }

    /// Compiles the rewrite for the packets of one side of a session.
    #[inline]
    pub(crate) fn compile(&mut self, ctx: &Context, found: Found) -> Result<Rewrite, Obstacle> {
        let direction = found.session.direction(found.side);
        Rewrite::compile(&direction, ctx.tables, |to| self.hops.get(ctx, to))
            .map_err(Obstacle::Drop)
    }

    /// Counts a forwarded packet of `len` bytes, and returns the slot of the per-listener and per-backend counters that it
    /// was counted in.
    #[inline]
    pub(crate) fn count_forwarded(
        &self,
        ctx: &Context,
        found: Found,
        len: usize,
        established: bool,
    ) -> CounterSlot {
        let from_backend = !found.is_from_client();
        count_direction(ctx, from_backend, len);
        let counter_slot = ctx.sessions.counters().slot_of(found.slot());
        ctx.add(Count::EstablishedByWorker, established.into());
        let traffic = if established { &self.established_traffic } else { &self.traffic };
        traffic.count(counter_slot, from_backend, len as u64);
        counter_slot
    }

    /// Counts a forwarded packet that has no session.
    pub(crate) fn count_without_session(
        &self,
        ctx: &Context,
        slot: CounterSlot,
        from_backend: bool,
        len: usize,
    ) {
        count_direction(ctx, from_backend, len);
        self.traffic.count(slot, from_backend, len as u64);
    }

    /// Counts a packet that was forwarded with a flow entry, for its listener and its backend.
    #[inline]
    pub(crate) fn count_by_flow_entry(&self, slot: CounterSlot, from_backend: bool, len: usize) {
        self.established_traffic.count(slot, from_backend, len as u64);
    }

    /// Answers a packet with an ICMP error, subject to the rate limits.
    #[cold]
    pub(crate) fn send_icmp_error(
        &mut self,
        ctx: &Context,
        packet: &mut Packet,
        error: IcmpError,
    ) -> Verdict {
        let (count, reason) = match error {
            IcmpError::TooBig(_) => (Count::AnsweredTooBig, DropReason::TooBig),
            IcmpError::TtlExceeded => (Count::AnsweredTtl, DropReason::TtlExpired),
            IcmpError::PortUnreachable => (Count::AnsweredRejected, DropReason::NoBackend),
        };
        let Some(hop) = ctx.tables.routes().reply_hop(packet.key) else { return ctx.drop(reason) };
        let allowed = match error {
            IcmpError::TooBig(_) => {
                self.too_big_budget.take(Some(&packet.key.src), ctx.now_ns).is_ok()
            }
            IcmpError::TtlExceeded | IcmpError::PortUnreachable => {
                self.icmp_bucket.take(&self.icmp_rate, ctx.now_ns)
            }
        };
        if !allowed || local_reply::icmp_error(packet.frame, error, &hop).is_none() {
            return ctx.drop(reason);
        }
        ctx.answer(count)
    }
}

#[inline]
fn count_direction(ctx: &Context, from_backend: bool, len: usize) {
    if from_backend {
        ctx.count(Count::ToClientPackets);
        ctx.add(Count::ToClientBytes, len as u64);
    } else {
        ctx.count(Count::ToBackendPackets);
        ctx.add(Count::ToBackendBytes, len as u64);
    }
}
