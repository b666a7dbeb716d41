//! Handles packets whose session is unknown: opens a session, queries the other directors, or rejects the packet.

use holdfast_schema::bucket::{Bucket, ShardId, ShardSet};
use holdfast_schema::config::{NewUdp, ReplicateAfter, UnknownSession};
use holdfast_schema::flow::{Addr, FlowKey, Protocol};

use super::kinds::Priority;
use super::miss::MissQuery;
use super::tuning::{FIRST_SEGMENT_NS, RETRANSMISSION_NS, UNREACHABLE_NS};
use super::waiting_release::Outcome;
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::local_reply;
use crate::core::packet::packet_meta::{Content, Meta, Segment};
use crate::core::{BatchContext, Core};
use crate::counter_slots::Sender;
use crate::drop_reason::DropReason;
use crate::tables::{ForwardingTables, ListenerEntry};
use crate::wire::TcpFlags;

/// The shard of a flow key, which may be the key of either direction.
fn shard_of(tables: &ForwardingTables, key: &FlowKey) -> ShardId {
    tables.shard(match () {
        () if tables.is_vip(&key.dst) => tables.bucket(key.protocol, &key.src, key.src_port),
        () if tables.is_lip(&key.dst) => Bucket::of_local_port(key.dst_port),
        () => tables.bucket(key.protocol, &key.dst, key.dst_port),
    })
}

/// Whether this address is a valid client address: unicast, and neither a VIP nor a LIP.
pub(in crate::core) fn may_be_client(tables: &ForwardingTables, src: &Addr) -> bool {
    let unicast = match src.v4_octets() {
        // Excludes 0.0.0.0/8, loopback, multicast and the reserved range (RFC 6890).
        Some([first, ..]) => first != 0 && first != 127 && first < 224,
        // Excludes ::/96 (which contains unspecified and loopback), link-local and multicast (RFC 4291).
        None => {
            let [first, second, ..] = src.0;
            src.0[..12] != [0; 12] && first != 0xff && !(first == 0xfe && second & 0xc0 == 0x80)
        }
    };
    unicast && !tables.is_vip(src) && !tables.is_lip(src)
}

/// Whether a packet's source address and port belong to a TCP listener with direct server return. Backends of such a
/// listener reply from the listener's VIP. If such a packet is addressed to a LIP, it is the reply to a health check.
fn is_from_dsr_listener(ctx: &BatchContext<'_>, key: &FlowKey) -> bool {
    let listener = ctx.tables.listener(&key.src, key.src_port, Protocol::Tcp);
    key.protocol == Protocol::Tcp && listener.is_some_and(|listener| listener.mode.is_direct())
}

/// Whether a segment answers a [check](crate::reach) of a backend's own address.
fn answers_check(ctx: &BatchContext<'_>, key: &FlowKey, segment: &Segment) -> bool {
    crate::reach::is_check_port(key.dst_port)
        && segment.flags.has(TcpFlags::ACK)
        && (segment.flags.has(TcpFlags::SYN) || segment.flags.has(TcpFlags::RST))
        && ctx.tables.is_lip(&key.dst)
}

impl Core {
    /// Whether the session was denied recently and has not been registered with this director since then.
    fn has_recent_denial(&self, ctx: &BatchContext<'_>, key: &FlowKey) -> bool {
        self.denials.last_ns(key).is_some_and(|denied_ns| {
            ctx.now_ns.saturating_sub(denied_ns) < RETRANSMISSION_NS
                && !self.table.registered_since(key, denied_ns / 1_000_000)
        })
    }

