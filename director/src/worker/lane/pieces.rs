//! Multi-buffer packets, which are longer than a chunk. They are received in several buffers, copied into contiguous
//! memory for the packet core, and sent in several buffers.

use crate::xdp::KERNEL_HEADROOM;
use crate::xdp::umem::{Chunk, Umem};

/// Descriptor flag: the packet continues in the next descriptor (XDP_PKT_CONTD).
pub(super) const GOES_ON: u32 = 1;

/// A packet that is being reassembled from its buffers.
#[derive(Debug)]
struct Begun {
    bytes: Box<[u8]>,
    /// The offset after the last byte. It exceeds the length of `bytes` if the packet is too long.
    end: usize,
    /// The chunk of the first buffer. The packet keeps it and is sent from it.
    chunk: Chunk,
}

/// A reassembled packet: its memory, its length, and the chunk of its first buffer.
pub(super) struct Joined {
    pub(super) bytes: Box<[u8]>,
    pub(super) length: usize,
    pub(super) chunk: Chunk,
}

/// The offset of a reassembled packet in its memory.
pub(super) const START: usize = KERNEL_HEADROOM as usize;

/// Preallocated memory for reassembled packets.
#[derive(Debug, Default)]
pub(super) struct Pieces {
    free: Vec<Box<[u8]>>,
    begun: Option<Begun>,
}

impl Pieces {
    /// Allocates memory for `packets` packets of `bytes` bytes each, including headroom.
    pub(super) fn new(packets: usize, bytes: usize) -> Pieces {
        let free = std::iter::repeat_with(|| vec![0; bytes].into_boxed_slice()).take(packets);
        Pieces { free: free.collect(), begun: None }
    }

    /// Whether a packet is partly received.
    #[inline]
    pub(super) fn has_begun(&self) -> bool {
        self.begun.is_some()
    }

    /// Appends a buffer. Returns its chunk if that is no longer needed.
    pub(super) fn add(
        &mut self,
        umem: &Umem,
        mut chunk: Chunk,
        (start, length): (usize, usize),
    ) -> Option<Chunk> {
        let piece = umem.bytes(&mut chunk).get(start..start + length).unwrap_or_default();
        let (mut bytes, at, first) = match self.begun.take() {
            Some(begun) => (begun.bytes, begun.end, Some(begun.chunk)),
            None => (self.free.pop().unwrap_or_default(), START, None),
        };
        if let Some(to) = bytes.get_mut(at..at + piece.len()) {
            to.copy_from_slice(piece);
        }
        let end = at + piece.len();
        let (chunk, back) = match first {
            Some(first) => (first, Some(chunk)),
            None => (chunk, None),
        };
        self.begun = Some(Begun { bytes, end, chunk });
        back
    }

    /// Returns the packet after its last buffer was added. If the packet is too long, returns its chunk as the error.
    pub(super) fn join(&mut self) -> Option<Result<Joined, Chunk>> {
        let Begun { bytes, end, chunk } = self.begun.take()?;
        if end > bytes.len() {
            self.give_back(bytes);
            return Some(Err(chunk));
        }
        Some(Ok(Joined { bytes, length: end - START, chunk }))
    }

    /// Discards a partly received packet and returns its chunk.
    pub(super) fn forget(&mut self) -> Option<Chunk> {
        let Begun { bytes, chunk, .. } = self.begun.take()?;
        self.give_back(bytes);
        Some(chunk)
    }

    /// Whether packets may be longer than a chunk.
    pub(super) fn are_possible(&self) -> bool {
        !self.free.is_empty()
    }

    /// Returns a packet's memory to the pool.
    pub(super) fn give_back(&mut self, bytes: Box<[u8]>) {
        // If the pool was exhausted, `add` used an empty placeholder, which must not enter the pool.
        if !bytes.is_empty() {
            self.free.push(bytes);
        }
    }
}
