//! Provides counters that threads increment without sharing a cache line, and the registry that names them.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;

/// The number of copies of each counter. Further threads share copies.
static COPIES: LazyLock<usize> = LazyLock::new(|| {
    std::thread::available_parallelism().map_or(1, usize::from).next_power_of_two().min(16)
});

static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static COPY: usize = THREADS.fetch_add(1, Relaxed) % *COPIES;
}

#[repr(align(64))]
struct Aligned<const N: usize>([AtomicU64; N]);

/// `N` counters, with a copy for each thread.
pub(super) struct Counters<const N: usize>(Box<[Aligned<N>]>);

impl<const N: usize> Default for Counters<N> {
    fn default() -> Self {
        Counters((0..*COPIES).map(|_| Aligned([const { AtomicU64::new(0) }; N])).collect())
    }
}

impl<const N: usize> Counters<N> {
    pub fn add(&self, index: usize, amount: u64) {
        self.0[COPY.with(|copy| *copy)].0[index].fetch_add(amount, Relaxed);
    }

    pub fn get(&self, index: usize) -> u64 {
        self.0.iter().fold(0, |sum, copy| sum.wrapping_add(copy.0[index].load(Relaxed)))
    }

    pub fn is_zero(&self) -> bool {
        (0..N).all(|index| self.get(index) == 0)
    }
}

/// The upper bounds of a histogram's buckets, in microseconds.
pub(super) const BOUNDS_US: [u64; 14] = [
    1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000, 60_000_000,
];

/// The index of the sum, which follows the `+Inf` bucket.
const SUM: usize = BOUNDS_US.len() + 1;

/// A distribution of durations.
#[derive(Default)]
pub(super) struct Histogram(Counters<{ SUM + 1 }>);

impl Histogram {
    pub fn observe(&self, time: Duration) {
        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.0.add(BOUNDS_US.iter().take_while(|bound| micros > **bound).count(), 1);
        self.0.add(SUM, micros);
    }

    /// Returns the observations in one bucket, without those of the lower buckets.
    pub fn bucket(&self, index: usize) -> u64 {
        self.0.get(index)
    }

    pub fn count(&self) -> u64 {
        (0..SUM).map(|index| self.bucket(index)).sum()
    }

    pub fn sum_us(&self) -> u64 {
        self.0.get(SUM)
    }
}

/// Maps names to values. A value stays registered while a handle to it exists.
pub(super) struct Registry<K, V>(Mutex<Entries<K, V>>);

struct Entries<K, V> {
    values: BTreeMap<K, Weak<V>>,
    /// The length at which unused entries are removed, so that the map is bounded even if it is never scraped.
    prune_at: usize,
}

impl<K, V> Default for Registry<K, V> {
    fn default() -> Self {
        Registry(Mutex::new(Entries { values: BTreeMap::new(), prune_at: 0 }))
    }
}

impl<K: Ord + Clone, V: Default> Registry<K, V> {
    pub fn handle(&self, key: K) -> Arc<V> {
        let mut entries = self.0.lock();
        if let Some(value) = entries.values.get(&key).and_then(Weak::upgrade) {
            return value;
        }
        if entries.values.len() >= entries.prune_at {
            entries.values.retain(|_, value| value.strong_count() > 0);
            entries.prune_at = 2 * entries.values.len() + 16;
        }
        let value = Arc::default();
        entries.values.insert(key, Arc::downgrade(&value));
        value
    }

    pub fn live(&self) -> Vec<(K, Arc<V>)> {
        let entries = self.0.lock();
        entries.values.iter().filter_map(|(key, v)| Some((key.clone(), v.upgrade()?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unscraped_registry_forgets_unused_names() {
        let registry = Registry::<u32, u8>::default();
        let kept = registry.handle(0);
        (1..1000).for_each(|name| drop(registry.handle(name)));
        assert!(registry.0.lock().values.len() < 20);
        assert!(Arc::ptr_eq(&kept, &registry.handle(0)));
    }
}
