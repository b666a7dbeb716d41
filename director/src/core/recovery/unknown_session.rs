//! Handles packets whose session is unknown: queries the other directors, or rejects the packet.
//!
//! A client's datagram of an unknown flow causes a lookup in any of these cases:
//!
//! - The listener has `new-udp = "ask"`. With `replicate-after = "never"`, the other cases do not apply.
//! - The director does not store the flow's shard.
//! - The flow's key was registered with this director as a witness.
//! - The scheduler does not use a hash, or a limit is reached.
//! - The cluster has changed in the last ten seconds.
//!
//! A *fetch* is a lookup by a director that does not store the shard. If no replica answers the fetch for a datagram
//! conclusively, but the shard's leader is reachable, the datagram is dropped. If the leader is unreachable too, the
//! director opens a *provisional* session. Until the director proposes that session, a replicated session of the same
//! flow can replace it.

use holdfast_schema::config::{NewUdp, ReplicateAfter, UnknownSession};
use holdfast_schema::flow::{FlowKey, Protocol};

use super::Recovery;
use crate::core::admission::limits::limit_reached;
use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::egress::resets::write_reset;
use crate::core::packet::Packet;
use crate::core::packet::fragment::ParsedFragment;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::packet_meta::Segment;
use crate::core::query::kinds::{MissKind, Priority};
use crate::core::query::miss::MissQuery;
use crate::core::query::outcome::Outcome;
use crate::core::query::tuning::{FIRST_SEGMENT_NS, RETRANSMISSION_NS, UNREACHABLE_NS};
use crate::core::support::Support;
use crate::core::waiting::Waiting;
use crate::drop_reason::DropReason;
use crate::tables::ListenerEntry;
use crate::wire::TcpFlags;

impl Recovery {
    /// Whether the other directors have denied the session, and it has not been registered with this director since then.
    pub(crate) fn is_denied(&self, ctx: &Context, key: &FlowKey) -> bool {
        let is_recent = |denied_ns| ctx.now_ns.saturating_sub(denied_ns) < RETRANSMISSION_NS;
        ctx.outcome == Some(Outcome::Denied)
            || self.denials.latest_ns().is_some_and(is_recent)
                && self.denials.last_ns(key).is_some_and(|denied_ns| {
                    is_recent(denied_ns)
                        && !ctx
                            .sessions
                            .registrations()
                            .registered_since(key, denied_ns / 1_000_000)
                })
    }

    /// Handles an ICMP error, or a backend's packet.
    pub(crate) fn handle_reply(
        &self,
        ctx: &Context,
        waiting: &mut Waiting,
        packet: &Packet,
        denied: bool,
    ) -> Verdict {
        let Segment { flags, ack, .. } = packet.meta.segment;
        if flags.opens() {
            ctx.drop(DropReason::SynToLip)
        } else if denied && packet.meta.is_icmp_error {
            ctx.drop(DropReason::IcmpDenied)
        } else if flags.has(TcpFlags::SYN)
            && ctx.sessions.half_open().reset_if_evicted(packet.key, ack)
            || denied
        {
            ctx.drop(DropReason::ReplyDenied)
        } else {
            self.query(ctx, waiting, packet)
        }
    }

    /// Handles a client's segment that does not begin a connection.
    pub(crate) fn handle_segment(
        &mut self,
        ctx: &Context,
        waiting: &mut Waiting,
        packet: &mut Packet,
        listener: &ListenerEntry,
        denied: bool,
    ) -> Verdict {
        let may_reset =
            listener.unknown_session == UnknownSession::Reset && !packet.meta.is_reset();
        let numbers = (packet.meta.segment.seq, packet.meta.segment.ack);
        // A failed director cannot deny a session. Even if it is only cut off, it cannot serve a client whose
        // retransmissions keep arriving here.
        if may_reset
            && ctx.outcome == Some(Outcome::Unreachable)
            && self.unreachable.confirm(packet.key, numbers, ctx.now_ns, UNREACHABLE_NS)
        {
            return reset_unknown(ctx, packet, listener);
        }
        if !denied {
            return self.query(ctx, waiting, packet);
        }
        if !may_reset {
            return ctx.drop(DropReason::SessionDenied);
        }
        // Do not reset the client after a single denial, because the session's registration may not have reached its
        // witnesses yet. The client will retransmit the dropped segment.
        let delay_ns = if listener.expects_stateless_handshakes(ctx.now_ms) {
            FIRST_SEGMENT_NS
        } else {
            RETRANSMISSION_NS * 3 / 2
        };
        if !self.denials.confirm(packet.key, numbers, ctx.now_ns, delay_ns) {
            return ctx.drop(DropReason::DeniedOnce);
        }
        reset_unknown(ctx, packet, listener)
    }

    /// Parks a packet and queries the other directors for its session. Drops the packet if the query cannot be started,
    /// or has already ended without a conclusive answer.
    fn query(&self, ctx: &Context, waiting: &mut Waiting, packet: &Packet) -> Verdict {
        if let Some(reason) = ctx.failure() {
            return ctx.drop(reason);
        }
        let query =
            MissQuery { is_fetch: !ctx.stores_shard_of(packet.key), ..self.lookup_of(ctx, packet) };
        ctx.park_or_drop(waiting.query(ctx, packet, query))
    }

