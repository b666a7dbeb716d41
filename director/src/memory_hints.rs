//! Provides performance hints: prefetching, huge pages and prefaulting. No hint changes the contents of memory.

/// Prefetches the cache line of `value`.
#[inline(always)]
pub(crate) fn prefetch<T>(value: &T) {
    prefetch_address(std::ptr::from_ref(value).addr());
}

/// Prefetches the cache line at an address, which need not be valid.
#[allow(unsafe_code)]
#[inline(always)]
pub(crate) fn prefetch_address(address: usize) {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: a prefetch never faults and changes no memory, whatever the address. Every x86_64 target supports
        // the SSE instruction.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(std::ptr::without_provenance(address)) };
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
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

/// Makes the kernel allocate, clear and free about `bytes` of its own memory, in small steps.
///
/// A kernel without preemption clears a new BPF map in one step. If a hypervisor has to supply each page first, that
/// blocks a processor for about 2 ms for each megabyte, which can expire heartbeats and BFD sessions. After this call,
/// a new map can reuse the freed pages, and clearing it takes a tenth of that time.
pub(crate) fn prefault_kernel_memory(bytes: usize) {
    // Limit the number of steps to 64, because each step creates a map whose file descriptor stays open until the end.
    let step_bytes = (bytes / 64).max(4 << 20);
    let step = |_| aya::maps::Array::<_, u64>::create((step_bytes / 8) as u32, 0).ok();
    drop((0..bytes / step_bytes).map_while(step).collect::<Vec<_>>());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_do_not_change_memory_contents() {
        let memory = vec![7u64; 3 * HUGE_PAGE_BYTES / 8];
        prefetch(&memory[0]);
        prefetch_address(0);
        prefer_huge_pages(&memory);
        prefer_huge_pages::<u64>(&[]);
        assert!(memory.iter().all(|word| *word == 7));
    }
}
