//! Holds the bindings of session persistence. A binding is *tentative* until a session of that client confirms it.
//!
//! The memory is allocated once, and divided into *sets* of a few bindings. A keyed hash of the client selects the set.
//! Each set has a lock, for which workers never wait. In a full set, a new binding can displace only an expired or
//! tentative binding, or one with less [`Evidence`]. Forged SYNs therefore displace no client that has connected. A
//! verified client also displaces the binding that has been *idle*, that is, without a session, for the longest time.
//!
//! Times are `CLOCK_MONOTONIC` in milliseconds.
//!
//! A binding must have been idle for at least 30 s before it is displaced. Clients of UDP and direct server return
//! cannot be verified, so their bindings displace only tentative ones.
//!
//! A client's first packet waits for one round trip between directors, so that simultaneous first connections reach one
//! backend. If that round trip times out, a hash of the client's address selects the backend. Partitioned directors may
//! choose different backends for a new client, and one binding wins when they reconnect. After the client's last
//! session, a binding lasts for `persistence` plus at most an eighth of that time.
//!
//! Listeners that share a table may use different groups. Each then takes the backend of its own group that has the
//! bound server's IP address, or else chooses one by a hash of the client's address. With full NAT, a director uses the
//! same LIP for all connections of a persistent client, as long as that LIP has free ports.
//!
//! When a client gets another backend, its UDP flows follow within a quarter of `idle-timeout`. A draining backend does
//! not keep a client for sessions that begin over one `persistence` after the drain, because a client with overlapping
//! connections could otherwise keep the backend for ever.
#![forbid(unsafe_code)]

#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicU64, Ordering};

use ahash::RandomState;
use crossbeam_queue::ArrayQueue;
use holdfast_schema::bucket::BucketKey;
use holdfast_schema::cluster::BackendId;
use holdfast_schema::persistence::{Binding, BindingKey, Evidence};
use holdfast_schema::session::HALF_OPEN_LINGER_MS;
use parking_lot::{Mutex, MutexGuard};

/// The number of bindings in a set. At the nominal capacity the sets are half full on average, and fewer than one
/// client in a thousand finds its set full.
const SET_SIZE: usize = 24;
/// The number of uses that can wait for [`Bindings::take_use`].
const MAX_QUEUED_USES: usize = 32_768;
/// A binding that expires within this many milliseconds loses every conflict, because other directors may already have
/// dropped it.
const EXPIRY_MARGIN_MS: u64 = 200;
/// The longest interval between two calls of [`Bindings::prolong`] for an open session, in milliseconds.
pub const MAX_PROLONG_INTERVAL_MS: u64 = 15_000;

/// A stored binding. Its field `ttl_ms` holds the lifetime that remained at the last use.
#[derive(Clone, Copy)]
struct Entry {
    binding: Binding,
    expires_ms: u64,
    /// The slot of one of the client's sessions with the bound server. That session may have ended.
    anchor: Option<u32>,
}

impl Entry {
    fn new(binding: Binding, now_ms: u64) -> Entry {
        Entry { binding, expires_ms: now_ms + u64::from(binding.ttl_ms), anchor: None }
    }

    /// The time of the last use, if the client has no open session.
    fn idle_since(&self, now_ms: u64) -> Option<u64> {
        let used_ms = self.expires_ms - u64::from(self.binding.ttl_ms);
        (now_ms >= used_ms + 2 * MAX_PROLONG_INTERVAL_MS).then_some(used_ms)
    }

    /// The binding with its remaining lifetime, unless it has expired.
    fn live(&self, now_ms: u64) -> Option<Binding> {
        let ttl_ms = u32::try_from(self.expires_ms.saturating_sub(now_ms)).unwrap_or(u32::MAX);
        (ttl_ms > 0).then_some(Binding { ttl_ms, ..self.binding })
    }
}

struct Set([Option<Entry>; SET_SIZE]);

impl Set {
    fn get(&self, key: &BindingKey, now_ms: u64) -> Option<Binding> {
        self.0.iter().flatten().find(|entry| entry.binding.key == *key)?.live(now_ms)
    }

    /// Like `get`, but also records that the client has a session.
    fn touch(&mut self, key: &BindingKey, now_ms: u64) -> Option<Binding> {
        let entry = self.0.iter_mut().flatten().find(|entry| entry.binding.key == *key)?;
        entry.binding = entry.live(now_ms)?;
        Some(entry.binding)
    }

