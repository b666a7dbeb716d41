//! Builds the Ethernet frames of ICMP probes, which test whether the routers deliver packets, and parses the frames
//! that come back. Each probe carries a *token*, a number that matches a reply to its probe. This module does no I/O.

use std::net::IpAddr;

use holdfast_director::core::DELIVERY_PROBE_MAGIC;
use holdfast_director::wire::ip::{header_len_of, pseudo_header};
use holdfast_director::wire::{checksum, emit, ethernet, icmp, ipv4, ipv6};
use holdfast_schema::flow::Addr;

/// The protocol number of ICMPv6.
pub const ICMP_V6: u8 = 58;
/// The type of a redirect in ICMP and in ICMPv6.
pub const REDIRECT: [u8; 2] = [5, 137];
/// The offset of the IP protocol number in a frame, for IPv4 and for IPv6.
pub const PROTOCOL_OFFSETS: [usize; 2] = [ethernet::HEADER_LEN + 9, ethernet::HEADER_LEN + 6];
const FRAGMENT_V6: u8 = 44;
const FRAGMENT_HEADER_LEN: usize = 8;

/// The offset of a probe's ICMP header in a frame, for IPv4, for IPv6, and for IPv6 with a fragment header.
pub const ICMP_OFFSETS: [usize; 3] = [
    ethernet::HEADER_LEN + ipv4::HEADER_LEN,
    ethernet::HEADER_LEN + ipv6::HEADER_LEN,
    ethernet::HEADER_LEN + ipv6::HEADER_LEN + FRAGMENT_HEADER_LEN,
];

/// The kind of a received probe.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// An echo request.
    Request,
    /// An echo reply with one of this director's tokens.
    Answer,
    /// Any other echo reply.
    Unrequested,
}

/// An ICMP echo message whose data is [`DELIVERY_PROBE_MAGIC`], a token, and room for the responder's ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Echo {
    /// The source address.
    pub src: IpAddr,
    /// The destination address, which has the same family as the source.
    pub dst: IpAddr,
    /// Whether the message is an echo reply. Hosts do not respond to echo replies.
    pub is_reply: bool,
    /// If set, the IP packet is padded to this length and sent in fragments. With `None`, one small packet is sent.
    pub padded_to: Option<u16>,
}

impl Echo {
    /// Builds the frames that carry this message from `src_mac` to `dst_mac` over a link with this MTU.
    pub fn frames(&self, token: u64, src_mac: [u8; 6], dst_mac: [u8; 6], mtu: u16) -> Vec<Vec<u8>> {
        let (src, dst, v4) = (Addr::from(self.src), Addr::from(self.dst), self.dst.is_ipv4());
        let (message, header_len) = (self.message(token), header_len_of(&dst));
        let protocol = if v4 { ipv4::PROTOCOL_ICMP } else { ICMP_V6 };
        let frame = |protocol: u8, payload: &[u8]| {
            let mut mac = [0; ethernet::HEADER_LEN];
            ethernet::write(&mut mac, dst_mac, src_mac, v4);
            let mut ip = vec![0; header_len];
            emit::ip_header(&mut ip, payload.len() as u16, protocol, &src, &dst);
            [&mac, &ip[..], payload].concat()
        };
        if self.padded_to.is_none() {
            return vec![frame(protocol, &message)];
        }
        // Always send at least two fragments, even if the packet fits the link.
        let room = usize::from(mtu).saturating_sub(header_len + FRAGMENT_HEADER_LEN);
        let size = (room.min(message.len() - 1) & !7).max(8);
        let fragment = |(index, data): (usize, &[u8])| {
            let offset = (index * size) as u16;
            let more = u16::from((index + 1) * size < message.len());
            if !v4 {
                let (offset_field, id) =
                    ((offset | more).to_be_bytes(), (token as u32).to_be_bytes());
                return frame(
                    FRAGMENT_V6,
                    &[&[protocol, 0], &offset_field[..], &id, data].concat(),
                );
            }
            let mut frame = frame(protocol, data);
            let ip = &mut frame[ethernet::HEADER_LEN..][..ipv4::HEADER_LEN];
            ip[4..6].copy_from_slice(&(token as u16).to_be_bytes());
            ip[6..8].copy_from_slice(&((more << 13) | (offset / 8)).to_be_bytes());
            ip[10..12].fill(0);
            let sum = checksum::finish(checksum::sum(ip));
            ip[10..12].copy_from_slice(&sum.to_be_bytes());
            frame
        };
        message.chunks(size).enumerate().map(fragment).collect()
    }

