//! Maps memory.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr::NonNull;

use super::check;

/// A memory mapping, unmapped when dropped.
#[derive(Debug)]
pub(crate) struct Mapping {
    address: NonNull<u8>,
    length: usize,
}

// SAFETY: a mapping belongs to the process, not to a thread. The type itself gives no access to
// the bytes; code that turns its addresses into references is responsible for sharing them safely.
unsafe impl Send for Mapping {}
// SAFETY: as above; `&Mapping` gives addresses only.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Zeroed private memory.
    pub(crate) fn anonymous(length: usize) -> io::Result<Mapping> {
        // SAFETY: a new anonymous mapping touches no existing memory.
        let address = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                length,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_PRIVATE | libc::MAP_ANONYMOUS,
                -1,
                0,
            )
        };
        Mapping::checked(address, length)
    }

    /// Maps `fd` at `offset`. The memory is shared with the kernel and faulted in at once.
    pub(crate) fn shared(fd: BorrowedFd<'_>, length: usize, offset: i64) -> io::Result<Mapping> {
        // SAFETY: a new mapping at an address of the kernel's choice touches no existing memory.
        let address = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                length,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_SHARED | libc::MAP_POPULATE,
                fd.as_raw_fd(),
                offset,
            )
        };
        Mapping::checked(address, length)
    }

    fn checked(address: *mut libc::c_void, length: usize) -> io::Result<Mapping> {
        match NonNull::new(address.cast::<u8>()) {
            Some(address) if address.as_ptr().cast() != libc::MAP_FAILED => {
                Ok(Mapping { address, length })
            }
            _ => Err(io::Error::last_os_error()),
        }
    }

    pub(crate) fn advise_huge_pages(&self) -> io::Result<()> {
        // SAFETY: the range is exactly this mapping, and the advice does not change its contents.
        let result = unsafe {
            libc::madvise(self.address.as_ptr().cast(), self.length, libc::MADV_HUGEPAGE)
        };
        check(result).map(drop)
    }

    pub(crate) fn length(&self) -> usize {
        self.length
    }

    /// The address of the mapping's first byte.
    pub(crate) fn address(&self) -> NonNull<u8> {
        self.address
    }

    /// A pointer to `count` values of `T` at `offset`, if they are in bounds and aligned.
    pub(crate) fn at<T>(&self, offset: usize, count: usize) -> Option<NonNull<T>> {
        let end = offset.checked_add(count.checked_mul(size_of::<T>())?)?;
        if end > self.length || !offset.is_multiple_of(align_of::<T>()) {
            return None;
        }
        // SAFETY: `offset` lies inside this mapping, so the sum is inside one allocation.
        let at = unsafe { self.address.add(offset) };
        Some(at.cast())
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the range is exactly what mmap gave, and nothing borrows from a dropped mapping.
        // A failure would only leave it mapped, which is harmless.
        unsafe { libc::munmap(self.address.as_ptr().cast(), self.length) };
    }
}

/// A zeroed buffer followed by an inaccessible page. A system call that overruns the buffer fails with `EFAULT`.
#[derive(Debug)]
pub(crate) struct GuardedBuffer {
    mapping: Mapping,
    length: usize,
}

impl GuardedBuffer {
    /// A buffer of at least `length` bytes.
    pub(crate) fn new(length: usize) -> io::Result<GuardedBuffer> {
        // SAFETY: the call takes only an integer.
        let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
        let length = length.next_multiple_of(page);
        let mapping = Mapping::anonymous(length + page)?;
        // SAFETY: the range is the last page of this mapping, to which nothing refers.
        check(unsafe {
            libc::mprotect(mapping.address.add(length).as_ptr().cast(), page, libc::PROT_NONE)
        })?;
        Ok(GuardedBuffer { mapping, length })
    }

    /// All bytes in front of the inaccessible page.
    pub(crate) fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: these bytes are mapped, initialised and writable, and `self` is borrowed exclusively.
        unsafe { std::slice::from_raw_parts_mut(self.mapping.address.as_ptr(), self.length) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapping_rejects_out_of_bounds_and_misaligned_access() {
        let mapping = Mapping::anonymous(4096).unwrap();
        assert!(mapping.at::<u64>(0, 512).is_some());
        assert!(mapping.at::<u64>(8, 512).is_none());
        assert!(mapping.at::<u64>(4, 1).is_none(), "the offset is misaligned");
        assert!(mapping.at::<u64>(usize::MAX - 7, 1).is_none(), "the end offset overflows");
    }
}
