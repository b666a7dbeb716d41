//! Translates fragments between IPv4 and IPv6 (RFC 7915 sections 4.1 and 5.1.1).
//!
//! Each fragment keeps its offset, which IPv4 carries in the IP header and IPv6 carries in a Fragment header. The
//! caller rewrites the IP identification.

use holdfast_schema::flow::Protocol;

use super::frame::Frame;
use super::nat_ipv6::{IpEndpoints, change_ports};
use super::packet_meta::Meta;
use crate::tables::NextHop;
use crate::wire::ip::{Fragment, address_sum, header_len_of};
use crate::wire::{Delta, Ip, checksum, emit, ethernet, ipv4, ipv6};

/// The length of the IPv6 Fragment header, in bytes.
pub(in crate::core) const FRAGMENT_HEADER_LEN: usize = 8;

/// The Next Header value of the IPv6 Fragment header.
const FRAGMENT_PROTOCOL: u8 = 44;

/// Rewrites a fragment for a receiver of the other address family. Returns `None` if it cannot be translated.
#[must_use]
pub(in crate::core) fn translate(
    frame: &mut Frame<'_>,
    meta: &Meta,
    protocol: Protocol,
    to: &IpEndpoints,
    hop: &NextHop,
) -> Option<()> {
    frame.resize(ethernet::HEADER_LEN + usize::from(meta.total_len)).then_some(())?;
    let ip = Ip::in_frame(frame.packet()).ok()?;
    let (src, dst, class) = (ip.src(), ip.dst(), ip.traffic_class());
    let fragment = ip.fragment()?;
    let header = usize::from(meta.ip_header_len);
    if fragment.offset == 0 {
        // Extension headers after the Fragment header cannot be removed, because the offsets of all later fragments
        // include their length.
        if meta.is_v6 && header != fragment.id_offset + 4 {
            return None;
        }
        let l4 = frame.packet_mut().get_mut(ethernet::HEADER_LEN + header..)?;
        // IPv6 requires a UDP checksum, which cannot be computed from a single fragment.
        if protocol == Protocol::Udp && !meta.is_v6 && l4.get(6..8)? == [0, 0] {
            return None;
        }
        let addresses = Delta::NONE.sums(address_sum(&src, &dst), address_sum(&to.src, &to.dst));
        change_ports(l4, protocol, to.ports, addresses)?;
    }
    let new_header_len =
        header_len_of(&to.dst) + if to.dst.is_v4() { 0 } else { FRAGMENT_HEADER_LEN };
    frame.move_start(header as isize - new_header_len as isize).then_some(())?;
    let (mac, rest) = frame.packet_mut().split_first_chunk_mut()?;
    let (ip, payload) = rest.split_at_mut_checked(new_header_len)?;
    let ttl = meta.ttl.saturating_sub(1);
    let number = protocol.number();
    match to.dst.is_v4() {
        true => write_v4(ip.first_chunk_mut()?, payload.len(), number, to, &fragment, (class, ttl)),
        false => write_v6(ip, payload.len(), number, to, &fragment, (class, ttl))?,
    }
    ethernet::write(mac, hop.dst_mac, hop.src_mac, to.dst.is_v4());
    Some(())
}

fn write_v4(
    header: &mut [u8; ipv4::HEADER_LEN],
    payload: usize,
    protocol: u8,
    to: &IpEndpoints,
    fragment: &Fragment,
    (class, ttl): (u8, u8),
) {
    emit::ip_header(header, payload as u16, protocol, &to.src, &to.dst);
    header[1] = class;
    [_, _, header[4], header[5]] = fragment.id.to_be_bytes();
    let flags_and_offset =
        (fragment.offset / 8) as u16 | if fragment.more { ipv4::MORE_FRAGMENTS } else { 0 };
    [header[6], header[7]] = flags_and_offset.to_be_bytes();
    header[8] = ttl;
    header[10..12].fill(0);
    let check = checksum::finish(checksum::sum(header));
    [header[10], header[11]] = check.to_be_bytes();
}

fn write_v6(
    headers: &mut [u8],
    payload: usize,
    protocol: u8,
    to: &IpEndpoints,
    fragment: &Fragment,
    (class, ttl): (u8, u8),
) -> Option<()> {
    let (header, fragment_header) = headers.split_first_chunk_mut::<{ ipv6::HEADER_LEN }>()?;
    emit::ip_header(
        header,
        (FRAGMENT_HEADER_LEN + payload) as u16,
        FRAGMENT_PROTOCOL,
        &to.src,
        &to.dst,
    );
    header[0] |= class >> 4;
    header[1] |= class << 4;
    header[7] = ttl;
    let [high, low] = (fragment.offset as u16 | u16::from(fragment.more)).to_be_bytes();
    let [a, b, c, d] = fragment.id.to_be_bytes();
    *fragment_header.first_chunk_mut::<FRAGMENT_HEADER_LEN>()? =
        [protocol, 0, high, low, a, b, c, d];
    Some(())
}
