//! Defines the wire format of the connections between directors. Integers are big-endian. Malformed input must cause an
//! error, never a panic.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use holdfast_schema::cluster::DirectorId;

use crate::liveness::links::Broken;
use crate::liveness::{Observation, View};

/// ALPN of connections between members.
pub const ALPN_PEER: &[u8] = b"hf-peer/1";
/// ALPN of connections from joining directors.
pub const ALPN_JOIN: &[u8] = b"hf-join/1";

/// Version of the protocol that follows the ALPN negotiation.
pub const VERSION: u16 = 1;

/// The first byte of each stream, which identifies the stream's kind.
pub(super) mod kind {
    pub(in crate::peer) const HELLO: u8 = 1;
    pub(in crate::peer) const MESSAGES: u8 = 2;
    pub(in crate::peer) const HEARTBEAT: u8 = 3;
    pub(in crate::peer) const REQUEST: u8 = 4;
    pub(in crate::peer) const SNAPSHOT: u8 = 5;
}

/// The first byte of the response to a request or to a snapshot.
pub(super) mod status {
    pub(in crate::peer) const OK: u8 = 0;
    pub(in crate::peer) const ERROR: u8 = 1;
}

/// The kind of traffic that a connection carries.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Purpose {
    /// Heartbeats and requests, such as lookups of sessions that a director does not know.
    Control = 0,
    /// Raft messages and proposals.
    Log = 1,
    /// One snapshot.
    Snapshot = 2,
}

impl Purpose {
    fn from_byte(byte: u8) -> Option<Purpose> {
        match byte {
            0 => Some(Purpose::Control),
            1 => Some(Purpose::Log),
            2 => Some(Purpose::Snapshot),
            _ => None,
        }
    }

    /// The name used in messages and metric labels.
    pub fn name(self) -> &'static str {
        match self {
            Purpose::Control => "control",
            Purpose::Log => "log",
            Purpose::Snapshot => "snapshot",
        }
    }
}

/// The reason why input could not be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Malformed {
    /// The input is truncated.
    #[error("the data is truncated")]
    Truncated,
    /// The input has trailing bytes.
    #[error("the data has trailing bytes")]
    TrailingBytes,
    /// The protocol version is not supported.
    #[error("unsupported protocol version {0}, expected {VERSION}")]
    Version(u16),
    /// A field has an invalid value.
    #[error("invalid {0}")]
    Value(&'static str),
    /// A size exceeds its limit.
    #[error("the size of {0} bytes exceeds the limit")]
    TooLarge(usize),
}

impl From<bytes::TryGetError> for Malformed {
    fn from(_: bytes::TryGetError) -> Malformed {
        Malformed::Truncated
    }
}

fn expect_end(rest: &[u8]) -> Result<(), Malformed> {
    if rest.is_empty() { Ok(()) } else { Err(Malformed::TrailingBytes) }
}

/// The first message that each side of a connection sends. The side that opened the connection sends the byte
/// [`kind::HELLO`] before this message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Hello {
    pub(super) director: DirectorId,
    pub(super) purpose: Purpose,
}

/// Length of an encoded [`Hello`].
pub(super) const HELLO_LEN: usize = 7;

impl Hello {
    pub(super) fn encode(&self) -> [u8; HELLO_LEN] {
        let mut bytes = [0; HELLO_LEN];
        let mut to = bytes.as_mut_slice();
        to.put_u16(VERSION);
        to.put_u32(self.director.0);
        to.put_u8(self.purpose as u8);
        bytes
    }

