//! Counts the copies, and limits those of live sessions. Finished copies need no limit, because they yield their slots.
//!
//! The limit is `max-young-sessions`, and half-open copies may use a quarter of it. After it has evicted or rejected a
//! copy, a witness gives no authoritative denial for that bucket for 30 s. Nor does it give one for any bucket while a
//! resync or one of its proposals is pending.
#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};

use holdfast_schema::bucket::{BUCKETS, Bucket};
use holdfast_schema::copies::CopyStats;
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::SessionRecord;
use parking_lot::Mutex;

use super::lifetime::GRACE_MS;
use crate::session::Copies;
use crate::session::Slot;
use crate::session::lifecycle::syn_flood::FLOOD_THRESHOLD;
use crate::session::lifecycle::tentative::is_udp;
use crate::session::state::State;
use crate::session::stats::count;
use crate::session::storage::index::Wait;
use crate::session::storage::record::Record;

/// Half-open copies may use the limit divided by this number, so that a flood leaves room for other sessions.
const HALF_OPEN_DIVISOR: u64 = 4;

/// The state that TCP and UDP keep apart, so that a flood of one protocol spares the other.
struct ByProtocol {
    half_open: AtomicI32,
    /// The slots and versions of the half-open copies, oldest first. Entries outlive the handshakes.
    queue: Mutex<VecDeque<(Slot, u64)>>,
    /// For each bucket, the time until which a live session may lack its copy.
    incomplete_until: [AtomicU64; BUCKETS],
}

pub(in crate::session) struct Quota {
    limit: u64,
    verified: AtomicI32,
    finished: AtomicI32,
    orphans: AtomicI32,
    protocols: [ByProtocol; 2],
    rejected: AtomicU64,
    evicted: AtomicU64,
}

fn read(gauge: &AtomicI32) -> u64 {
    u64::try_from(gauge.load(Ordering::Relaxed)).unwrap_or(0)
}

fn is_half_open(state: State) -> bool {
    !state.flags().is_verified() && !state.may_finish()
}

impl Quota {
    pub(super) fn new(limit: u32) -> Quota {
        Quota {
            limit: limit.into(),
            verified: AtomicI32::new(0),
            finished: AtomicI32::new(0),
            orphans: AtomicI32::new(0),
            protocols: std::array::from_fn(|_| ByProtocol {
                half_open: AtomicI32::new(0),
                queue: Mutex::default(),
                incomplete_until: [const { AtomicU64::new(0) }; BUCKETS],
            }),
            rejected: AtomicU64::new(0),
            evicted: AtomicU64::new(0),
        }
    }

    fn of(&self, is_udp: bool) -> &ByProtocol {
        &self.protocols[usize::from(is_udp)]
    }

    /// Updates the gauges after a state word has changed from `old` to `new`.
    #[inline]
    pub(in crate::session) fn update(&self, record: Record<'_>, old: State, new: State) {
        for (state, change) in [(old, -1), (new, 1)] {
            let gauge = if state.is_copy() && !state.is_freed() {
                if state.may_finish() {
                    &self.finished
                } else if is_half_open(state) {
                    &self.of(is_udp(record)).half_open
                } else {
                    &self.verified
                }
            } else if state.is_inherited() && state.is_unreplicated() && state.flags().established()
            {
                &self.orphans
            } else {
                continue;
            };
            gauge.fetch_add(change, Ordering::Relaxed);
        }
    }

    fn half_open(&self) -> u64 {
        self.protocols.iter().map(|protocol| read(&protocol.half_open)).sum()
    }

    fn half_open_limit(&self) -> u64 {
        (self.limit / HALF_OPEN_DIVISOR).max(1)
    }

    /// Whether so many copies of TCP sessions are half-open that most of them must be forged.
    pub(super) fn has_syn_flood(&self) -> bool {
        read(&self.of(false).half_open) >= (self.half_open_limit() / 2).min(FLOOD_THRESHOLD.into())
    }

    fn live(&self) -> u64 {
        read(&self.verified) + self.half_open()
    }

