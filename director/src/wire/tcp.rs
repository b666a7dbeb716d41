//! Parses TCP segments (RFC 9293 section 3.1).

use super::{WireError, be16, be32};

/// The length in bytes of a TCP header without options.
pub const HEADER_LEN: usize = 20;

/// The control bits of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TcpFlags(pub u8);

impl TcpFlags {
    /// FIN.
    pub const FIN: TcpFlags = TcpFlags(0x01);
    /// SYN.
    pub const SYN: TcpFlags = TcpFlags(0x02);
    /// RST.
    pub const RST: TcpFlags = TcpFlags(0x04);
    /// ACK.
    pub const ACK: TcpFlags = TcpFlags(0x10);

    /// Whether all bits of `other` are set.
    #[inline]
    pub fn has(self, other: TcpFlags) -> bool {
        self.0 & other.0 == other.0
    }

    /// Whether this is the first segment of a connection: SYN is set, and ACK, RST and FIN are all clear.
    #[inline]
    pub fn opens(self) -> bool {
        self.0 & (Self::SYN.0 | Self::ACK.0 | Self::RST.0 | Self::FIN.0) == Self::SYN.0
    }
}

/// A segment whose data offset was validated against the buffer.
#[derive(Clone, Copy, Debug)]
pub struct Tcp<'a> {
    header: &'a [u8; HEADER_LEN],
    options: &'a [u8],
    payload: &'a [u8],
}

impl<'a> Tcp<'a> {
    /// Splits header, options and payload.
    #[inline]
    pub fn parse(bytes: &'a [u8]) -> Result<Tcp<'a>, WireError> {
        let (header, rest) = bytes.split_first_chunk::<HEADER_LEN>().ok_or(WireError::TcpShort)?;
        let options_len = (usize::from(header[12] >> 4) * 4)
            .checked_sub(HEADER_LEN)
            .ok_or(WireError::TcpDataOffset)?;
        let (options, payload) = rest.split_at_checked(options_len).ok_or(WireError::TcpShort)?;
        Ok(Tcp { header, options, payload })
    }

    /// Source port.
    #[inline]
    pub fn src_port(&self) -> u16 {
        be16!(self.header, 0)
    }

    /// Destination port.
    #[inline]
    pub fn dst_port(&self) -> u16 {
        be16!(self.header, 2)
    }

    /// Sequence number.
    #[inline]
    pub fn seq(&self) -> u32 {
        be32!(self.header, 4)
    }

    /// Acknowledgement number. It is valid only if [`TcpFlags::ACK`] is set.
    #[inline]
    pub fn ack(&self) -> u32 {
        be32!(self.header, 8)
    }

    /// The control bits.
    #[inline]
    pub fn flags(&self) -> TcpFlags {
        TcpFlags(self.header[13])
    }

    /// The data.
    #[inline]
    pub fn payload(&self) -> &'a [u8] {
        self.payload
    }

    /// SEG.LEN: the segment's length in sequence space, including SYN and FIN.
    #[inline]
    pub fn sequence_len(&self) -> u32 {
        let flags = self.flags();
        self.payload.len() as u32
            + u32::from(flags.has(TcpFlags::SYN))
            + u32::from(flags.has(TcpFlags::FIN))
    }

    /// Iterates over the options. The first malformed option yields an error and ends the iteration.
    pub fn options(&self) -> TcpOptions<'a> {
        TcpOptions { rest: self.options }
    }
}

/// Whether a segment has no options other than timestamps and selective acknowledgements, in the layout that all common
/// stacks use (RFC 7323 appendix A). Either option may be absent. `has_usual_options` in `bpf/fast_lane.h` makes the
/// same check.
#[inline]
pub fn has_usual_options(segment: &[u8]) -> bool {
    let header_len = segment.get(12).map_or(0, |offset| usize::from(offset >> 4) * 4);
    let rest = match segment.get(HEADER_LEN..header_len) {
        Some([1, 1, 8, 10, _, _, _, _, _, _, _, _, rest @ ..] | rest) => rest,
        None => return false,
    };
    match rest {
        [] => true,
        [1, 1, 5, len, ..] => usize::from(*len) + 2 == rest.len(),
        _ => false,
    }
}