    pub(super) fn decode(mut bytes: &[u8]) -> Result<Hello, Malformed> {
        let version = bytes.try_get_u16()?;
        if version != VERSION {
            return Err(Malformed::Version(version));
        }
        let director = DirectorId(bytes.try_get_u32()?);
        let purpose = Purpose::from_byte(bytes.try_get_u8()?).ok_or(Malformed::Value("purpose"))?;
        expect_end(bytes)?;
        Ok(Hello { director, purpose })
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Heartbeat {
    pub(super) incarnation: u64,
    pub(super) sequence: u64,
    pub(super) views: Vec<View>,
    /// The sender's broken links. They are encoded after the views, and take no bytes if there are none.
    pub(super) broken: Broken,
}

/// The maximum size of a heartbeat, in bytes.
pub(super) const MAX_HEARTBEAT: usize = 64 << 10;

/// The maximum number of views in a heartbeat. A view is the sender's observation of another director's heartbeats.
const MAX_VIEWS: usize = 1_024;

const VIEW_LEN: usize = 17;

/// The tag of each broken link in a heartbeat.
const BROKEN_LINK: u8 = 0xb1;

impl Heartbeat {
    pub(super) fn encode(&self) -> Bytes {
        let views = &self.views[..self.views.len().min(MAX_VIEWS)];
        let mut to = BytesMut::with_capacity(32 + views.len() * VIEW_LEN);
        to.put_u8(kind::HEARTBEAT);
        to.put_u16(VERSION);
        to.put_u64(self.incarnation);
        to.put_u64(self.sequence);
        to.put_u16(views.len() as u16);
        for view in views {
            to.put_u32(view.subject.0);
            to.put_u64(view.incarnation);
            let (seen, age) = match view.observation {
                Observation::Received(age) => (0, age),
                Observation::Missed => (1, 0),
                Observation::Unknown => (2, 0),
            };
            to.put_u8(seen);
            to.put_u32(age);
        }
        for (peer, is_silent) in &self.broken {
            to.put_u8(BROKEN_LINK);
            to.put_u32(peer.0);
            to.put_u8((*is_silent).into());
        }
        to.freeze()
    }

    /// Decodes a heartbeat. `bytes` must exclude the stream's first byte, which identifies the stream's kind.
    pub(super) fn decode(mut bytes: Bytes) -> Result<Heartbeat, Malformed> {
        let version = bytes.try_get_u16()?;
        if version != VERSION {
            return Err(Malformed::Version(version));
        }
        let incarnation = bytes.try_get_u64()?;
        let sequence = bytes.try_get_u64()?;
        let count = usize::from(bytes.try_get_u16()?);
        if count > MAX_VIEWS {
            return Err(Malformed::Value("number of views"));
        }
        let mut views = Vec::with_capacity(count);
        for _ in 0..count {
            let subject = DirectorId(bytes.try_get_u32()?);
            let incarnation = bytes.try_get_u64()?;
            let (seen, age) = (bytes.try_get_u8()?, bytes.try_get_u32()?);
            let observation = match seen {
                0 => Observation::Received(age),
                1 => Observation::Missed,
                2 => Observation::Unknown,
                _ => return Err(Malformed::Value("view")),
            };
            views.push(View { subject, incarnation, observation });
        }
        let mut broken = Broken::new();
        while bytes.try_get_u8() == Ok(BROKEN_LINK) {
            broken.insert(DirectorId(bytes.try_get_u32()?), bytes.try_get_u8()? != 0);
        }
        // Ignore any remaining bytes, because other tags are reserved for later releases.
        Ok(Heartbeat { incarnation, sequence, views, broken })
    }
}

/// Removes the next length-prefixed frame from the front of `buffer`. Returns `None` if the frame is incomplete.
pub(super) fn take_frame(buffer: &mut BytesMut, limit: usize) -> Result<Option<Bytes>, Malformed> {
    let Some(length) = buffer.first_chunk::<4>() else { return Ok(None) };
    let length = u32::from_be_bytes(*length) as usize;
    if length > limit {
        return Err(Malformed::TooLarge(length));
    }
    if buffer.len() < 4 + length {
        return Ok(None);
    }
    buffer.advance(4);
    Ok(Some(buffer.split_to(length).freeze()))
}

/// Encodes a request's kind byte, its deadline in milliseconds and its length. The receiver needs the length to detect
/// a truncated request, because a stream that the sender drops halfway looks like a finished stream.
pub(super) fn request_header(deadline_ms: u32, length: usize) -> Bytes {
    let mut to = BytesMut::with_capacity(9);
    to.put_u8(kind::REQUEST);
    to.put_u32(deadline_ms);
    to.put_u32(length as u32);
    to.freeze()
}

/// Length of the header between a request's kind byte and its body.
pub(super) const REQUEST_HEADER_LEN: usize = 8;

/// Sent in place of a chunk length after the last chunk of a snapshot.
pub(super) const SNAPSHOT_END: u32 = u32::MAX;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn views() -> impl Strategy<Value = Vec<View>> {
        let seen = prop_oneof![
            any::<u32>().prop_map(Observation::Received),
            Just(Observation::Missed),
            Just(Observation::Unknown)
        ];
        let view = (any::<u32>(), any::<u64>(), seen);
        proptest::collection::vec(
            view.prop_map(|(id, incarnation, observation)| View {
                subject: DirectorId(id),
                incarnation,
                observation,
            }),
            0..20,
        )
    }

    proptest! {
        #[test]
        fn heartbeats_round_trip(
            incarnation: u64, sequence: u64, views in views(), broken: Vec<(u32, bool)>, reserved: Vec<u8>,
        ) {
            prop_assume!(reserved.first() != Some(&BROKEN_LINK));
            let broken = broken.into_iter().map(|(peer, is_silent)| (DirectorId(peer), is_silent)).collect();
            let heartbeat = Heartbeat { incarnation, sequence, views, broken };
            let bytes = Bytes::from([&heartbeat.encode()[..], &reserved].concat());
            prop_assert_eq!(bytes[0], kind::HEARTBEAT);
            prop_assert_eq!(Heartbeat::decode(bytes.slice(1..)), Ok(heartbeat));
        }

        #[test]
        fn frames_round_trip_across_any_split(
            frames in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..50), 0..10),
            cut in 1usize..30,
        ) {
            let mut stream = Vec::new();
            for frame in &frames {
                stream.put_u32(frame.len() as u32);
                stream.put_slice(frame);
            }
            let (mut buffer, mut got) = (BytesMut::new(), Vec::new());
            for chunk in stream.chunks(cut) {
                buffer.extend_from_slice(chunk);
                while let Some(frame) = take_frame(&mut buffer, 50).unwrap() {
                    got.push(frame.to_vec());
                }
            }
            prop_assert_eq!(got, frames);
            prop_assert!(buffer.is_empty());
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>) {
            let _ = Hello::decode(&bytes);
            let _ = Heartbeat::decode(bytes.clone().into());
            let _ = take_frame(&mut BytesMut::from(bytes.as_slice()), 100);
        }
    }

    #[test]
    fn hello_round_trips_and_rejects_other_versions() {
        let hello = Hello { director: DirectorId(9), purpose: Purpose::Snapshot };
        let mut bytes = hello.encode();
        assert_eq!(Hello::decode(&bytes), Ok(hello));
        assert_eq!(Hello::decode(&bytes[..6]), Err(Malformed::Truncated));
        bytes[1] = 2;
        assert_eq!(Hello::decode(&bytes), Err(Malformed::Version(2)));
    }

    /// Directors that run different software releases must be able to decode each other's hellos and heartbeats. The
    /// expected bytes are those that the first release (commit 9c75bef) sends.
    #[test]
    fn wire_bytes_match_first_release() {
        assert_eq!((ALPN_PEER, ALPN_JOIN), (&b"hf-peer/1"[..], &b"hf-join/1"[..]));
        assert_eq!(
            [kind::HELLO, kind::MESSAGES, kind::HEARTBEAT, kind::REQUEST, kind::SNAPSHOT],
            [1, 2, 3, 4, 5]
        );
        assert_eq!([status::OK, status::ERROR], [0, 1]);
        assert_eq!(SNAPSHOT_END, u32::MAX);
        assert_eq!(request_header(0x0102_0304, 5)[..], [4, 1, 2, 3, 4, 0, 0, 0, 5]);
        for (purpose, byte) in [(Purpose::Control, 0), (Purpose::Log, 1), (Purpose::Snapshot, 2)] {
            let hello = Hello { director: DirectorId(0x0a0b_0c0d), purpose };
            assert_eq!(hello.encode(), [0, 1, 0x0a, 0x0b, 0x0c, 0x0d, byte]);
        }
        let view = |subject, observation| View {
            subject: DirectorId(subject),
            incarnation: 4,
            observation,
        };
        let views = vec![
            view(5, Observation::Received(6)),
            view(7, Observation::Missed),
            view(8, Observation::Unknown),
        ];
        let heartbeat = Heartbeat { incarnation: 2, sequence: 3, views, broken: Broken::new() };
        let bytes = [
            &[3, 0, 1][..],
            &[0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 3, 0, 3],
            &[0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 6],
            &[0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 4, 1, 0, 0, 0, 0],
            &[0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 4, 2, 0, 0, 0, 0],
        ];
        assert_eq!(heartbeat.encode(), bytes.concat());
        assert_eq!(Heartbeat::decode(heartbeat.encode().slice(1..)), Ok(heartbeat));
    }

    #[test]
    fn largest_heartbeat_fits_size_limit() {
        let view =
            View { subject: DirectorId(1), incarnation: 1, observation: Observation::Missed };
        let heartbeat = Heartbeat {
            incarnation: 1,
            sequence: 1,
            views: vec![view; MAX_VIEWS + 5],
            broken: Broken::new(),
        };
        assert!(heartbeat.encode().len() <= MAX_HEARTBEAT);
    }

    #[test]
    fn oversized_frame_is_rejected_by_its_length() {
        let mut buffer = BytesMut::from(&101u32.to_be_bytes()[..]);
        assert_eq!(take_frame(&mut buffer, 100), Err(Malformed::TooLarge(101)));
    }
}
