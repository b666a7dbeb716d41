//! Encodes and decodes all messages and on-disk records. No other module depends on the details of the byte format.
//!
//! Every message and record is a frame: `type u16, layout u16, length u32` (little endian), then
//! `length` bytes of bincode (legacy configuration: fixed-width integers). An unknown type or a newer
//! layout is an error; the reader never guesses and never skips a frame.
//!
//! Other software releases read these frames, both from disk and from the network in clusters of mixed versions. The
//! following rules therefore apply:
//!
//! - A *layout* is one version of a frame's encoding. A layout never changes, and has the number of the
//!   [`Format`](holdfast_schema::format::Format) that introduced it.
//!   `tests/frames` has one frame of each kind in each layout, and a test compares them with the encoder's output.
//! - A value is written in the oldest layout that can represent it. A value that needs a newer layout is written only
//!   once the whole cluster can read that layout.
//! - Some types are embedded in several kinds of frame and gain fields over time. Such a type carries its own layout
//!   version (`schema/src/cluster/layout.rs`).

pub mod compact;
pub mod datagram;
pub mod disk;
#[cfg(test)]
pub(crate) mod frames;
pub mod subscription;
pub mod wire;

use bincode::config::{Configuration, Fixint, Limit, LittleEndian};

/// The largest frame body that is read or written.
pub const MAX_BODY_BYTES: usize = 512 << 20;

/// The largest body accepted in a frame from an unauthenticated peer ([`Framed::UNAUTHENTICATED`]).
pub const MAX_UNAUTHENTICATED_BODY_BYTES: usize = 64 << 10;

const HEADER_BYTES: usize = 8;

type Config = Configuration<LittleEndian, Fixint, Limit<MAX_BODY_BYTES>>;
const CONFIG: Config = bincode::config::legacy().with_limit::<MAX_BODY_BYTES>();

/// The bincode configuration for frames from peers without a certificate. Its size limit must be small, because bincode
/// allocates as many bytes as a length field claims, up to that limit.
const UNAUTHENTICATED_CONFIG: Configuration<
    LittleEndian,
    Fixint,
    Limit<MAX_UNAUTHENTICATED_BODY_BYTES>,
> = bincode::config::legacy().with_limit::<MAX_UNAUTHENTICATED_BODY_BYTES>();

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $number:literal,)*) => {
        /// The types of frame. Numbers are never reused.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[repr(u16)]
        pub enum Kind {
            $($(#[$doc])* $name = $number,)*
        }

        /// The type of a frame, if this release knows it.
        pub fn kind(frame: &[u8]) -> Option<Kind> {
            match u16::from_le_bytes(*frame.first_chunk()?) {
                $($number => Some(Kind::$name),)*
                _ => None,
            }
        }
    };
}

kinds! {
    /// [`wire::RaftBatch`]
    RaftBatch = 0x4801,
    /// [`wire::Forward`]
    Forward = 0x4802,
    /// [`wire::NodeMessage`]
    NodeMessage = 0x4803,
    /// [`wire::Request`]
    Request = 0x4804,
    /// [`wire::Response`]
    Response = 0x4805,
    /// [`wire::SnapshotHeader`]
    SnapshotHeader = 0x4806,
    /// [`wire::JoinAsk`]
    JoinAsk = 0x4808,
    /// [`wire::JoinAnswer`]
    JoinAnswer = 0x4809,
    /// [`wire::Register`]
    Register = 0x480a,
    /// [`wire::Registration`]
    Registration = 0x480b,
    /// [`subscription::Subscriptions`]
    Subscriptions = 0x4810,
    /// [`wire::Lookups`]
    Lookups = 0x4811,
    /// [`wire::Replies`]
    Replies = 0x4812,
    /// [`compact::CompactRegister`]
    CompactRegister = 0x4813,
    /// [`datagram::DatagramFrame`]
    Datagram = 0x4814,
    /// [`wire::ShardEntry`]
    ShardEntry = 0x4820,
    /// [`wire::ChangeBatch`]
    ChangeBatch = 0x4821,
    /// [`wire::ControlEntry`]
    ControlEntry = 0x4822,
    /// [`disk::StoredSession`]
    StoredSession = 0x4840,
    /// [`disk::ShardMeta`]
    ShardMeta = 0x4841,
    /// [`disk::ControlRecord`]
    ControlRecord = 0x4842,
    /// [`disk::GroupMeta`]
    GroupMeta = 0x4843,
    /// [`disk::Identity`]
    Identity = 0x4844,
    /// [`disk::MachineImage`]
    MachineImage = 0x4845,
    /// [`disk::Tombs`]
    Tombs = 0x4846,
    /// [`disk::StoredRevision`]
    StoredRevision = 0x4847,
}

/// The reason why a frame cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum CodecError {
    /// The frame has fewer bytes than its header announces.
    #[error("frame is truncated: {actual} bytes of {expected}")]
    Truncated {
        /// The number of bytes that are present.
        actual: usize,
        /// The number of bytes that were expected.
        expected: usize,
    },
    /// Extra bytes follow the frame.
    #[error("{0} trailing bytes after the frame")]
    Trailing(usize),
    /// The frame has a different type than expected.
    #[error("frame type {found:#06x} where {expected:?} was expected")]
    Type { found: u16, expected: Kind },
    /// The frame's layout is unknown to this release.
    #[error("{kind:?} has format {found}, this release reads up to {known}: install a newer one")]
    Layout {
        kind: Kind,
        found: u16,
        /// The newest layout that this release reads.
        known: u16,
    },
    /// The body does not decode.
    #[error("cannot decode {kind:?}: {cause}")]
    Body { kind: Kind, cause: String },
}

