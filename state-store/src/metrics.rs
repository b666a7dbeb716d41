//! Defines the store's counters, which are plain atomics that the metrics exporter reads.

use std::sync::atomic::{AtomicU64, Ordering};

/// The upper bounds of the commit latency buckets, in microseconds. One further bucket has no upper bound.
pub const LATENCY_BOUNDS_US: [u64; 12] =
    [250, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 250_000, 1_000_000, 5_000_000];

/// A histogram with fixed bounds.
#[derive(Debug, Default)]
pub struct Latency {
    buckets: [AtomicU64; LATENCY_BOUNDS_US.len() + 1],
    sum_us: AtomicU64,
}

impl Latency {
    /// Counts one observation.
    pub fn observe_us(&self, us: u64) {
        let at = LATENCY_BOUNDS_US.partition_point(|bound| *bound < us);
        self.buckets[at].fetch_add(1, Ordering::Relaxed);
        self.sum_us.fetch_add(us, Ordering::Relaxed);
    }

    /// Returns the number of observations in each bucket, and the sum of all observations in microseconds. The counts
    /// are not cumulative, and the last bucket has no upper bound.
    pub fn read(&self) -> ([u64; LATENCY_BOUNDS_US.len() + 1], u64) {
        let buckets = std::array::from_fn(|i| self.buckets[i].load(Ordering::Relaxed));
        (buckets, self.sum_us.load(Ordering::Relaxed))
    }
}

macro_rules! counters {
    ($(#[$outer:meta])* $struct:ident { $($(#[doc = $doc:literal])* $name:ident,)* } $($other:tt)*) => {
        $(#[$outer])*
        #[derive(Debug, Default)]
        pub struct $struct {
            $($(#[doc = $doc])* pub $name: AtomicU64,)*
            $($other)*
        }

        impl $struct {
            /// The name (without prefix) and description of every counter.
            pub const DESCRIPTIONS: &[(&str, &str)] = &[$((stringify!($name), concat!($($doc),*).trim_ascii()),)*];

            /// Calls `visit` with the name (without prefix) and value of every counter.
            pub fn each(&self, mut visit: impl FnMut(&'static str, u64)) {
                $(visit(stringify!($name), self.$name.load(Ordering::Relaxed));)*
            }
        }
    };
}
pub(crate) use counters;

counters! {
    /// Counters of one director's store.
    Metrics {
        /// Session changes accepted for replication.
        proposed_changes,
        /// Session changes refused because the queue of their shard was full.
        proposals_busy,
        /// Forwarded batches dropped because this director is not the leader or has no room.
        forwarded_dropped,
        /// Session changes applied.
        applied_changes,
        /// Log entries applied, in all Raft groups.
        applied_entries,
        /// Leader changes that this director observed, in all Raft groups.
        leader_changes,
        /// Snapshots sent to peers.
        snapshots_sent,
        /// Snapshots that could not be sent.
        snapshots_failed,
        /// Snapshots installed on this director.
        snapshots_installed,
        /// Checkpoints written.
        checkpoints,
        /// Log writes that waited for the disk (fsync).
        synced_writes,
        /// Log writes that took longer than 200 ms.
        slow_writes,
        /// Times the groups' work had to wait because too many writes were outstanding.
        write_queue_full,
        /// Raft messages dropped because generation, group or replica did not match.
        messages_mismatched,
        /// Raft messages dropped because a queue of this director was full.
        messages_dropped,
        /// Messages from peers that could not be decoded.
        messages_malformed,
        /// Messages and requests from peers whose role does not permit them.
        messages_forbidden,
        /// Queries for unknown sessions (misses).
        misses_asked,
        /// Misses answered with a record.
        misses_found,
        /// Misses that were denied authoritatively.
        misses_denied,
        /// Misses without an authoritative answer.
        misses_unsure,
        /// Times a witness requested a full resync because it had missed registrations.
        registrations_missed,
        /// New sessions that were not stored because the shard was full.
        shard_full,
        /// Raft membership changes that this director proposed.
        conf_changes,
    }
    /// The time from proposing an entry to applying it, for the entries that this director proposed as leader.
    pub commit_latency: Latency,
}

/// Increments a counter by one.
pub(crate) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_is_counted_in_first_bucket_with_sufficient_bound() {
        let latency = Latency::default();
        for us in [1, 250, 251, 10_000_000] {
            latency.observe_us(us);
        }
        let (buckets, sum) = latency.read();
        assert_eq!((buckets[0], buckets[1], buckets[12]), (2, 1, 1));
        assert_eq!(sum, 10_000_502);
    }
}