    /// Removes the binding that has been idle for the longest time, if verified bindings fill the set. Other
    /// bindings may stem from a flood, and must not cause a removal. Returns whether a binding was removed.
    fn make_room(&mut self, now_ms: u64) -> bool {
        let is_verified = |entry: Entry| {
            entry.expires_ms > now_ms && entry.binding.evidence == Evidence::Verified
        };
        if !self.0.iter().all(|place| place.is_some_and(is_verified)) {
            return false;
        }
        let rank = |entry: Entry| entry.idle_since(now_ms);
        let idle = self.0.iter_mut().filter_map(|place| Some((place.and_then(rank)?, place)));
        idle.min_by_key(|(rank, _)| *rank).and_then(|(_, place)| place.take()).is_some()
    }

    /// Stores a binding. Returns false if the set has no room for it.
    fn put(&mut self, binding: Binding, now_ms: u64) -> bool {
        // The place with the lowest cost is taken. Among tentative bindings, the oldest is displaced, because a real
        // client confirms its binding within a round trip. Among confirmed bindings, the newest is displaced, because
        // it is the most likely to belong to a flood.
        let cost = |place: &Option<Entry>| match place {
            Some(entry) if entry.binding.key == binding.key => Some((0, 0)),
            None => Some((1, 0)),
            Some(entry) if entry.expires_ms <= now_ms => Some((1, 0)),
            Some(entry) if entry.binding.evidence == Evidence::Tentative => {
                Some((2, entry.expires_ms))
            }
            Some(entry) if entry.binding.evidence < binding.evidence => {
                Some((3, !entry.binding.stamp))
            }
            Some(_) => None,
        };
        let places = self.0.iter_mut().filter_map(|place| Some((cost(place)?, place)));
        let Some((_, place)) = places.min_by_key(|(cost, _)| *cost) else { return false };
        let is_renewed =
            |old: &Entry| old.binding.key == binding.key && old.binding.backend == binding.backend;
        let anchor = place.filter(is_renewed).and_then(|old| old.anchor);
        *place = Some(Entry { anchor, ..Entry::new(binding, now_ms) });
        true
    }
}

/// Another thread holds the lock of the client's set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Locked;

/// A request to bind a client that has no usable binding.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BindingClaim {
    /// The table and the client.
    pub key: BindingKey,
    /// The backend to which the client is bound if it has no usable binding.
    pub backend: BackendId,
    /// The Unix time in milliseconds.
    pub stamp: u64,
}

/// A session of a client on a listener with persistence.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Use {
    /// The client, its session's backend, and the time.
    pub claim: BindingClaim,
    /// The evidence that the session gives for the client's existence.
    pub evidence: Evidence,
    /// The listener's `persistence`, in milliseconds.
    pub timeout_ms: u32,
}

/// The bindings of all persistence tables.
pub struct Bindings {
    sets: Vec<Mutex<Set>>,
    hasher: RandomState,
    capacity: u32,
    uses: ArrayQueue<Use>,
    refused: AtomicU64,
    evicted: AtomicU64,
}

impl Bindings {
    /// Allocates room for `capacity` bindings. `key` is a secret that keeps clients from choosing their set.
    pub fn new(capacity: u32, key: &BucketKey) -> Bindings {
        let sets = (2 * capacity as usize).div_ceil(SET_SIZE).max(1);
        let secret = u128::from_le_bytes(key.0);
        Bindings {
            sets: std::iter::repeat_with(|| Mutex::new(Set([None; SET_SIZE]))).take(sets).collect(),
            hasher: RandomState::with_seeds(secret as u64, (secret >> 64) as u64, 1, 2),
            capacity,
            uses: ArrayQueue::new(MAX_QUEUED_USES.min(16 * capacity as usize).max(1)),
            refused: AtomicU64::new(0),
            evicted: AtomicU64::new(0),
        }
    }

    fn set(&self, key: &BindingKey) -> &Mutex<Set> {
        &self.sets[self.hasher.hash_one(key) as usize % self.sets.len()]
    }

    fn put(&self, set: &mut MutexGuard<'_, Set>, binding: Binding, now_ms: u64) -> Option<Binding> {
        let make_room = |set: &mut Set| {
            let evicts = binding.evidence == Evidence::Verified && set.make_room(now_ms);
            self.evicted.fetch_add(evicts.into(), Ordering::Relaxed);
            evicts
        };
        let stored = set.put(binding, now_ms) || make_room(set) && set.put(binding, now_ms);
        // Keep a place for the next client's claim, which may be forged and therefore cannot make room itself.
        make_room(set);
        if !stored && binding.evidence > Evidence::Tentative {
            self.refused.fetch_add(1, Ordering::Relaxed);
        }
        stored.then_some(binding)
    }

