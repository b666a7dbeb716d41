//! Manages the packet memory (UMEM) that is shared with the kernel. The memory is divided into chunks, which are
//! buffers of equal size.
//!
//! A [`Chunk`] is an ownership token for one buffer, and each buffer has exactly one token. Lending a buffer to the
//! kernel consumes its token, and only a lent buffer can be reclaimed. Two tokens therefore never refer to the same
//! bytes, even if the kernel returns a wrong address.

use super::error::XdpError;
use super::sys::Mapping;

/// Exclusive ownership of one buffer in the packet memory. It must not be copied.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Chunk(u32);

/// The packet memory of one worker.
#[derive(Debug)]
pub(crate) struct Umem {
    mapping: Mapping,
    chunk_bytes: u32,
    /// For each chunk, whether it is lent to the kernel.
    lent: Box<[bool]>,
}

impl Umem {
    /// Allocates memory for `count` chunks of `chunk_bytes` (a power of two). Returns the memory and all of its chunks.
    pub(crate) fn new(count: u32, chunk_bytes: u32) -> Result<(Umem, Vec<Chunk>), XdpError> {
        assert!(chunk_bytes.is_power_of_two(), "AF_XDP's aligned mode needs a power of two");
        let bytes = count as usize * chunk_bytes as usize;
        let mapping =
            Mapping::anonymous(bytes).map_err(|source| XdpError::Memory { bytes, source })?;
        if let Err(e) = mapping.advise_huge_pages() {
            tracing::warn!(
                bytes,
                "cannot use huge pages for packet memory: {e}; forwarding will be slightly slower \
                 (see /sys/kernel/mm/transparent_hugepage/enabled)"
            );
        }
        let lent = vec![false; count as usize].into_boxed_slice();
        Ok((Umem { mapping, chunk_bytes, lent }, (0..count).map(Chunk).collect()))
    }

    /// The memory itself, to be registered with a socket.
    pub(crate) fn mapping(&self) -> &Mapping {
        &self.mapping
    }

    #[cfg(test)]
    pub(crate) fn count(&self) -> u32 {
        self.lent.len() as u32
    }

    pub(crate) fn chunk_bytes(&self) -> u32 {
        self.chunk_bytes
    }

    #[inline]
    pub(crate) fn bytes<'a>(&'a self, chunk: &'a mut Chunk) -> &'a mut [u8] {
        let size = self.chunk_bytes as usize;
        let start = chunk.0 as usize * size;
        assert!(start + size <= self.mapping.length(), "the chunk belongs to another UMEM");
        // SAFETY: the range lies inside the mapping (asserted above), which lives as long as `self`. The chunk is
        // borrowed exclusively and is the only token for its buffer (see the module documentation). The kernel does not
        // have the buffer, because lending consumes the token. A chunk is never used outside the worker queue that owns
        // this memory.
        unsafe { std::slice::from_raw_parts_mut(self.mapping.address().as_ptr().add(start), size) }
    }

    /// Lends a chunk to the kernel, and returns the address of its first byte.
    #[inline]
    pub(crate) fn lend(&mut self, chunk: Chunk) -> u64 {
        if let Some(lent) = self.lent.get_mut(chunk.0 as usize) {
            *lent = true;
        }
        u64::from(chunk.0) * u64::from(self.chunk_bytes)
    }

    #[cfg(test)]
    fn lent_to_kernel(&self, address: u64, length: usize) -> *mut u8 {
        let (chunk, size) = (address / u64::from(self.chunk_bytes), u64::from(self.chunk_bytes));
        assert!(self.lent[chunk as usize] && address % size + length as u64 <= size);
        self.mapping.address().as_ptr().wrapping_add(address as usize)
    }

    /// Writes to a lent chunk, for tests that simulate the kernel.
    #[cfg(test)]
    pub(crate) fn kernel_writes(&self, address: u64, bytes: &[u8]) {
        let at = self.lent_to_kernel(address, bytes.len());
        // SAFETY: the bytes lie inside a chunk that the kernel has (asserted), so nothing else uses them.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), at, bytes.len()) };
    }

    /// Reads from a lent chunk, for tests that simulate the kernel.
    #[cfg(test)]
    pub(crate) fn kernel_reads(&self, address: u64, length: usize) -> Vec<u8> {
        let at = self.lent_to_kernel(address, length);
        // SAFETY: the bytes lie inside a lent chunk (asserted by `lent_to_kernel`), so nothing else uses them.
        unsafe { std::slice::from_raw_parts(at, length) }.to_vec()
    }

    /// Reclaims the chunk that contains `address`, if that chunk was lent. Returns the chunk and the offset of
    /// `address` within the chunk.
    #[inline]
    pub(crate) fn reclaim(&mut self, address: u64) -> Option<(Chunk, usize)> {
        let index = usize::try_from(address / u64::from(self.chunk_bytes)).ok()?;
        let lent = self.lent.get_mut(index)?;
        if !std::mem::replace(lent, false) {
            return None;
        }
        Some((Chunk(index as u32), (address % u64::from(self.chunk_bytes)) as usize))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_has_one_owner_at_a_time() {
        let (mut umem, mut chunks) = Umem::new(4, 2048).unwrap();
        assert_eq!(umem.count(), 4);
        let mut third = chunks.remove(2);
        umem.bytes(&mut third)[0] = 7;
        assert!(umem.reclaim(2 * 2048).is_none(), "the chunk was not lent");
        let address = umem.lend(third);
        assert_eq!(address, 2 * 2048);
        let (mut third, offset) = umem.reclaim(address + 256).unwrap();
        assert_eq!((umem.bytes(&mut third)[0], offset), (7, 256));
        assert!(umem.reclaim(address).is_none(), "a chunk cannot be reclaimed twice");
        assert!(umem.reclaim(4 * 2048).is_none(), "the address is outside the memory");
        assert!(umem.reclaim(u64::MAX).is_none(), "the address is outside the memory");
    }
}
