//! Streams a request body to a backend, and buffers a short body so that the request can be retried.

use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};

use super::{Exchange, Failure, headers};
use crate::inbound::{BoxError, Inbound};
use crate::limits::REPLAY_BYTES;
use crate::routing::Edits;
use crate::spool::{Reader, Spooled};

/// The number of fragments that are kept for a retry. Even a small fragment keeps a whole read buffer alive.
const REPLAY_FRAGMENTS: usize = 32;

/// The client's body, which the attempts of one request share.
#[derive(Default)]
pub(super) struct Source {
    /// The part that is still to be read.
    body: Option<Inbound>,
    length: Option<u64>,
    /// A copy of the data read so far. It is valid only while `is_replayable` is true.
    replay: Vec<Bytes>,
    replay_room: usize,
    is_replayable: bool,
    /// The beginning of the body, if it was buffered in a file. `replay` follows it.
    file: Option<Arc<Spooled>>,
    /// The number of the current attempt, which is the only attempt that may read.
    attempt: u32,
    /// The waker of the attempt that is waiting for data from the client.
    waiting: Option<Waker>,
    to_http2: bool,
    received: u64,
    /// The rule's `max-body`.
    limit: Option<u64>,
    /// The rule's header edits. Edited fields are removed from trailers, so that trailers cannot undo the edits.
    edits: Option<Edits>,
    pub has_failed: bool,
}

impl Source {
    pub fn attach(&mut self, body: Inbound) {
        self.is_replayable = true;
        self.length = if body.is_end_stream() { Some(0) } else { body.size_hint().exact() };
        self.body = Some(body).filter(|body| !body.is_end_stream());
    }

    /// Limits the body's size. Fails if its announced length is already too large.
    pub fn limit_to(&mut self, bytes: u64) -> Result<(), Failure> {
        self.limit = Some(self.limit.map_or(bytes, |limit| limit.min(bytes)));
        if self.length > self.limit { Err(Failure::BodyTooLarge) } else { Ok(()) }
    }

    /// The length that the client has announced.
    pub fn length(&self) -> Option<u64> {
        self.length
    }

    pub fn exceeds_limit(&self) -> bool {
        self.limit.is_some_and(|limit| self.received > limit)
    }

    /// Records the backend's protocol and the rule's header edits.
    pub fn direct(&mut self, to_http2: bool, edits: &Edits) {
        self.to_http2 = to_http2;
        self.edits = self.body.as_ref().map(|_| edits.clone());
        self.end_at_length();
    }

    /// For an HTTP/1 backend, ends the body as soon as `Content-Length` bytes have arrived. It does not wait for
    /// END_STREAM, which an HTTP/2 client may send in a later frame.
    fn end_at_length(&mut self) {
        if !self.to_http2 && self.length == Some(self.received) {
            self.body = None;
        }
    }

    /// Makes every attempt begin with the data that has been buffered. Returns the body's length if that is all of it.
    pub fn begin_with(&mut self, file: Option<Spooled>, memory: Bytes) -> Option<u64> {
        self.replay = Vec::from_iter(Some(memory).filter(|memory| !memory.is_empty()));
        self.file = file.filter(|file| file.length > 0).map(Arc::new);
        self.is_replayable = true;
        self.length = self.is_complete().then_some(self.received).or(self.length);
        self.length.filter(|_| self.is_complete())
    }

    /// Frees a buffered body once the attempt that is sending it has ended. No further attempt may follow.
    pub fn release(&mut self) {
        self.file = None;
    }

    /// Keeps the beginning of the body for a retry.
    pub fn enable_replay(&mut self) {
        self.replay_room = REPLAY_BYTES;
    }

    /// Whether another attempt can send the whole body.
    pub fn is_replayable(&self) -> bool {
        self.is_replayable && !self.has_failed
    }

    /// Whether the whole body is known to fit into the replay buffer.
    pub fn fits_replay(&self) -> bool {
        self.length.is_some_and(|length| length <= REPLAY_BYTES as u64) || self.is_complete()
    }

    pub fn is_complete(&self) -> bool {
        self.body.is_none() && !self.has_failed
    }

