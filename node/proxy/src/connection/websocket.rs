//! Sends a Close frame when a drain ends a WebSocket, so that its endpoints see an orderly end (RFC 6455 section 5.5.1).
//!
//! The client receives no Close frame if the proxy is partway through forwarding a frame from the backend.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::request::Exchange;

/// Close frames with status 1001, "going away". A frame to a server needs a mask.
pub(super) const TO_CLIENT: &[u8] = b"\x88\x02\x03\xe9";
pub(super) const TO_BACKEND: &[u8] = b"\x88\x82\0\0\0\0\x03\xe9";

/// The position within a stream of frames.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Position {
    Boundary,
    SecondByte,
    Length {
        missing: u8,
        value: u64,
        mask: u64,
    },
    Payload(u64),
    /// A Close frame has begun, or the protocol is not WebSocket.
    Ended,
}

impl Position {
    fn after(mut self, mut bytes: &[u8]) -> Position {
        let payload = |left| if left == 0 { Position::Boundary } else { Position::Payload(left) };
        while let Some(byte) = bytes.first().copied().map(u64::from) {
            let mut used = 1;
            self = match self {
                Position::Ended => break,
                Position::Boundary if byte & 0x0f == 8 => Position::Ended,
                Position::Boundary => Position::SecondByte,
                Position::SecondByte => match (byte & 0x7f, 4 * (byte >> 7)) {
                    (126, mask) => Position::Length { missing: 2, value: 0, mask },
                    (127, mask) => Position::Length { missing: 8, value: 0, mask },
                    (length, mask) => payload(length + mask),
                },
                Position::Length { missing: 1, value, mask } => {
                    payload((value << 8 | byte).saturating_add(mask))
                }
                Position::Length { missing, value, mask } => {
                    Position::Length { missing: missing - 1, value: value << 8 | byte, mask }
                }
                Position::Payload(left) => {
                    used = left.min(bytes.len() as u64);
                    payload(left - used)
                }
            };
            bytes = &bytes[used as usize..];
        }
        self
    }
}

/// One side of an upgraded connection.
pub(super) struct Closing<'e, S: AsyncWrite + Unpin> {
    stream: S,
    frame: &'static [u8],
    written: Position,
    exchange: &'e Exchange,
}

impl<'e, S: AsyncWrite + Unpin> Closing<'e, S> {
    pub fn new(stream: S, frame: &'static [u8], exchange: &'e Exchange) -> Self {
        let written =
            if exchange.is_websocket.get() { Position::Boundary } else { Position::Ended };
        Closing { stream, frame, written, exchange }
    }
}

/// Sends the Close frame if a drain closes the connection. The write is attempted only once, because the drain cannot
/// wait for a blocked socket.
impl<S: AsyncWrite + Unpin> Drop for Closing<'_, S> {
    fn drop(&mut self) {
        if self.written == Position::Boundary && self.exchange.client.is_cut.get() {
            let cx = &mut Context::from_waker(Waker::noop());
            let _ = Pin::new(&mut self.stream).poll_write(cx, self.frame);
            let _ = Pin::new(&mut self.stream).poll_shutdown(cx);
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Closing<'_, S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Closing<'_, S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes))?;
        self.written = self.written.after(&bytes[..count]);
        Poll::Ready(Ok(count))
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
    use super::*;

    #[test]
    fn boundary_is_found_only_at_the_end_of_a_frame() {
        let frames: [(&[u8], usize); 4] = [
            (b"\x89\0", 0),
            (b"\x81\x83", 7),
            (b"\x02\xfe\x01\0", 260),
            (b"\x82\x7f\0\0\0\0\0\x01\0\0", 65_536),
        ];
        for (header, rest) in frames {
            let frame = [header, &vec![0x88; rest]].concat();
            for cut in 1..frame.len() {
                let within = Position::Boundary.after(&frame[..cut]);
                assert!(
                    within != Position::Boundary
                        && within.after(&frame[cut..]) == Position::Boundary
                );
            }
        }
        assert_eq!(Position::Boundary.after(TO_CLIENT), Position::Ended);
    }
}
