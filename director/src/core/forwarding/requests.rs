//! Forwards what the BPF program leaves of a UDP request without a session: large and fragmented replies, and ICMP
//! errors. `bpf/request_table.h` describes the table of requests.
//!
//! - A reply that exceeds the smallest MTU of all next hops follows the route, and is fragmented or reported if it is
//!   too big.
//! - The first fragment of a reply keeps other requests from the port for a second, because later fragments have no
//!   identifier.
//! - An ICMP error about a request reaches the client if it quotes the request's identifier.
//! - "Packet too big" about a reply reaches the backend that the scheduler selects, for one of the cluster's LIPs.
//! - Anything else for a request port is dropped as `request_ended`, without a query.

use holdfast_schema::flow::{FlowKey, Protocol};

use super::fragment::send_later_fragment;
use super::fragmenter::split_packet;
use super::send::send;
use crate::core::admission::choice::choose_backend;
use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::egress::Egress;
use crate::core::packet::Packet;
use crate::core::packet::fragment::ParsedFragment;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::local_reply::IcmpError;
use crate::core::step::{Obstacle, Step};
use crate::core::support::Support;
use crate::counter_slots::{CounterSlot, Event};
use crate::drop_reason::DropReason;
use crate::fast_lane::requests::Request;
use crate::rewrite::Rewrite;
use crate::tables::ListenerEntry;
use crate::wire::{ethernet, udp};

/// The rewrite that gives packets with the key `key` the reverse of the key `other`.
fn compile(
    ctx: &Context,
    egress: &mut Egress,
    key: &FlowKey,
    other: &FlowKey,
) -> Result<Rewrite, DropReason> {
    let hop = egress.hop_to_source(ctx, other).ok_or(DropReason::NoRoute)?;
    Ok(Rewrite::translating(key, other, hop))
}

/// Handles a backend's packet for a request port.
#[cold]
pub(crate) fn forward_reply(ctx: &Context, support: &mut Support, packet: &mut Packet) -> Step {
    let Some(request) = find_request(ctx, packet) else {
        return ctx.drop(DropReason::RequestEnded).into();
    };
    let rewrite = match compile(ctx, &mut support.egress, packet.key, &request.key) {
        Ok(rewrite) => Rewrite { from_backend: true, ..rewrite },
        Err(reason) => return ctx.drop(reason).into(),
    };
    let slot = request.counter_slot();
    if packet.meta.is_icmp_error {
        return send_error(ctx, &support.egress, packet, &rewrite, slot).into();
    }
    if packet.meta.ttl <= 1 {
        return support.egress.send_icmp_error(ctx, packet, IcmpError::TtlExceeded).into();
    }
    let is_fragment = packet.is_fragment();
    let shape = packet.meta.shape(Protocol::Udp);
    match send(&rewrite, packet.frame, &packet.meta, &shape, rewrite.mtu(false)) {
        Ok(()) => {
            if request.record_reply(is_fragment, ctx.now_ms) {
                ctx.sessions.counters().slots().count_event(slot, Event::Replied);
            }
            support.egress.count_without_session(ctx, slot, true, packet.frame.len());
            Verdict::Transmit.into()
        }
        Err(Obstacle::Fragment(max_len)) => {
            if let Err(reason) = split_packet(ctx, &mut support.waiting, packet.frame, max_len) {
                return ctx.drop(reason).into();
            }
            packet.meta.total_len = (packet.frame.len() - ethernet::HEADER_LEN) as u16;
            // The pipeline records the flow of a first fragment, unless it is processing one already.
            if is_fragment { Step::LookUp } else { Step::Fragment }
        }
        Err(Obstacle::SendError(error)) => {
            support.egress.send_icmp_error(ctx, packet, error).into()
        }
        Err(Obstacle::Drop(reason)) => ctx.drop(reason).into(),
        Err(_) => ctx.drop(DropReason::Internal).into(),
    }
}

/// The request whose identifier a reply repeats, or an ICMP error quotes.
fn find_request<'c>(ctx: &Context<'c>, packet: &mut Packet) -> Option<Request<'c>> {
    let request = ctx.requests()?.find(packet.key, ctx.now_ms)?;
    let matches = if packet.meta.is_icmp_error {
        request.is_quoted_by(packet.meta.quoted(packet.bytes())?.get(udp::HEADER_LEN..)?)
    } else {
        request.is_answered_by(packet.transport()?.get(udp::HEADER_LEN..)?)
    };
    matches.then_some(request)
}

/// Forwards a later fragment that has no session, if it belongs to a reply. `key` is the key of its flow.
pub(crate) fn forward_reply_fragment(
    ctx: &Context,
    support: &mut Support,
    frame: &mut Frame<'_>,
    parsed: &ParsedFragment,
    key: &FlowKey,
) -> Result<(), DropReason> {
    let requests = ctx.requests().filter(|_| ctx.is_for_request_port(key));
    let request = requests.and_then(|requests| requests.find(key, ctx.now_ms));
    let request = request.filter(Request::awaits_fragments).ok_or(DropReason::FragmentAlone)?;
    send_later_fragment(ctx, support, frame, parsed, Protocol::Udp, |egress| {
        compile(ctx, egress, key, &request.key).map_err(Obstacle::Drop)
    })?;
    support.egress.count_without_session(ctx, request.counter_slot(), true, frame.len());
    Ok(())
}

/// Handles an ICMP error from the path to a client, if the listener's requests have no session.
///
/// A backend can use only "packet too big", from which it learns the MTU towards a LIP. The request may have passed any
/// director, so successive errors name different LIPs.
#[cold]
pub(crate) fn forward_client_error(
    ctx: &Context,
    egress: &mut Egress,
    packet: &mut Packet,
    listener: &ListenerEntry,
) -> Option<Verdict> {
    let key = packet.key;
    ctx.tables.requests_at(listener, key.dst_port)?;
    ctx.requests().filter(|requests| requests.has_listener_port(key.dst_port))?;
    if !packet.meta.reports_too_big(packet.bytes()) {
        return Some(ctx.drop(DropReason::RequestEnded));
    }
    let backend = choose_backend(ctx, listener, key).ok()?;
    let lip = ctx.tables.any_lip(&backend.addr, ctx.now_ns / 1_000)?;
    let reply = FlowKey { dst: lip, ..listener.direction(key, backend).other };
    let slot = ctx.sessions.counters().slots().slot_for(listener.id, Some(backend.id));
    Some(match compile(ctx, egress, key, &reply) {
        Ok(rewrite) => send_error(ctx, egress, packet, &rewrite, slot),
        Err(reason) => ctx.drop(reason),
    })
}

fn send_error(
    ctx: &Context,
    egress: &Egress,
    packet: &mut Packet,
    rewrite: &Rewrite,
    slot: CounterSlot,
) -> Verdict {
    // No ICMP error is ever sent about an ICMP error (RFC 1122 section 3.2.2).
    if packet.meta.ttl <= 1 {
        return ctx.drop(DropReason::TtlExpired);
    }
    if let Err(reason) = rewrite.translate_error(packet.frame, &packet.meta.shape(Protocol::Udp)) {
        return ctx.drop(reason);
    }
    egress.count_without_session(ctx, slot, rewrite.from_backend, packet.frame.len());
    ctx.count(Count::IcmpTranslated);
    Verdict::Transmit
}
