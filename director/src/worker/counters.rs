//! Counts a worker's I/O on its AF_XDP rings. The packet core counts its verdicts separately.

use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// The counters of one worker. Only its thread writes them; any thread may read them.
        #[derive(Debug, Default)]
        pub struct IoCounters { $($(#[$doc])* pub(crate) $name: AtomicU64,)* }

        /// A snapshot of the counters.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct IoSnapshot { $($(#[$doc])* pub $name: u64,)* }

        impl IoCounters {
            /// Reads the current values.
            pub fn snapshot(&self) -> IoSnapshot {
                IoSnapshot { $($name: self.$name.load(Ordering::Relaxed),)* }
            }
        }

        impl std::ops::AddAssign for IoSnapshot {
            fn add_assign(&mut self, other: IoSnapshot) {
                $(self.$name += other.$name;)*
            }
        }
    };
}

counters! {
    /// Frames taken from the receive ring.
    received,
    /// Frames put into the transmit ring.
    transmitted,
    /// Outgoing frames dropped because the transmit ring was full.
    tx_ring_full,
    /// Outgoing frames dropped because no chunk was free.
    no_free_chunk,
    /// Outgoing frames dropped because they were empty or longer than a chunk.
    bad_length,
    /// Received frames discarded because they were queued during a stall.
    stale,
    /// Descriptors from the kernel that referred to memory not lent to it.
    bad_descriptor,
    /// Stalls: gaps of at least 300 ms between two loop iterations.
    stalls,
    /// Transmit wake-ups sent to the kernel.
    kicks,
    /// Wake-ups after which the kernel could not send more for the moment.
    kicks_busy,
    /// Wake-ups that failed (the interface is down).
    kicks_failed,
    /// Loop iterations.
    rounds,
    /// Times the thread waited in poll().
    waits,
}

/// Adds to a counter that only the calling thread writes. A load and a store are enough, so no locked instruction is
/// needed.
#[inline]
pub(crate) fn add(counter: &AtomicU64, n: u64) {
    counter.store(counter.load(Ordering::Relaxed) + n, Ordering::Relaxed);
}
