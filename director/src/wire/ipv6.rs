//! Parses IPv6 headers (RFC 8200).

use super::ip::Fragment;
use super::{WireError, be16};

/// The length in bytes of the fixed header.
pub const HEADER_LEN: usize = 40;

/// Next header number of ICMPv6.
pub const ICMP: u8 = 58;

/// Maximum total length of the headers before the transport header. No sender needs more; packets with longer headers
/// are dropped.
const MAX_HEADERS_LEN: usize = 240;

/// The minimum IPv6 MTU (RFC 8200 section 5).
pub const MIN_MTU: u16 = 1_280;

const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
const FRAGMENT: u8 = 44;
const DESTINATION: u8 = 60;

/// An IPv6 packet whose length fields were validated against the buffer.
#[derive(Clone, Copy, Debug)]
pub struct Ipv6<'a> {
    header: &'a [u8; HEADER_LEN],
    extensions: usize,
    protocol: u8,
    payload: &'a [u8],
    fragment: Option<Fragment>,
}

impl<'a> Ipv6<'a> {
    /// Validates the version, payload length and extension headers. Bytes beyond the packet (Ethernet padding) are
    /// excluded from the payload.
    pub fn parse(bytes: &'a [u8]) -> Result<Ipv6<'a>, WireError> {
        let (header, rest) = split(bytes)?;
        let body = rest.get(..usize::from(be16!(header, 4))).ok_or(WireError::Ipv6Malformed)?;
        Ipv6::parse_extensions(header, body)
    }

    /// Like [`Ipv6::parse`], but for the start of a packet as quoted by an ICMP error.
    pub fn parse_truncated(bytes: &'a [u8]) -> Result<Ipv6<'a>, WireError> {
        let (header, rest) = split(bytes)?;
        Ipv6::parse_extensions(header, rest)
    }

    /// Skips the extension headers that do not affect forwarding: hop-by-hop and destination options, a routing header
    /// with no segments left, and the fragment header. An atomic fragment counts as unfragmented (RFC 6946). In a
    /// fragment other than the first, parsing stops after the fragment header, because the rest is data.
    fn parse_extensions(
        header: &'a [u8; HEADER_LEN],
        body: &'a [u8],
    ) -> Result<Ipv6<'a>, WireError> {
        let (mut next, mut payload) = (header[6], body);
        let mut fragment = None;
        while matches!(next, HOP_BY_HOP | ROUTING | FRAGMENT | DESTINATION) {
            let start: &[u8; 8] = payload.first_chunk().ok_or(WireError::Ipv6Malformed)?;
            let length = match next {
                FRAGMENT => {
                    let at = HEADER_LEN + body.len() - payload.len();
                    fragment = fragment.or(Fragment::from_header(start, at));
                    8
                }
                ROUTING if start[3] != 0 => return Err(WireError::Ipv6Extension),
                // Receivers reject a hop-by-hop header that is not the first (RFC 8200 section 4.1).
                HOP_BY_HOP if payload.len() < body.len() => return Err(WireError::Ipv6Extension),
                _ => 8 + usize::from(start[1]) * 8,
            };
            next = start[0];
            payload = payload.get(length..).ok_or(WireError::Ipv6Malformed)?;
            if HEADER_LEN + body.len() - payload.len() > MAX_HEADERS_LEN {
                return Err(WireError::Ipv6Extension);
            }
            if fragment.is_some_and(|fragment| fragment.offset > 0) {
                break;
            }
        }
        let extensions = body.len() - payload.len();
        Ok(Ipv6 { header, extensions, protocol: next, payload, fragment })
    }

    /// The fragmentation fields, if this is a fragment.
    pub fn fragment(&self) -> Option<Fragment> {
        self.fragment
    }

    /// The length in bytes of all headers before the payload.
    pub fn header_len(&self) -> usize {
        HEADER_LEN + self.extensions
    }

    /// The packet's length in bytes. Returns `None` if the length exceeds 65,535, although no frame is that long.
    pub fn total_len(&self) -> Option<u16> {
        be16!(self.header, 4).checked_add(HEADER_LEN as u16)
    }

    /// DSCP and ECN.
    pub fn traffic_class(&self) -> u8 {
        self.header[0] << 4 | self.header[1] >> 4
    }

    /// Hop limit.
    pub fn hop_limit(&self) -> u8 {
        self.header[7]
    }

    /// Protocol number of the payload.
    pub fn protocol(&self) -> u8 {
        self.protocol
    }

    /// Source address.
    pub fn src(&self) -> [u8; 16] {
        *self.header[8..].first_chunk().unwrap_or(&[0; 16])
    }

    /// Destination address.
    pub fn dst(&self) -> [u8; 16] {
        *self.header[24..].first_chunk().unwrap_or(&[0; 16])
    }

    /// The payload.
    pub fn payload(&self) -> &'a [u8] {
        self.payload
    }
}