    /// Processes a packet whose session is neither in the worker's flow cache (L1) nor in the shared session index
    /// (L2).
    pub(in crate::core) fn process_unknown(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
    ) -> Verdict {
        let denied = ctx.outcome == Some(Outcome::Denied) || self.has_recent_denial(ctx, key);
        if ctx.tables.is_vip(&key.dst) {
            let Some(listener) = ctx.tables.listener(&key.dst, key.dst_port, key.protocol) else {
                return self.drop(DropReason::NoListener);
            };
            match (&meta.content, key.protocol) {
                (Content::Error, _) if denied => self.drop(DropReason::IcmpDenied),
                (Content::Error, _) => self.query_unknown(ctx, frame, key, meta),
                (Content::Transport(segment), Protocol::Tcp) => {
                    self.process_unknown_tcp(ctx, frame, key, meta, segment, denied, listener)
                }
                // If a datagram was parked while its backend was being chosen, its session lookup is already done. Do
                // not repeat the lookup.
                _ if denied || ctx.placed().is_some() => {
                    self.open_udp(ctx, frame, key, meta, listener)
                }
                _ if self.sheds_datagram(ctx, key, listener) => self.drop(DropReason::Overload),
                _ => self.process_unknown_udp(ctx, frame, key, meta, listener),
            }
        } else if let Some(verdict) = self.translate_hashed_reply(ctx, frame, (key, meta), denied) {
            verdict
        } else if ctx.tables.is_lip(&key.dst)
            || ctx.tables.is_dnat_source(&key.src, key.src_port, key.protocol)
        {
            match &meta.content {
                Content::Transport(segment)
                    if is_from_dsr_listener(ctx, key) || answers_check(ctx, key, segment) =>
                {
                    self.handle_reach_reply(ctx, frame, key, segment)
                }
                Content::Transport(segment) if segment.flags.opens() => {
                    self.drop(DropReason::SynToLip)
                }
                Content::Transport(segment)
                    if segment.flags.has(TcpFlags::SYN)
                        && self.table.reset_if_evicted(key, segment.ack) =>
                {
                    self.drop(DropReason::ReplyDenied)
                }
                Content::Transport(_) if denied => self.drop(DropReason::ReplyDenied),
                Content::Error if denied => self.drop(DropReason::IcmpDenied),
                _ => self.query_unknown(ctx, frame, key, meta),
            }
        } else {
            self.drop(DropReason::NotOurs)
        }
    }

    /// Whether a UDP flow that has a session on another director would be harmed if it were treated as new: it could
    /// get another backend, or be refused by a limit.
    fn needs_udp_session(
        &self,
        ctx: &BatchContext<'_>,
        key: &FlowKey,
        listener: &ListenerEntry,
    ) -> bool {
        listener.choice_varies
            && listener.affinity.is_none()
            && listener.udp_replies(key.dst_port).is_none()
            || listener.has_limits && self.limit_reached(ctx, listener, &key.src, None).is_some()
    }

    #[allow(clippy::too_many_arguments)] // all arguments describe one packet
    fn process_unknown_tcp(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        segment: &Segment,
        denied: bool,
        listener: &ListenerEntry,
    ) -> Verdict {
        if segment.flags.opens() {
            return self.open(ctx, frame, key, meta, segment, listener, None);
        }
        if segment.flags.has(TcpFlags::SYN) && !segment.flags.has(TcpFlags::ACK) {
            return self.drop(DropReason::TcpFlags); // SYN with RST or FIN
        }
        if let Some(verdict) = self
            .accept_cookie(ctx, frame, (key, meta, segment), listener, None)
            .or_else(|| self.accept_hashed(ctx, frame, (key, meta, segment), listener, denied))
        {
            return verdict;
        }
        let may_reset =
            listener.unknown_session == UnknownSession::Reset && !segment.flags.has(TcpFlags::RST);
        let numbers = (segment.seq, segment.ack);
        // A failed director cannot deny a session. Even if it is only cut off, it cannot serve a client whose
        // retransmissions keep arriving here.
        if may_reset
            && ctx.outcome == Some(Outcome::Unreachable)
            && self.unreachable.confirm(key, numbers, ctx.now_ns, UNREACHABLE_NS)
        {
            return self.reset_unknown(ctx, frame, key, listener);
        }
        if !denied {
            return self.query_unknown(ctx, frame, key, meta);
        }
        if !may_reset {
            return self.drop(DropReason::SessionDenied);
        }
        // Do not reset the client after a single denial, because the session's registration may not have reached its
        // witnesses yet. The client will retransmit the dropped segment.
        let delay_ns = match listener.expects_stateless_handshakes(ctx.now_ms) {
            true => FIRST_SEGMENT_NS,
            false => RETRANSMISSION_NS * 3 / 2,
        };
        if !self.denials.confirm(key, numbers, ctx.now_ns, delay_ns) {
            return self.drop(DropReason::DeniedOnce);
        }
        self.reset_unknown(ctx, frame, key, listener)
    }

