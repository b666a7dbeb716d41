//! Provides two performance hints that need unsafe code: prefetching and huge pages. Neither hint changes the contents
//! of memory.

/// Prefetches the cache line of `value`.
#[allow(unsafe_code)]
#[inline(always)]
pub(crate) fn prefetch<T>(value: &T) {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: a prefetch never faults and changes no memory, whatever the address. Besides, the address comes from
        // a live reference. Every x86_64 target supports the SSE instruction.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(std::ptr::from_ref(value).cast()) };
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = value;
}

const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Requests huge pages for a large table. Huge pages cause fewer TLB misses, and the kernel frees them many times
/// faster when the process dies. Returns false if the kernel refuses. A refusal affects only performance.
#[allow(unsafe_code)]
pub(crate) fn prefer_huge_pages<T>(memory: &[T]) -> bool {
    let begin = memory.as_ptr().addr();
    let (first, end) = (begin.next_multiple_of(HUGE_PAGE_BYTES), begin + size_of_val(memory));
    let Some(length) = end.checked_sub(first).filter(|length| *length >= HUGE_PAGE_BYTES) else {
        return true; // The slice contains no whole huge page.
    };
    let pages = memory.as_ptr().with_addr(first).cast_mut().cast();
    // SAFETY: the range lies within the borrowed slice, and MADV_HUGEPAGE changes neither its
    // contents nor its protection.
    unsafe { libc::madvise(pages, length, libc::MADV_HUGEPAGE) == 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_do_not_change_memory_contents() {
        let memory = vec![7u64; 3 * HUGE_PAGE_BYTES / 8];
        prefetch(&memory[0]);
        prefer_huge_pages(&memory);
        prefer_huge_pages::<u64>(&[]);
        assert!(memory.iter().all(|word| *word == 7));
    }
}
