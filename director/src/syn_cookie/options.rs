//! Reads and writes the TCP options of a SYN-cookie handshake.

use crate::wire::emit::{self, BareSegment};
use crate::wire::frame::Frame;
use crate::wire::ip::{header_len_of, pseudo_header};
use crate::wire::tcp_fields::{copy_options, each_option};
use crate::wire::{checksum, ethernet, ipv4, tcp};

/// The segment sizes that a cookie can hold, for IPv4 and for IPv6. A client's MSS is rounded down to one of them.
const SEGMENT_SIZES: [[u16; 4]; 2] = [[536, 1_200, 1_380, 1_460], [1_220, 1_340, 1_420, 1_440]];

/// The largest window scale (RFC 7323 section 2.3).
const MAX_SCALE: u8 = 14;

/// The four-bit value that means "no window scale option".
pub(super) const NO_SCALE: u8 = 15;

/// The options of a SYN or SYN-ACK.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct SynOptions {
    /// The maximum segment size, or 0 if the option is absent.
    pub(crate) mss: u16,
    pub(crate) scale: Option<u8>,
    pub(crate) sack: bool,
}

impl SynOptions {
    /// Reads a segment's options, up to the first malformed one.
    pub(crate) fn parse(segment: &[u8]) -> SynOptions {
        let mut found = SynOptions::default();
        let Some((mut bytes, len)) = copy_options(segment) else { return found };
        each_option(bytes.get_mut(..len).unwrap_or_default(), |option| match *option {
            [2, 4, high, low] => found.mss = u16::from_be_bytes([high, low]),
            [3, 3, scale] => found.scale = Some(scale.min(MAX_SCALE)),
            [4, 2] => found.sack = true,
            _ => {}
        });
        found
    }

    /// Packs a client's options into seven bits: the window scale (bits 0 to 3), the segment size (bits 4 and 5) and
    /// SACK (bit 6).
    pub(super) fn pack(self, is_v6: bool) -> u8 {
        let size = SEGMENT_SIZES[usize::from(is_v6)].iter().rposition(|size| *size <= self.mss);
        self.scale.unwrap_or(NO_SCALE) | (size.unwrap_or(0) as u8) << 4 | u8::from(self.sack) << 6
    }

    pub(super) fn unpack(bits: u8, is_v6: bool) -> SynOptions {
        SynOptions {
            mss: SEGMENT_SIZES[usize::from(is_v6)][usize::from(bits >> 4 & 3)],
            scale: Some(bits & 15).filter(|scale| *scale != NO_SCALE),
            sack: bits & 1 << 6 != 0,
        }
    }

    /// Returns the options for the director's SYN-ACK. `self` holds the options of the client's SYN.
    pub(crate) fn reply(self, mss: u16) -> SynOptions {
        SynOptions { mss, scale: self.scale.map(|_| super::WINDOW_SCALE), sack: self.sack }
    }

    /// The options as three words. An absent option is replaced by padding.
    pub(crate) fn bytes(self) -> [[u8; 4]; 3] {
        let [high, low] = self.mss.to_be_bytes();
        let sack = if self.sack { [1, 1, 4, 2] } else { [1; 4] };
        [[2, 4, high, low], sack, self.scale.map_or([1; 4], |scale| [1, 3, 3, scale])]
    }
}

/// Replaces a frame by a segment without data. `macs` holds the destination and the source.
pub(crate) fn write_segment(
    frame: &mut Frame<'_>,
    macs: [[u8; 6]; 2],
    segment: &BareSegment,
    window: u16,
    options: &[[u8; 4]],
) -> Option<()> {
    let ((src, _), (dst, _), options) = (&segment.src, &segment.dst, options.as_flattened());
    let len = tcp::HEADER_LEN + options.len();
    frame.resize(ethernet::HEADER_LEN + header_len_of(src) + len).then_some(())?;
    let (link, rest) = frame.packet_mut().split_first_chunk_mut()?;
    let (ip, rest) = rest.split_at_mut_checked(header_len_of(src))?;
    let (header, rest) = rest.split_first_chunk_mut()?;
    ethernet::write(link, macs[0], macs[1], src.is_v4());
    emit::ip_header(ip, len as u16, ipv4::PROTOCOL_TCP, src, dst);
    emit::tcp_header(header, segment);
    rest.get_mut(..options.len())?.copy_from_slice(options);
    header[12] = (len as u8 / 4) << 4;
    [header[14], header[15]] = window.to_be_bytes();
    [header[16], header[17]] = [0; 2];
    let sum = pseudo_header(src, dst, ipv4::PROTOCOL_TCP, len) + checksum::sum(header);
    [header[16], header[17]] = checksum::finish(sum + checksum::sum(options)).to_be_bytes();
    Some(())
}
