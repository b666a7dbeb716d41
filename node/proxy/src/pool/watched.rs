//! Closes a backend connection when the backend's machine stops acknowledging packets. Also defers a write error until
//! the backend's remaining data has been read.
//!
//! `TCP_USER_TIMEOUT` is unsuitable, because it also ends the connection of a live backend that pauses reading.
//!
//! A backend does not count as vanished merely because it is slow, has stopped reading or is unhealthy.

use std::io::{self, ErrorKind, IoSlice};
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::limits::SILENCE_TIME;
use crate::timer::Timer;

/// The time between two checks of a connection with unacknowledged data, and between two keep-alive probes.
const INTERVAL: Duration = Duration::from_secs(2);

/// The latest evidence that the backend's machine is receiving packets. Retransmissions from the backend do not count.
#[derive(Clone, Copy)]
struct Answer {
    at: Instant,
    /// The numbers of pure ACKs received, of bytes received, and of bytes that the backend has acknowledged.
    progress: (u32, u64, u64),
    /// The number of segments that the proxy had retransmitted when it noticed the answer.
    retransmitted: u32,
}

impl Answer {
    fn latest(known: Option<Answer>, info: &libc::tcp_info) -> Answer {
        let acks = info.tcpi_segs_in.wrapping_sub(info.tcpi_data_segs_in);
        let progress = (acks, info.tcpi_bytes_received, info.tcpi_bytes_acked);
        known.filter(|known| known.progress == progress).unwrap_or_else(|| Answer {
            at: Instant::now() - Duration::from_millis(info.tcpi_last_ack_recv.into()),
            progress,
            retransmitted: info.tcpi_total_retrans,
        })
    }
}

pub(crate) struct Watched {
    stream: TcpStream,
    /// When the current wait for acknowledgements began, and when the next check is due. `None` if no data is awaiting
    /// acknowledgement.
    sending: Option<(Instant, Instant)>,
    answer: Option<Answer>,
    timer: Timer,
    /// The error of the first write to a connection that the backend has reset.
    write_error: Option<ErrorKind>,
    has_read_all: bool,
}

impl Watched {
    pub(super) fn new(stream: TcpStream) -> io::Result<Watched> {
        stream.set_nodelay(true)?;
        // Keep-alive probes detect a dead machine only while no data is in flight. `poll_silence` detects a dead
        // machine while data is in flight.
        let probes = TcpKeepalive::new()
            .with_time(SILENCE_TIME)
            .with_interval(INTERVAL)
            .with_retries(SILENCE_TIME.div_duration_f32(INTERVAL) as u32);
        SockRef::from(&stream).set_tcp_keepalive(&probes)?;
        Ok(Watched {
            stream,
            sending: None,
            answer: None,
            timer: Timer::default(),
            write_error: None,
            has_read_all: false,
        })
    }

    /// Returns an error once sent data has been unacknowledged for [`SILENCE_TIME`].
    fn poll_silence<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        while let Some((since, check)) = self.sending {
            ready!(self.timer.poll_until(cx, check));
            let info = tcp_info(&self.stream)?;
            let answer = *self.answer.insert(Answer::latest(self.answer, &info));
            // Treat the machine as dead only if a window probe or a retransmission is unanswered. A lack of progress is
            // not enough, because a live backend with a full receive buffer also accepts no data.
            let is_unanswered = info.tcpi_probes > 1
                || info.tcpi_total_retrans != answer.retransmitted
                || info.tcpi_retransmits > 0 && info.tcpi_last_data_sent < info.tcpi_last_ack_recv;
            let silence = answer.at.max(since).elapsed();
            if is_unanswered && silence >= SILENCE_TIME {
                // Discard the unsent data, because the kernel would otherwise deliver it if the machine came back.
                SockRef::from(&self.stream).set_linger(Some(Duration::ZERO))?;
                let cause = "the backend's machine does not acknowledge packets";
                return Poll::Ready(Err(io::Error::new(ErrorKind::TimedOut, cause)));
            }
            let has_data = info.tcpi_unacked > 0 || info.tcpi_notsent_bytes > 0;
            self.sending = has_data.then(|| (since, Instant::now() + INTERVAL));
        }
        Poll::Pending
    }

    fn after_write(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<usize>>,
        length: impl FnOnce() -> usize,
    ) -> Poll<io::Result<usize>> {
        // Defer the error, because hyper and h2 stop reading after a write error. A backend that rejects an upload
        // often sends its response and closes at once.
        if let Poll::Ready(Err(error)) = &result
            && matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
            && !self.has_read_all
        {
            self.write_error.get_or_insert(error.kind());
            return Poll::Ready(Ok(length()));
        }
        let is_first = self.sending.is_none();
        if is_first {
            let now = Instant::now();
            self.sending = Some((now, now + INTERVAL));
        }
        if (is_first || result.is_pending())
            && let Poll::Ready(error) = self.poll_silence(cx)
        {
            return Poll::Ready(error);
        }
        result
    }
}

#[allow(unsafe_code)]
fn tcp_info(stream: &TcpStream) -> io::Result<libc::tcp_info> {
    // SAFETY: The structure consists of integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&info) as libc::socklen_t;
    let (socket, buffer) = (stream.as_raw_fd(), (&raw mut info).cast());
    // SAFETY: The socket is open, and the kernel writes at most `length` bytes to the buffer.
    match unsafe {
        libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, buffer, &mut length)
    } {
        0 => Ok(info),
        _ => Err(io::Error::last_os_error()),
    }
}

impl AsyncRead for Watched {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        let Poll::Ready(result) = Pin::new(&mut self.stream).poll_read(cx, buffer) else {
            return self.poll_silence(cx);
        };
        self.has_read_all = room > 0 && buffer.remaining() == room;
        // If an earlier write failed with a reset, report that reset now. The kernel reports a reset only once, so this
        // read would otherwise look like a clean close. A deferred `BrokenPipe` is not reported, because it means that
        // the backend sent its FIN before the reset.
        if self.has_read_all && self.write_error == Some(ErrorKind::ConnectionReset) {
            return Poll::Ready(Err(ErrorKind::ConnectionReset.into()));
        }
        Poll::Ready(result)
    }
}

impl AsyncWrite for Watched {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, data);
        self.after_write(cx, result, || data.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, data);
        self.after_write(cx, result, || data.iter().map(|slice| slice.len()).sum())
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn data_before_a_reset_is_readable_after_failed_write() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut backend, _) = listener.accept().await.unwrap();
        backend.write_all(b"413").await.unwrap();
        SockRef::from(&backend).set_linger(Some(Duration::ZERO)).unwrap();
        drop(backend);
        stream.ready(Interest::ERROR).await.unwrap();

        let (mut watched, mut received) = (Watched::new(stream).unwrap(), Vec::new());
        watched.write_all(b"upload").await.unwrap();
        watched.write_all(b"upload").await.unwrap();
        let end = watched.read_to_end(&mut received).await.unwrap_err();
        assert_eq!((&received[..], end.kind()), (&b"413"[..], ErrorKind::ConnectionReset));
        assert!(watched.write_all(b"upload").await.is_err());
    }
}
