//! Holds the SYN, or the ACK that completes a handshake, while a limit on open sessions is reached.
//!
//! If a connection closes on another director or another receive queue, this director's count reflects that only after
//! a delay. The client of that connection may reconnect at once, and dropping its packet would delay it for a second.
//! The packet therefore waits in the waiting room until the count of open sessions falls, or until every earlier close
//! has had time to be counted. It is then processed like any other packet, and is not held a second time.

use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::{FlowKey, Protocol};

use super::choice::Chooser;
use crate::core::packet::frame::Frame;
use crate::core::recovery::kinds::MissKind;
use crate::core::recovery::miss::MissQuery;
use crate::core::recovery::waiting_room::{Flow, WaitFor};
use crate::core::{BatchContext, Core, Release};
use crate::load::Counted;
use crate::session::Slot;
use crate::tables::{Bound, ListenerEntry};

/// The maximum time for which a packet is held. It is longer than a pass of the sweep, so that a recent close has time
/// to be replicated. It is shorter than the client's SYN retransmission timeout of one second (RFC 6298 section 2).
const MAX_HOLD_NS: u64 = 750_000_000;

impl Core {
    /// Holds a SYN if a limit on open sessions would refuse it. Returns whether the SYN was parked. A segment that
    /// acknowledges a SYN cookie is also held if a rate limit would refuse it, because the first SYNs of a flood may
    /// have exhausted that limit.
    pub(super) fn hold_syn(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &Frame<'_>,
        key: &FlowKey,
        listener: &ListenerEntry,
        replaces: Option<Slot>,
    ) -> bool {
        (listener.has_limits || listener.limits_backends)
            && key.protocol == Protocol::Tcp
            && replaces.is_none_or(|old| self.table.session(old).flags().closing())
            && (self.is_full(ctx, listener, key, Counted::Connected)
                || ctx.claim.is_some()
                    && self.limit_reached(ctx, listener, &key.src, None).is_some())
            && self.hold(ctx, frame, key, None)
    }

    /// Parks a packet until there is capacity for its session, unless the packet has already waited or the waiting room
    /// is short of space. If a handshake is in progress, `backend` is its backend. Returns whether the packet was
    /// parked.
    pub(in crate::core) fn hold(
        &mut self,
        ctx: &BatchContext<'_>,
        frame: &Frame<'_>,
        key: &FlowKey,
        backend: Option<BackendId>,
    ) -> bool {
        let mut flow = ctx.flow(MissQuery::new(*key, MissKind::Tcp), WaitFor::Capacity(backend));
        flow.since_ns = ctx.now_ns;
        // A packet that has already waited is not held again. The exception is a packet with a SYN cookie that has
        // waited only for the cookie's claim or for the backend's answer.
        ctx.waited.is_none_or(|waited| ctx.claim.is_some() && waited.wait_for == WaitFor::Answer)
            && self.room.may_hold(&key.src)
            && self.enter(ctx, frame.packet(), &flow).is_ok()
    }

    /// Whether the listener, the client or all backends have reached their limit on open sessions.
    fn is_full(
        &self,
        ctx: &BatchContext<'_>,
        listener: &ListenerEntry,
        key: &FlowKey,
        counted: Counted,
    ) -> bool {
        let (tables, load) = (ctx.tables, self.table.load());
        // Full backends do not block a client with a persistence binding, because a backend's limit does not apply to
        // the clients that are bound to it.
        let is_bound = || {
            let client = listener.affinity?.key(&key.src);
            let binding = tables.bindings()?.try_get(&client, ctx.now_ms).ok()??;
            Some(matches!(tables.resolve_binding(listener, binding.backend), Bound::To(_)))
        };
        let chooser = Chooser { tables, load, listener, key, excluded: &|_| false };
        self.connection_limit_reached(listener, &key.src, counted).is_some()
            || chooser.all_are_full(counted) && is_bound() != Some(true)
    }

    /// Releases the packets of a held flow if there is capacity, or if they have waited long enough.
    pub(in crate::core) fn check_held(
        &mut self,
        ctx: &BatchContext<'_>,
        flow: &Flow,
        backend: Option<BackendId>,
        release: &mut Release<'_>,
    ) {
        let (key, waited_ns) = (&flow.key, ctx.now_ns.saturating_sub(flow.since_ns));
        // A held SYN is released as soon as another packet queues behind it. That packet must not be delayed, because
        // it may belong to a connection that another director has admitted.
        let must_leave = waited_ns >= MAX_HOLD_NS
            || backend.is_none() && flow.claim.is_none() && flow.packets > 1;
        let is_full = |listener| match backend {
            Some(backend) => self.handshake_limit(ctx, listener, &key.src, backend).is_some(),
            // Count incomplete handshakes too. A SYN then uses up capacity as soon as it is released, so each
            // connection that closes lets only one waiting SYN through.
            None => {
                self.is_full(ctx, listener, key, Counted::Open)
                    || flow.claim.is_some()
                        && self.limit_reached(ctx, listener, &key.src, None).is_some()
            }
        };
        let listener = ctx.tables.listener(&key.dst, key.dst_port, key.protocol);
        if must_leave || !listener.is_some_and(is_full) {
            self.release_afresh(ctx, *flow, release);
        } else {
            self.room.checks.advance(flow.query.id, flow.since_ns + MAX_HOLD_NS);
        }
    }
}