    fn reset_unknown(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        listener: &ListenerEntry,
    ) -> Verdict {
        let Some(hop) = ctx.tables.reply_hop(key) else {
            return self.drop(DropReason::NoRoute);
        };
        match local_reply::reset(frame, &hop) {
            Some(()) => {
                self.counters.add(Count::AnsweredReset, 1);
                let counter_slots = self.table.counter_slots();
                counter_slots
                    .count_reset(counter_slots.slot_for(listener.id, None), Sender::Director);
                Verdict::Transmit
            }
            None => self.drop(DropReason::SessionDenied),
        }
    }

    /// Whether the local table has all replicated sessions of this key's shard.
    pub(in crate::core) fn stores_shard_of(&self, ctx: &BatchContext<'_>, key: &FlowKey) -> bool {
        let stored = self.table.stored_shards();
        stored == ShardSet::ALL || stored.contains(shard_of(ctx.tables, key))
    }

    /// Parks a packet and queries the other directors for its session. Drops the packet if the query cannot be started,
    /// or has already ended without a conclusive answer.
    fn query_unknown(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
    ) -> Verdict {
        let query = MissQuery {
            is_fetch: !self.stores_shard_of(ctx, key),
            ..self.lookup_of(ctx, key, meta)
        };
        let failure = ctx.failure().or_else(|| self.query(ctx, frame, (key, query)).err());
        failure.map_or(Verdict::Parked, |reason| self.drop(reason))
    }

    /// Handles a client's datagram that has no local session. Queries the other directors if they may have the session,
    /// and otherwise opens a new session.
    fn process_unknown_udp(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &mut Frame<'_>,
        key: &FlowKey,
        meta: &Meta,
        listener: &ListenerEntry,
    ) -> Verdict {
        let replicates = listener.replicate_after != ReplicateAfter::Never;
        let is_fetch = replicates && !self.stores_shard_of(ctx, key);
        // Also query for a flow that is known to be registered, even if the cluster has not changed. Routers hash
        // fragments without ports, so one flow's packets can reach different directors.
        let must_query = is_fetch
            || listener.new_udp == NewUdp::Ask
            || replicates
                && (self.table.was_registered(key) || self.needs_udp_session(ctx, key, listener));
        if !(must_query || replicates && (self.query_udp || self.commits.plan.expects_flows)) {
            return self.open_udp(ctx, frame, key, meta, listener);
        }
        // If the rate limiter refuses a required query, it is retried below with `Priority::Optional`, unless
        // `is_flood` is set. A fetch is retried even during a flood, because a replicated flow cannot continue here
        // until its session is fetched. The exception is a flood that coincides with overloaded replicas.
        let is_flood = match (is_fetch, self.table.has_flood_of_flows(listener.id)) {
            (true, flood) => {
                self.limiter.is_overloaded(ctx.now_ns) && (flood || self.table.is_flooded())
            }
            (false, flood) => flood,
        };
        let query = MissQuery { is_fetch, ..self.lookup_of(ctx, key, meta) };
        let refusal = ctx.failure().or_else(|| self.query(ctx, frame, (key, query)).err());
        let Some(reason) = refusal else { return Verdict::Parked };
        let optional = MissQuery { is_bulk: is_fetch, ..query };
        let lacks_token = reason == DropReason::AskBudget && must_query && !is_flood;
        if lacks_token && self.query_as(ctx, frame, (key, optional), Priority::Optional).is_ok() {
            return Verdict::Parked;
        }
        // If the query for the session failed only because the shard's replicas are slow, drop the datagram instead of
        // opening a new session. An existing flow suffers less from a lost datagram than from a change of its backend.
        let is_slow = match reason {
            DropReason::MissUnknown | DropReason::ParkTooLarge => false,
            DropReason::MissTimeout => true,
            _ => {
                is_flood
                    || self.limiter.finds_sessions(ctx, &query)
                    || self.table.was_registered(key)
            }
        };
        if self.room.contains(key)
            || is_fetch
                && is_slow
                && self.table.shards_with_quorum().contains(shard_of(ctx.tables, key))
        {
            return self.drop(reason);
        }
        self.counters.add(Count::UdpScheduledUnasked, 1);
        self.open_udp(ctx, frame, key, meta, listener)
    }
}