    /// Returns a client's binding. Never waits.
    pub fn try_get(&self, key: &BindingKey, now_ms: u64) -> Result<Option<Binding>, Locked> {
        Ok(self.set(key).try_lock().ok_or(Locked)?.get(key, now_ms))
    }

    /// Returns the anchor of a client's binding. Never waits.
    pub(crate) fn try_anchor(&self, key: &BindingKey) -> Result<Option<u32>, Locked> {
        let set = self.set(key).try_lock().ok_or(Locked)?;
        Ok(set.0.iter().flatten().find(|entry| entry.binding.key == *key).and_then(|e| e.anchor))
    }

    /// Sets the anchor of a client's binding, if `replaces` accepts the bound backend and the current anchor.
    pub(crate) fn set_anchor(
        &self,
        key: &BindingKey,
        slot: u32,
        replaces: impl FnOnce(BackendId, Option<u32>) -> bool,
    ) {
        let mut set = self.set(key).lock();
        if let Some(entry) = set.0.iter_mut().flatten().find(|entry| entry.binding.key == *key)
            && replaces(entry.binding.backend, entry.anchor)
        {
            entry.anchor = Some(slot);
        }
    }

    /// Returns the client's binding if `usable` accepts its backend, and otherwise creates a tentative binding. Returns
    /// `None` if there is no room.
    pub fn claim(
        &self,
        claim: &BindingClaim,
        now_ms: u64,
        usable: impl Fn(BackendId) -> bool,
    ) -> Option<Binding> {
        self.claim_in(self.set(&claim.key).lock(), claim, now_ms, usable)
    }

    /// Like [`Bindings::claim`], but never waits.
    pub fn try_claim(
        &self,
        claim: &BindingClaim,
        now_ms: u64,
        usable: impl Fn(BackendId) -> bool,
    ) -> Result<Option<Binding>, Locked> {
        Ok(self.claim_in(self.set(&claim.key).try_lock().ok_or(Locked)?, claim, now_ms, usable))
    }

    fn claim_in(
        &self,
        mut set: MutexGuard<'_, Set>,
        claim: &BindingClaim,
        now_ms: u64,
        usable: impl Fn(BackendId) -> bool,
    ) -> Option<Binding> {
        let generation = match set.get(&claim.key, now_ms) {
            Some(existing) if usable(existing.backend) => return Some(existing),
            Some(released) => released.generation.saturating_add(1),
            None => 0,
        };
        let BindingClaim { key, backend, stamp } = *claim;
        let (evidence, ttl_ms) = (Evidence::Tentative, HALF_OPEN_LINGER_MS);
        self.put(&mut set, Binding { key, backend, generation, stamp, evidence, ttl_ms }, now_ms)
    }

    /// Queues a use for [`Bindings::confirm`]. Never waits. Returns false if the queue is full.
    pub fn queue_use(&self, session: Use) -> bool {
        self.uses.push(session).is_ok()
    }

    /// Takes the next queued use.
    pub fn take_use(&self) -> Option<Use> {
        self.uses.pop()
    }

    /// Confirms or prolongs the binding of a client that has a session. `same_server` returns whether a backend is the
    /// session's server, and `usable` whether a backend keeps its clients. Returns the binding if the other directors
    /// need to receive it.
    pub fn confirm(
        &self,
        session: &Use,
        now_ms: u64,
        same_server: impl Fn(BackendId) -> bool,
        usable: impl Fn(BackendId) -> bool,
    ) -> Option<Binding> {
        let Use { claim: BindingClaim { key, backend, stamp }, evidence, timeout_ms } = *session;
        let mut set = self.set(&key).lock();
        let new = Binding {
            key,
            backend,
            generation: 0,
            stamp,
            evidence,
            ttl_ms: lifetime_ms(timeout_ms),
        };
        let binding = match set.touch(&key, now_ms) {
            None => new,
            Some(old) if same_server(old.backend) && old.evidence == Evidence::Tentative => {
                Binding { evidence, ttl_ms: new.ttl_ms, ..old }
            }
            Some(old)
                if same_server(old.backend)
                    && (old.ttl_ms < timeout_ms || old.evidence < evidence) =>
            {
                Binding {
                    evidence: evidence.max(old.evidence),
                    ttl_ms: new.ttl_ms.max(old.ttl_ms),
                    ..old
                }
            }
            Some(old) if same_server(old.backend) => return None,
            Some(old) if old.evidence == Evidence::Tentative => {
                Binding { generation: old.generation, ..new }
            }
            Some(old) if !usable(old.backend) => {
                Binding { generation: old.generation.saturating_add(1), ..new }
            }
            Some(_) => return None,
        };
        self.put(&mut set, binding, now_ms)
    }

