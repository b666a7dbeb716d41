//! Hides a backend's empty DATA frames from h2.
//!
//! Some servers send such a frame when they flush, or before trailers. h2 closes the connection after 100 empty frames
//! on cancelled streams, and has no setting for this limit. The frames have no effect on a message, so this module
//! gives them an unassigned type, which h2 ignores.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::delegate::delegate_writes;

const HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
const UNASSIGNED: u8 = 0xff;

pub(crate) struct WithoutEmptyFrames<S> {
    stream: S,
    payload_left: usize,
    /// A frame header that was split between reads. `received` counts the header's bytes that have arrived, and
    /// `passed` counts the bytes that have been passed to h2.
    header: [u8; HEADER_BYTES],
    received: usize,
    passed: usize,
}

impl<S> WithoutEmptyFrames<S> {
    pub fn new(stream: S) -> Self {
        Self { stream, payload_left: 0, header: [0; HEADER_BYTES], received: 0, passed: 0 }
    }

    /// Applies `edit` to each complete frame header in `bytes`. If `bytes` ends in a partial header, saves a copy of
    /// it.
    fn scan(&mut self, mut bytes: &mut [u8]) {
        loop {
            let skipped = self.payload_left.min(bytes.len());
            self.payload_left -= skipped;
            bytes = &mut bytes[skipped..];
            let Some(header) = bytes.first_chunk_mut() else { break };
            self.payload_left = HEADER_BYTES + edit(header);
        }
        self.header[..bytes.len()].copy_from_slice(bytes);
        self.received = bytes.len();
    }
}

/// Changes the type of an empty DATA frame without flags. Returns the length of the frame's payload.
fn edit(header: &mut [u8; HEADER_BYTES]) -> usize {
    if let [0, 0, 0, kind @ DATA, 0, ..] = header {
        *kind = UNASSIGNED;
    }
    u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize
}

impl<S: AsyncRead + Unpin> AsyncRead for WithoutEmptyFrames<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.received == 0 {
            let start = buffer.filled().len();
            ready!(Pin::new(&mut this.stream).poll_read(cx, buffer))?;
            this.scan(&mut buffer.filled_mut()[start..]);
            buffer.set_filled(buffer.filled().len() - this.received);
            if this.received == 0 || buffer.filled().len() > start {
                return Poll::Ready(Ok(()));
            }
        }
        while this.received < HEADER_BYTES {
            let mut rest = ReadBuf::new(&mut this.header[this.received..]);
            ready!(Pin::new(&mut this.stream).poll_read(cx, &mut rest))?;
            if rest.filled().is_empty() {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            this.received += rest.filled().len();
        }
        this.payload_left = edit(&mut this.header);
        let count = buffer.remaining().min(HEADER_BYTES - this.passed);
        buffer.put_slice(&this.header[this.passed..][..count]);
        this.passed += count;
        if this.passed == HEADER_BYTES {
            (this.received, this.passed) = (0, 0);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WithoutEmptyFrames<S> {
    delegate_writes!(|this| &mut this.stream);
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn only_empty_frames_change_at_any_split() {
        let header = |length, kind, flags| [0, 0, length, kind, flags, 0, 0, 0, 1];
        // Two things must stay unchanged: the second frame's payload, which only looks like an empty frame, and the
        // last frame, which is empty but ends its stream.
        let frames = |kind| {
            let empty = header(0, kind, 0);
            [empty, header(9, DATA, 0), header(0, DATA, 0), empty, header(0, DATA, 1)].concat()
        };
        let sent = frames(DATA);
        for split in 0..sent.len() {
            for size in 1..=sent.len() {
                let mut reader = WithoutEmptyFrames::new(sent[..split].chain(&sent[split..]));
                let (mut received, mut buffer) = (Vec::new(), vec![0; size]);
                while let count @ 1.. = reader.read(&mut buffer).await.unwrap() {
                    received.extend_from_slice(&buffer[..count]);
                }
                assert_eq!(received, frames(UNASSIGNED), "{split} {size}");
            }
        }
    }
}
