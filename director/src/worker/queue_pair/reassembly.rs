//! Reassembles multi-buffer packets.
//!
//! A packet that is longer than a chunk is received in several buffers, copied into contiguous memory for processing,
//! and sent in several buffers again.

use crate::xdp::KERNEL_HEADROOM;
use crate::xdp::umem::{Chunk, Umem};

/// Descriptor flag: the packet continues in the next descriptor (XDP_PKT_CONTD).
pub(super) const XDP_PKT_CONTD: u32 = 1;

/// A packet that is being reassembled from its buffers.
#[derive(Debug)]
struct PartialPacket {
    bytes: Box<[u8]>,
    /// The offset just past the last received byte. If the packet is too long, this offset lies beyond `bytes`.
    end: usize,
    /// The chunk of the first buffer. The packet keeps this chunk and is sent from it.
    chunk: Chunk,
}

/// A reassembled packet: its memory, its length, and the chunk of its first buffer.
pub(super) struct ReassembledPacket {
    pub(super) bytes: Box<[u8]>,
    pub(super) length: usize,
    pub(super) chunk: Chunk,
}

/// The offset of a reassembled packet in its memory.
pub(super) const START: usize = KERNEL_HEADROOM as usize;

/// Preallocated memory for reassembled packets.
#[derive(Debug, Default)]
pub(super) struct Reassembler {
    free: Vec<Box<[u8]>>,
    partial: Option<PartialPacket>,
}

impl Reassembler {
    /// Allocates memory for `packets` packets of `bytes` bytes each, including headroom.
    pub(super) fn new(packets: usize, bytes: usize) -> Reassembler {
        let free = std::iter::repeat_with(|| vec![0; bytes].into_boxed_slice()).take(packets);
        Reassembler { free: free.collect(), partial: None }
    }

    /// Whether a packet is partly received.
    #[inline]
    pub(super) fn has_partial(&self) -> bool {
        self.partial.is_some()
    }

    /// Appends a buffer. Returns the buffer's chunk if the chunk is no longer needed.
    pub(super) fn add(
        &mut self,
        umem: &Umem,
        mut chunk: Chunk,
        (start, length): (usize, usize),
    ) -> Option<Chunk> {
        let buffer = umem.bytes(&mut chunk).get(start..start + length).unwrap_or_default();
        let (mut bytes, offset, first) = match self.partial.take() {
            Some(partial) => (partial.bytes, partial.end, Some(partial.chunk)),
            None => (self.free.pop().unwrap_or_default(), START, None),
        };
        if let Some(to) = bytes.get_mut(offset..offset + buffer.len()) {
            to.copy_from_slice(buffer);
        }
        let end = offset + buffer.len();
        let (chunk, spare) = match first {
            Some(first) => (first, Some(chunk)),
            None => (chunk, None),
        };
        self.partial = Some(PartialPacket { bytes, end, chunk });
        spare
    }

    /// Returns the packet once its last buffer has been added. If the packet is too long, the error holds the packet's
    /// chunk.
    pub(super) fn finish(&mut self) -> Option<Result<ReassembledPacket, Chunk>> {
        let PartialPacket { bytes, end, chunk } = self.partial.take()?;
        if end > bytes.len() {
            self.recycle(bytes);
            return Some(Err(chunk));
        }
        Some(Ok(ReassembledPacket { bytes, length: end - START, chunk }))
    }

    /// Discards a partly received packet and returns its chunk.
    pub(super) fn discard_partial(&mut self) -> Option<Chunk> {
        let PartialPacket { bytes, chunk, .. } = self.partial.take()?;
        self.recycle(bytes);
        Some(chunk)
    }

    /// Whether packets may be longer than a chunk.
    pub(super) fn is_enabled(&self) -> bool {
        !self.free.is_empty()
    }

    /// Puts a packet's memory back on the free list.
    pub(super) fn recycle(&mut self, bytes: Box<[u8]>) {
        // If the free list was empty, `add` used a zero-length placeholder, which must not be put on the list.
        if !bytes.is_empty() {
            self.free.push(bytes);
        }
    }
}
