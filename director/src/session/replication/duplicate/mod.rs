//! Resolves duplicate sessions. A duplicate arises when the router sends a retransmitted SYN to another director, which
//! opens a second session for the same connection.
//!
//! Usually a witness detects the duplicate (see `state-store`) and notifies each of the two directors of the other
//! director's session. The client's next segment may arrive before that notification. If the segment does not
//! acknowledge the sequence number of the local session's backend, the director queries the other directors for the
//! segment's session. The outcome depends on how far the handshakes have progressed:
//!
//! - If the local session's backend has not answered, an older duplicate replaces the local session at once.
//! - If that backend has answered but the client has not, the duplicate's record is kept aside. The client's next
//!   segment then decides, because it acknowledges the sequence number of one of the two backends.
//! - If the local session is established, it is kept and registered again, so that all directors prefer it.
//! - If only the duplicate is established, the duplicate replaces the local session.
//!
//! An expired duplicate never replaces a session. (Such duplicates occur because a witness's copy can outlive the
//! director that registered it.)
//!
//! Both directors agree on which session is older ([`supersedes`]), so only one director gives up its session, even if
//! both are notified at the same time.
//!
//! The replaced session's half-open backend connection is reset. Otherwise the backend would keep retransmitting its
//! SYN-ACK, and the client's response to that stray segment would make the backend reset the client.
//!
//! # Without full NAT
//!
//! The backend sees the client's own address and port, so both SYNs belong to one connection if both directors choose
//! the same backend. A hash over an unchanged group guarantees the same choice, and so does a persistence binding. With
//! `round-robin`, `least-connections`, a backend's `max-connections` or a slow start, the director first queries for a
//! session with the same initial sequence number. If a `dnat` connection still gets two backends and a witness reports
//! the duplicate, the client's ACK decides between them.
//!
//! # Limits
//!
//! - Without full NAT, a director whose query gets no answer chooses the backend by a hash (`placed_unqueried`), and
//!   can disagree with a director that used the scheduler. Copies of a SYN that arrive before the first session is
//!   registered can also get different backends.
//! - A director keeps at most 1,024 undecided duplicates, for up to 30 s, and drops the segments of further ones.
//! - A backend's reset in reply to the director's probe is recorded, but never forwarded. A backend that uses SYN
//!   cookies sends that reset even if the client has accepted its SYN-ACK, so that connection is lost.
#![forbid(unsafe_code)]

pub(in crate::session) mod queues;

use std::sync::atomic::Ordering;

use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{
    DirectionState, ForwardingMode, Incarnation, SessionFlags, SessionRecord, supersedes,
};

use self::queues::{CANDIDATE_TIMEOUT_MS, MAX_CANDIDATES, QUEUE_CAPACITY};
use super::remote_records::Source;
use crate::session::lifecycle::open::OpenError;
use crate::session::state::Transition;
use crate::session::stats::count;
use crate::session::storage::half_open_reset::HalfOpenReset;

use crate::session::storage::index::Wait;
use crate::session::storage::key::PackedKey;
use crate::session::storage::record::{TIME_BASE_MS, low, word};
use crate::session::table::SessionTable;
use crate::session::{Side, Slot};

/// The minimum remaining lifetime, in milliseconds, that a half-open duplicate needs to replace a session at once. If
/// the duplicate expired right after the replacement, a late SYN-ACK could cause the replaced session to be fetched
/// from a witness again, although its backend connection has been reset.
const MIN_REMAINING_MS: u32 = 1_000;

/// A backend counts as silent if it leaves a SYN unanswered for this many milliseconds. The value is just below the one
/// second after which a client retransmits its SYN.
pub(crate) const MIN_UNANSWERED_SYN_MS: u64 = 900;

/// The result of matching a client's segment against a session's duplicate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DuplicateVerdict {
    /// The segment belongs to the duplicate, which has replaced the local session.
    Replaced(Slot),
    /// The local session is kept.
    Kept,
    /// Another thread holds a lock. Retry in the next batch.
    Contended,
}

/// A local session of which another director has a duplicate.
struct LocalSession {
    slot: Slot,
    version: u64,
    incarnation: Incarnation,
    flags: SessionFlags,
}

