//! Duplicate sessions. A retransmitted SYN opens a second session if the router sends it to another director.
//!
//! Usually a witness detects this (see `state-store`) and notifies each director of the other's session. If the
//! client's next segment arrives first and does not acknowledge the local backend's sequence number, the director
//! queries the others for the segment's session. The fate of the local session depends on its progress:
//!
//! - If its backend has not answered, an older duplicate replaces it at once.
//! - If its backend has answered but the client has not, the client's next segment decides, because it acknowledges
//!   the sequence number of one of the two backends. Until then the duplicate's record is kept aside.
//! - If it is established, it stays. It is registered again, so that all directors prefer it to the duplicate.
//! - If the duplicate is established, the duplicate replaces it.
//!
//! An expired duplicate never replaces a session. (A witness's record can outlive the director that registered it.)
//!
//! Both directors agree on which session is older ([`prevails`]), so only one yields even if they are notified at the
//! same time.
//!
//! The replaced session's half-open backend connection is reset. Otherwise the backend would keep retransmitting its
//! SYN-ACK, and the client's response to that stray segment would make the backend reset the client.
#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use ahash::RandomState;
use crossbeam_queue::ArrayQueue;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{HalfSeen, Incarnation, SessionFlags, SessionRecord, prevails};
use parking_lot::Mutex;

use super::accept::Source;
use super::index::Wait;
use super::key::PackedKey;
use super::open::OpenError;
use super::record::TIME_BASE_MS;
use super::stats::count;
use super::table::SessionTable;
use super::transition::Transition;
use super::{Side, Slot};
use crate::accounts::Account;

/// The capacity of the queues for resets and for sessions to register again.
const QUEUE: usize = 1_024;

/// The maximum number of duplicates kept aside. Further ones are discarded, and the local session then stays.
const ASIDE: usize = 1_024;

/// How long (ms) a duplicate is kept aside.
const ASIDE_MS: u64 = 30_000;

/// How long (ms) a half-open duplicate must still live to replace a session at once. If it expired right afterwards, a
/// late SYN-ACK could bring back the replaced session from a witness, although its backend was reset.
const OUTLIVES_MS: u32 = 1_000;

/// The backend's side of a half-open connection that is to be reset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HalfOpenReset {
    /// The flow key from the backend to the LIP.
    pub reply: FlowKey,
    /// The sequence number that the backend expects.
    pub seq: u32,
    /// The session's counter slot.
    pub(crate) account: Account,
}

/// Pending work and counters for duplicate sessions.
pub(super) struct Twins {
    aside: Mutex<HashMap<PackedKey, (u64, SessionRecord), RandomState>>,
    resets: ArrayQueue<HalfOpenReset>,
    again: ArrayQueue<Slot>,
    adopted: AtomicU64,
    kept: AtomicU64,
}

impl Twins {
    pub(super) fn new() -> Twins {
        Twins {
            // Allocate twice the capacity, so that the map never grows. Workers insert here and must not allocate.
            aside: Mutex::new(HashMap::with_capacity_and_hasher(2 * ASIDE, RandomState::new())),
            resets: ArrayQueue::new(QUEUE),
            again: ArrayQueue::new(QUEUE),
            adopted: AtomicU64::new(0),
            kept: AtomicU64::new(0),
        }
    }

    /// The number of unexpired duplicates kept aside, and the number of queued items.
    #[cfg(feature = "simulation")]
    pub(super) fn waiting(&self, now: u64) -> (u64, u64) {
        let aside = self.aside.lock();
        let aside = aside.values().filter(|(since, _)| now < since + ASIDE_MS).count();
        (aside as u64, (self.resets.len() + self.again.len()) as u64)
    }

    /// The numbers of sessions that were replaced by their duplicate, and that were kept.
    pub(super) fn counts(&self) -> (u64, u64) {
        (self.adopted.load(Ordering::Relaxed), self.kept.load(Ordering::Relaxed))
    }
}

/// The result of matching a client's segment against a session's duplicate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TwinVerdict {
    /// The segment belongs to the duplicate, which has replaced the local session.
    Other(Slot),
    /// The local session stays.
    Own,
    /// Another thread holds a lock. Retry in the next batch.
    Contended,
}

/// A local session of which another director has a duplicate.
struct Own {
    slot: Slot,
    version: u64,
    incarnation: Incarnation,
    flags: SessionFlags,
}

