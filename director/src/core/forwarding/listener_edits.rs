//! Edits TCP segments as a listener's options require. The edits limit the MSS, and pass the client's address by
//! [TOA](crate::core::packet::toa) or [PROXY header](crate::core::packet::proxy_header).
//!
//! Both ways of passing the address make segments longer. The director therefore subtracts the added length from the
//! MSS that the client receives, and from the MTU in every packet-too-big message to the client.
//!
//! TOA is a TCP option that carries the client's address and port to the backend.
//!
//! Forwarding calls this module only if some listener needs an edit (`edits_segments` in `tables/build.rs`).

use holdfast_schema::config::{ClientAddress, ListenerOptions};
use holdfast_schema::session::SessionFlags;

use crate::core::context::{Context, Found};
use crate::core::counters::Count;
use crate::core::packet::frame::Frame;
use crate::core::packet::local_reply::IcmpError;
use crate::core::packet::packet_meta::{Meta, is_fragment};
use crate::core::packet::tcp_edit::{edit_syn, segment_of};
use crate::core::packet::{Packet, proxy_header, tcp_edit, toa};
use crate::core::step::Obstacle;
use crate::drop_reason::DropReason;
use crate::rewrite::Shift;
use crate::session::{Session, Side};
use crate::wire::{Delta, Ip, TcpFlags, icmp, ipv6};

/// Kinds of TCP options: Multipath TCP (RFC 8684) and Fast Open (RFC 7413).
const MULTIPATH: u8 = 30;
const FAST_OPEN: u8 = 34;

/// The smallest MTU of IPv4 (RFC 791).
const MIN_MTU_V4: u16 = 68;

/// The method by which the client's address is passed to a session's backend. A session uses the PROXY header that its
/// listener used when the session opened, even if the listener is reconfigured later.
pub(super) fn address_method(
    session: &Session<'_>,
    options: Option<&ListenerOptions>,
) -> ClientAddress {
    let flags = session.flags();
    match (flags.has(SessionFlags::PROXY_HEADER), options.map(|o| o.client_address)) {
        (true, _) if flags.has(SessionFlags::PROXY_V1) => ClientAddress::ProxyV1,
        (true, _) => ClientAddress::ProxyV2,
        (false, Some(ClientAddress::Toa)) => ClientAddress::Toa,
        (false, _) => ClientAddress::None,
    }
}

/// The maximum number of bytes that a director adds to one client segment.
pub(super) fn overhead(session: &Session<'_>, method: ClientAddress) -> u16 {
    match method {
        ClientAddress::ProxyV1 | ClientAddress::ProxyV2 => session.shift().header_len().into(),
        ClientAddress::Toa => toa::option_len(&session.key()),
        ClientAddress::None => 0,
    }
}

fn options_of<'t>(ctx: &Context<'t>, session: &Session<'_>) -> Option<&'t ListenerOptions> {
    ctx.listener_of(session).map(|listener| &listener.options)
}

/// Edits a client's SYN. If the director passes the client's address to the backend, any data in the SYN is removed,
/// because the data would arrive before the address. The client retransmits the data after the handshake. With TOA the
/// Multipath TCP option is removed too, because Multipath TCP leaves no option space for the address.
fn edit_client_syn(
    frame: &mut Frame<'_>,
    meta: &Meta,
    limit: Option<u16>,
    method: ClientAddress,
) -> Option<Meta> {
    let removed: &[u8] = match method {
        ClientAddress::None => &[],
        ClientAddress::ProxyV1 | ClientAddress::ProxyV2 => &[FAST_OPEN],
        ClientAddress::Toa => &[FAST_OPEN, MULTIPATH],
    };
    edit_syn(segment_of(frame, meta)?, limit, 0, removed)?;
    if method == ClientAddress::None { Some(*meta) } else { tcp_edit::remove_payload(frame, meta) }
}

/// Whether a segment that an edit has lengthened must be truncated to the minimum MTU of IPv6. A client never lowers
/// its path MTU below that minimum, so a packet-too-big message cannot help. The director does not store such messages
/// from routers, so it takes a retransmission as the sign that the segment was too big.
fn exceeds_minimum_mtu(
    ctx: &Context,
    session: &Session<'_>,
    original: &Meta,
    grown: &Meta,
) -> bool {
    let retransmitted =
        |(end, _): (u32, u32)| end.wrapping_sub(original.segment.seq).cast_signed() > 0;
    original.is_v6
        && (original.total_len..grown.total_len).contains(&ipv6::MIN_MTU)
        && (session.seq_numbers(Side::Client).is_some_and(retransmitted)
            || ctx
                .tables
                .routes()
                .reply_hop(&session.reply())
                .is_some_and(|h| h.mtu < grown.total_len))
}