/// A type that is encoded as a frame of its own.
pub trait Framed: bincode::Encode + bincode::Decode<()> {
    /// The frame's type number.
    const KIND: Kind;
    /// The newest layout that this release reads.
    const NEWEST: u16 = 1;
    /// Whether peers without a certificate can send this type of frame.
    const UNAUTHENTICATED: bool = false;

    /// The layout in which this value is written: the oldest layout that can represent it.
    fn layout(&self) -> u16 {
        1
    }
}

/// Encodes a value as a frame.
///
/// The size is not checked, because this program creates the values. Readers reject a body above [`MAX_BODY_BYTES`].
pub fn encode<T: Framed>(value: &T) -> Vec<u8> {
    let mut out = vec![0; HEADER_BYTES];
    bincode::encode_into_std_write(value, &mut out, CONFIG)
        .expect("encoding into a Vec cannot fail");
    write_header(&mut out, T::KIND, value.layout());
    out
}

fn write_header(frame: &mut [u8], kind: Kind, layout: u16) {
    let length = (frame.len() - HEADER_BYTES) as u32;
    frame[0..2].copy_from_slice(&(kind as u16).to_le_bytes());
    frame[2..4].copy_from_slice(&layout.to_le_bytes());
    frame[4..8].copy_from_slice(&length.to_le_bytes());
}

/// Encodes a value without a frame's header, for embedding in another frame.
pub fn encode_body<T: bincode::Encode>(value: &T) -> Vec<u8> {
    bincode::encode_to_vec(value, CONFIG).expect("encoding into a Vec cannot fail")
}

/// Decodes the result of [`encode_body`].
pub fn decode_body<T: bincode::Decode<()>>(bytes: &[u8]) -> Option<T> {
    let (value, used) = bincode::decode_from_slice(bytes, CONFIG).ok()?;
    (used == bytes.len()).then_some(value)
}

/// The number of bytes that a value occupies within a frame.
pub fn encoded_len<T: bincode::Encode>(value: &T) -> usize {
    let mut counter = bincode::enc::write::SizeWriter::default();
    bincode::encode_into_writer(value, &mut counter, CONFIG).expect("counting cannot fail");
    counter.bytes_written
}

/// Decodes a frame.
pub fn decode<T: Framed>(bytes: &[u8]) -> Result<T, CodecError> {
    let (kind, layout, body) = split(bytes)?;
    if kind != T::KIND as u16 {
        return Err(CodecError::Type { found: kind, expected: T::KIND });
    }
    if !(1..=T::NEWEST).contains(&layout) {
        return Err(CodecError::Layout { kind: T::KIND, found: layout, known: T::NEWEST });
    }
    let decoded = if T::UNAUTHENTICATED {
        bincode::decode_from_slice(body, UNAUTHENTICATED_CONFIG)
    } else {
        bincode::decode_from_slice(body, CONFIG)
    };
    let (value, used) =
        decoded.map_err(|e| CodecError::Body { kind: T::KIND, cause: e.to_string() })?;
    if used != body.len() {
        return Err(CodecError::Trailing(body.len() - used));
    }
    Ok(value)
}

