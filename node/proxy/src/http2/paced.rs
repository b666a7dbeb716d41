//! Limits how much a connection's task reads before it yields to the tasks of its streams.
//!
//! h2 queues all frames that it can read, so this limit bounds the memory that many small frames can occupy.

use std::cell::Cell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::delegate::delegate_writes;

/// The number of bytes that a connection may read in one *turn*, which is one poll of its task.
pub(crate) struct Pace {
    bytes: usize,
    left: Rc<Cell<usize>>,
}

pub(crate) struct Paced<S> {
    stream: S,
    left: Rc<Cell<usize>>,
}

impl Pace {
    pub fn new(bytes: usize) -> Pace {
        Pace { bytes, left: Rc::new(Cell::new(bytes)) }
    }

    pub fn limit<S>(&self, stream: S) -> Paced<S> {
        Paced { stream, left: self.left.clone() }
    }

    /// The connection's task calls this each time that it is polled.
    pub fn begin_turn(&self) {
        self.left.set(self.bytes);
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Paced<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.left.get() == 0 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let start = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        self.left.set(self.left.get().saturating_sub(buffer.filled().len() - start));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Paced<S> {
    delegate_writes!(|this| &mut this.stream);
}
