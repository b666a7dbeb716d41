//! Sends the datagrams of health checks from a LIP, and keeps the replies (see [`crate::reach`]).

use holdfast_schema::flow::Protocol;

use crate::core::context::Context;
use crate::core::counters::Count;
use crate::core::packet::Packet;
use crate::core::packet::frame::{Frame, HEADROOM, Release, Verdict};
use crate::drop_reason::DropReason;
use crate::reach::{MAX_DATAGRAM, ReachCheck, is_check_port};
use crate::rewrite::own_lip;
use crate::wire::emit::ip_header;
use crate::wire::ip::{header_len_of, pseudo_header};
use crate::wire::{checksum, ethernet, ipv4, ipv6, udp};

const MAX_FRAME: usize = ethernet::HEADER_LEN + ipv6::HEADER_LEN + udp::HEADER_LEN + MAX_DATAGRAM;

/// Sends the request of a UDP check, or records that it could not be sent.
#[cold]
pub(crate) fn send_datagram(ctx: &Context, check: &ReachCheck, release: &mut Release<'_>) {
    let mut chunk = [0; HEADROOM + MAX_FRAME];
    match chunk.get_mut(HEADROOM..).and_then(|bytes| write_request(ctx, check, bytes)) {
        Some(length) => {
            ctx.count(Count::ReachChecks);
            release(&mut Frame::new(&mut chunk, HEADROOM, length), Verdict::Transmit);
        }
        None => ctx.sessions.reach().record_unsent(check),
    }
}

/// Writes the frame of a request, and returns its length.
fn write_request(ctx: &Context, check: &ReachCheck, bytes: &mut [u8]) -> Option<usize> {
    let lip = own_lip(ctx.tables, &check.vip)?;
    let hop = *ctx.tables.routes().hops_between(&lip, &check.vip).first()?;
    let (link, packet) = bytes.split_first_chunk_mut()?;
    let (ip, datagram) = packet.split_at_mut_checked(header_len_of(&lip))?;
    let (header, data) = datagram.split_first_chunk_mut::<{ udp::HEADER_LEN }>()?;
    let datagrams = ctx.sessions.reach().existing_datagrams()?;
    let data_length = datagrams.copy_request(check.local_port(), data)?;
    let length = udp::HEADER_LEN + data_length;
    ethernet::write(link, hop.dst_mac, hop.src_mac, lip.is_v4());
    ip_header(ip, length as u16, ipv4::PROTOCOL_UDP, &lip, &check.vip);
    let [[a, b], [c, d], [e, f]] =
        [check.local_port(), check.port, length as u16].map(u16::to_be_bytes);
    let sum = pseudo_header(&lip, &check.vip, ipv4::PROTOCOL_UDP, length)
        + checksum::sum(&[a, b, c, d, e, f])
        + checksum::sum(data.get(..data_length)?);
    let [g, h] = checksum::finish_udp(sum).to_be_bytes();
    *header = [a, b, c, d, e, f, g, h];
    Some(ethernet::HEADER_LEN + ip.len() + length)
}

/// Consumes a packet without a session if it is the reply to a UDP check of any director.
pub(crate) fn keep_reply(ctx: &Context, packet: &mut Packet) -> Option<Verdict> {
    let key = packet.key;
    let is_reply = is_check_port(key.dst_port)
        && key.protocol == Protocol::Udp
        && !packet.meta.is_icmp_error
        && ctx.tables.is_lip(&key.dst);
    let datagrams = ctx.sessions.reach().existing_datagrams().filter(|_| is_reply)?;
    datagrams.store_reply(key, packet.transport()?.get(udp::HEADER_LEN..)?);
    Some(ctx.drop(DropReason::ReachAnswer))
}