impl SessionTable {
    /// Handles a notification that another director has `other`, which may duplicate a local session.
    pub fn adopt_twin(&self, other: &SessionRecord) {
        let _guest = self.slab.epochs.guest();
        if let Ok(Some(own)) = self.twin_here(other, Wait::Yes) {
            self.settle(&own, other, self.now(), Wait::Yes);
        }
    }

    /// Installs the record that another director returned for a query, unless a local session takes precedence. Called
    /// by workers. Returns false if there was no room or another thread held a lock.
    pub fn learn(&self, said: &SessionRecord, now_ms: u64) -> bool {
        let _guest = self.slab.epochs.guest();
        match self.twin_here(said, Wait::No) {
            Ok(Some(own)) if said.incarnation.is_twin_of(&own.incarnation) => {
                self.settle(&own, said, now_ms + TIME_BASE_MS, Wait::No)
            }
            Ok(_) => matches!(self.install(said, now_ms), Ok(_) | Err(OpenError::Exists(_))),
            Err(_) => false,
        }
    }

    /// Finds the local session that was opened by the same SYN as `other` and is not closed.
    fn twin_here(&self, other: &SessionRecord, wait: Wait) -> Result<Option<Own>, OpenError> {
        let own = self.with(&PackedKey::new(&other.key), wait, |record, target| {
            let version = record.live()?;
            let (incarnation, flags) = (record.incarnation(), record.flags());
            let twin = incarnation.isn == other.incarnation.isn && incarnation != other.incarnation;
            let own = Own { slot: target.slot(), version, incarnation, flags };
            (twin && !flags.closing()).then_some(own)
        })?;
        Ok(own.flatten())
    }

    /// Decides between two duplicates, or leaves the decision to the client's next segment. Returns false if there is
    /// no room to keep `other` aside, or if another thread holds the lock.
    fn settle(&self, own: &Own, other: &SessionRecord, now: u64, wait: Wait) -> bool {
        let (flags, decided) = (own.flags, other.flags.established());
        if flags.established() {
            // If both sessions are established, the store decides.
            if !decided {
                count(&self.twins.kept);
                self.say_again(own.slot);
            }
            return true;
        }
        // The duplicate has expired. The next sweep would free it and leave no session at all.
        if other.idle_ms() >= other.idle_limit_ms() {
            return true;
        }
        let two = other.incarnation.is_twin_of(&own.incarnation);
        let loses = !two || prevails((&other.incarnation, other.flags), (&own.incarnation, flags));
        let lasts = !two || other.idle_ms().saturating_add(OUTLIVES_MS) < other.idle_limit_ms();
        if decided || loses && lasts && !flags.has(SessionFlags::BACKEND_ANSWERED) {
            self.give_up(own.slot, own.version, other, wait);
            let _ = self.accept(other, now, Source::Peer);
        } else if !other.flags.closing() {
            if !self.put_aside(other, now, wait) {
                return false;
            }
            self.change(self.record(own.slot), Transition::TwinFound);
        }
        true
    }

    fn put_aside(&self, other: &SessionRecord, now: u64, wait: Wait) -> bool {
        let aside = match wait {
            Wait::Yes => Some(self.twins.aside.lock()),
            Wait::No => self.twins.aside.try_lock(),
        };
        let Some(mut aside) = aside else { return false };
        if aside.len() >= ASIDE {
            aside.retain(|_, (since, _)| now < *since + ASIDE_MS);
        }
        let room = aside.len() < ASIDE;
        if room {
            aside.insert(PackedKey::new(&other.key), (now, other.clone()));
        }
        room
    }

    /// Whether the duplicate of the session in this slot expects this acknowledgement number. Never waits: while
    /// another thread holds the lock, the result is false.
    pub(crate) fn twin_expects(&self, slot: Slot, ack: u32) -> bool {
        let key = self.record(slot).key(Side::Client);
        let expects = |(_, other): &(u64, SessionRecord)| {
            other.flags.has(SessionFlags::BACKEND_ANSWERED) && other.backend_seen.seq == ack
        };
        self.twins.aside.try_lock().is_some_and(|aside| aside.get(&key).is_some_and(expects))
    }

