//! Decides whether a listener admits a new flow, and opens its session.

use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::{ClientAddress, NoBackend};
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::Admission;
use super::allocation::OpenOutcome;
use super::backend_choice::confirm_binding;
use super::choice::Method;
use super::handshake::note_if_overbooked;
use super::holding::must_hold_syn;
use super::limits::limit_reached;
use crate::core::context::{Context, Found, may_be_client};
use crate::core::counters::Count;
use crate::core::egress::Egress;
use crate::core::egress::resets::write_reset;
use crate::core::evidence::count_begun;
use crate::core::outcomes::{count_refusal, note_flow};
use crate::core::packet::Packet;
use crate::core::packet::frame::Verdict;
use crate::core::packet::local_reply::IcmpError;
use crate::core::packet::packet_meta::Segment;
use crate::core::query::outcome::CookieOutcome;
use crate::core::step::{Refusal, Step};
use crate::core::support::Support;
use crate::core::waiting::Waiting;
use crate::drop_reason::DropReason;
use crate::session::{NewSession, OpenError, Side, Slot};
use crate::syn_cookie::Cookie;
use crate::tables::{ListenerEntry, Refusals};
use crate::wire::checksum::frame_ok;

/// The initial flags of a new session.
fn opening_flags(listener: &ListenerEntry) -> SessionFlags {
    let opened = SessionFlags::CLIENT_OPENED;
    match (listener.options.client_address, listener.protocol) {
        (ClientAddress::ProxyV1, Protocol::Tcp) => {
            opened.with(SessionFlags::PROXY_HEADER).with(SessionFlags::PROXY_V1)
        }
        (ClientAddress::ProxyV2, Protocol::Tcp) if listener.is_proxied => {
            opened.with(SessionFlags::PROXY_HEADER).with(SessionFlags::PROXY_MAC)
        }
        (ClientAddress::ProxyV2, Protocol::Tcp) => opened.with(SessionFlags::PROXY_HEADER),
        _ => opened,
    }
}

/// A session that is to be opened.
#[derive(Clone, Copy)]
pub(super) struct Request<'r> {
    pub(super) key: &'r FlowKey,
    /// The connection's SYN.
    pub(super) segment: Segment,
    pub(super) listener: &'r ListenerEntry,
    /// The session that has the same client key and is replaced.
    pub(super) replaces: Option<Slot>,
    pub(super) method: Method,
    pub(super) refusals: Refusals,
    pub(super) cookie: Option<Cookie>,
}

impl<'r> Request<'r> {
    /// The request of a flow's first packet that replaces no session.
    pub(super) fn new(
        packet: &Packet<'r, '_>,
        listener: &'r ListenerEntry,
        method: Method,
    ) -> Request<'r> {
        Request {
            key: packet.key,
            segment: packet.meta.opening_segment(),
            listener,
            replaces: None,
            method,
            refusals: Refusals::default(),
            cookie: None,
        }
    }

    #[inline]
    pub(super) fn new_session(
        &self,
        backend: BackendId,
        reply: FlowKey,
        bucket: Bucket,
        stamp: u64,
    ) -> NewSession {
        let Request { segment, listener, .. } = self;
        NewSession {
            key: *self.key,
            reply,
            listener: listener.id,
            backend,
            mode: listener.mode,
            bucket,
            idle_timeout_ms: listener.idle_timeout_ms,
            replicate_after: listener.replicate_after,
            stamp,
            isn: segment.seq,
            flags: opening_flags(listener),
            seq_end: segment.seq.wrapping_add(segment.len),
            ack: segment.ack,
            replaces: self.replaces,
            cookie: self.cookie,
        }
    }
}