    /// Queries the other directors if they may have the session of a client's datagram. Returns `None` if the datagram is
    /// to open a new session.
    pub(crate) fn handle_datagram(
        &self,
        ctx: &Context,
        support: &mut Support,
        packet: &Packet,
        listener: &ListenerEntry,
    ) -> Option<Verdict> {
        let key = packet.key;
        let waiting = &mut support.waiting;
        let replicates = listener.replicate_after != ReplicateAfter::Never;
        let is_fetch = replicates && !ctx.stores_shard_of(key);
        // Also query for a flow that is known to be registered, even if the cluster has not changed. Routers hash
        // fragments without ports, so one flow's packets can reach different directors.
        let must_query = is_fetch
            || listener.new_udp == NewUdp::Ask
            || replicates
                && (ctx.sessions.registrations().was_registered(key)
                    || needs_udp_session(ctx, key, listener));
        if !(must_query
            || replicates && (self.query_udp || support.protection.plan().expects_flows))
        {
            return None;
        }
        // If the rate limiter refuses a required query, it is retried below with `Priority::Optional`, unless
        // `is_flood` is set. A fetch is retried even during a flood, because a replicated flow cannot continue here
        // until its session is fetched. The exception is a flood that coincides with overloaded replicas.
        let mut is_flood = ctx.sessions.tentative().has_flood_of_flows(listener.id);
        if is_fetch {
            is_flood = waiting.are_replicas_overloaded(ctx)
                && (is_flood || ctx.sessions.half_open().is_flooded());
        }
        let query = MissQuery { is_fetch, ..self.lookup_of(ctx, packet) };
        let refusal = ctx.failure().or_else(|| waiting.query(ctx, packet, query).err());
        let Some(reason) = refusal else { return Some(Verdict::Parked) };
        let optional = MissQuery { is_bulk: is_fetch, ..query };
        let lacks_token = reason == DropReason::AskBudget && must_query && !is_flood;
        if lacks_token && waiting.query_as(ctx, packet, optional, Priority::Optional).is_ok() {
            return Some(Verdict::Parked);
        }
        // If the query for the session failed only because the shard's replicas are slow, drop the datagram instead of
        // opening a new session. An existing flow suffers less from a lost datagram than from a change of its backend.
        let is_slow = match reason {
            DropReason::MissUnknown | DropReason::ParkTooLarge => false,
            DropReason::MissTimeout => true,
            _ => {
                is_flood
                    || waiting.finds_sessions(ctx, &query)
                    || ctx.sessions.registrations().was_registered(key)
            }
        };
        if waiting.room().contains(key)
            || is_fetch
                && is_slow
                && ctx.sessions.shards().with_quorum().contains(ctx.shard_of(key))
        {
            return Some(ctx.drop(reason));
        }
        ctx.count(Count::UdpScheduledUnasked);
        None
    }
}

/// Whether a UDP flow that has a session on another director would be harmed if it were treated as new: it could get
/// another backend, or be refused by a limit.
fn needs_udp_session(ctx: &Context, key: &FlowKey, listener: &ListenerEntry) -> bool {
    listener.choice_varies
        && listener.affinity.is_none()
        && listener.udp_replies(key.dst_port).is_none()
        || listener.has_limits && limit_reached(ctx, listener, &key.src, None).is_some()
}

fn reset_unknown(ctx: &Context, packet: &mut Packet, listener: &ListenerEntry) -> Verdict {
    if let Err(reason) = write_reset(ctx, packet, DropReason::SessionDenied) {
        return ctx.drop(reason);
    }
    ctx.count_rejection(listener.id);
    ctx.answer(Count::AnsweredReset)
}

/// Puts a fragment into the waiting room and queries the other directors. The packet's first fragment is either late or
/// went to another director.
pub(crate) fn wait_for_first_fragment(
    ctx: &Context,
    waiting: &mut Waiting,
    frame: &Frame<'_>,
    parsed: &ParsedFragment,
) -> Verdict {
    let tables = ctx.tables;
    let is_dnat_reply = || {
        [Protocol::Tcp, Protocol::Udp]
            .into_iter()
            .any(|protocol| tables.is_dnat_source(&parsed.src, 0, protocol))
    };
    if !tables.is_vip(&parsed.dst) && !tables.is_lip(&parsed.dst) && !is_dnat_reply() {
        return ctx.drop(DropReason::NotOurs);
    }
    if ctx.outcome.is_some_and(|outcome| outcome != Outcome::Found) {
        return ctx.drop(DropReason::FragmentAlone);
    }
    let query = MissQuery::new(parsed.key, MissKind::Fragment);
    let admitted = waiting.admit_query(ctx, &parsed.key, query, query.kind.row().priority);
    let Ok(flow) = admitted else { return ctx.drop(DropReason::FragmentBudget) };
    // This check visits every listener of the VIP, so the budget must limit it too.
    if tables.access().denies_on_all_ports(&parsed.dst, &parsed.src) {
        return ctx.drop(DropReason::ClientDenied);
    }
    ctx.park_or_drop(waiting.enter(ctx, frame.packet(), &flow))
}
