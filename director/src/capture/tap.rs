//! Copies one worker's matching frames into a pair of rings. Nothing here allocates or waits after [`Tap::new`].
//!
//! The packet core rewrites frames in place, and whether a frame matches is known only afterwards: the frame may open
//! the matching session, or be dropped. The tap therefore copies every frame of a batch before the core runs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_schema::inspect::CaptureStage;

use super::Record;
use crate::core::{BATCH, Frame, Verdict};
use crate::inspect::{Filter, Headers, SessionFacts, Subject};
use crate::session::SessionTable;
use crate::tables::ForwardingTables;

/// The buffer has room for one record for every this many bytes of frames.
const BYTES_PER_RECORD: usize = 256;

/// The number of waiting frames that are kept in case their session matches.
const UNDECIDED_FRAMES: usize = 64;

/// A frame as it was received.
struct Original {
    /// The frame up to the snap length. The capacity is the snap length.
    bytes: Vec<u8>,
    length: usize,
    headers: Option<Headers>,
    time_ns: u64,
}

/// The worker's end of the rings.
struct Writer {
    /// Each record is paired with the number of its bytes.
    records: rtrb::Producer<(Record, usize)>,
    bytes: rtrb::Producer<u8>,
    lost: Arc<AtomicU64>,
}

impl Writer {
    fn push(&mut self, record: Record, bytes: &[u8]) {
        if self.records.is_full() || self.bytes.push_entire_slice(bytes).is_err() {
            self.lost.fetch_add(1, Ordering::Relaxed);
        } else {
            // The ring had room above, and only this thread fills it.
            let _ = self.records.push((record, bytes.len()));
        }
    }

    fn push_original(&mut self, frame: &Original, verdict: Verdict, session: Option<SessionFacts>) {
        let stage = match verdict {
            Verdict::Drop(_) => CaptureStage::Drop,
            Verdict::Transmit | Verdict::Parked => CaptureStage::In,
        };
        let (time_ns, length) = (frame.time_ns, frame.length as u32);
        self.push(Record { time_ns, stage, verdict, length, session }, &frame.bytes);
    }
}

/// The capture's end of one worker's rings.
pub(super) struct Reader {
    records: rtrb::Consumer<(Record, usize)>,
    bytes: rtrb::Consumer<u8>,
}

impl Reader {
    pub(super) fn next_time_ns(&self) -> Option<u64> {
        self.records.peek().ok().map(|(record, _)| record.time_ns)
    }

    pub(super) fn take(&mut self) -> Option<(Record, Vec<u8>)> {
        let (record, len) = self.records.pop().ok()?;
        let mut bytes = vec![0; len];
        self.bytes.pop_entire_slice(&mut bytes).ok()?;
        Some((record, bytes))
    }
}

/// One worker's part of a capture.
pub(crate) struct Tap {
    filter: Filter,
    snap_length: usize,
    batch: Vec<Original>,
    /// Frames that wait for their session and do not match without it. The oldest is at `next_undecided`.
    undecided: Vec<Original>,
    next_undecided: usize,
    writer: Writer,
}

/// Parses a frame that is sent, and finds its session.
fn examine_sent(
    (tables, sessions): (&ForwardingTables, &SessionTable),
    frame: &[u8],
) -> (Option<Headers>, Option<SessionFacts>) {
    let Some(outer) = Headers::parse(frame) else { return (None, None) };
    if let Some(session) = outer.session_of_sent(sessions) {
        return (Some(outer), Some(session));
    }
    match Headers::parse_tunnelled(frame).filter(|_| tables.is_lip(&outer.src)) {
        Some(inner) => (Some(inner), inner.session_of_received(sessions)),
        None => (Some(outer), None),
    }
}

impl Tap {
    pub(super) fn new(
        filter: Filter,
        snap_length: usize,
        buffer_bytes: usize,
        lost: Arc<AtomicU64>,
    ) -> (Tap, Reader) {
        let (record_producer, records) = rtrb::RingBuffer::new(buffer_bytes / BYTES_PER_RECORD);
        let (byte_producer, bytes) = rtrb::RingBuffer::new(buffer_bytes);
        let empty = |_| Original {
            bytes: Vec::with_capacity(snap_length),
            length: 0,
            headers: None,
            time_ns: 0,
        };
        let tap = Tap {
            filter,
            snap_length,
            batch: (0..BATCH).map(empty).collect(),
            undecided: (0..UNDECIDED_FRAMES).map(empty).collect(),
            next_undecided: 0,
            writer: Writer { records: record_producer, bytes: byte_producer, lost },
        };
        (tap, Reader { records, bytes })
    }

