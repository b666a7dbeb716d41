//! Decides which queries a worker may start, so that neither a flood nor new connections delay a failover.
//!
//! All queries share one *budget* (a rate limit) and one *waiting room* (a buffer for packets that await an answer). A
//! query of a lower [`Priority`] may use only a part of each. A packet that may be forged also needs a token from an
//! *allowance*: a token bucket that gains extra tokens when its queries find sessions.
//!
//! The keys `asks-per-second*` set the budget. Each kind of packet and each UDP listener has its own allowance. An
//! unproven lookup counts as established if its key was registered with this director, or if its local record is closed
//! or lacks a cookie's offset. It is optional with any other local record, and verified with a valid cookie.
//!
//! Without a token, a TCP segment is dropped as `ask_budget`. A datagram usually opens a session without a lookup.
//! However, a datagram that needs a fetch is dropped if the replicas are overloaded, or if its listener's recent
//! lookups have found sessions.

use ahash::RandomState;
use holdfast_schema::flow::{Addr, FlowKey};

use crate::core::config::CoreConfig;
use crate::core::context::Context;
use crate::core::query::kinds::{MissKind, Priority};
use crate::core::query::miss::MissQuery;
use crate::core::query::tuning::{
    ALLOWANCE_DIVISOR, BACKOFF_NS, FOUND_CREDIT, LIFETIME_NS, RETRANSMISSION_NS,
};
use crate::core::waiting_room::{Flow, WaitingRoom};
use crate::drop_reason::DropReason;
use crate::rate_limit::{BudgetError, PrefixBudget, Rate, TokenBucket};

/// A flow key that was seen while its class of queries was short of tokens. It is remembered in order to recognize
/// retransmissions.
#[derive(Clone, Copy, Default)]
struct Sighting {
    tag: u16,
    /// The time, in units of half of `RETRANSMISSION_NS`. It wraps around.
    time: u8,
    queries: u8,
}

/// One worker's limiter.
pub(crate) struct Limiter {
    budget: PrefixBudget,
    /// The rates of the two allowances (token buckets): one for first packets, and one for retransmissions.
    rates: [Rate; 2],
    /// Two token buckets for each [`class`], in the same order as `rates`.
    allowances: Box<[[TokenBucket; 2]; 256]>,
    sightings: Vec<Sighting>,
    hasher: RandomState,
    overloaded_until_ns: u64,
}

/// The index of a query's allowances. Each kind of packet and each UDP listener is a class with its own allowances, so
/// that a flood spends only the allowance of its own class.
fn class(ctx: &Context, MissQuery { key, kind, .. }: &MissQuery) -> usize {
    match (kind, ctx.tables.listener(&key.dst, key.dst_port, key.protocol)) {
        (MissKind::Udp, Some(listener)) => 4 + listener.id.0 as usize % 252,
        (MissKind::Fragment, _) => 3,
        (MissKind::DnatReply, _) => 2,
        (MissKind::LipReply, _) => 1,
        _ => 0,
    }
}

/// Whether a query costs and earns five times the usual number of tokens. Fragment lookups are costly because they go
/// to every director. UDP lookups are costly because they find nothing even for legitimate new flows.
fn is_costly(query: &MissQuery) -> bool {
    matches!(query.kind, MissKind::Fragment | MissKind::Udp) && !query.is_fetch
}

/// The source address, if the key belongs to a client's packets.
fn client<'k>(ctx: &Context, key: &'k FlowKey) -> Option<&'k Addr> {
    // Treat every fragment as a client's, even if a backend sent it, because a fragment's key does not show whether the
    // destination is a VIP.
    (key.is_fragment() || ctx.tables.is_vip(&key.dst)).then_some(&key.src)
}

/// Returns `key`, with the IP identification cleared if it is a fragment's key. That field differs between datagrams.
pub(super) fn sender_key(key: &FlowKey) -> FlowKey {
    if key.is_fragment() { FlowKey { src_port: 0, dst_port: 0, ..*key } } else { *key }
}

impl Limiter {
    pub(crate) fn new(config: &CoreConfig, hasher: RandomState) -> Limiter {
        let rate = |per_second| Rate::new(per_second, config.query_burst);
        let prefix_rate = Rate::new(config.prefix_queries_per_second, config.prefix_query_burst);
        let sightings = config.flow_cache_sessions.clamp(1 << 14, 1 << 20) as usize;
        Limiter {
            budget: PrefixBudget::new(rate(config.queries_per_second), prefix_rate, hasher.clone()),
            rates: [1, FOUND_CREDIT]
                .map(|n| rate(config.queries_per_second / ALLOWANCE_DIVISOR * n)),
            allowances: Box::new([Default::default(); 256]),
            sightings: vec![Sighting::default(); sightings],
            hasher,
            overloaded_until_ns: 0,
        }
    }

    /// Checks that this priority has not used up its share of the budget or of the waiting room. Consumes neither.
    pub(crate) fn check(
        &self,
        ctx: &Context,
        room: &WaitingRoom,
        key: &FlowKey,
        priority: Priority,
    ) -> Result<(), DropReason> {
        // Queries for fragments may use only half of the budget, because every fragmented packet needs its own query.
        let leaves_half = priority == Priority::Optional || key.is_fragment();
        let (quarters, budget) = match priority {
            Priority::Verified if ctx.waited.is_some() => (4, Ok(())),
            Priority::Verified => (3, Ok(())),
            _ => (
                if priority == Priority::Optional { 2 } else { 4 },
                self.budget.check(client(ctx, key), leaves_half, ctx.now_ns),
            ),
        };
        match budget {
            _ if room.is_filled(quarters) => Err(DropReason::WaitingRoomFull),
            Err(BudgetError::Overall) => Err(DropReason::AskBudget),
            Err(BudgetError::Prefix) => Err(DropReason::AskBudgetPrefix),
            Ok(()) => Ok(()),
        }
    }