    pub(in crate::session) fn total(&self) -> u32 {
        (self.live() + read(&self.finished)) as u32
    }

    pub(super) fn is_incomplete(&self, protocol: Protocol, bucket: Bucket, now: u64) -> bool {
        let until = &self.of(protocol == Protocol::Udp).incomplete_until[bucket.index()];
        until.load(Ordering::Acquire) > now
    }

    pub(super) fn stats(&self, now: u64) -> CopyStats {
        let is_incomplete = |bucket: &Bucket| {
            [Protocol::Tcp, Protocol::Udp].iter().any(|p| self.is_incomplete(*p, *bucket, now))
        };
        CopyStats {
            records: self.live(),
            capacity: self.limit,
            finished: read(&self.finished),
            half_open: self.half_open(),
            half_open_capacity: self.half_open_limit(),
            orphans: read(&self.orphans),
            incomplete_buckets: Bucket::all().filter(is_incomplete).count() as u64,
            rejected: self.rejected.load(Ordering::Relaxed),
            evicted: self.evicted.load(Ordering::Relaxed),
            inherited: 0,
        }
    }
}

impl Copies<'_> {
    /// Whether a further copy fits. It may still evict a half-open one, but only if a flood has filled their quota.
    pub(in crate::session) fn has_room(self) -> bool {
        self.table.copies.quota.live() < self.table.copies.quota.limit
            && !self.table.room().is_nearly_full()
    }

    /// Takes a slot for a copy with this state. At a limit, the oldest half-open copy makes room.
    pub(super) fn take_slot_for_copy(self, remote: &SessionRecord, state: State) -> Option<Slot> {
        let quota = &self.table.copies.quota;
        if state.may_finish() {
            return if self.table.room().is_nearly_full() {
                None
            } else {
                self.table.room().take_slot()
            };
        }
        let is_at_limit = quota.live() >= quota.limit
            || is_half_open(state)
                && (quota.half_open() >= quota.half_open_limit()
                    || self.table.room().is_nearly_full());
        let slot = if !is_at_limit || self.evict_half_open_copy() {
            self.table.room().take_slot()
        } else {
            None
        };
        if slot.is_none() {
            count(&quota.rejected);
            self.mark_incomplete(
                quota.of(remote.key.protocol == Protocol::Udp),
                self.table.shards().bucket_of(remote),
            );
        }
        slot
    }

    fn mark_incomplete(self, protocol: &ByProtocol, bucket: Bucket) {
        protocol.incomplete_until[bucket.index()]
            .store(self.table.now() + GRACE_MS, Ordering::Release);
    }

    fn is_half_open_copy(self, slot: Slot, version: u64) -> bool {
        let record = self.table.record(slot);
        record.live_version() == Some(version) && is_half_open(record.state())
    }

    /// Makes a new copy a candidate for eviction if its client may be forged.
    pub(super) fn queue_if_half_open(self, slot: Slot, version: u64) {
        if !self.is_half_open_copy(slot, version) {
            return;
        }
        let protocol = self.table.copies.quota.of(is_udp(self.table.record(slot)));
        let mut queue = protocol.queue.lock();
        if queue.len() as u64 > 2 * read(&protocol.half_open) {
            queue.retain(|&(slot, version)| self.is_half_open_copy(slot, version));
        }
        queue.push_back((slot, version));
    }

    /// Evicts the oldest half-open copy of the protocol that has more of them. A real handshake needs its copy for only
    /// one round trip.
    fn evict_half_open_copy(self) -> bool {
        let quota = &self.table.copies.quota;
        let [tcp, udp] = &quota.protocols;
        let protocol = if read(&tcp.half_open) > read(&udp.half_open) { tcp } else { udp };
        let mut entries = std::iter::from_fn(|| protocol.queue.lock().pop_front());
        let Some((slot, version)) =
            entries.find(|&(slot, version)| self.is_half_open_copy(slot, version))
        else {
            return false;
        };
        self.mark_incomplete(protocol, self.table.record(slot).bucket());
        count(&quota.evicted);
        self.table.free(slot, version, Wait::Yes);
        true
    }
}
