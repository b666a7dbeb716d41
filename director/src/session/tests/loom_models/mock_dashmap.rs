//! Stands in for dashmap, whose lock loom cannot see.
//!
//! The map is one list behind one lock, regardless of the number of shards. A lookup ignores the hash and compares
//! every entry, so all keys collide. The lock has exactly the memory ordering of dashmap's lock: acquire on lock,
//! release on unlock, and no ordering when a try-lock fails. loom's own lock is unsuitable: its ordering is stronger,
//! and loom does not treat unlocking as a scheduling step, so no model would ever find that lock held.
#![forbid(unsafe_code)]

use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;

use dashmap::SharedValue;

use crate::session::storage::sync::{AtomicU32, Ordering, yield_now};

const WRITER: u32 = u32::MAX;

type Shard<K, V> = RwLock<Table<(K, SharedValue<V>)>>;

/// The part of dashmap's interface that the session index uses.
pub(in crate::session) struct DashMap<K, V, S> {
    shards: [Shard<K, V>; 1],
    hasher: PhantomData<S>,
}

impl<K, V, S> DashMap<K, V, S> {
    pub(in crate::session) fn with_capacity_and_hasher_and_shard_amount(
        _: usize,
        _: S,
        _: usize,
    ) -> DashMap<K, V, S> {
        DashMap { shards: [RwLock::new(Table(Vec::new()))], hasher: PhantomData }
    }

    pub(in crate::session) fn determine_shard(&self, _: usize) -> usize {
        0
    }

    pub(in crate::session) fn shards(&self) -> &[Shard<K, V>] {
        &self.shards
    }
}

/// An unordered list of entries.
pub(in crate::session) struct Table<T>(Vec<T>);

impl<T> Table<T> {
    pub(in crate::session) fn get(&self, _: u64, matches: impl FnMut(&T) -> bool) -> Option<&T> {
        let at = self.0.iter().position(matches)?;
        self.0.get(at)
    }

    pub(in crate::session) fn get_mut(
        &mut self,
        _: u64,
        matches: impl FnMut(&T) -> bool,
    ) -> Option<&mut T> {
        let at = self.0.iter().position(matches)?;
        self.0.get_mut(at)
    }

    pub(in crate::session) fn insert(&mut self, _: u64, entry: T, _: impl Fn(&T) -> u64) {
        self.0.push(entry);
    }

    pub(in crate::session) fn remove_entry(
        &mut self,
        _: u64,
        matches: impl FnMut(&T) -> bool,
    ) -> Option<T> {
        let at = self.0.iter().position(matches)?;
        Some(self.0.swap_remove(at))
    }

    pub(in crate::session) fn data_end(&self) -> NonNull<T> {
        NonNull::dangling()
    }

    pub(in crate::session) fn buckets(&self) -> usize {
        self.0.capacity()
    }
}

/// A lock that is built on a loom atomic. The inner `parking_lot` lock only holds the data, and is free whenever the
/// atomic shows no holder.
pub(in crate::session) struct RwLock<T> {
    /// The number of readers, or [`WRITER`].
    holders: AtomicU32,
    data: parking_lot::RwLock<T>,
}

type ReadGuard<'l, T> = Guard<'l, parking_lot::RwLockReadGuard<'l, T>>;
type WriteGuard<'l, T> = Guard<'l, parking_lot::RwLockWriteGuard<'l, T>>;

impl<T> RwLock<T> {
    fn new(data: T) -> RwLock<T> {
        RwLock { holders: AtomicU32::new(0), data: parking_lot::RwLock::new(data) }
    }

    pub(in crate::session) fn try_read(&self) -> Option<ReadGuard<'_, T>> {
        let mut readers = 0;
        while let Err(seen) = self.take(readers, readers + 1) {
            if seen == WRITER {
                return None;
            }
            readers = seen;
        }
        let data = self.data.try_read().expect("no writer holds the inner lock");
        Some(Guard { data, _held: Held { holders: &self.holders, by: 1 } })
    }

    pub(in crate::session) fn try_write(&self) -> Option<WriteGuard<'_, T>> {
        self.take(0, WRITER).ok()?;
        let data = self.data.try_write().expect("no reader or writer holds the inner lock");
        Some(Guard { data, _held: Held { holders: &self.holders, by: WRITER } })
    }

    pub(in crate::session) fn read(&self) -> ReadGuard<'_, T> {
        loop {
            match self.try_read() {
                Some(guard) => return guard,
                None => yield_now(),
            }
        }
    }

    pub(in crate::session) fn write(&self) -> WriteGuard<'_, T> {
        loop {
            match self.try_write() {
                Some(guard) => return guard,
                None => yield_now(),
            }
        }
    }

    fn take(&self, from: u32, to: u32) -> Result<u32, u32> {
        self.holders.compare_exchange(from, to, Ordering::Acquire, Ordering::Relaxed)
    }
}

/// A lock guard. `data` is declared first, so that the inner lock is released before the atomic is updated.
pub(in crate::session) struct Guard<'l, G> {
    data: G,
    _held: Held<'l>,
}

struct Held<'l> {
    holders: &'l AtomicU32,
    by: u32,
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.holders.fetch_sub(self.by, Ordering::Release);
    }
}

impl<G: Deref> Deref for Guard<'_, G> {
    type Target = G::Target;

    fn deref(&self) -> &G::Target {
        &self.data
    }
}

impl<G: DerefMut> DerefMut for Guard<'_, G> {
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.data
    }
}