/// Decides between two sessions for one connection, and queues the resets of the losers.
#[derive(Clone, Copy)]
pub struct Duplicates<'t> {
    pub(in crate::session) table: &'t SessionTable,
}

impl Duplicates<'_> {
    /// Handles a notification that another director has the session `other`, which may duplicate a local session.
    pub fn handle(self, other: &SessionRecord) {
        let _guest = self.table.slab.epochs.guest();
        if let Ok(Some(local)) = self.find_local_duplicate(other, Wait::Yes) {
            self.decide_duplicate(&local, other, self.table.now(), Wait::Yes);
            return;
        }
        let hides =
            self.table.remote().with_record(&PackedKey::new(&other.key), Wait::Yes, |_, target| {
                let local = self.table.session(target.slot());
                local.may_hide_connection() && !local.has_duplicate()
            });
        if matches!(hides, Ok(Some(true))) && other.flags.established() {
            self.add_candidate(other, self.table.now(), Wait::Yes);
        }
    }

    /// Replaces the half-open session in `slot` with an earlier established session that a witness reported for the
    /// same key. Does nothing unless `is_in_use` accepts the earlier session's record.
    pub(crate) fn restore_hidden(
        self,
        slot: Slot,
        now_ms: u64,
        is_in_use: impl Fn(&SessionRecord) -> bool,
    ) -> DuplicateVerdict {
        let created = self.table.record(slot).get(word::CREATED);
        self.adopt_candidate(slot, now_ms, 0, |since, other| {
            created < since + CANDIDATE_TIMEOUT_MS && other.flags.established() && is_in_use(other)
        })
    }

    /// Installs the record that another director returned for a query, unless a local session takes precedence. Called
    /// by workers. Returns false if there was no room or another thread held a lock.
    pub fn learn(self, remote: &SessionRecord, now_ms: u64) -> bool {
        self.learn_from(Source::Peer, remote, now_ms + TIME_BASE_MS)
    }

    /// Like [`Self::learn`], for a half-open session whose SYN-ACK the client has acknowledged. A nearly full table
    /// accepts no other half-open session.
    pub fn learn_acknowledged(self, remote: &SessionRecord, now_ms: u64) -> bool {
        self.learn_from(Source::AcknowledgedPeer, remote, now_ms + TIME_BASE_MS)
    }

    fn learn_from(self, source: Source, remote: &SessionRecord, now: u64) -> bool {
        let _guest = self.table.slab.epochs.guest();
        match self.find_local_duplicate(remote, Wait::No) {
            Ok(Some(local))
                if remote.incarnation.is_duplicate_of(&local.incarnation)
                    || self.hides_replicated(&local, remote) =>
            {
                self.decide_duplicate(&local, remote, now, Wait::No)
            }
            Ok(_) if self.has_yielded(remote) => true,
            Ok(_) => {
                matches!(
                    self.table.remote().accept(remote, now, source),
                    Ok(_) | Err(OpenError::Exists(_))
                )
            }
            Err(_) => false,
        }
    }

    /// Whether this process created the half-open session `remote`, and has since replaced it with an established
    /// session that is not closing. The witnesses still report `remote` as the newer of the two sessions.
    fn has_yielded(self, remote: &SessionRecord) -> bool {
        let Incarnation { creator, counter, isn, .. } = remote.incarnation;
        let is_replaced = || {
            self.table.remote().with_record(&PackedKey::new(&remote.key), Wait::No, |record, _| {
                record.incarnation().isn != isn
                    && record.flags().established()
                    && !record.flags().closing()
            })
        };
        creator == self.table.me
            && counter >> 32 == self.table.next_counter.load(Ordering::Relaxed) >> 32
            && !remote.flags.is_verified()
            && matches!(is_replaced(), Ok(Some(true)))
    }

    /// Finds the local session that was opened by the same SYN as `other` and is not closed.
    fn find_local_duplicate(
        self,
        other: &SessionRecord,
        wait: Wait,
    ) -> Result<Option<LocalSession>, OpenError> {
        let local = self.table.remote().with_record(
            &PackedKey::new(&other.key),
            wait,
            |record, target| {
                let version = record.live_version()?;
                let incarnation = record.incarnation();
                let flags = record.flags();
                let same_syn =
                    incarnation.isn == other.incarnation.isn && incarnation != other.incarnation;
                let local = LocalSession { slot: target.slot(), version, incarnation, flags };
                (same_syn && !flags.closing()).then_some(local)
            },
        )?;
        Ok(local.flatten())
    }

    /// Decides between two duplicates, or leaves the decision to the client's next segment. Returns false if there is
    /// no room to keep `other` aside, or if another thread holds the lock.
    fn decide_duplicate(
        self,
        local: &LocalSession,
        other: &SessionRecord,
        now: u64,
        wait: Wait,
    ) -> bool {
        let flags = local.flags;
        let other_established = other.flags.is_verified();
        // Let `other` supersede a cookie session even if the client is verified. The session's SYN may have been
        // retried with another backend, or another director may have taken over its cookie.
        let has_moved = (flags.awaits_backend()
            || !flags.established() && other.flags.established())
            && other_established
            && supersedes((&other.incarnation, other.flags), (&local.incarnation, flags));
        if flags.is_verified() && !has_moved && !self.hides_replicated(local, other) {
            // Keep the local session. If both sessions are established, the store decides between them. If only the
            // local session is established, register it again. Do not re-register a half-open session, because each
            // registration would find the same duplicate and trigger another registration. A tentative session is
            // registered as half-open too.
            if flags.established()
                && !other_established
                && !self.table.session(local.slot).is_tentative()
            {
                count(&self.table.duplicates.rejected);
                self.queue_reregistration(local.slot);
            }
            return true;
        }
        // Ignore an expired duplicate. If it replaced the local session, the next scan for expired sessions would free
        // it and leave no session at all.
        if other.idle_ms() >= other.idle_limit_ms() || self.table.remote().is_dead_end(other) {
            return true;
        }
        // A director that has learned a first attempt may register it after the creator has retried the SYN. If both yielded,
        // they would only swap their sessions.
        let process = |incarnation: &Incarnation| (incarnation.creator, incarnation.counter >> 32);
        if other.key.protocol == Protocol::Tcp
            && process(&other.incarnation) == process(&local.incarnation)
            && other.incarnation < local.incarnation
            && !other_established
        {
            return true;
        }
        let is_duplicate = other.incarnation.is_duplicate_of(&local.incarnation);
        let loses = !is_duplicate
            || supersedes((&other.incarnation, other.flags), (&local.incarnation, flags));
        let lives_long_enough = !is_duplicate
            || other.idle_ms().saturating_add(MIN_REMAINING_MS) < other.idle_limit_ms();
        // Do not yield to a duplicate whose backend is silent, because the duplicate's SYN was lost or is being
        // ignored. Yielding would also lose the list of backends that have been tried.
        let is_silent = is_duplicate
            && other.mode == ForwardingMode::FullNat
            && !other.flags.has(SessionFlags::BACKEND_ANSWERED)
            && u64::from(other.created_age_ms) >= MIN_UNANSWERED_SYN_MS;
        if other_established
            || loses
                && lives_long_enough
                && !is_silent
                && !flags.has(SessionFlags::BACKEND_ANSWERED)
        {
            self.yield_to_duplicate(local.slot, local.version, other, wait);
            let _ = self.table.remote().accept(other, now, Source::Peer);
        } else if !other.flags.closing() {
            if !self.add_candidate(other, now, wait) {
                return false;
            }
            self.table.apply_transition(self.table.record(local.slot), Transition::DuplicateFound);
        }
        true
    }

    /// Whether `local` was opened only because this director lacked the flow's replicated session `other`.
    fn hides_replicated(self, local: &LocalSession, other: &SessionRecord) -> bool {
        let record = self.table.record(local.slot);
        let state = record.state();
        state.is_provisional()
            && !state.may_be_stored()
            && other.key.protocol == Protocol::Udp
            && other.incarnation < local.incarnation
            && other.flags.established()
            && !other.flags.closing()
            && other.created_age_ms >= low(record.get(word::TIMES))
    }

    fn add_candidate(self, other: &SessionRecord, now: u64, wait: Wait) -> bool {
        let candidates = match wait {
            Wait::Yes => Some(self.table.duplicates.candidates.lock()),
            Wait::No => self.table.duplicates.candidates.try_lock(),
        };
        let Some(mut candidates) = candidates else { return false };
        // If `other` is established, it is not a duplicate but an earlier connection, whose key a half-open session now
        // occupies. Such connections may fill only half of the map, to leave room for duplicates.
        let room = if other.flags.established() { MAX_CANDIDATES / 2 } else { MAX_CANDIDATES };
        if candidates.len() >= room {
            candidates.retain(|_, (since, _)| now < *since + CANDIDATE_TIMEOUT_MS);
        }
        let has_room = candidates.len() < room;
        if has_room {
            candidates.insert(PackedKey::new(&other.key), (now, other.clone()));
        }
        has_room
    }

    /// Whether the duplicate of the session in this slot expects this acknowledgement number. Never waits: while
    /// another thread holds the lock, the result is false.
    pub(crate) fn expects_ack(self, slot: Slot, ack: u32) -> bool {
        let key = self.table.record(slot).key(Side::Client);
        let expects = |(_, other): &(u64, SessionRecord)| {
            other.flags.has(SessionFlags::BACKEND_ANSWERED) && other.backend_seen.seq == ack
        };
        self.table
            .duplicates
            .candidates
            .try_lock()
            .is_some_and(|candidates| candidates.get(&key).is_some_and(expects))
    }

    /// Replaces the session in `slot` with its duplicate if the client's acknowledgement number `ack`, which does not
    /// match the local session, belongs to the duplicate. The decision needs the sequence number of at least one of the
    /// two backends. `excluded` means that the local backend's sequence number is known and rules out the local
    /// session.
    pub fn resolve(self, slot: Slot, now_ms: u64, excluded: bool, ack: u32) -> DuplicateVerdict {
        let matches_duplicate = |other: &SessionRecord| {
            if other.flags.has(SessionFlags::BACKEND_ANSWERED) {
                other.backend_seen.seq == ack
            } else {
                // If the duplicate's backend has rejected the connection with a reset, the segment belongs to a third
                // session or to no session.
                excluded && !other.flags.has(SessionFlags::DENIED)
            }
        };
        self.adopt_candidate(slot, now_ms, ack, |_, other| matches_duplicate(other))
    }

    /// Replaces the session in `slot` with the record that `duplicates.candidates` holds for the same key, if
    /// `matches(arrival_time, record)` is true. `ack` supplies the backend's sequence number if the record lacks it.
    fn adopt_candidate(
        self,
        slot: Slot,
        now_ms: u64,
        ack: u32,
        matches: impl Fn(u64, &SessionRecord) -> bool,
    ) -> DuplicateVerdict {
        let record = self.table.record(slot);
        let key = record.key(Side::Client);
        let Some(mut candidates) = self.table.duplicates.candidates.try_lock() else {
            return DuplicateVerdict::Contended;
        };
        if candidates.get(&key).is_some_and(|(since, other)| !matches(*since, other)) {
            return DuplicateVerdict::Kept;
        }
        let other = candidates.remove(&key);
        drop(candidates);
        self.table.apply_transition(record, Transition::DuplicateResolved);
        let Some((since, mut other)) = other else { return DuplicateVerdict::Kept };
        let Some(version) = record.live_version() else { return DuplicateVerdict::Contended };
        self.yield_to_duplicate(slot, version, &other, Wait::No);
        let elapsed = u32::try_from(now_ms + TIME_BASE_MS - since.min(now_ms + TIME_BASE_MS));
        let elapsed = elapsed.unwrap_or(u32::MAX);
        other.created_age_ms = other.created_age_ms.saturating_add(elapsed);
        other.client.age_ms = other.client.age_ms.saturating_add(elapsed);
        other.backend_seen.age_ms = other.backend_seen.age_ms.saturating_add(elapsed);
        if !other.flags.has(SessionFlags::BACKEND_ANSWERED) {
            // The client has completed its handshake with one of the two backends. It was not the local session's
            // backend, so the duplicate's backend must have answered.
            other.flags = other.flags.with(SessionFlags::BACKEND_ANSWERED);
            let acknowledged = other.incarnation.isn.wrapping_add(1);
            other.backend_seen = DirectionState { age_ms: 0, seq: ack, ack: acknowledged };
        }
        match self.table.remote().install(&other, now_ms) {
            Ok(slot) => DuplicateVerdict::Replaced(slot),
            // The witnesses have the session, so the next packet's query finds it.
            Err(_) => DuplicateVerdict::Contended,
        }
    }

    /// Whether a segment that does not match its session triggers a check for a duplicate. Always true, except when the
    /// simulation disables the check to verify that it detects the resulting failures.
    #[inline]
    pub(crate) fn are_checked(self) -> bool {
        #[cfg(feature = "simulation")]
        return !self.table.duplicates.is_check_disabled.load(Ordering::Relaxed);
        #[cfg(not(feature = "simulation"))]
        true
    }

    /// Disables the check for duplicates, so that every segment is forwarded by the local session.
    #[cfg(feature = "simulation")]
    pub fn disable_check(self) {
        self.table.duplicates.is_check_disabled.store(true, Ordering::Relaxed);
    }

    /// Records that a session with a duplicate is now established, and queues it to be registered again.
    pub fn note_won(self, slot: Slot) {
        let record = self.table.record(slot);
        self.table.apply_transition(record, Transition::DuplicateResolved);
        count(&self.table.duplicates.rejected);
        self.queue_reregistration(slot);
    }

    pub(in crate::session) fn queue_reregistration(self, slot: Slot) {
        // If the queue is full, the session is registered later, when all sessions are next resent to the witnesses.
        let _ = self.table.duplicates.to_reregister.push(slot);
        self.table.hooks.reregistration.call();
    }

    fn yield_to_duplicate(self, slot: Slot, version: u64, other: &SessionRecord, wait: Wait) {
        let record = self.table.record(slot);
        let reply = record.key(Side::Backend).unpack();
        let isn = record.incarnation().isn;
        let counter_slot = record.counter_slot();
        if self.table.free(slot, version, wait) {
            count(&self.table.duplicates.adopted);
            if reply.protocol == Protocol::Tcp && reply != other.reply {
                // A SYN-ACK that is still on its way must not fetch the session back from a witness.
                self.table.half_open().note_evicted(&reply, isn.wrapping_add(1));
                self.reset_backend(HalfOpenReset {
                    reply,
                    seq: isn.wrapping_add(1),
                    is_probe: false,
                    counter_slot: Some(counter_slot),
                });
                self.table.hooks.reset.call();
            }
        }
    }

    /// Whether the queue has room for a reset that is not essential, such as one for an evicted session. Half of the
    /// queue is reserved for the resets of duplicates.
    pub(in crate::session) fn has_room_for_optional_reset(self) -> bool {
        self.table.duplicates.resets.len() < QUEUE_CAPACITY / 2
    }

    /// Queues the reset of a half-open backend connection. If the queue is full, the backend times the connection out
    /// itself.
    pub(in crate::session) fn reset_backend(self, reset: HalfOpenReset) {
        let _ = self.table.duplicates.resets.push(reset);
    }

    #[inline]
    pub(crate) fn has_resets(self) -> bool {
        !self.table.duplicates.resets.is_empty()
    }

    /// Takes the next half-open backend connection to reset. Called by workers.
    pub fn next_reset(self) -> Option<HalfOpenReset> {
        self.table.duplicates.resets.pop()
    }

    /// Takes the next session to register with its witnesses again.
    pub fn next_reregistration(self) -> Option<Slot> {
        self.table.duplicates.to_reregister.pop()
    }

    /// Replaces an uncommitted session with the one that preceded it. This director becomes the owner of a half-open
    /// one, and must commit that change.
    pub(crate) fn give_way(self, slot: Slot, first: &SessionRecord, now_ms: u64) {
        if self
            .table
            .record(slot)
            .live_version()
            .is_some_and(|version| self.table.free(slot, version, Wait::No))
        {
            count(&self.table.duplicates.adopted);
        }
        if let Ok(slot) = self.table.remote().install(first, now_ms)
            && !first.flags.is_verified()
        {
            self.table.set_owner(
                self.table.record(slot),
                self.table.me,
                first.generation.wrapping_add(1),
            );
            self.table.session(slot).mark_uncommitted();
        }
    }
}