    fn message(&self, token: u64) -> Vec<u8> {
        let (src, dst) = (Addr::from(self.src), Addr::from(self.dst));
        let kind = match (self.dst.is_ipv4(), self.is_reply) {
            (true, false) => icmp::ECHO_REQUEST,
            (true, true) => icmp::ECHO_REPLY,
            (false, false) => icmp::ECHO_REQUEST_V6,
            (false, true) => icmp::ECHO_REPLY_V6,
        };
        let token = token.to_be_bytes();
        // The ICMP identifier and sequence number are the low 32 bits of the token.
        let mut message =
            [&[kind, 0, 0, 0], &token[4..], &DELIVERY_PROBE_MAGIC, &token, &[0; 4]].concat();
        // An echo reply that is sent as a probe gets a different identifier. Otherwise a stateful router could match it
        // with an echo request that is sent at about the same time.
        if self.is_reply {
            message[4] ^= 0x80;
        }
        let padded = usize::from(self.padded_to.unwrap_or(0)).saturating_sub(header_len_of(&dst));
        message.resize(padded.max(message.len()), 0);
        let pseudo = match self.dst {
            IpAddr::V4(_) => 0,
            IpAddr::V6(_) => pseudo_header(&src, &dst, ICMP_V6, message.len()),
        };
        let sum = checksum::finish(pseudo + checksum::sum(&message));
        message[2..4].copy_from_slice(&sum.to_be_bytes());
        message
    }
}

fn is_ipv6(frame: &[u8]) -> bool {
    frame.get(12..ethernet::HEADER_LEN) == Some(&ethernet::TYPE_IPV6.to_be_bytes())
}

/// A received ICMP or ICMPv6 redirect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Redirect {
    /// The MAC address that the redirect was sent to.
    pub to_mac: [u8; 6],
    /// The destination for which the redirect gives a different next hop.
    pub destination: IpAddr,
}

/// Parses a received frame as a redirect, or returns `None` if it is not one. The frame may be truncated.
pub fn redirect(frame: &[u8]) -> Option<Redirect> {
    let family_index = usize::from(is_ipv6(frame));
    let message = frame.get(ICMP_OFFSETS[family_index]..)?;
    let found = (*frame.get(PROTOCOL_OFFSETS[family_index])?, *message.first()?);
    if found != ([ipv4::PROTOCOL_ICMP, ICMP_V6][family_index], REDIRECT[family_index]) {
        return None;
    }
    // In both families, the destination begins 16 bytes after the ICMP header. Those 16 bytes are the start of the
    // quoted IP header in IPv4, and the target address in IPv6.
    let rest = message.get(icmp::HEADER_LEN + 16..)?;
    let destination = match family_index {
        0 => IpAddr::from(*rest.first_chunk::<4>()?),
        _ => IpAddr::from(*rest.first_chunk::<16>()?),
    };
    Some(Redirect { to_mac: *frame.first_chunk()?, destination })
}

