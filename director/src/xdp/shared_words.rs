//! Provides an array of atomic 64-bit words that the XDP program and the workers share.

use std::sync::atomic::AtomicU64;

use super::sys::Mapping;

/// The memory of a BPF array, or private memory if no XDP program is loaded (in simulations and tests).
///
/// The memory is page-aligned, so that each flow entry stored in it occupies one cache line. A flow entry is the XDP
/// program's record of one direction of a session.
#[derive(Debug)]
pub(crate) struct SharedWords(pub(crate) Mapping);

impl SharedWords {
    /// Allocates zeroed private memory. Panics if the address space is exhausted, which can happen only at startup.
    pub(crate) fn owned(count: usize) -> SharedWords {
        let memory = Mapping::anonymous(count * size_of::<AtomicU64>())
            .expect("cannot allocate the fast lane's memory");
        // Huge pages only improve speed, so a failure is ignored.
        let _ = memory.advise_huge_pages();
        SharedWords(memory)
    }

    /// Returns the memory as a slice of atomic words.
    #[inline]
    pub(crate) fn get(&self) -> &[AtomicU64] {
        let (first, bytes) = (self.0.address().as_ptr().cast::<AtomicU64>(), self.0.length());
        // SAFETY: the mapping is `bytes` long, page-aligned, and lives as long as `self`. This process accesses it only
        // through atomics, and the XDP program reads and writes aligned words.
        unsafe { std::slice::from_raw_parts(first.cast_const(), bytes / size_of::<AtomicU64>()) }
    }
}
