//! Defines a frame within its memory chunk.

/// An Ethernet frame inside a larger chunk of memory. The packet core rewrites the frame in place, and may move the
/// frame's start and end within the chunk. A reply overwrites the packet that caused it, and added headers extend the
/// frame towards the front.
#[derive(Debug)]
pub struct Frame<'a> {
    chunk: &'a mut [u8],
    offset: usize,
    len: usize,
}

impl<'a> Frame<'a> {
    /// The frame of `len` bytes at `offset` of `chunk`. The range is clamped to the chunk.
    #[inline]
    pub fn new(chunk: &'a mut [u8], offset: usize, len: usize) -> Frame<'a> {
        let offset = offset.min(chunk.len());
        let len = len.min(chunk.len() - offset);
        Frame { chunk, offset, len }
    }

    /// The frame's bytes.
    #[inline]
    pub fn packet(&self) -> &[u8] {
        self.chunk.get(self.offset..self.offset + self.len).unwrap_or(&[])
    }

    /// The frame's bytes, to be rewritten.
    #[inline]
    pub fn packet_mut(&mut self) -> &mut [u8] {
        self.chunk.get_mut(self.offset..self.offset + self.len).unwrap_or(&mut [])
    }

    /// The offset of the frame's first byte in its chunk.
    #[inline]
    pub fn offset(&self) -> usize {
        self.offset
    }

    /// The frame's length in bytes.
    #[inline]
    #[allow(clippy::len_without_is_empty)] // an empty frame is just a malformed one
    pub fn len(&self) -> usize {
        self.len
    }

    /// Replaces the frame's bytes. Returns `None`, and changes nothing, if there is no room.
    pub fn assign(&mut self, bytes: &[u8]) -> Option<()> {
        self.resize(bytes.len()).then_some(())?;
        self.packet_mut().get_mut(..bytes.len())?.copy_from_slice(bytes);
        Some(())
    }

    /// Changes the length. Added bytes keep the chunk's previous contents. Returns false, and changes nothing, if the
    /// chunk is too short.
    #[must_use]
    pub fn resize(&mut self, len: usize) -> bool {
        let fits = len <= self.chunk.len() - self.offset;
        if fits {
            self.len = len;
        }
        fits
    }
}

impl Frame<'_> {
    /// Moves the frame's start by `by` bytes, towards the front of the chunk if negative. Added bytes keep the chunk's
    /// previous contents. Returns false, and changes nothing, if there is no room.
    #[must_use]
    pub fn move_start(&mut self, by: isize) -> bool {
        let moved = self.offset.checked_add_signed(by);
        let Some((offset, len)) =
            moved.zip((self.offset + self.len).checked_sub(moved.unwrap_or(0)))
        else {
            return false;
        };
        (self.offset, self.len) = (offset, len);
        true
    }
}

/// The number of free bytes before a frame. This space is enough for the largest growth of the headers, which is the
/// longest PROXY header together with the headers of an ICMPv6 error that quotes the edited packet.
pub const HEADROOM: usize = super::proxy::MAX_HEADER_LEN + 48;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_cannot_grow_beyond_its_chunk() {
        let mut chunk = [0u8; 10];
        let mut frame = Frame::new(&mut chunk, 4, 100);
        assert_eq!(frame.len(), 6);
        assert!(!frame.resize(7));
        assert!(frame.resize(3));
        assert_eq!(frame.packet_mut().len(), 3);
        assert_eq!(Frame::new(&mut chunk, 11, 1).packet(), b"");
        let mut frame = Frame::new(&mut chunk, 4, 3);
        assert!(!frame.move_start(-5) && !frame.move_start(4));
        assert_eq!((frame.offset(), frame.len()), (4, 3));
        assert!(frame.move_start(-4));
        assert_eq!((frame.offset(), frame.len()), (0, 7));
        assert!(frame.move_start(7));
        assert_eq!(frame.packet(), b"");
    }
}
