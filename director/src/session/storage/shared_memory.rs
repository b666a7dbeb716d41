//! Provides memory for the slab, the preallocated array of session records. The memory is a memfd, so it outlives the
//! process if a service manager keeps the descriptor.
#![allow(unsafe_code)]

use std::ffi::c_void;
use std::fs::File;
use std::io;
use std::ops::Deref;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;

/// Seals that fix the file's size, so that every process that maps it can rely on that size.
const SEALS: libc::c_int = libc::F_SEAL_SHRINK | libc::F_SEAL_GROW | libc::F_SEAL_SEAL;

/// An array of atomic words, shared by all processes that have the descriptor. The words start as zero and use physical
/// memory only once they are touched.
pub(in crate::session) struct SharedWords {
    first: NonNull<AtomicU64>,
    count: usize,
    file: File,
}

// SAFETY: the mapping belongs to this value alone and is moved with it; its contents are atomics.
unsafe impl Send for SharedWords {}
// SAFETY: a shared reference gives access only to atomics.
unsafe impl Sync for SharedWords {}

impl SharedWords {
    pub(in crate::session) fn new(count: usize) -> io::Result<SharedWords> {
        let flags = libc::MFD_CLOEXEC | libc::MFD_ALLOW_SEALING;
        // SAFETY: the name is a NUL-terminated string, and the call accesses no other memory.
        let fd = unsafe { libc::memfd_create(c"holdfast-sessions".as_ptr(), flags) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor was just created and has no other owner.
        let file = File::from(unsafe { OwnedFd::from_raw_fd(fd) });
        file.set_len((count * size_of::<u64>()) as u64)?;
        // SAFETY: the call changes only the file's seals and accesses no memory.
        if unsafe { libc::fcntl(file.as_raw_fd(), libc::F_ADD_SEALS, SEALS) } < 0 {
            return Err(io::Error::last_os_error());
        }
        SharedWords::map(file)
    }

    /// Maps memory that another process created.
    pub(in crate::session) fn open(fd: OwnedFd) -> io::Result<SharedWords> {
        // SAFETY: the call only reads the file's seals and accesses no memory.
        let seals = unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_GET_SEALS) };
        if seals < 0 || seals & SEALS != SEALS {
            return Err(io::Error::other("the file descriptor is not a sealed session table"));
        }
        SharedWords::map(File::from(fd))
    }

    fn map(file: File) -> io::Result<SharedWords> {
        let length = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
        let (access, fd) = (libc::PROT_READ | libc::PROT_WRITE, file.as_raw_fd());
        // SAFETY: the kernel chooses the address, so the new mapping overlaps no memory that this process uses.
        let start =
            unsafe { libc::mmap(std::ptr::null_mut(), length, access, libc::MAP_SHARED, fd, 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let first = NonNull::new(start.cast()).ok_or_else(|| io::Error::other("mapped at 0"))?;
        Ok(SharedWords { first, count: length / size_of::<u64>(), file })
    }

    pub(in crate::session) fn fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl Deref for SharedWords {
    type Target = [AtomicU64];

    #[inline(always)]
    fn deref(&self) -> &[AtomicU64] {
        // SAFETY: the mapping has room for `count` words, is aligned to a page, lives as long as `self`, and cannot
        // shrink (it is sealed). Every bit pattern is a valid atomic, even if another process writes it.
        unsafe { std::slice::from_raw_parts(self.first.as_ptr(), self.count) }
    }
}

impl Drop for SharedWords {
    fn drop(&mut self) {
        let length = self.count * size_of::<u64>();
        // SAFETY: this is exactly the mapping that `map` created, and no references into it remain.
        unsafe { libc::munmap(self.first.as_ptr().cast::<c_void>(), length) };
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;

    #[test]
    fn reopened_descriptor_has_the_same_words() {
        let words = SharedWords::new(1_000).unwrap();
        words[999].store(7, Ordering::Relaxed);
        let fd = words.fd().try_clone_to_owned().unwrap();
        drop(words);
        let reopened = SharedWords::open(fd).unwrap();
        assert_eq!((reopened.len(), reopened[999].load(Ordering::Relaxed)), (1_000, 7));
    }

    #[test]
    fn memory_that_could_shrink_is_refused() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(4_096).unwrap();
        assert!(SharedWords::open(file.into()).is_err());
    }
}