    /// Prolongs the confirmed binding of a client whose session is still open. A binding that an operator has cleared
    /// is not created again. Returns the binding if the other directors need to receive it.
    pub fn prolong(
        &self,
        key: &BindingKey,
        timeout_ms: u32,
        now_ms: u64,
        same_server: impl Fn(BackendId) -> bool,
    ) -> Option<Binding> {
        let mut set = self.set(key).lock();
        let old = set.touch(key, now_ms).filter(|old| old.evidence > Evidence::Tentative)?;
        // The session may end just before the next call, which comes a sixteenth of the timeout later.
        let is_due =
            old.ttl_ms < timeout_ms.saturating_add(timeout_ms / 16) && same_server(old.backend);
        is_due.then(|| {
            self.put(&mut set, Binding { ttl_ms: lifetime_ms(timeout_ms), ..old }, now_ms)
        })?
    }

    /// Stores a binding from another director. If the local binding wins a conflict with it, returns the local binding,
    /// which the other directors then need to receive.
    pub fn merge(&self, remote: &Binding, now_ms: u64) -> Option<Binding> {
        let mut set = self.set(&remote.key).lock();
        let confirmed = |binding: &Binding| binding.evidence > Evidence::Tentative;
        let merged = match set.get(&remote.key, now_ms) {
            Some(local)
                if local.backend == remote.backend && confirmed(&local) == confirmed(remote) =>
            {
                Binding {
                    evidence: local.evidence.max(remote.evidence),
                    ttl_ms: local.ttl_ms.max(remote.ttl_ms),
                    ..if local.outranks(remote) { local } else { *remote }
                }
            }
            Some(local) if local.backend == remote.backend => {
                let generation = local.generation.max(remote.generation);
                Binding { generation, ..if confirmed(&local) { local } else { *remote } }
            }
            Some(local) if local.outranks(remote) && u64::from(local.ttl_ms) > EXPIRY_MARGIN_MS => {
                return Some(local).filter(confirmed);
            }
            _ => *remote,
        };
        self.put(&mut set, merged, now_ms);
        None
    }

    /// Visits the confirmed bindings, beginning with the set `cursor`, until `visit` returns false. The current set is
    /// always completed. Returns the cursor at which to continue, or `None` at the end.
    pub fn scan(
        &self,
        cursor: usize,
        now_ms: u64,
        mut visit: impl FnMut(Binding) -> bool,
    ) -> Option<usize> {
        for (index, set) in self.sets.iter().enumerate().skip(cursor) {
            // Copy the set, so that `visit` does not run while workers are locked out.
            let entries = set.lock().0;
            let live = entries.iter().flatten().filter_map(|entry| entry.live(now_ms));
            let confirmed = live.filter(|binding| binding.evidence > Evidence::Tentative);
            if confirmed.filter(|binding| !visit(*binding)).count() > 0 {
                return Some(index + 1).filter(|next| *next < self.sets.len());
            }
        }
        None
    }

    /// Removes the bindings that `selected` accepts. Returns how many of them were confirmed and had not expired.
    pub fn remove_where(&self, now_ms: u64, selected: impl Fn(&Binding) -> bool) -> u64 {
        let mut removed = 0;
        for set in &self.sets {
            for place in &mut set.lock().0 {
                let taken = place
                    .take_if(|entry| selected(&entry.binding))
                    .and_then(|entry| entry.live(now_ms));
                removed +=
                    u64::from(taken.is_some_and(|binding| binding.evidence > Evidence::Tentative));
            }
        }
        removed
    }

    /// The number of bindings for which room was allocated.
    pub fn capacity(&self) -> u32 {
        self.capacity
    }

    /// The number of confirmed bindings whose clients have a session, or have just had one. Reads the whole table.
    pub fn in_use(&self, now_ms: u64) -> u64 {
        let is_used = |entry: &&Entry| {
            entry.expires_ms > now_ms
                && entry.binding.evidence > Evidence::Tentative
                && entry.idle_since(now_ms).is_none()
        };
        self.sets
            .iter()
            .map(|set| set.lock().0.iter().flatten().filter(is_used).count() as u64)
            .sum()
    }

    /// The number of idle bindings that were removed early to make room.
    pub fn evicted(&self) -> u64 {
        self.evicted.load(Ordering::Relaxed)
    }

    /// The number of confirmed bindings that found no room.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }
}

/// The lifetime that a use gives a binding. It exceeds the timeout by an eighth, so that a busy client's binding is
/// prolonged, and sent to the other directors, only eight times per timeout.
fn lifetime_ms(timeout_ms: u32) -> u32 {
    timeout_ms.saturating_add(timeout_ms / 8)
}
