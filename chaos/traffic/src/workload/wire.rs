//! Encodes and decodes the frames of the TCP and UDP echo services. A frame has a 64-byte header, followed by the
//! payload. The header has these fields, each shown with its size in bytes (a field named 0 is zero padding):
//!
//! ```text
//! "HFW1" | kind 1 | name length 1 | 0 2 | sequence 8 | name 16 | source IPv6 16, port 2, 0 2 | length 4 | check 8
//! ```
//! Numbers are big-endian, and IPv4 addresses are stored as IPv4-mapped IPv6 addresses. `check` is the 64-bit FNV-1a
//! hash of the rest of the header and the payload. Unlike the TCP and UDP checksums, it is not rewritten in transit.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// The length of a frame's header in bytes.
pub const HEADER_LEN: usize = 64;
/// The maximum length of a payload in bytes.
pub const MAX_PAYLOAD: usize = 4096;
/// The maximum length of a backend's name in bytes.
pub const MAX_NAME: usize = 16;

const MAGIC: &[u8; 4] = b"HFW1";

/// The value of the `source` field in frames that a client sends.
const UNSPECIFIED_SOURCE: SocketAddr =
    SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED), 0);

/// The type of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A request, which the backend echoes.
    Request,
    /// The backend's reply. It repeats the request's sequence number and payload, and adds the backend's name.
    Reply,
    /// Asks the backend to push UDP datagrams. The sequence number field holds their interval in milliseconds.
    Subscribe,
    /// A UDP datagram that the backend pushes to a subscribed client.
    Push,
}

/// A frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame {
    /// The frame's type.
    pub kind: Kind,
    /// The frame's sequence number.
    pub seq: u64,
    /// The backend's name. It is empty in frames that a client sends.
    pub name: String,
    /// The source address that the backend saw.
    pub source: SocketAddr,
    /// Arbitrary bytes.
    pub payload: Vec<u8>,
}

/// The reason why bytes could not be decoded as a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WireError {
    /// The data is not a frame, or framing was lost.
    #[error("not a frame")]
    Magic,
    /// A field has an invalid value.
    #[error("a malformed frame")]
    Malformed,
    /// The frame was corrupted in transit.
    #[error("the frame's checksum is wrong")]
    Checksum,
}

fn fnv(parts: [&[u8]; 2]) -> u64 {
    parts.iter().flat_map(|p| p.iter()).fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

impl Frame {
    /// Creates a frame for a client to send.
    pub fn from_client(kind: Kind, seq: u64, payload: Vec<u8>) -> Frame {
        let source = UNSPECIFIED_SOURCE;
        Frame { kind, seq, name: String::new(), source, payload }
    }

    /// The frame as bytes.
    pub fn encode(&self) -> Vec<u8> {
        let name = &self.name.as_bytes()[..self.name.len().min(MAX_NAME)];
        let mut out = Vec::with_capacity(HEADER_LEN + self.payload.len());
        out.extend(MAGIC);
        out.push(match self.kind {
            Kind::Request => 1,
            Kind::Reply => 2,
            Kind::Subscribe => 3,
            Kind::Push => 4,
        });
        out.push(name.len() as u8);
        out.extend([0; 2]);
        out.extend(self.seq.to_be_bytes());
        out.extend(name);
        out.resize(32, 0);
        let ip = match self.source.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        out.extend(ip.octets());
        out.extend(self.source.port().to_be_bytes());
        out.extend([0; 2]);
        out.extend((self.payload.len() as u32).to_be_bytes());
        out.extend(fnv([&out, &self.payload]).to_be_bytes());
        out.extend(&self.payload);
        out
    }

    /// Returns the length of the payload that follows `header`.
    pub fn payload_len(header: &[u8; HEADER_LEN]) -> Result<usize, WireError> {
        if &header[..4] != MAGIC {
            return Err(WireError::Magic);
        }
        let length = u32::from_be_bytes([header[52], header[53], header[54], header[55]]) as usize;
        if length > MAX_PAYLOAD { Err(WireError::Malformed) } else { Ok(length) }
    }

    /// Reads a whole frame.
    pub fn decode(bytes: &[u8]) -> Result<Frame, WireError> {
        let (header, payload) = bytes.split_first_chunk::<HEADER_LEN>().ok_or(WireError::Magic)?;
        if Frame::payload_len(header)? != payload.len() {
            return Err(WireError::Malformed);
        }
        let number = |at: usize| {
            let bytes: [u8; 8] = header[at..at + 8].try_into().expect("the slice has eight bytes");
            u64::from_be_bytes(bytes)
        };
        if number(56) != fnv([&header[..56], payload]) {
            return Err(WireError::Checksum);
        }
        let kind = match header[4] {
            1 => Kind::Request,
            2 => Kind::Reply,
            3 => Kind::Subscribe,
            4 => Kind::Push,
            _ => return Err(WireError::Malformed),
        };
        let length = usize::from(header[5]);
        let name = header[16..32].get(..length).ok_or(WireError::Malformed)?;
        let name = std::str::from_utf8(name).map_err(|_| WireError::Malformed)?.to_owned();
        let ip: [u8; 16] = header[32..48].try_into().expect("the slice has sixteen bytes");
        let port = u16::from_be_bytes([header[48], header[49]]);
        let source = SocketAddr::new(Ipv6Addr::from(ip).to_canonical(), port);
        Ok(Frame { kind, seq: number(8), name, source, payload: payload.to_vec() })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame() -> impl Strategy<Value = Frame> {
        let kind = prop_oneof![
            Just(Kind::Request),
            Just(Kind::Reply),
            Just(Kind::Subscribe),
            Just(Kind::Push)
        ];
        (
            kind,
            any::<u64>(),
            "[a-z0-9]{0,16}",
            any::<(IpAddr, u16)>(),
            prop::collection::vec(0u8.., 0..300),
        )
            .prop_map(|(kind, seq, name, (ip, port), payload)| Frame {
                kind,
                seq,
                name,
                source: SocketAddr::new(ip.to_canonical(), port),
                payload,
            })
    }

    proptest! {
        #[test]
        fn frame_round_trips(frame in frame()) {
            prop_assert_eq!(Frame::decode(&frame.encode()), Ok(frame));
        }

        #[test]
        fn one_flipped_bit_is_noticed(frame in frame(), at in any::<prop::sample::Index>(), bit in 0..8u8) {
            let mut bytes = frame.encode();
            let at = at.index(bytes.len());
            bytes[at] ^= 1 << bit;
            prop_assert!(Frame::decode(&bytes).is_err());
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(0u8.., 0..200)) {
            Frame::decode(&bytes).ok();
        }
    }
}