    /// Replaces the session in `slot` with its duplicate if `ack`, which does not match the session, belongs to the
    /// duplicate. That requires the sequence number of one of the two backends. `excluded` means that the local
    /// backend's number rules out the local session.
    pub fn resolve_twin(&self, slot: Slot, now_ms: u64, excluded: bool, ack: u32) -> TwinVerdict {
        let record = self.record(slot);
        let key = record.key(Side::Client);
        let Some(mut aside) = self.twins.aside.try_lock() else { return TwinVerdict::Contended };
        let is_its = |other: &SessionRecord| match other.flags.has(SessionFlags::BACKEND_ANSWERED) {
            true => other.backend_seen.seq == ack,
            // If its backend has denied the connection, the segment belongs to a third session or to none.
            false => excluded && !other.flags.has(SessionFlags::DENIED),
        };
        if aside.get(&key).is_some_and(|(_, other)| !is_its(other)) {
            return TwinVerdict::Own;
        }
        let other = aside.remove(&key);
        drop(aside);
        self.change(record, Transition::TwinSettled);
        let Some((since, mut other)) = other else { return TwinVerdict::Own };
        let Some(version) = record.live() else { return TwinVerdict::Contended };
        self.give_up(slot, version, &other, Wait::No);
        let aged = u32::try_from(now_ms + TIME_BASE_MS - since.min(now_ms + TIME_BASE_MS));
        let aged = aged.unwrap_or(u32::MAX);
        other.created_age_ms = other.created_age_ms.saturating_add(aged);
        other.client.age_ms = other.client.age_ms.saturating_add(aged);
        other.backend_seen.age_ms = other.backend_seen.age_ms.saturating_add(aged);
        if !other.flags.has(SessionFlags::BACKEND_ANSWERED) {
            // The client has completed its handshake with one of the two backends, and not with the local one.
            other.flags = other.flags.with(SessionFlags::BACKEND_ANSWERED);
            let acknowledged = other.incarnation.isn.wrapping_add(1);
            other.backend_seen = HalfSeen { age_ms: 0, seq: ack, ack: acknowledged };
        }
        match self.install(&other, now_ms) {
            Ok(slot) => TwinVerdict::Other(slot),
            // The witnesses have the session, so the next packet's query finds it.
            Err(_) => TwinVerdict::Contended,
        }
    }

    /// Whether mismatching segments are checked for a duplicate session. Always true, except in a simulation that
    /// verifies that it detects the resulting failures.
    #[inline]
    pub(crate) fn expects_twins(&self) -> bool {
        #[cfg(feature = "simulation")]
        return !self.without_twins.load(Ordering::Relaxed);
        #[cfg(not(feature = "simulation"))]
        true
    }

    /// Disables the check for duplicates, so that every segment is forwarded by the local session.
    #[cfg(feature = "simulation")]
    pub fn set_without_twins(&self) {
        self.without_twins.store(true, Ordering::Relaxed);
    }

    /// Records that a session with a duplicate is now established, and queues it to be registered again.
    pub fn twin_won(&self, slot: Slot) {
        let record = self.record(slot);
        self.change(record, Transition::TwinSettled);
        count(&self.twins.kept);
        self.say_again(slot);
    }

    fn say_again(&self, slot: Slot) {
        // If the queue is full, the next full resync registers the session.
        let _ = self.twins.again.push(slot);
    }

    fn give_up(&self, slot: Slot, version: u64, other: &SessionRecord, wait: Wait) {
        let record = self.record(slot);
        let reply = record.key(Side::Backend).unpack();
        let (isn, account) = (record.incarnation().isn, record.account());
        if self.free(slot, version, wait) {
            count(&self.twins.adopted);
            if reply.protocol == Protocol::Tcp && reply != other.reply {
                self.reset_backend(HalfOpenReset { reply, seq: isn.wrapping_add(1), account });
            }
        }
    }

    /// Whether an optional reset may be queued. Half of the queue is reserved for the resets of duplicates.
    pub(super) fn may_reset_more(&self) -> bool {
        self.twins.resets.len() < QUEUE / 2
    }

    /// Queues the reset of a half-open backend connection. If the queue is full, the backend times it out itself.
    pub(super) fn reset_backend(&self, reset: HalfOpenReset) {
        let _ = self.twins.resets.push(reset);
    }

    /// Takes the next half-open backend connection to reset. Called by workers.
    pub fn next_reset(&self) -> Option<HalfOpenReset> {
        self.twins.resets.pop()
    }

    /// Takes the next session to register with its witnesses again.
    pub fn next_said_again(&self) -> Option<Slot> {
        self.twins.again.pop()
    }
}