/// The layout of a frame; `None` if the bytes are not a frame.
pub fn layout(bytes: &[u8]) -> Option<u16> {
    split(bytes).ok().map(|(_, layout, _)| layout)
}

/// Whether the header in `bytes` has the frame type of `T`. The layout is not checked.
pub fn is<T: Framed>(bytes: &[u8]) -> bool {
    bytes.get(0..2) == Some(&(T::KIND as u16).to_le_bytes())
}

fn split(bytes: &[u8]) -> Result<(u16, u16, &[u8]), CodecError> {
    let header: &[u8; HEADER_BYTES] = bytes
        .first_chunk()
        .ok_or(CodecError::Truncated { actual: bytes.len(), expected: HEADER_BYTES })?;
    let [k0, k1, v0, v1, l0, l1, l2, l3] = *header;
    let length = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
    let body = &bytes[HEADER_BYTES..];
    if body.len() < length {
        return Err(CodecError::Truncated { actual: bytes.len(), expected: HEADER_BYTES + length });
    }
    if body.len() > length {
        return Err(CodecError::Trailing(body.len() - length));
    }
    Ok((u16::from_le_bytes([k0, k1]), u16::from_le_bytes([v0, v1]), body))
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::RequestId;

    use super::wire::{ChangeBatch, Forward, JoinAsk, NodeMessage};
    use super::*;

    #[test]
    fn frame_round_trips() {
        let frame = encode(&NodeMessage { body: vec![1, 2, 3] });
        assert!(is::<NodeMessage>(&frame));
        assert_eq!(decode::<NodeMessage>(&frame).unwrap().body, [1, 2, 3]);
    }

    #[test]
    fn wrong_type_or_layout_is_reported() {
        let mut frame = encode(&NodeMessage { body: vec![] });
        assert!(matches!(decode::<Forward>(&frame), Err(CodecError::Type { found: 0x4803, .. })));
        frame[2] = 7;
        let error = decode::<NodeMessage>(&frame).unwrap_err();
        assert_eq!(
            error.to_string(),
            "NodeMessage has format 7, this release reads up to 1: install a newer one"
        );
    }

    #[test]
    fn invalid_frame_lengths_are_rejected() {
        let frame = encode(&NodeMessage { body: vec![5; 40] });
        for cut in 0..frame.len() {
            assert!(decode::<NodeMessage>(&frame[..cut]).is_err());
        }
        let mut long = frame.clone();
        long.push(0);
        assert_eq!(decode::<NodeMessage>(&long).unwrap_err(), CodecError::Trailing(1));
        // A vector that claims more elements than bytes exist must fail without allocating them.
        let mut forged = encode(&ChangeBatch { changes: vec![] });
        forged[8..16].copy_from_slice(&u64::MAX.to_le_bytes());
        assert!(matches!(decode::<ChangeBatch>(&forged), Err(CodecError::Body { .. })));
    }

    #[test]
    fn unauthenticated_frame_cannot_force_large_allocation() {
        let request = |signing_request| JoinAsk {
            request: RequestId(1),
            name: "d2".to_owned(),
            secret: [7; 32],
            address: "192.0.2.1:7400".parse().unwrap(),
            signing_request,
            connected: Vec::new(),
            hops: 0,
        };
        let frame = encode(&request(vec![5; 1_000]));
        assert_eq!(decode::<JoinAsk>(&frame).unwrap().signing_request.len(), 1_000);
        // Forge a frame of one kilobyte in which the length field of `signing_request` claims 100 MB.
        let mut forged = frame;
        let at = forged.windows(8).position(|w| w == 1_000u64.to_le_bytes()).unwrap();
        forged[at..at + 8].copy_from_slice(&(100u64 << 20).to_le_bytes());
        let error = decode::<JoinAsk>(&forged).unwrap_err().to_string();
        assert!(error.contains("LimitExceeded"), "the size limit must apply: {error}");
    }
}
