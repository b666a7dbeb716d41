//! Answers echo requests, among them *delivery probes*: echo requests that a director sends through a router to a VIP or a LIP.
//!
//! A probe differs from an ordinary echo request in two ways. It is answered for every VIP and LIP, whatever the health
//! of the backends. Also, the reply goes straight back to the router that delivered the request. A route lookup would
//! not work for the reply, because this director may have sent the probe itself and has no next hop for its own
//! address.
//!
//! The probes test whether the routers deliver packets for these addresses. The data consists of a magic number, a
//! token of eight bytes and four zeros. The reply replaces the zeros with the director's ID and
//! the ID's complement, which leaves the checksum unchanged.

use holdfast_schema::flow::Addr;

use crate::core::context::{Context, may_be_client};
use crate::core::counters::Count;
use crate::core::packet::frame::{Frame, Verdict};
use crate::core::packet::local_reply;
use crate::drop_reason::DropReason;
use crate::tables::NextHop;
use crate::wire::{Ip, ethernet, icmp};

/// The first bytes of a probe's echo data.
pub const DELIVERY_PROBE_MAGIC: [u8; 8] = *b"holdfast";

/// Whether an echo request is a delivery probe.
fn is_probe(frame: &[u8]) -> bool {
    let data = Ip::in_frame(frame).ok().and_then(|ip| ip.payload().get(icmp::HEADER_LEN..));
    data.is_some_and(|data| data.starts_with(&DELIVERY_PROBE_MAGIC))
}

/// The next hop that leads back to the neighbour that delivered a frame.
fn return_hop(frame: &[u8]) -> Option<NextHop> {
    let (src_mac, rest) = frame.split_first_chunk()?;
    Some(NextHop { src_mac: *src_mac, dst_mac: *rest.first_chunk()?, mtu: u16::MAX })
}

fn write_responder(frame: &mut [u8], id: u16) -> Option<()> {
    const OFFSET: usize = icmp::HEADER_LEN + DELIVERY_PROBE_MAGIC.len() + 8;
    let ip = Ip::in_frame(frame).ok().filter(|ip| ip.payload().get(OFFSET..) == Some(&[0; 4]))?;
    let end = ethernet::HEADER_LEN + usize::from(ip.total_len());
    *frame.get_mut(..end)?.last_chunk_mut()? = (u32::from(id) << 16 | u32::from(!id)).to_be_bytes();
    Some(())
}

/// Turns a probe into its reply.
#[cold]
fn answer_delivery_probe(ctx: &Context, frame: &mut Frame<'_>, src: &Addr) -> Verdict {
    let hop = return_hop(frame.packet()).filter(|hop| hop.dst_mac[0] & 1 == 0);
    let Some(hop) = hop.filter(|_| may_be_client(ctx.tables, src)) else {
        return ctx.drop(DropReason::BadSource);
    };
    if local_reply::echo(frame, &hop).is_none() {
        return ctx.drop(DropReason::Internal);
    }
    write_responder(frame.packet_mut(), ctx.sessions.me().0 as u16);
    ctx.answer(Count::AnsweredEcho)
}

/// Turns an echo request into its reply.
#[cold]
pub(crate) fn answer_echo(ctx: &Context, frame: &mut Frame<'_>, src: &Addr, dst: &Addr) -> Verdict {
    let tables = ctx.tables;
    if !tables.is_vip(dst) && !tables.is_lip(dst) {
        return ctx.drop(DropReason::NotOurs);
    }
    if is_probe(frame.packet()) {
        return answer_delivery_probe(ctx, frame, src);
    }
    if !tables.vip_pingable(dst) {
        return ctx.drop(DropReason::EchoUnserved);
    }
    if !may_be_client(tables, src) {
        return ctx.drop(DropReason::BadSource);
    }
    let Some(&hop) = tables.routes().hops_between(dst, src).first() else {
        return ctx.drop(DropReason::NoRoute);
    };
    match local_reply::echo(frame, &hop) {
        Some(()) => ctx.answer(Count::AnsweredEcho),
        None => ctx.drop(DropReason::Internal),
    }
}
