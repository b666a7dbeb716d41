//! Copies bytes in both directions, for upgraded connections and for `tls` listeners. An idle relay holds no buffer.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::request::{Abort, Exchange};
use crate::timer::Timer;

const BUFFER: usize = 64 << 10;

/// Relays until both sides have closed, either side has failed, or the relay has been idle for `idle-timeout`.
pub(super) async fn run(
    mut client: impl AsyncRead + AsyncWrite + Unpin,
    mut backend: impl AsyncRead + AsyncWrite + Unpin,
    exchange: &Exchange,
) {
    let (mut up, mut down) = (Direction::default(), Direction::default());
    let mut timer = Timer::default();
    exchange.set_complete(false);
    poll_fn(|cx| {
        let up = up.poll(cx, &mut client, &mut backend, |count| exchange.count_received(count));
        let down = down.poll(cx, &mut backend, &mut client, |count| exchange.count_sent(count));
        match (up, down) {
            (Poll::Ready(Err(Broken::Source(_))), _)
            | (_, Poll::Ready(Err(Broken::Receiver(_)))) => {
                exchange.abort(Abort::Client);
            }
            (Poll::Ready(Err(Broken::Receiver(error))), _)
            | (_, Poll::Ready(Err(Broken::Source(error)))) => {
                exchange.explain(error.to_string());
                exchange.abort(Abort::Backend);
            }
            (Poll::Ready(Ok(())), Poll::Ready(Ok(()))) => exchange.set_complete(true),
            _ => {
                ready!(timer.poll_until(cx, exchange.idle_deadline()));
                exchange.abort(Abort::Idle);
            }
        }
        Poll::Ready(())
    })
    .await;
}

/// The end at which one direction of the relay has failed.
enum Broken {
    Source(io::Error),
    Receiver(io::Error),
}

#[derive(Default)]
struct Direction {
    /// The bytes that have been read but not yet written to the receiver.
    backlog: Bytes,
    source_ended: bool,
    done: bool,
}

impl Direction {
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
        count: impl Fn(usize),
    ) -> Poll<Result<(), Broken>> {
        let mut to = Pin::new(to);
        let mut space = [MaybeUninit::uninit(); BUFFER];
        while !self.done {
            if !self.backlog.is_empty() {
                let written =
                    ready!(to.as_mut().poll_write(cx, &self.backlog)).map_err(Broken::Receiver)?;
                if written == 0 {
                    return Poll::Ready(Err(Broken::Receiver(ErrorKind::WriteZero.into())));
                }
                count(written);
                self.backlog.advance(written);
                continue;
            }
            self.backlog = Bytes::new();
            if self.source_ended {
                match ready!(to.as_mut().poll_shutdown(cx)) {
                    // Ignore these errors, which mean that the receiver has already closed. If it sent a reset, the
                    // relay's other direction reports the failure.
                    Err(error)
                        if matches!(
                            error.kind(),
                            ErrorKind::NotConnected | ErrorKind::BrokenPipe
                        ) => {}
                    result => result.map_err(Broken::Receiver)?,
                }
                self.done = true;
                break;
            }
            let mut buffer = ReadBuf::uninit(&mut space);
            match Pin::new(&mut *from).poll_read(cx, &mut buffer) {
                Poll::Pending => {
                    ready!(to.poll_flush(cx)).map_err(Broken::Receiver)?;
                    return Poll::Pending;
                }
                // Many TLS peers close without a `close_notify` alert.
                Poll::Ready(Err(error)) if error.kind() == ErrorKind::UnexpectedEof => {}
                Poll::Ready(result) => result.map_err(Broken::Source)?,
            }
            let data = buffer.filled();
            if data.is_empty() {
                self.source_ended = true;
                continue;
            }
            let written = match to.as_mut().poll_write(cx, data).map_err(Broken::Receiver)? {
                Poll::Ready(written) => written,
                Poll::Pending => 0,
            };
            count(written);
            self.backlog = Bytes::copy_from_slice(&data[written..]);
        }
        Poll::Ready(Ok(()))
    }
}