    /// Applies the limits to a new query, before the flow's packets begin to wait for the answer.
    pub(super) fn admit(
        &mut self,
        ctx: &Context,
        room: &WaitingRoom,
        flow: &mut Flow,
        priority: Priority,
    ) -> Result<(), DropReason> {
        self.check(ctx, room, &flow.key, priority)?;
        // A fetch is a lookup in a shard that this director does not store. After a failover, every moved flow may need
        // a fetch. A fetch therefore counts against the budget only once it has found nothing, unless it is optional.
        flow.is_on_credit = flow.query.is_fetch && priority != Priority::Optional;
        let needs_token = priority == Priority::Unproven
            && !(flow.is_on_credit && self.finds_sessions(ctx, &flow.query));
        if needs_token && !self.take_allowance(ctx, &mut flow.query) {
            return Err(DropReason::AskBudget);
        }
        if !flow.is_on_credit && priority != Priority::Verified {
            self.budget.charge(client(ctx, &flow.key), ctx.now_ns);
        }
        Ok(())
    }

    /// Whether queries of this class tend to find sessions. This is assumed if the class's token bucket is at least
    /// half full.
    pub(super) fn finds_sessions(&self, ctx: &Context, query: &MissQuery) -> bool {
        self.allowances[class(ctx, query)][0].is_half_full(&self.rates[0], ctx.now_ns)
    }

    /// Takes a token from the query's allowance, and returns whether the query is admitted. Once half of the allowance
    /// is spent, queries may be delayed to form larger batches. Queries for retransmitted packets are not delayed.
    fn take_allowance(&mut self, ctx: &Context, query: &mut MissQuery) -> bool {
        let (hash, sightings) =
            (self.hasher.hash_one(sender_key(&query.key)), self.sightings.len());
        let [first, repeated] = &mut self.allowances[class(ctx, query)];
        if !first.is_half_full(&self.rates[0], ctx.now_ns) {
            let ticks = |ns| (ns / (RETRANSMISSION_NS / 2)) as u8;
            let (tag, now) = (((hash >> 48) as u16).max(1), ticks(ctx.now_ns));
            let seen = &mut self.sightings[hash as u32 as usize % sightings];
            if seen.tag != tag {
                *seen = Sighting { tag, time: now, queries: 0 };
            }
            let age = now.wrapping_sub(seen.time);
            if age >= ticks(BACKOFF_NS) {
                seen.queries = 0;
            }
            // Limit a key's retransmissions to two queries, so that a flood cannot cause unlimited queries by repeating
            // its keys. One query would be too few, because a client is reset only after two queries have confirmed
            // that its session does not exist.
            if seen.queries >= 2 {
                seen.time = now;
            } else if age >= ticks(RETRANSMISSION_NS) && repeated.take(&self.rates[1], ctx.now_ns) {
                (seen.time, seen.queries) = (now, seen.queries + 1);
                return true;
            }
            query.is_bulk = query.is_fetch || query.kind != MissKind::Udp;
        }
        let is_admitted = first.take(&self.rates[0], ctx.now_ns);
        // Pause an exhausted allowance, so that only a sample of a flood's packets causes queries. A larger sample
        // would cost much CPU time, and would still miss most of the real packets among the flood.
        if is_admitted && !first.has_token(&self.rates[0], ctx.now_ns) {
            first.suspend(&self.rates[0], ctx.now_ns + RETRANSMISSION_NS);
        }
        is_admitted
    }

    /// Adds tokens to the allowances (token buckets) after an `Unproven` query has found its session.
    pub(super) fn on_found(&mut self, ctx: &Context, query: &MissQuery) {
        let weight = if is_costly(query) { 1 + FOUND_CREDIT } else { 1 };
        for (allowance, rate) in self.allowances[class(ctx, query)].iter_mut().zip(&self.rates) {
            allowance.resume(rate, ctx.now_ns);
            allowance.refund(rate, (weight * FOUND_CREDIT).into());
        }
    }

    /// Records that a query has found nothing. An unanswered query suggests that the peers are overloaded, so it costs
    /// extra tokens from the allowance for first packets. It also does not count towards the limit of two queries for a
    /// flow's retransmissions.
    pub(super) fn on_futile(&mut self, ctx: &Context, flow: &Flow, is_unanswered: bool) {
        let allowance = &mut self.allowances[class(ctx, &flow.query)][0];
        if flow.is_on_credit {
            allowance.overdraw(&self.rates[0], (!flow.query.is_bulk).into(), ctx.now_ns);
            self.budget.charge(client(ctx, &flow.key), ctx.now_ns);
        }
        if (is_unanswered || is_costly(&flow.query)) && !flow.query.has_record() {
            allowance.overdraw(&self.rates[0], FOUND_CREDIT.into(), ctx.now_ns);
        }
        if is_unanswered && !flow.query.has_record() {
            let index =
                self.hasher.hash_one(sender_key(&flow.key)) as u32 as usize % self.sightings.len();
            self.sightings[index].queries = self.sightings[index].queries.saturating_sub(1);
            if flow.query.is_fetch {
                self.overloaded_until_ns = ctx.now_ns + LIFETIME_NS;
            }
        }
    }

    /// Whether no replica answered a recent fetch (a lookup in a shard that this director does not store).
    pub(super) fn is_overloaded(&self, now_ns: u64) -> bool {
        now_ns < self.overloaded_until_ns
    }
}