fn split(bytes: &[u8]) -> Result<(&[u8; HEADER_LEN], &[u8]), WireError> {
    let (header, rest) = bytes.split_first_chunk().ok_or(WireError::Ipv6Malformed)?;
    if header[0] >> 4 != 6 {
        return Err(WireError::Ipv6Malformed);
    }
    Ok((header, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(next: u8, body: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0x6a, 0xb0, 0, 0, 0, body.len() as u8, next, 9];
        bytes.extend((1..=32).chain(body.iter().copied()));
        bytes
    }

    #[test]
    fn fields_match_the_rfc_layout() {
        let mut bytes = packet(6, b"tcp");
        bytes.extend([0; 7]);
        let view = Ipv6::parse(&bytes).unwrap();
        assert_eq!((view.traffic_class(), view.hop_limit(), view.protocol()), (0xab, 9, 6));
        assert_eq!((view.src()[0], view.src()[15], view.dst()[0], view.dst()[15]), (1, 16, 17, 32));
        assert_eq!(
            (view.payload(), view.header_len(), view.total_len()),
            (&b"tcp"[..], 40, Some(43))
        );
    }

    #[test]
    fn extension_headers_are_skipped_or_rejected() {
        let options =
            [60, 0, 1, 4, 0, 0, 0, 0, 17, 1, 1, 12, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 7];
        let bytes = packet(0, &options);
        let view = Ipv6::parse(&bytes).unwrap();
        assert_eq!((view.protocol(), view.payload(), view.header_len()), (17, &[7][..], 64));
        let refused = |next, body: &[u8]| Ipv6::parse(&packet(next, body)).err();
        assert_eq!(refused(ROUTING, &[6, 0, 4, 1, 0, 0, 0, 0]), Some(WireError::Ipv6Extension));
        let behind = [0, 0, 1, 4, 0, 0, 0, 0, 6, 0, 1, 4, 0, 0, 0, 0];
        assert_eq!(refused(DESTINATION, &behind), Some(WireError::Ipv6Extension));
        assert_eq!(refused(HOP_BY_HOP, &[6, 1, 0, 0, 0, 0, 0, 0]), Some(WireError::Ipv6Malformed));
        let long: Vec<u8> = [6, 30].into_iter().chain([0; 246]).collect();
        assert_eq!(refused(DESTINATION, &long), Some(WireError::Ipv6Extension));
        assert_eq!(Ipv6::parse(&packet(6, b"")[..39]).err(), Some(WireError::Ipv6Malformed));
        assert_eq!(Ipv6::parse(&packet(6, b"ab")[..41]).err(), Some(WireError::Ipv6Malformed));
    }

    #[test]
    fn later_fragment_data_is_not_parsed_as_headers() {
        let fragment = |body: &[u8]| {
            let bytes = packet(FRAGMENT, body);
            let view = Ipv6::parse(&bytes).unwrap();
            (view.fragment(), view.protocol(), view.header_len())
        };
        assert_eq!(
            fragment(&[6, 0, 0, 0, 0, 0, 0, 1]),
            (None, 6, 48),
            "an atomic fragment counts as unfragmented"
        );
        let first = Fragment { id: 0x0102_0304, id_offset: 44, offset: 0, more: true };
        let options = [60, 0, 0, 1, 1, 2, 3, 4, 17, 0, 1, 4, 0, 0, 0, 0];
        assert_eq!(fragment(&options), (Some(first), 17, 56));
        let later = Fragment { offset: 8, more: false, ..first };
        assert_eq!(fragment(&[60, 0, 0, 8, 1, 2, 3, 4, 9, 99]), (Some(later), 60, 48));
    }
}
