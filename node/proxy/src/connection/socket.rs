//! Wraps a client's stream, so that bytes can be put back and the connection's task can observe the traffic.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;

use super::{Client, escape};
use crate::delegate::delegate_writes;

/// How long a closing connection waits for a silent client to close its side.
const LINGER: Duration = Duration::from_secs(5);
/// The maximum time that a closing connection waits for a client that keeps sending. For example, an HTTP/2 client
/// sends frames while it reads a response.
const LONGEST_LINGER: Duration = Duration::from_secs(30);

/// A stream with bytes that were read ahead.
pub(super) struct Rewind<S> {
    pub unread: Bytes,
    inner: S,
}

impl<S: AsyncRead + Unpin> Rewind<S> {
    pub fn new(inner: S) -> Rewind<S> {
        Rewind { unread: Bytes::new(), inner }
    }

    pub fn map<T>(self, wrap: impl FnOnce(S) -> T) -> Rewind<T> {
        Rewind { unread: self.unread, inner: wrap(self.inner) }
    }

    /// Reads ahead until it is known whether the stream begins with `start`. Returns `None` if the stream ends first.
    pub async fn begins_with(&mut self, start: &[u8]) -> Option<bool> {
        while self.unread.len() < start.len() && start.starts_with(&self.unread) {
            self.fill().await.ok().filter(|count| *count > 0)?;
        }
        Some(self.unread.starts_with(start))
    }

    /// Reads ahead, and returns the number of new bytes. No buffer is held while the stream is idle.
    pub async fn fill(&mut self) -> io::Result<usize> {
        poll_fn(|cx| {
            let mut space = [MaybeUninit::uninit(); 8192];
            let mut buffer = ReadBuf::uninit(&mut space);
            ready!(Pin::new(&mut self.inner).poll_read(cx, &mut buffer))?;
            self.unread = [&self.unread[..], buffer.filled()].concat().into();
            Poll::Ready(Ok(buffer.filled().len()))
        })
        .await
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Rewind<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            return Pin::new(&mut self.inner).poll_read(cx, buffer);
        }
        let count = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread[..count]);
        self.unread.advance(count);
        if self.unread.is_empty() {
            self.unread = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Rewind<S> {
    delegate_writes!(|this| &mut this.inner);
}

pub(super) enum Transport {
    Plain(TcpStream),
    Tls(Box<TlsStream<Rewind<TcpStream>>>),
}

impl Transport {
    fn tcp(&self) -> &TcpStream {
        match self {
            Transport::Plain(stream) => stream,
            Transport::Tls(stream) => &stream.get_ref().0.inner,
        }
    }

    fn writer(&mut self) -> &mut (dyn AsyncWrite + Unpin) {
        match self {
            Transport::Plain(stream) => stream,
            Transport::Tls(stream) => &mut **stream,
        }
    }
}

impl AsyncRead for Transport {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Transport::Plain(stream) => Pin::new(stream).poll_read(cx, buffer),
            Transport::Tls(stream) => Pin::new(stream).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for Transport {
    delegate_writes!(|this| this.writer());
}

/// The stream that hyper or h2 uses. It records its traffic in the [`Client`].
pub(super) struct Socket {
    pub stream: Rewind<Transport>,
    pub client: Rc<Client>,
    /// Set for HTTP/2.
    pub frames: Option<escape::Frames>,
    /// The output of `frames` that h2 has not read yet.
    encoded: Bytes,
}

impl Socket {
    pub fn new(stream: Rewind<Transport>, client: Rc<Client>) -> Socket {
        Socket { stream, client, frames: None, encoded: Bytes::new() }
    }

    /// Sends `last` and closes the connection.
    ///
    /// This is a lingering close: input is discarded until the client closes too. Otherwise the kernel would answer the
    /// input with a reset, which destroys the response data that the client has not read yet (RFC 9112 section 9.6).
    pub async fn close(mut self, last: &[u8]) {
        self.client.ends_by_close.set(false);
        let linger = async {
            self.stream.write_all(last).await?;
            self.stream.shutdown().await?;
            while timeout(LINGER, self.stream.fill()).await?? > 0 {
                self.stream.unread = Bytes::new();
            }
            io::Result::Ok(())
        };
        let _ = timeout(LONGEST_LINGER, linger).await;
    }

    /// Closes a connection that has no response in transit.
    pub async fn close_idle(mut self) {
        let _ = timeout(LINGER, self.stream.shutdown()).await;
    }

    /// Makes the kernel keep the last segment of a connection until it can also carry the FIN. That saves the director and
    /// the client two packets.
    fn cork_last_bytes(&self) {
        if self.client.has_last_bytes.take() {
            let _ = SockRef::from(self.stream.inner.tcp()).set_tcp_cork(true);
        }
    }

    fn record_write(&self, result: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.client.unflushed.set(true);
        if result.is_ready() {
            self.client.moved.set(true);
        }
        result
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.client.unwritten.take();
        // Abort a close-delimited response with a reset. After a FIN, the client would mistake the truncated response
        // for a complete one.
        if self.client.ends_by_close.get() {
            let _ = SockRef::from(self.stream.inner.tcp()).set_linger(Some(Duration::ZERO));
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Socket { stream, client, frames, encoded } = &mut *self;
        let start = buffer.filled().len();
        while encoded.is_empty() {
            client.scanner.borrow_mut().begin_read();
            ready!(Pin::new(&mut *stream).poll_read(cx, buffer))?;
            let read = &buffer.filled()[start..];
            // Hide the half-close, because hyper would abandon the request. Returning `Pending` without registering a
            // waker is safe, because the response wakes the task later.
            if read.is_empty() && client.may_half_close.get() {
                return Poll::Pending;
            }
            // Only the connection's task knows for certain where a request begins. It takes the bytes back from hyper.
            if client.scanner.borrow().has_raw_target(read) {
                stream.unread = [read, &stream.unread].concat().into();
                buffer.set_filled(start);
                client.has_raw_target.set(true);
                return Poll::Pending;
            }
            client.moved.set(true);
            client.scanner.borrow_mut().feed(read);
            let frames = frames.as_mut().filter(|_| !read.is_empty());
            let Some(changed) = frames.and_then(|frames| frames.pass(read)) else {
                return Poll::Ready(Ok(()));
            };
            *encoded = changed.into();
            buffer.set_filled(start);
        }
        buffer.put_slice(&encoded.split_to(encoded.len().min(buffer.remaining())));
        if encoded.is_empty() {
            *encoded = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.cork_last_bytes();
        let result = Pin::new(&mut self.stream).poll_write(cx, data);
        self.record_write(result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.cork_last_bytes();
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, data);
        self.record_write(result)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(cx);
        self.client.unflushed.set(result.is_pending());
        if let Poll::Ready(Ok(())) = result {
            self.client.finish_response(None);
        }
        result
    }

    /// Only flushes, because [`Socket::close`] ends the stream after hyper has finished.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(cx)
    }
}