    pub fn waits_for_client(&self) -> bool {
        self.waiting.is_some()
    }

    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ()>>> {
        let Some(body) = &mut self.body else {
            return Poll::Ready(self.has_failed.then_some(Err(())));
        };
        let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(cx) else {
            self.waiting = Some(cx.waker().clone());
            return Poll::Pending;
        };
        self.waiting = None;
        let mut frame = match frame {
            Some(Ok(frame)) => frame,
            None => {
                self.body = None;
                return Poll::Ready(None);
            }
            Some(Err(_)) => {
                (self.body, self.has_failed) = (None, true);
                return Poll::Ready(Some(Err(())));
            }
        };
        if frame.is_trailers() || body.is_end_stream() {
            self.body = None;
        }
        self.received += frame.data_ref().map_or(0, Bytes::len) as u64;
        if self.exceeds_limit() {
            (self.body, self.has_failed) = (None, true);
            return Poll::Ready(Some(Err(())));
        }
        self.end_at_length();
        match frame.data_ref() {
            Some(data)
                if self.is_replayable
                    && data.len() <= self.replay_room
                    && self.replay.len() < REPLAY_FRAGMENTS =>
            {
                self.replay_room -= data.len();
                self.replay.push(data.clone());
            }
            _ => (self.replay, self.is_replayable) = (Vec::new(), false),
        }
        if let Some(trailers) = frame.trailers_mut() {
            headers::prepare_request_trailers(trailers);
            if let Some(edits) = &self.edits {
                edits.remove_edited(trailers);
            }
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn end_attempt(&mut self) {
        if let Some(waker) = self.waiting.take() {
            waker.wake();
        }
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        self.end_attempt();
    }
}

/// The body of one attempt. It fails when the exchange ends or the next attempt begins.
pub(crate) struct Upload {
    exchange: Weak<Exchange>,
    attempt: u32,
    /// The number of fragments that were sent.
    position: usize,
    remaining: Option<u64>,
    done: bool,
    file: Option<Box<Reader>>,
    /// Holds the body back until the backend has agreed to receive it.
    gate: Option<Pin<Box<dyn Future<Output = ()>>>>,
}

impl Upload {
    pub(super) fn new(exchange: &Rc<Exchange>) -> Upload {
        let mut source = exchange.source.borrow_mut();
        source.attempt += 1;
        source.end_attempt();
        Upload {
            exchange: Rc::downgrade(exchange),
            attempt: source.attempt,
            position: 0,
            remaining: source.length,
            done: source.is_complete() && source.replay.is_empty() && source.file.is_none(),
            file: source.file.clone().map(|file| Box::new(Reader::new(file))),
            gate: None,
        }
    }

    pub(super) fn hold_until(&mut self, gate: impl Future<Output = ()> + 'static) {
        self.gate = Some(Box::pin(gate));
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let cancelled = || Poll::Ready(Some(Err("the request was cancelled".into())));
        if self.done {
            return Poll::Ready(None);
        }
        if let Some(gate) = &mut self.gate {
            ready!(gate.as_mut().poll(cx));
            self.gate = None;
        }
        let Some(exchange) = self.exchange.upgrade() else { return cancelled() };
        let mut source = exchange.source.borrow_mut();
        if source.attempt != self.attempt {
            return cancelled();
        }
        if let Some(file) = &mut self.file {
            let data = ready!(file.poll_next(cx))?;
            exchange.touch();
            self.remaining = self.remaining.map(|remaining| remaining - data.len() as u64);
            self.file.take_if(|file| file.has_ended());
            self.done = self.remaining == Some(0);
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        let frame = match source.replay.get(self.position) {
            Some(data) => Frame::data(data.clone()),
            None => match ready!(source.poll_frame(cx)) {
                Some(Ok(frame)) => {
                    exchange.count_received(frame.data_ref().map_or(0, Bytes::len));
                    frame
                }
                Some(Err(())) => {
                    if source.exceeds_limit() {
                        exchange.interrupt(Failure::BodyTooLarge);
                    }
                    return cancelled();
                }
                None => {
                    exchange.touch();
                    self.done = true;
                    return Poll::Ready(None);
                }
            },
        };
        let length = frame.data_ref().map_or(0, Bytes::len) as u64;
        self.remaining = self.remaining.map(|remaining| remaining.saturating_sub(length));
        self.position += 1;
        self.done = source.is_complete() && self.position >= source.replay.len();
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.done
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
