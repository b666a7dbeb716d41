//! Sends a body on an HTTP/2 stream, as fast as the peer's window and the socket permit.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, Bytes};
use h2::{Reason, SendStream};
use hyper::body::Body;
use tokio::time::Instant;

/// The number of fragments that one stream may have in the connection's queue.
const QUEUED_FRAGMENTS: usize = 64;

pub(crate) struct Sender {
    stream: SendStream<Fragment>,
    /// Data that waits for the peer's window, and whether it ends the stream.
    next: Option<(Bytes, bool)>,
    /// The state shared with each queued [`Fragment`]. The reference count gives the number of queued fragments.
    queue: Rc<Queue>,
}

#[derive(Default)]
struct Queue {
    waiting: Cell<Option<Waker>>,
    /// Whether a fragment was discarded before it was written.
    has_lost_data: Cell<bool>,
    last_write: Cell<Option<Instant>>,
}

/// A buffer of body data. The sender is woken when the buffer leaves the connection's queue.
pub(crate) struct Fragment(Bytes, Rc<Queue>);

/// The reasons why a body was not sent completely.
pub(crate) enum Unsent<E> {
    Body(E),
    /// The peer has reset the stream, or the connection has ended.
    Reset,
}

impl<E> From<h2::Error> for Unsent<E> {
    fn from(_: h2::Error) -> Unsent<E> {
        Unsent::Reset
    }
}

impl Sender {
    pub fn new(stream: SendStream<Fragment>) -> Sender {
        Sender { stream, next: None, queue: Rc::default() }
    }

    /// Queues the body's data, and returns `Ready` once all of it is queued.
    pub fn poll_send<B: Body<Data = Bytes> + Unpin>(
        &mut self,
        cx: &mut Context<'_>,
        body: &mut B,
    ) -> Poll<Result<(), Unsent<B::Error>>> {
        loop {
            if self.stream.poll_reset(cx).is_ready() {
                return Poll::Ready(Err(Unsent::Reset));
            }
            if self.next.is_some() {
                ready!(self.poll_queue(cx, QUEUED_FRAGMENTS - 1));
                // Reserving one byte is enough, because h2 raises the reservation to the fragment's size when the
                // fragment is queued.
                self.stream.reserve_capacity(1);
                while self.stream.capacity() == 0 {
                    ready!(self.stream.poll_capacity(cx)).ok_or(Unsent::Reset)??;
                }
            }
            if let Some((data, is_last)) = self.next.take() {
                self.stream.send_data(Fragment(data, self.queue.clone()), is_last)?;
                if is_last {
                    return Poll::Ready(Ok(()));
                }
            }
            let frame = ready!(Pin::new(&mut *body).poll_frame(cx)).transpose();
            match frame.map_err(Unsent::Body)?.map(|frame| frame.into_data()) {
                Some(Ok(data)) if data.is_empty() => {}
                Some(Ok(data)) => self.next = Some((data, body.is_end_stream())),
                Some(Err(frame)) => {
                    let trailers = frame.into_trailers().unwrap_or_default();
                    return Poll::Ready(Ok(self.send_trailers(trailers)?));
                }
                None => {
                    let end = Fragment(Bytes::new(), self.queue.clone());
                    return Poll::Ready(Ok(self.stream.send_data(end, true)?));
                }
            }
        }
    }

    /// Waits until the queue is empty, and returns whether all queued data was written.
    pub fn poll_written(&self, cx: &mut Context<'_>) -> Poll<bool> {
        self.poll_queue(cx, 0).map(|()| !self.queue.has_lost_data.get())
    }

    /// The last time that a queued fragment was only partly written.
    pub fn last_partial_write(&self) -> Option<Instant> {
        self.queue.last_write.get()
    }

    /// Whether data is waiting for the peer's window or for the socket.
    pub fn is_blocked(&self) -> bool {
        self.next.is_some() || Rc::strong_count(&self.queue) > 1
    }

    pub fn send_trailers(&mut self, trailers: http::HeaderMap) -> Result<(), h2::Error> {
        self.stream.reserve_capacity(0);
        self.stream.send_trailers(trailers)
    }

    /// Resets the stream, and discards its queued data.
    pub fn reset(&mut self, reason: Reason) {
        self.stream.send_reset(reason);
    }

    /// Waits until at most `fragments` are queued.
    fn poll_queue(&self, cx: &mut Context<'_>, fragments: usize) -> Poll<()> {
        if Rc::strong_count(&self.queue) - 1 <= fragments {
            return Poll::Ready(());
        }
        self.queue.waiting.set(Some(cx.waker().clone()));
        Poll::Pending
    }
}

impl Buf for Fragment {
    fn remaining(&self) -> usize {
        self.0.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.0
    }

    fn advance(&mut self, count: usize) {
        self.0.advance(count);
        if !self.0.is_empty() {
            self.1.last_write.set(Some(Instant::now()));
        }
    }
}

impl Drop for Fragment {
    fn drop(&mut self) {
        if !self.0.is_empty() {
            self.1.has_lost_data.set(true);
        }
        self.1.waiting.take().into_iter().for_each(Waker::wake);
    }
}