/// Parses a received probe. Returns its token, whether it is an echo reply, and the sending director's ID. The ID is 0
/// if the sender is not a director.
pub fn token(frame: &[u8]) -> Option<(u64, bool, u16)> {
    // Check only the offsets that apply to the frame's address family. An ICMPv4 error quotes the probe at the same
    // offset at which an IPv6 fragment carries it, and such an error must not be mistaken for a reply to the probe.
    let offsets = if is_ipv6(frame) { &ICMP_OFFSETS[1..] } else { &ICMP_OFFSETS[..1] };
    offsets.iter().find_map(|&offset| {
        let (header, data) = frame.get(offset..)?.split_at_checked(icmp::HEADER_LEN)?;
        let (token, rest) = data.strip_prefix(&DELIVERY_PROBE_MAGIC)?.split_first_chunk()?;
        let is_reply = [icmp::ECHO_REPLY, icmp::ECHO_REPLY_V6].contains(&header[0]);
        Some((
            u64::from_be_bytes(*token),
            is_reply,
            (u32::from_be_bytes(*rest.first_chunk()?) >> 16) as u16,
        ))
    })
}

#[cfg(test)]
mod tests {
    use holdfast_director::wire::Ip;

    use super::*;

    #[test]
    fn fragments_fit_the_link_and_reassemble() {
        for (src, dst) in [("192.0.2.2", "192.0.2.1"), ("2001:db8::2", "2001:db8::1")] {
            let (src, dst) = (src.parse().unwrap(), dst.parse().unwrap());
            for length in [1400, 1500] {
                let echo = Echo { src, dst, is_reply: false, padded_to: Some(length) };
                let (frames, mut whole) = (echo.frames(7, [2; 6], [4; 6], 1400), Vec::<u8>::new());
                assert_eq!((frames.len(), token(&frames[0])), (2, Some((7, false, 0))));
                for (index, frame) in frames.iter().enumerate() {
                    let ip = Ip::in_frame(frame).unwrap();
                    let fragment = ip.fragment().unwrap();
                    assert!(ip.total_len() <= 1400);
                    assert_eq!((fragment.offset, fragment.more), (whole.len(), index == 0));
                    whole.extend(ip.payload());
                }
                assert_eq!(whole, echo.message(7));
                assert_eq!(whole.len() + header_len_of(&dst.into()), usize::from(length));
            }
        }
    }

    #[test]
    fn unsolicited_echo_reply_does_not_share_identifier_with_requests() {
        let address = "192.0.2.2".parse().unwrap();
        let identifier = |is_reply, token| {
            Echo { src: address, dst: address, is_reply, padded_to: None }.message(token)[4..6]
                .to_vec()
        };
        for first in [0, 0xfff0, 0x7fff_fff0, 0xffff_fff0] {
            assert!(
                (0..300).all(|n| identifier(false, first + n) != identifier(true, first + 300))
            );
        }
    }

    #[test]
    fn redirect_is_parsed_and_not_mistaken_for_probe_reply() {
        for (family_index, src, dst) in
            [(0, "192.0.2.2", "203.0.113.10"), (1, "2001:db8::2", "2001:db8:1::10")]
        {
            let (src, dst) = (src.parse().unwrap(), dst.parse().unwrap());
            let echo = Echo { src, dst, is_reply: false, padded_to: None };
            let probe = echo.frames(7, [4; 6], [2; 6], 1500).remove(0);
            let body = match dst {
                IpAddr::V4(_) => probe[ethernet::HEADER_LEN..].to_vec(),
                IpAddr::V6(dst) => [[0xfe; 16], dst.octets()].concat(),
            };
            let header = [REDIRECT[family_index], 0, 0, 0, 0, 0, 0, 0];
            let frame = [&probe[..ICMP_OFFSETS[family_index]], &header, &body].concat();
            assert_eq!(redirect(&frame), Some(Redirect { to_mac: [2; 6], destination: dst }));
            assert_eq!((token(&frame), redirect(&probe)), (None, None));
            assert!((0..62).all(|length| redirect(&frame[..length]).is_none()));
        }
    }

    #[test]
    fn truncated_frame_has_no_token() {
        let address = "192.0.2.2".parse().unwrap();
        let echo = Echo { src: address, dst: address, is_reply: true, padded_to: None };
        let frame = echo.frames(u64::MAX, [2; 6], [4; 6], 1500).remove(0);
        assert_eq!(token(&frame), Some((u64::MAX, true, 0)));
        assert!((0..frame.len()).all(|length| token(&frame[..length]).is_none()));
    }
}
