//! Sends health checks over the same path as client packets, and handles the replies (see [`crate::reach`]).

use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::{FlowKey, Protocol};

use super::reach_datagram::send_datagram;
use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::packet::Packet;
use crate::core::packet::frame::{Frame, HEADROOM, Release, Verdict};
use crate::core::packet::packet_meta::{Class, Segment, classify};
use crate::drop_reason::DropReason;
use crate::reach::{ReachCheck, is_check_port};
use crate::rewrite::{Direction, Rewrite, own_lip};
use crate::wire::TcpFlags;
use crate::wire::emit::{BARE_FRAME, BareSegment, bare_frame};

/// Sends the SYN or the datagram of a health check, or records that it could not be sent.
pub(crate) fn send_check(ctx: &Context, check: &ReachCheck, release: &mut Release<'_>) {
    if check.protocol == Protocol::Udp {
        return send_datagram(ctx, check, release);
    }
    let mut chunk = [0; HEADROOM + BARE_FRAME];
    let mut frame = Frame::new(&mut chunk, HEADROOM, BARE_FRAME);
    let sent = own_lip(ctx.tables, &check.vip).and_then(|lip| {
        let syn = BareSegment {
            src: (lip, check.local_port()),
            dst: (check.vip, check.port),
            seq: check.isn.wrapping_add(check.resets.into()),
            ack: 0,
            flags: if check.resets { TcpFlags::RST } else { TcpFlags::SYN },
        };
        send_directly(ctx, &mut frame, &syn, check.backend)
    });
    if sent.is_some() {
        ctx.count(Count::ReachChecks);
        release(&mut frame, Verdict::Transmit);
    } else {
        ctx.sessions.reach().record_unsent(check);
    }
}

/// Writes a segment into a frame, and prepares the frame for a backend in the same way as a client's packet.
fn send_directly(
    ctx: &Context,
    frame: &mut Frame<'_>,
    segment: &BareSegment,
    backend: BackendId,
) -> Option<()> {
    let (lip, local_port) = &segment.src;
    let (vip, port) = &segment.dst;
    let mut write = |dst_mac, src_mac| {
        let (bytes, len) = bare_frame(segment, dst_mac, src_mac);
        frame.assign(bytes.get(..len)?)
    };
    if is_check_port(*local_port) {
        let hop = ctx.tables.routes().hops_between(lip, vip).first()?;
        return write(hop.dst_mac, hop.src_mac);
    }
    let protocol = Protocol::Tcp;
    let listener = ctx.tables.listener(vip, *port, protocol).filter(|l| l.mode.is_direct())?;
    write([0; 6], [0; 6])?;
    let Ok(Class::Flow(key, meta)) = classify(frame.packet()) else { return None };
    let direction = Direction {
        key,
        other: key.reversed(),
        from_backend: false,
        mode: listener.mode,
        listener: listener.id,
        backend,
        shift: None,
        splice: None,
    };
    let rewrite =
        Rewrite::compile(&direction, ctx.tables, |to| ctx.tables.routes().reply_hop(to)).ok()?;
    rewrite.apply(frame, &meta.shape(protocol)).ok()
}

/// Handles a backend's reply to a health check. The reply's destination is a LIP. The
/// connection is reset even if the reply belongs to an earlier check, because a leftover connection on the backend
/// would interfere with the next check.
#[cold]
pub(crate) fn handle_reach_reply(ctx: &Context, packet: &mut Packet) -> Verdict {
    let key = packet.key;
    let segment = packet.meta.segment;
    let refused = segment.flags.has(TcpFlags::RST);
    if ctx.sessions.reach().is_mistranslated(key, segment.ack) {
        return ctx.drop(DropReason::ReachAnswer);
    }
    let checked_backend = ctx.sessions.reach().record_reply(key.dst_port, segment.ack, refused);
    let reset = BareSegment {
        src: (key.dst, key.dst_port),
        dst: (key.src, key.src_port),
        seq: segment.ack,
        ack: 0,
        flags: TcpFlags::RST,
    };
    match checked_backend {
        Some(backend)
            if !refused && send_directly(ctx, packet.frame, &reset, backend).is_some() =>
        {
            ctx.answer(Count::AnsweredReach)
        }
        _ => ctx.drop(DropReason::ReachAnswer),
    }
}

/// Whether a packet without a session, which is addressed to a LIP, is the reply to a health check.
pub(crate) fn is_reach_reply(ctx: &Context, packet: &Packet) -> bool {
    !packet.meta.is_icmp_error
        && (is_from_dsr_listener(ctx, packet.key)
            || answers_check(ctx, packet.key, &packet.meta.segment))
}

/// Whether a packet's source address and port belong to a TCP listener with direct server return. Backends of such a
/// listener reply from the listener's VIP. If such a packet is addressed to a LIP, it is the reply to a health check.
fn is_from_dsr_listener(ctx: &Context, key: &FlowKey) -> bool {
    let listener = ctx.tables.listener(&key.src, key.src_port, Protocol::Tcp);
    key.protocol == Protocol::Tcp && listener.is_some_and(|listener| listener.mode.is_direct())
}

/// Whether a segment answers a [check](crate::reach) of a backend's own address.
fn answers_check(ctx: &Context, key: &FlowKey, segment: &Segment) -> bool {
    is_check_port(key.dst_port)
        && segment.flags.has(TcpFlags::ACK)
        && (segment.flags.has(TcpFlags::SYN) || segment.flags.has(TcpFlags::RST))
        && ctx.tables.is_lip(&key.dst)
}