/// A TCP option: its kind, and the bytes after its length field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TcpOption<'a> {
    /// The option's kind (IANA).
    pub kind: u8,
    /// The option's data.
    pub data: &'a [u8],
}

/// An iterator over options (RFC 9293 section 3.2). It skips no-operation options and stops at end-of-list.
#[derive(Clone, Debug)]
pub struct TcpOptions<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for TcpOptions<'a> {
    type Item = Result<TcpOption<'a>, WireError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let (&kind, rest) = self.rest.split_first()?;
            match kind {
                0 => {
                    self.rest = &[];
                    return None;
                }
                1 => self.rest = rest,
                kind => {
                    let option = rest.split_first().and_then(|(&length, rest)| {
                        rest.split_at_checked(usize::from(length).checked_sub(2)?)
                    });
                    let Some((data, rest)) = option else {
                        self.rest = &[];
                        return Some(Err(WireError::TcpOption));
                    };
                    self.rest = rest;
                    return Some(Ok(TcpOption { kind, data }));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etherparse::{TcpHeader, TcpOptionElement};

    fn encoded(header: &TcpHeader, payload: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        header.write(&mut bytes).unwrap();
        bytes.extend_from_slice(payload);
        bytes
    }

    #[test]
    fn parsed_fields_match_independent_encoder() {
        let mut header = TcpHeader::new(40000, 80, 0xdead_beef, 1000);
        (header.ack, header.acknowledgment_number) = (true, 77);
        (header.syn, header.fin) = (true, true);
        header
            .set_options(&[
                TcpOptionElement::MaximumSegmentSize(1460),
                TcpOptionElement::Noop,
                TcpOptionElement::WindowScale(7),
            ])
            .unwrap();
        let bytes = encoded(&header, b"hello");
        let view = Tcp::parse(&bytes).unwrap();
        assert_eq!((view.src_port(), view.dst_port()), (40000, 80));
        assert_eq!((view.seq(), view.ack()), (0xdead_beef, 77));
        assert_eq!(view.flags().0, 0x13);
        assert_eq!(view.payload(), b"hello");
        assert_eq!(view.sequence_len(), 7);
        let options: Vec<_> = view.options().map(|o| o.map(|o| (o.kind, o.data))).collect();
        assert_eq!(options, [Ok((2, &[5u8, 180][..])), Ok((3, &[7u8][..]))]);
    }

    #[test]
    fn each_malformation_returns_its_error() {
        let mut bytes = encoded(&TcpHeader::new(1, 2, 3, 4), b"");
        assert_eq!(Tcp::parse(&bytes[..19]).err(), Some(WireError::TcpShort));
        bytes[12] = 0x40;
        assert_eq!(Tcp::parse(&bytes).err(), Some(WireError::TcpDataOffset));
        bytes[12] = 0x60;
        assert_eq!(Tcp::parse(&bytes).err(), Some(WireError::TcpShort));
    }

    #[test]
    fn malformed_option_ends_iteration() {
        for (bytes, good) in [
            (&[2u8, 0, 1, 1][..], 0),
            (&[2, 1, 1, 1], 0),
            (&[2, 5, 1, 1], 0),
            (&[1, 1, 1, 2], 0),
            (&[3, 3, 7, 2], 1),
            (&[8, 2, 9, 200], 1),
        ] {
            let parsed_options: Vec<_> = TcpOptions { rest: bytes }.collect();
            assert_eq!(parsed_options.len(), good + 1, "{bytes:?}");
            assert_eq!(parsed_options.last(), Some(&Err(WireError::TcpOption)), "{bytes:?}");
        }
        assert_eq!(
            TcpOptions { rest: &[1, 0, 2, 0] }.count(),
            0,
            "the end-of-list option stops the iteration"
        );
    }

    #[test]
    fn only_a_plain_syn_opens_a_connection() {
        for (flags, opens) in [
            (0x02, true),
            (0xc2, true), // ECN set-up (RFC 3168)
            (0x0a, true),
            (0x12, false),
            (0x03, false),
            (0x06, false),
            (0x10, false),
            (0x00, false),
        ] {
            assert_eq!(TcpFlags(flags).opens(), opens, "{flags:02x}");
        }
    }
}