    pub(super) fn filter(&self) -> &Filter {
        &self.filter
    }

    /// Copies the frames of a batch before the packet core rewrites them.
    #[inline(never)]
    pub(crate) fn before_batch(&mut self, frames: &[Frame<'_>], now_ns: u64) {
        for (original, frame) in self.batch.iter_mut().zip(frames) {
            let packet = frame.packet();
            original.bytes.clear();
            original.bytes.extend_from_slice(packet.get(..self.snap_length).unwrap_or(packet));
            (original.length, original.time_ns) = (packet.len(), now_ns);
            original.headers = Headers::parse(packet);
        }
    }

    /// Captures the matching frames of a batch, before and after translation.
    #[inline(never)]
    pub(crate) fn after_batch(
        &mut self,
        state: (&ForwardingTables, &SessionTable),
        frames: &[Frame<'_>],
        verdicts: &[Verdict],
        now_ns: u64,
    ) {
        // All received frames precede the sent ones, so that the ring stays in the order of time.
        let mut to_send = [None; BATCH];
        let batch = self.batch.iter_mut().zip(&mut to_send);
        for ((original, to_send), (frame, verdict)) in batch.zip(frames.iter().zip(verdicts)) {
            let is_sent = *verdict == Verdict::Transmit;
            let (sent, of_sent) =
                if is_sent { examine_sent(state, frame.packet()) } else { (None, None) };
            let received = original.headers;
            let session = received.and_then(|h| h.session_of_received(state.1)).or(of_sent);
            let dropped = matches!(verdict, Verdict::Drop(_));
            let headers = [received.as_ref(), sent.as_ref()];
            if self.filter.matches(&Subject::new(state.0, headers, session.as_ref(), dropped)) {
                self.writer.push_original(original, *verdict, session);
                *to_send = is_sent.then_some(session);
            } else if *verdict == Verdict::Parked
                && let Some(oldest) = self.undecided.get_mut(self.next_undecided)
            {
                std::mem::swap(oldest, original);
                self.next_undecided = (self.next_undecided + 1) % UNDECIDED_FRAMES;
            }
        }
        for (session, frame) in to_send.into_iter().zip(frames) {
            if let Some(session) = session {
                self.push_current(frame.packet(), Verdict::Transmit, session, now_ns);
            }
        }
    }

    /// Captures a frame that has left the waiting room, or that the director created.
    #[inline(never)]
    pub(crate) fn released(
        &mut self,
        state: (&ForwardingTables, &SessionTable),
        frame: &[u8],
        verdict: Verdict,
        now_ns: u64,
    ) {
        let dropped = verdict != Verdict::Transmit;
        let (headers, session) = if dropped {
            let headers = Headers::parse(frame);
            (headers, headers.and_then(|h| h.session_of_received(state.1)))
        } else {
            examine_sent(state, frame)
        };
        let both = if dropped { [headers.as_ref(), None] } else { [None, headers.as_ref()] };
        if !self.filter.matches(&Subject::new(state.0, both, session.as_ref(), dropped)) {
            return;
        }
        if let Some(session) = session.filter(|_| !dropped) {
            self.push_undecided(&session);
        }
        self.push_current(frame, verdict, session, now_ns);
    }

    /// Captures the frames that were waiting for this session.
    fn push_undecided(&mut self, session: &SessionFacts) {
        let (newer, older) = self.undecided.split_at_mut(self.next_undecided);
        for original in older.iter_mut().chain(newer) {
            let flow = original.headers.and_then(|headers| headers.flow);
            if flow.is_some_and(|key| key == session.key || key == session.reply) {
                self.writer.push_original(original, Verdict::Parked, Some(*session));
                original.headers = None;
            }
        }
    }

    /// Captures a frame as it is now.
    fn push_current(
        &mut self,
        frame: &[u8],
        verdict: Verdict,
        session: Option<SessionFacts>,
        time_ns: u64,
    ) {
        let stage =
            if verdict == Verdict::Transmit { CaptureStage::Out } else { CaptureStage::Drop };
        let record = Record { time_ns, stage, verdict, length: frame.len() as u32, session };
        self.writer.push(record, frame.get(..self.snap_length).unwrap_or(frame));
    }
}