/// Checks that a packet may open a session. Returns `None` if it may, and otherwise the packet's verdict.
pub(crate) fn check_first_packet(
    ctx: &Context,
    egress: &mut Egress,
    packet: &mut Packet,
) -> Option<Verdict> {
    if !may_be_client(ctx.tables, &packet.key.src) {
        return Some(ctx.drop(DropReason::BadSource));
    }
    // Forwarding adjusts the checksum incrementally, so a wrong checksum stays wrong and the backend would discard the
    // packet anyway.
    if !frame_ok(packet.bytes()) {
        if let Some(listener) = ctx.listener_at(packet.key) {
            count_refusal(ctx, listener, None, DropReason::TransportChecksum);
        }
        return Some(ctx.drop(DropReason::TransportChecksum));
    }
    // A packet whose TTL has run out cannot be forwarded. Open no session for it, because the session would hold a table
    // slot and a port until the handshake timed out.
    if packet.meta.ttl <= 1 {
        return Some(egress.send_icmp_error(ctx, packet, IcmpError::TtlExceeded));
    }
    None
}

impl Admission {
    /// Applies a listener's limits to a checked first packet, chooses its backend and opens its session.
    pub(crate) fn open(
        &mut self,
        ctx: &Context,
        support: &mut Support,
        packet: &mut Packet,
        listener: &ListenerEntry,
        replaces: Option<Slot>,
        cookie: Option<Cookie>,
    ) -> Step {
        if must_hold_syn(ctx, packet.key, listener, replaces)
            && support.waiting.await_capacity(ctx, packet, None)
        {
            return Verdict::Parked.into();
        }
        if listener.has_limits
            && let Some(reason) = limit_reached(ctx, listener, &packet.key.src, replaces)
        {
            return refuse(ctx, &mut support.egress, packet, listener, reason, None);
        }
        let named = Method::by_server_id(ctx.tables, listener, packet.key, packet.bytes());
        // A backend with weight 0 still serves the clients that are bound to it.
        if !listener.has_backend() && listener.affinity.is_none() && named.is_none() {
            return refuse(ctx, &mut support.egress, packet, listener, DropReason::NoBackend, None);
        }
        match self.choose_method(ctx, &mut support.waiting, packet, listener, named, replaces) {
            Ok(method) => {
                let request =
                    Request { replaces, cookie, ..Request::new(packet, listener, method) };
                self.open_placed(ctx, support, packet, &request)
            }
            Err(verdict) => verdict.into(),
        }
    }

    /// Opens the session, and commits it.
    pub(super) fn open_placed(
        &mut self,
        ctx: &Context,
        support: &mut Support,
        packet: &mut Packet,
        request: &Request<'_>,
    ) -> Step {
        let replaces = request
            .replaces
            .is_some_and(|old| ctx.session(old).incarnation().isn == request.segment.seq);
        let (slot, held) = match self.allocate_session(ctx, request) {
            OpenOutcome::Opened(slot) => {
                self.note_opened(ctx, packet, request, slot);
                (slot, support.protection.commit(ctx, packet, slot, replaces))
            }
            OpenOutcome::Exists(slot) => (slot, None),
            OpenOutcome::Contended => return support.waiting.await_lock(ctx, packet).into(),
            OpenOutcome::Refused(reason, backend) => {
                return refuse(ctx, &mut support.egress, packet, request.listener, reason, backend);
            }
        };
        if packet.meta.opens() && request.listener.mode != ForwardingMode::FullNat {
            count_begun(ctx, request.listener);
        }
        if let Some(cookie) = request.cookie.filter(|_| packet.meta.is_midstream()) {
            return Step::Connect(slot, cookie);
        }
        held.map_or(Step::Forward(slot, Side::Client), Step::Done)
    }

