//! Receives the body of an HTTP/2 stream.
//!
//! A task takes each frame from h2 as soon as it arrives, and coalesces small frames. The flow-control window is
//! released only when the body is read, so the window bounds the queue.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use http::HeaderMap;
use hyper::body::Frame;
use tokio::task::AbortHandle;

/// Frames below this size are copied when they are queued, because each would keep a whole read buffer alive.
const SMALL_FRAME: usize = 4096;

pub(crate) struct Receiver {
    queue: Rc<RefCell<Queue>>,
    /// The task that fills the queue; `None` if the whole body had already arrived at the start.
    task: Option<AbortHandle>,
    /// The bytes of `Content-Length` that have not been read yet.
    pub remaining: Option<u64>,
}

struct Queue {
    stream: RecvStream,
    fragments: VecDeque<Bytes>,
    /// The coalesced small frames that follow `fragments`.
    joined: BytesMut,
    /// How the stream has ended. The trailers are removed when they are read.
    end: Option<Result<Option<Box<HeaderMap>>, h2::Error>>,
    reader: Option<Waker>,
}

impl Receiver {
    pub fn new(stream: RecvStream, length: Option<u64>) -> Receiver {
        let (fragments, joined) = Default::default();
        let mut queue = Queue { stream, fragments, joined, end: None, reader: None };
        let has_ended = queue.poll_fill(&mut Context::from_waker(Waker::noop())).is_ready();
        let queue = Rc::new(RefCell::new(queue));
        let task = (!has_ended).then(|| {
            let queue = Rc::downgrade(&queue);
            let fill = poll_fn(move |cx| {
                let Some(queue) = queue.upgrade() else { return Poll::Ready(()) };
                let mut queue = queue.borrow_mut();
                let progress = queue.poll_fill(cx);
                if progress.is_ready() || queue.has_data() {
                    queue.reader.take().into_iter().for_each(Waker::wake);
                }
                progress
            });
            tokio::task::spawn_local(fill).abort_handle()
        });
        Receiver { queue, task, remaining: length }
    }

    pub fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let mut queue = self.queue.borrow_mut();
        if queue.has_data() {
            let data = queue.fragments.pop_front();
            let data = data.unwrap_or_else(|| std::mem::take(&mut queue.joined).freeze());
            // Ignore the error, because releasing capacity fails only if the stream has ended.
            let _ = queue.stream.flow_control().release_capacity(data.len());
            self.remaining = self.remaining.map(|left| left.saturating_sub(data.len() as u64));
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        let Some(end) = &mut queue.end else {
            queue.reader = Some(cx.waker().clone());
            return Poll::Pending;
        };
        let after = if end.is_ok() { Ok(None) } else { Err(h2::Reason::CANCEL.into()) };
        let trailers = std::mem::replace(end, after).transpose();
        Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(*trailers?))))
    }

    pub fn is_end_stream(&self) -> bool {
        let queue = self.queue.borrow();
        !queue.has_data() && matches!(queue.end, Some(Ok(None)))
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.task.iter().for_each(AbortHandle::abort);
    }
}

impl Queue {
    fn has_data(&self) -> bool {
        !self.fragments.is_empty() || !self.joined.is_empty()
    }

    /// Takes all frames that have arrived. Returns `Ready` at the end of the stream.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let end = loop {
            match ready!(self.stream.poll_data(cx)) {
                Some(Ok(data)) => self.push(data),
                Some(Err(error)) => break Err(error),
                None => break ready!(self.stream.poll_trailers(cx)),
            }
        };
        self.end = Some(match end {
            // Ignore a reset that follows a complete body. A server that has sent its whole response may reset the
            // stream to stop the request's upload.
            Err(_) if self.stream.is_end_stream() => Ok(None),
            end => end.map(|trailers| trailers.map(Box::new)),
        });
        Poll::Ready(())
    }

    fn push(&mut self, data: Bytes) {
        if data.is_empty() || data.len() < SMALL_FRAME && self.has_data() {
            return self.joined.extend_from_slice(&data);
        }
        if !self.joined.is_empty() {
            self.fragments.push_back(std::mem::take(&mut self.joined).freeze());
        }
        self.fragments.push_back(data);
    }
}
