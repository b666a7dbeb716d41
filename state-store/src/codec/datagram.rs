//! Encodes the datagrams of commits. A list is divided among several frames, each of which can be decoded alone.

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode, decode_from_slice, encode_into_slice};
use holdfast_schema::protection::{Commit, CommitVerdict, Datagram, Origin};

use super::compact::{Difference, Previous};
use super::{CONFIG, Framed, HEADER_BYTES, Kind, split, write_header};

/// The largest frame. Even when sealed and relayed, it fits into the 1,200 bytes that every QUIC path carries.
pub const MAX_FRAME_BYTES: usize = 1_148;

const LAYOUT: u16 = 11;

// The first byte of the body.
const COMMITS: u8 = 0;
const VERDICTS: u8 = 1;
const PROBE: u8 = 2;
const PROBE_REPLY: u8 = 3;
const STOPPING: u8 = 4;

// The flags of a commit.
const REPLACES: u8 = 1;
const IS_UPDATE: u8 = 2;

/// The offset of a list's items, which follow the first byte, the origin and their number.
const ITEMS_OFFSET: usize = HEADER_BYTES + 1 + 10 + 2;

/// A [`Datagram`] as one frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DatagramFrame(pub Datagram);

impl Framed for DatagramFrame {
    const KIND: Kind = Kind::Datagram;
    const NEWEST: u16 = LAYOUT;

    fn layout(&self) -> u16 {
        LAYOUT
    }
}

fn compact(commit: &Commit, previous: &mut Previous) -> Result<(u32, u8, Difference), EncodeError> {
    let flags = u8::from(commit.replaces) * REPLACES + u8::from(commit.is_update) * IS_UPDATE;
    Ok((commit.ticket, flags, previous.advance(&commit.record)?))
}

impl Encode for DatagramFrame {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        match &self.0 {
            Datagram::Commits(origin, commits) => {
                (COMMITS, origin, commits.len() as u16).encode(to)?;
                let mut previous = Previous::default();
                commits.iter().try_for_each(|commit| compact(commit, &mut previous)?.encode(to))
            }
            Datagram::Verdicts(origin, verdicts) => {
                (VERDICTS, origin, verdicts.len() as u16).encode(to)?;
                verdicts.iter().try_for_each(|verdict| verdict.encode(to))
            }
            Datagram::Probe(sent_us) => (PROBE, sent_us).encode(to),
            Datagram::ProbeReply { sent_us, accepts } => (PROBE_REPLY, sent_us, accepts).encode(to),
            Datagram::Stopping => STOPPING.encode(to),
        }
    }
}

impl<Context> Decode<Context> for DatagramFrame {
    fn decode<D: Decoder<Context = Context>>(from: &mut D) -> Result<Self, DecodeError> {
        Ok(DatagramFrame(match u8::decode(from)? {
            COMMITS => {
                let origin = Origin::decode(from)?;
                let (mut previous, mut commits) = (Previous::default(), Vec::new());
                for _ in 0..u16::decode(from)? {
                    let (ticket, flags): (u32, u8) = Decode::decode(from)?;
                    let [replaces, is_update] = [REPLACES, IS_UPDATE].map(|flag| flags & flag != 0);
                    commits.push(Commit {
                        ticket,
                        replaces,
                        is_update,
                        record: previous.decode_next(from)?,
                    });
                }
                Datagram::Commits(origin, commits)
            }
            VERDICTS => {
                let (origin, mut verdicts) = (Origin::decode(from)?, Vec::new());
                for _ in 0..u16::decode(from)? {
                    verdicts.push(Decode::decode(from)?);
                }
                Datagram::Verdicts(origin, verdicts)
            }
            PROBE => Datagram::Probe(u64::decode(from)?),
            PROBE_REPLY => {
                Datagram::ProbeReply { sent_us: u64::decode(from)?, accepts: bool::decode(from)? }
            }
            STOPPING => Datagram::Stopping,
            _ => return Err(DecodeError::Other("unknown type of datagram")),
        }))
    }
}

/// Passes a datagram to `send` as frames of at most [`MAX_FRAME_BYTES`]. An empty list has no frame.
pub fn encode_frames(datagram: Datagram, send: &mut dyn FnMut(&[u8])) {
    match datagram {
        Datagram::Commits(origin, commits) => encode_commits(origin, &mut commits.iter(), send),
        Datagram::Verdicts(origin, verdicts) => {
            encode_list(VERDICTS, origin, verdicts.iter(), |verdict, _| Ok(verdict), send);
        }
        short => send(&super::encode(&DatagramFrame(short))),
    }
}