    pub(super) fn note_opened(
        &self,
        ctx: &Context,
        packet: &Packet,
        request: &Request<'_>,
        slot: Slot,
    ) {
        let Request { key, listener, .. } = *request;
        let session = &ctx.session(slot);
        if listener.limits_backends {
            note_if_overbooked(ctx, session);
        }
        ctx.count(match key.protocol {
            Protocol::Tcp => Count::SessionsOpenedTcp,
            Protocol::Udp => Count::SessionsOpenedUdp,
        });
        if request.replaces.is_some() {
            ctx.count(Count::SessionsReplaced);
            ctx.note_replacement();
        }
        self.record_choice(ctx, request, session);
        if listener.has_limits && request.refusals.backends().is_empty() {
            let rates = (
                listener.options.max_new_connections,
                listener.options.max_new_connections_per_client,
            );
            ctx.sessions.load().charge(listener.id, &key.src, rates, ctx.now_ns);
        }
        if let Some(copies) = ctx.tables.syn_copies().filter(|_| listener.copies_syns()) {
            let syn = if request.cookie.is_some() { &[] } else { packet.bytes() };
            // Without a copy, the backend's reset is forwarded to the client.
            let _ = copies.keep(session.incarnation().counter, request.refusals, syn);
        }
        if key.protocol == Protocol::Udp {
            note_flow(ctx, session);
        }
        // UDP has no handshake, and many flows never get a reply.
        if key.protocol == Protocol::Udp && listener.affinity.is_some() {
            confirm_binding(ctx, session);
        }
    }
}

/// Replaces a session after the backend has accepted a new connection with the same addresses and ports, and returns the
/// new session. The director learns of the new connection from the backend's SYN-ACK. With direct server return, replies
/// bypass the director, so it learns from the client's next segment.
#[cold]
pub(crate) fn reopen_for_port_reuse(
    ctx: &Context,
    waiting: &mut Waiting,
    packet: &Packet,
    found: Found,
) -> Result<Slot, Verdict> {
    let segment = packet.meta.segment;
    let next = if found.is_from_client() { segment.seq } else { segment.ack };
    let reopened = ctx.sessions.opener().reopen(
        found.slot(),
        found.session.backend(),
        found.session.mode(),
        next.wrapping_sub(1),
        ctx.unix_ms,
        ctx.now_ms,
    );
    let slot = reopened.map_err(|error| match error {
        OpenError::Full => ctx.drop(DropReason::SessionTableFull),
        OpenError::HalfOpenFull | OpenError::ClassFull => ctx.drop(DropReason::HalfOpenFull),
        _ => waiting.await_lock(ctx, packet),
    })?;
    ctx.count(Count::SessionsOpenedTcp);
    ctx.count(Count::SessionsReplaced);
    ctx.note_replacement();
    note_if_overbooked(ctx, &ctx.session(slot));
    Ok(slot)
}

/// Counts a connection that cannot be opened, and drops or rejects its first packet.
fn refuse(
    ctx: &Context,
    egress: &mut Egress,
    packet: &mut Packet,
    listener: &ListenerEntry,
    reason: DropReason,
    backend: Option<BackendId>,
) -> Step {
    count_refusal(ctx, listener, backend, reason);
    let rejects =
        reason == DropReason::NoBackend && listener.options.no_backend == NoBackend::Reject;
    let refusal = Refusal { listener: listener.id, reason, rejects };
    if let Some(CookieOutcome::Granted(cookie)) = ctx.claim {
        return Step::Decline(cookie, refusal);
    }
    if rejects {
        return reject(ctx, egress, packet, refusal).into();
    }
    if reason == DropReason::RateLimit && packet.is_tcp() {
        listener.flood.count_limited();
    }
    ctx.drop(reason).into()
}

/// Tells a client that its connection is refused.
pub(crate) fn reject(
    ctx: &Context,
    egress: &mut Egress,
    packet: &mut Packet,
    refusal: Refusal,
) -> Verdict {
    if !packet.is_tcp() {
        return egress.send_icmp_error(ctx, packet, IcmpError::PortUnreachable);
    }
    if write_reset(ctx, packet, refusal.reason).is_err() {
        return ctx.drop(refusal.reason);
    }
    ctx.count_rejection(refusal.listener);
    ctx.answer(Count::AnsweredRejected)
}