/// Edits a segment as its listener requires, and returns the metadata of the edited segment.
#[cold]
#[inline(never)]
pub(super) fn apply_listener_edits(
    ctx: &Context,
    packet: &mut Packet,
    found: Found,
    shift: Option<&Shift>,
) -> Result<Meta, Obstacle> {
    let Found { session, side } = found;
    let frame = &mut *packet.frame;
    let meta = &packet.meta;
    let segment = &meta.segment;
    let options = options_of(ctx, &session);
    let method = address_method(&session, options);
    let mss = options.and_then(|options| options.mss);
    let syn = segment.flags.has(TcpFlags::SYN);
    let edited = match (side, method) {
        (_, ClientAddress::None) if mss.is_none() => Some(*meta),
        (Side::Client, _) if syn => edit_client_syn(frame, meta, mss, method),
        (Side::Backend, _) if syn => segment_of(frame, meta)
            .and_then(|bytes| edit_syn(bytes, mss, overhead(&session, method), &[]))
            .map(|()| *meta),
        (Side::Client, ClientAddress::ProxyV1 | ClientAddress::ProxyV2) => {
            shift.and_then(|shift| {
                proxy_header::insert(frame, meta, &session, shift, &ctx.tables.header_key)
            })
        }
        (Side::Client, ClientAddress::Toa) if toa::is_needed(&session, segment) => {
            // TOA cannot be added to a fragment. The fragment is forwarded without the option if an earlier segment
            // has completed the handshake.
            if is_fragment(frame.packet()) && session.flags().established() {
                ctx.count(Count::Unshaped);
                return Ok(*meta);
            }
            toa::insert(frame, meta, &session.key())
        }
        _ => Some(*meta),
    };
    let edited = edited.and_then(|edited| {
        if side == Side::Client && exceeds_minimum_mtu(ctx, &session, meta, &edited) {
            tcp_edit::truncate(frame, &edited, ipv6::MIN_MTU.into())
        } else {
            Some(edited)
        }
    });
    edited.ok_or_else(|| {
        Obstacle::Drop(if is_fragment(frame.packet()) {
            DropReason::FragmentGrows
        } else {
            DropReason::TcpMalformed
        })
    })
}

/// Handles an edited segment that could not be sent. `edited` is the segment's metadata after the edit.
/// `Ok` holds the metadata of a shortened segment, which the caller sends instead.
#[cold]
pub(super) fn handle_oversized(
    packet: &mut Packet,
    edited: &Meta,
    session: &Session<'_>,
    shift: Option<&Shift>,
    obstacle: Obstacle,
) -> Result<Meta, Obstacle> {
    let frame = &mut *packet.frame;
    let original = &packet.meta;
    let added = edited.total_len.saturating_sub(original.total_len);
    let too_big = Obstacle::Drop(DropReason::TooBig);
    match obstacle {
        Obstacle::SendError(IcmpError::TooBig(mtu)) => {
            if let Some(quoted) = segment_of(frame, edited) {
                // The error has no checksum yet.
                let _ = proxy_header::erase_mac(session, quoted);
            }
            let minimum = if original.is_v6 { ipv6::MIN_MTU } else { 0 };
            Err(Obstacle::SendError(IcmpError::TooBig(mtu.saturating_sub(added).max(minimum))))
        }
        // Fragments cannot carry the client's address, so the segment is truncated instead. The sender retransmits
        // the missing data.
        Obstacle::Fragment(max_len) if added > 0 || shift.is_some_and(|s| !s.is_constant()) => {
            tcp_edit::truncate(frame, edited, max_len).ok_or(too_big)
        }
        _ => Err(obstacle),
    }
}

/// Edits an ICMP error about a client's TCP segment, before the error's addresses are translated. The reported MTU
/// is reduced by the bytes that directors add. The quoted sequence number is changed back to the number that the
/// client sent, because the client validates that number (RFC 5927 section 4.1).
#[cold]
pub(super) fn edit_icmp_error(
    ctx: &Context,
    packet: &mut Packet,
    session: &Session<'_>,
) -> Option<()> {
    let meta = packet.meta;
    let overhead = overhead(session, address_method(session, options_of(ctx, session)));
    if overhead == 0 {
        return Some(());
    }
    let message = packet.transport()?;
    let (header, quote) = message.split_first_chunk_mut::<{ icmp::HEADER_LEN }>()?;
    let mut change = Delta::NONE;
    let too_big = if meta.is_v6 {
        matches!(header, [2, _, _, _, 0, 0, ..])
    } else {
        matches!(header, [icmp::UNREACHABLE, icmp::CODE_FRAGMENTATION_NEEDED, ..])
    };
    let mtu = u16::from_be_bytes([header[6], header[7]]);
    // Old routers report an MTU of 0 (RFC 1191 section 5).
    if too_big && mtu != 0 {
        let minimum = if meta.is_v6 { ipv6::MIN_MTU } else { MIN_MTU_V4 };
        let new = mtu.saturating_sub(overhead).max(minimum);
        [header[6], header[7]] = new.to_be_bytes();
        change = change.word(mtu, new);
    }
    if session.flags().has(SessionFlags::PROXY_HEADER) {
        let offset = Ip::quoted(meta.is_v6, quote).ok()?.header_len();
        let quoted = quote.get_mut(offset..)?;
        change = change.and(proxy_header::erase_mac(session, quoted));
        let field: &mut [u8; 4] = quoted.get_mut(tcp_edit::SEQUENCE..)?.first_chunk_mut()?;
        let new = session.shift().for_client(u32::from_be_bytes(*field));
        change = change.quad(std::mem::replace(field, new.to_be_bytes()), new.to_be_bytes());
    }
    let checksum = change.apply(u16::from_be_bytes([header[2], header[3]]));
    [header[2], header[3]] = checksum.to_be_bytes();
    Some(())
}