/// Like [`encode_frames`] for [`Datagram::Commits`], but does not allocate.
pub fn encode_commits(
    origin: Origin,
    commits: &mut dyn Iterator<Item = &Commit>,
    send: &mut dyn FnMut(&[u8]),
) {
    encode_list(COMMITS, origin, commits, compact, send);
}

/// Passes on the verdicts of a frame, without allocating. Returns `None` unless it is [`Datagram::Verdicts`] for `origin`.
pub fn decode_verdicts(
    frame: &[u8],
    origin: Origin,
    take: &mut dyn FnMut(u32, CommitVerdict),
) -> Option<()> {
    fn next<T: Decode<()>>(body: &mut &[u8]) -> Option<T> {
        let (value, used) = decode_from_slice(body, CONFIG).ok()?;
        body.split_off(..used).map(|_| value)
    }
    let (kind, layout, mut body) = split(frame).ok()?;
    let (tag, recipient, count): (u8, Origin, u16) = next(&mut body)?;
    if (kind, layout, tag, recipient) != (Kind::Datagram as u16, LAYOUT, VERDICTS, origin) {
        return None;
    }
    (0..count).try_for_each(|_| next(&mut body).map(|(ticket, verdict)| take(ticket, verdict)))
}

fn encode_list<T: Copy, Item: Encode>(
    tag: u8,
    origin: Origin,
    mut values: impl Iterator<Item = T>,
    item_of: impl Fn(T, &mut Previous) -> Result<Item, EncodeError>,
    send: &mut dyn FnMut(&[u8]),
) {
    let (mut frame, mut next) = ([0u8; MAX_FRAME_BYTES], values.next());
    loop {
        let (mut previous, mut end, mut count) = (Previous::default(), ITEMS_OFFSET, 0u16);
        while let Some(value) = next
            && let Ok(item) = item_of(value, &mut previous)
            && let Ok(length) = encode_into_slice(item, &mut frame[end..], CONFIG)
        {
            (end, count, next) = (end + length, count + 1, values.next());
        }
        let head = &mut frame[HEADER_BYTES..ITEMS_OFFSET];
        if count == 0 || encode_into_slice((tag, origin, count), head, CONFIG).is_err() {
            return;
        }
        write_header(&mut frame[..end], Kind::Datagram, LAYOUT);
        send(&frame[..end]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{decode, encode};
    use crate::shard::tests::record;

    const ORIGIN: Origin = Origin { boot: 3, worker: 4 };

    fn parts(datagram: Datagram) -> Vec<Datagram> {
        let mut parts = Vec::new();
        encode_frames(datagram, &mut |frame| {
            let part: DatagramFrame = decode(frame).unwrap();
            assert_eq!(encode(&part), frame);
            parts.push(part.0);
        });
        parts
    }

    #[test]
    fn long_lists_are_divided_without_loss() {
        let commit = |n: u16| Commit {
            ticket: n.into(),
            replaces: n > 7,
            is_update: n % 3 == 1,
            record: record(n, n.into(), 0),
        };
        let verdict = |n: u16| (u32::from(n), CommitVerdict::Preceded(record(n, 1, 0)));
        let sent = (Vec::from_iter((0..200).map(commit)), Vec::from_iter((0..20).map(verdict)));
        let mut received = (Vec::new(), Vec::new());
        for list in
            [Datagram::Commits(ORIGIN, sent.0.clone()), Datagram::Verdicts(ORIGIN, sent.1.clone())]
        {
            let parts = parts(list);
            assert!((2..10).contains(&parts.len()), "{} frames", parts.len());
            for part in parts {
                match part {
                    Datagram::Commits(ORIGIN, mut commits) => received.0.append(&mut commits),
                    Datagram::Verdicts(ORIGIN, mut verdicts) => received.1.append(&mut verdicts),
                    other => panic!("{other:?}"),
                }
            }
        }
        assert_eq!(received, sent);
    }

    #[test]
    fn worker_reads_only_its_own_verdicts() {
        let sent = vec![(1, CommitVerdict::Preceded(record(1, 1, 0))), (2, CommitVerdict::Stored)];
        let read = |datagram, origin| {
            let (frame, mut taken) = (encode(&DatagramFrame(datagram)), Vec::new());
            decode_verdicts(&frame, origin, &mut |ticket, verdict| taken.push((ticket, verdict)));
            taken
        };
        assert_eq!(read(Datagram::Verdicts(ORIGIN, sent.clone()), ORIGIN), sent);
        assert_eq!(read(Datagram::Verdicts(ORIGIN, sent), Origin { boot: 4, ..ORIGIN }), []);
        assert_eq!(read(Datagram::Probe(1), ORIGIN), []);
    }

    #[test]
    fn empty_list_has_no_frame() {
        assert!(parts(Datagram::Verdicts(ORIGIN, Vec::new())).is_empty());
    }
}
