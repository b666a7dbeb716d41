//! Fetches sessions of the shards that this director does not store.
//!
//! A *fetch* is a query for an unknown session of such a shard. Other queries can find only young sessions, whereas every
//! flow that moves to this director may need a fetch. Fetches therefore wait longer, and have a separate budget that
//! counts only those that find nothing.

use ahash::RandomState;
use holdfast_schema::bucket::{Bucket, ShardId, ShardSet};
use holdfast_schema::flow::{Addr, FlowKey};

use super::waiting_room::WaitFor;
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::packet_meta::Meta;
use crate::core::{BatchContext, Core, CoreConfig};
use crate::drop_reason::DropReason;
use crate::rate_limit::{BudgetError, PrefixBudget, Rate};
use crate::tables::ListenerEntry;

/// The maximum time that a packet waits for a fetch. The store reports no result within this time unless a replica has
/// answered, so even an inconclusive answer shows that the session is not replicated.
pub const FETCH_WAIT_NS: u64 = 250_000_000;

/// The interval of *bulk* fetches, which are those for a listener whose flows are nearly all new. They leave together,
/// because a message costs much more CPU time than a fetch in it.
const BULK_INTERVAL_NS: u64 = 25_000_000;

/// The time for which the directors count as overloaded after a datagram's fetch has timed out.
const OVERLOAD_NS: u64 = 1_000_000_000;

/// The first time for bulk fetches after `after_ns`.
pub(super) fn next_bulk_fetch_ns(after_ns: u64) -> u64 {
    (after_ns / BULK_INTERVAL_NS + 1) * BULK_INTERVAL_NS
}

/// Creates the budget of fetches. Half of its burst fills the waiting room, even if all clients share one prefix.
pub(in crate::core) fn budget(config: &CoreConfig, hasher: RandomState) -> PrefixBudget {
    let rate = |per_second| Rate::new(per_second, config.waiting_flows.saturating_mul(2));
    PrefixBudget::new(
        rate(config.queries_per_second),
        rate(config.prefix_queries_per_second),
        hasher,
    )
}

/// The source address, if the key belongs to a client's packets.
fn client<'k>(ctx: &BatchContext<'_>, key: &'k FlowKey) -> Option<&'k Addr> {
    ctx.tables.is_vip(&key.dst).then_some(&key.src)
}

/// The shard of a key of either direction.
fn shard_of(ctx: &BatchContext<'_>, key: &FlowKey) -> ShardId {
    let tables = ctx.tables;
    tables.shard(match client(ctx, key) {
        Some(client) => tables.bucket(key.protocol, client, key.src_port),
        None if tables.is_lip(&key.dst) => Bucket::of_local_port(key.dst_port),
        None => tables.bucket(key.protocol, &key.dst, key.dst_port),
    })
}

impl Core {
    /// Whether the local table has all replicated sessions of this key's shard. The key may be that of either direction.
    pub(in crate::core) fn stores_shard_of(&self, ctx: &BatchContext<'_>, key: &FlowKey) -> bool {
        let stored = self.table.stored_shards();
        stored == ShardSet::ALL || stored.contains(shard_of(ctx, key))
    }

    /// Whether this director is in contact with the shard's leader. A datagram whose fetch is late is then dropped instead
    /// of opening a session, because the replicas are only slow.
    pub(super) fn reaches_replicas(&self, ctx: &BatchContext<'_>, key: &FlowKey) -> bool {
        self.table.shards_with_quorum().contains(shard_of(ctx, key))
    }

    /// Parks a packet and fetches its session. A packet that `may_be_flood` also needs a token from an allowance.
    pub(super) fn fetch(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &Frame<'_>,
        (key, meta): (&FlowKey, &Meta),
        may_be_flood: bool,
    ) -> Result<(), DropReason> {
        if !self.room.contains(key) {
            if self.room.is_full() {
                return Err(DropReason::WaitingRoomFull);
            }
            let charge = |core: &mut Core| core.fetch_budget.take(client(ctx, key), ctx.now_ns);
            let charged =
                if may_be_flood { self.with_allowance(ctx, key, charge) } else { charge(self) };
            charged.map_err(|error| match error {
                BudgetError::Overall => DropReason::AskBudget,
                BudgetError::Prefix => DropReason::AskBudgetPrefix,
            })?;
        }
        self.try_park(ctx, frame, key, meta, WaitFor::Answer)?;
        self.room.set_fetch(key, true);
        Ok(())
    }

    /// Fetches the session of a client's datagram. Without budget, the datagram may open a session, which yields to a
    /// replicated session as soon as a witness reports one.
    pub(super) fn fetch_udp_flow(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        (key, meta): (&FlowKey, &Meta),
        listener: &ListenerEntry,
    ) -> Verdict {
        let is_waiting = self.room.contains(key);
        let finds_sessions = self.udp_budget.allows(listener.id, ctx.now_ns);
        // Overloaded directors treat the datagrams of a flood like its segments, and fetch a flow when it sends again.
        let sheds = !finds_sessions
            && ctx.now_ns < self.overloaded_until_ns
            && (self.table.has_flood_of_flows(listener.id) || self.table.is_flooded());
        // A listener whose flows are nearly all new leaves a part of the room and of the budget to takeovers.
        if is_waiting || finds_sessions || sheds || !self.room.is_fuller_than(3, 4) {
            let may_be_flood = sheds
                || !finds_sessions && !self.fetch_budget.is_half_full_for(&key.src, ctx.now_ns);
            match self.fetch(ctx, frame, (key, meta), may_be_flood) {
                Ok(()) => {
                    if !finds_sessions && !is_waiting {
                        self.room.postpone_query(key, next_bulk_fetch_ns(ctx.now_ns));
                    }
                    return Verdict::Parked;
                }
                // The flow probably has a session, and losing a datagram harms it less than another backend would.
                Err(reason) if is_waiting || reason == DropReason::WaitingRoomFull => {
                    return self.drop(reason);
                }
                Err(reason) if (finds_sessions || sheds) && self.reaches_replicas(ctx, key) => {
                    self.udp_budget.record(listener.id, false, ctx.now_ns);
                    return self.drop(reason);
                }
                Err(_) => {}
            }
        }
        self.counters.add(Count::UdpScheduledUnasked, 1);
        self.open_udp(ctx, frame, key, meta, listener)
    }

    /// Records that a datagram's fetch has timed out.
    pub(super) fn note_fetch_timeout(&mut self, now_ns: u64) {
        self.overloaded_until_ns = now_ns + OVERLOAD_NS;
    }

    /// Returns the token of a waiting flow whose session was found, if its query is a fetch.
    pub(super) fn refund_fetch(&mut self, ctx: &BatchContext<'_>, key: &FlowKey) {
        if self.room.is_fetch(key) {
            self.fetch_budget.refund(client(ctx, key));
        }
    }

    /// Whether a waiting flow has timed out.
    pub(super) fn is_late(&self, now_ns: u64, since_ns: u64, is_fetch: bool) -> bool {
        match is_fetch {
            true => now_ns.saturating_sub(since_ns) >= FETCH_WAIT_NS,
            false => self.has_timed_out(now_ns, since_ns),
        }
    }
}
