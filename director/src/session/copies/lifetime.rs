//! Decides when a copy ends, and when this director *inherits* it as an ordinary session.
//!
//! A copy ends when the store has its session, or when its owner omits it from a completed resync. An owner's silence
//! never ends a copy before the idle timeout.
//!
//! If the owner fails, this director inherits the copy. A copy that a resync had omitted is not inherited, because its
//! session has closed or is in the store. A pair can lose the store's last entries with its voter, so there such a copy
//! is inherited as expiring, and becomes open only if its ends reply.
#![forbid(unsafe_code)]

use holdfast_schema::copies::{BatchId, RESYNC_INTERVAL_MS};
use holdfast_schema::session::{HALF_OPEN_LINGER_MS, SessionRecord, SessionSink};

use crate::session::Copies;
use crate::session::EndReason;
use crate::session::lifecycle::idle_expiry::in_doubt;
use crate::session::lifecycle::sweep::{REPEAT_MS, Step};
use crate::session::lifecycle::tentative::is_udp;
use crate::session::state::Transition;
use crate::session::stats::count;
use crate::session::storage::record::{Record, TIME_BASE_MS, high, word};
use crate::session::{OpenError, Slot};

/// How long a copy outlives its last registration even if a resync omits it. The owner may have evicted a handshake that
/// is still under way, or the session may not have reached this director's replica yet.
pub(super) const GRACE_MS: u64 = HALF_OPEN_LINGER_MS as u64;

/// What is known of the director that registered a copy.
#[derive(Clone, Copy, PartialEq)]
enum Sender {
    /// It may still have the session.
    Holds,
    /// It has since completed a resync without the session.
    Omitted,
    /// It was declared down or removed, or has restarted.
    Gone,
}

impl Copies<'_> {
    fn sender(self, batch: BatchId) -> Sender {
        let resyncs = self.table.copies.resyncs.read();
        match resyncs.iter().find(|resync| resync.director == batch.director) {
            None if resyncs.is_empty() => Sender::Holds,
            None => Sender::Gone,
            Some(resync) if resync.boot > batch.boot => Sender::Gone,
            Some(resync) if resync.boot == batch.boot && resync.number > batch.number => {
                Sender::Omitted
            }
            Some(_) => Sender::Holds,
        }
    }

    /// Whether a director that is gone had completed a resync without the copy.
    fn was_omitted(self, batch: BatchId) -> bool {
        let is_later = |resync: &BatchId| {
            (resync.director, resync.boot) == (batch.director, batch.boot)
                && resync.number > batch.number
        };
        self.table.copies.last_resyncs.read().iter().any(is_later)
    }

    /// Imports a copy from the previous process if its owner is silent. Any other owner registers its sessions again.
    #[cfg(not(all(test, feature = "loom")))]
    pub(in crate::session) fn recover(self, old: Record<'_>, now: u64) {
        if old.live_version().is_some()
            && old.is_copy()
            && old.flags().is_ongoing()
            && (old.last_packet() + RESYNC_INTERVAL_MS..old.expires_at()).contains(&now)
        {
            let _guest = self.table.slab.epochs.guest();
            let _ = self.insert(&old.describe_copy(now));
        }
    }
}

impl Step<'_> {
    /// Ends or inherits a copy if its time has come. Returns the time of the next review.
    pub(in crate::session) fn review_copy(&mut self, slot: Slot, version: u64) -> u64 {
        let session = self.table.session(slot);
        let record = session.record;
        let flags = session.flags();
        let registered = record.get(word::REFRESHED);
        let mut sender = self.table.copies().sender(record.batch());
        // An omitted session has closed or is in the store. Only a pair can lose the store's entries with one director.
        if sender == Sender::Gone
            && self.forwarding.directors() > 2
            && self.table.copies().was_omitted(record.batch())
        {
            sender = Sender::Omitted;
        }
        // The owner may have forwarded packets until its next resync was due.
        let idle_at = registered + RESYNC_INTERVAL_MS + u64::from(high(record.get(word::TIMES)));
        // An owner that is merely unreachable may close its sessions unseen, and an inherited session would later be
        // replicated as open. So its copies are inherited only once their endpoints need to be probed.
        let needs_probes = || {
            sender == Sender::Holds
                && self.has_departed(record.owner())
                && !self.has_quorum(record)
                && (self.now >= idle_at || self.forwarding.may_end_sessions(session.backend()))
        };
        let is_open = flags.is_ongoing();
        // The owner may have completed this handshake just before it failed. If the connection is idle, only a probe of
        // its client can reveal that.
        let may_be_open = (sender == Sender::Gone || self.has_departed(record.owner()))
            && !(flags.established()
                || flags.awaits_backend()
                || flags.closing()
                || is_udp(record))
            && self.now < record.expires_at()
            && (flags.is_verified() || !self.table.copies.quota.has_syn_flood());
        let is_orphan = is_open && (sender == Sender::Gone || needs_probes())
            || may_be_open && self.now >= registered + REPEAT_MS;
        let has_ended =
            self.now >= registered + GRACE_MS && (sender == Sender::Omitted || self.now >= idle_at);
        // A half-open copy stays, because its session expires if the probes do not reach the client.
        let is_inherited = is_orphan && self.inherit(record);
        if is_inherited && is_open || has_ended {
            self.end(slot, version, EndReason::Idle);
            0
        } else if (is_orphan || may_be_open) && !is_inherited {
            self.now + REPEAT_MS
        } else if self.now < registered + GRACE_MS {
            registered + GRACE_MS
        } else {
            idle_at.min(self.now + RESYNC_INTERVAL_MS)
        }
    }

    /// Makes an ordinary session of a copy, and proposes it at once, because the next change of the membership can
    /// send its queries to other witnesses. Returns false if the copy is still needed.
    fn inherit(&mut self, copy: Record<'_>) -> bool {
        let table = self.table;
        let mut described = copy.describe(self.now);
        // An omitted session has either closed, or has not reached this director's replica. Probes show which.
        if table.copies().was_omitted(copy.batch()) {
            described = in_doubt(described);
        }
        // Of two handshakes with one SYN, only the client's next segment can select the right one.
        let is_duplicate = |own: SessionRecord| {
            own.incarnation != described.incarnation
                && own.incarnation.isn == described.incarnation.isn
        };
        if !described.flags.established()
            && table.find(&described.key).session().is_some_and(is_duplicate)
        {
            return false;
        }
        let slot = match table.remote().install(&described, self.now - TIME_BASE_MS) {
            Ok(slot) => slot,
            // An unverified successor may stem from a forged SYN.
            Err(OpenError::Exists(successor)) => {
                return table.record(successor).flags().is_verified();
            }
            Err(error) => return matches!(error, OpenError::ReplyTaken | OpenError::Removed),
        };
        let record = table.record(slot);
        let state = record.state();
        if !state.may_be_stored() && !state.is_inherited() {
            count(&table.copies.inherited);
            let state = table.apply_transition(record, Transition::Inherited);
            if !state.is_expiring() {
                let due = self.promote(slot, record, state, 0, self.now);
                record.put(word::DUE, due);
            }
        }
        true
    }
}
