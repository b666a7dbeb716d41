//! Applies `udp-replies`: ends a flow when no reply is outstanding, and schedules the socket's next datagram again.
//!
//! An ended flow is a closed session, which still forwards late replies and their fragments. A socket's successive flows
//! use the same local port. Otherwise a busy socket would fill its port class with closed sessions.
//!
//! Late or additional replies reach the client for about five seconds after the flow's last packet, or for one second
//! if its slot or port is needed. A flow with a lost reply lasts until `idle-timeout`, or for 30 s if it has had no
//! reply. So does a flow whose replies pass through another director than its requests. Without `udp-replies`, a flow
//! lasts until `idle-timeout` with or without replies. A single unanswered datagram may be forged, however, so its flow
//! ends after 30 s during a flood, or if over a quarter of the session table is in use.
//!
//! Workers forward the datagrams of a listener with `udp-replies`, because the fast lane does not count replies. With
//! `udp-replies = 1` and no limits, the fast lane forwards the reply to a single request.

use holdfast_schema::flow::FlowKey;

use super::Admission;
use super::allocation::fixed_reply_key;
use super::choice::{Chooser, Method, hash};
use super::limits::limit_reached;
use super::open_session::{Request, check_first_packet};
use crate::core::context::{Context, Found};
use crate::core::packet::Packet;
use crate::core::protection::Protection;
use crate::core::step::Step;
use crate::core::support::Support;
use crate::drop_reason::DropReason;
use crate::session::{Session, Side, Slot};
use crate::tables::{BackendEntry, block_of};

/// After this many milliseconds, a flow without replies no longer waits for a datagram's last fragment.
const LAST_FRAGMENT_MS: u64 = 1_000;

/// Counts a forwarded datagram or first fragment. `replies` is the listener's `udp-replies`.
pub(crate) fn count_datagram(
    ctx: &Context,
    protection: &mut Protection,
    found: Found,
    replies: u8,
    is_fragment: bool,
) {
    let session = &found.session;
    let ends = match (found.side, replies) {
        // The flow must last until the last fragment, so that all fragments reach one backend.
        (Side::Client, 0) => {
            session.add_awaited(is_fragment.into()) == Some(0)
                || !is_fragment && session.age_ms(ctx.now_ms) >= LAST_FRAGMENT_MS
        }
        (Side::Backend, 0) => false,
        (Side::Client, _) => session.add_awaited(replies.into()) == Some(0),
        (Side::Backend, _) => session.add_awaited(-1) == Some(0),
    };
    if ends {
        end_flow(ctx, protection, session);
    }
}

/// Counts the forwarded last fragment of a client's datagram.
pub(crate) fn count_last_fragment(
    ctx: &Context,
    protection: &mut Protection,
    key: &FlowKey,
    session: &Session<'_>,
) {
    if ctx.udp_replies(key, session) == Some(0)
        && (session.add_awaited(-1) == Some(0) || session.age_ms(ctx.now_ms) >= LAST_FRAGMENT_MS)
    {
        end_flow(ctx, protection, session);
    }
}

fn end_flow(ctx: &Context, protection: &mut Protection, session: &Session<'_>) {
    session.end_flow();
    // The same packet may have opened or established the flow, which queues a registration too.
    protection.register_once(ctx, session.slot());
}

impl Admission {
    /// Opens a session for a datagram whose socket's previous flow has ended.
    pub(crate) fn open_next_flow(
        &mut self,
        ctx: &Context,
        support: &mut Support,
        packet: &mut Packet,
        ended: &Session<'_>,
    ) -> Step {
        let key = packet.key;
        let tables = ctx.tables;
        let Some(listener) = ctx.listener_at(key) else {
            return ctx.drop(DropReason::NoListener).into();
        };
        if listener.has_limits && limit_reached(ctx, listener, &key.src, None).is_some() {
            // Refuse the datagram in the usual way.
            return Step::Reopen(ended.slot());
        }
        if let Some(verdict) = check_first_packet(ctx, &mut support.egress, packet) {
            return verdict.into();
        }
        let named = Method::by_server_id(tables, listener, key, packet.bytes());
        let method =
            match self.choose_method(ctx, &mut support.waiting, packet, listener, named, None) {
                Ok(method) => method,
                Err(verdict) => return verdict.into(),
            };
        let excluded = |id| {
            tables.ends_sessions(listener.id, id, ctx.now_ms)
                || tables
                    .backend(id)
                    .is_none_or(|backend| tables.routes().next_hops(&backend.addr).is_empty())
        };
        let chooser = Chooser { excluded: &excluded, ..Chooser::new(ctx, listener, key) };
        let Ok(backend) = chooser.choose(method) else { return Step::Reopen(ended.slot()) };
        if !ended.detach_flow() {
            return support.waiting.await_lock(ctx, packet).into();
        }
        ctx.note_replacement();
        let request = Request::new(packet, listener, method);
        if let Some(slot) = open_on_same_port(ctx, &request, backend, ended) {
            self.note_opened(ctx, packet, &request, slot);
            support.protection.register(ctx, slot);
            return Step::Forward(slot, Side::Client);
        }
        let method = Method::Bound(backend.id, hash(tables, listener, key));
        self.open_placed(ctx, support, packet, &Request { method, ..request })
    }
}

/// Opens a session whose backend sees the same source address and port as the ended flow's backend did.
fn open_on_same_port(
    ctx: &Context,
    request: &Request<'_>,
    backend: &BackendEntry,
    ended: &Session<'_>,
) -> Option<Slot> {
    let Request { key, listener, .. } = *request;
    let reply = fixed_reply_key(listener, key, backend).or_else(|| {
        let old = ended.reply();
        let may_allocate = ended.is_from_this_process()
            && ctx.tables.own_lips().contains(&old.dst)
            && old.dst.is_v4() == backend.addr.is_v4()
            && ctx.tables.ports().grant(key.protocol).usable & block_of(old.dst_port) != 0;
        let src_port = listener.backend_port(backend, key.dst_port);
        let reply = FlowKey { src: backend.addr, src_port, ..old };
        (may_allocate && !ctx.is_for_request_port(&reply)).then_some(reply)
    })?;
    ctx.sessions.opener().free_earlier_flow(key, &reply);
    let stamp = ctx.unix_ms.max(ended.incarnation().stamp);
    ctx.sessions
        .opener()
        .open(request.new_session(backend.id, reply, ended.bucket(), stamp), ctx.now_ms)
        .ok()
}
