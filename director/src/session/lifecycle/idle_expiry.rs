//! Expires open TCP connections that were idle for their whole idle timeout.
//!
//! If both ends still have the connection, its session is kept, because RFC 5382 REQ-5 requires a timeout of hours and
//! ssh users expect such a timeout. If one end is gone, the other end must be reset, because it would otherwise hang
//! for ever. An expired session therefore stays in the table, marked as *expiring*, while these steps run:
//!
//! 1. For [`CANCEL_WINDOW_MS`], nothing is sent. A director that saw a packet within the timeout cancels the expiry, by
//!    proposing the session to the store again.
//! 2. One director probes the backend (`core/recovery/tcp_probe.rs`). That director is the owner or, if the owner may
//!    have lost the session, the shard's leader.
//! 3. The director that receives the backend's reply probes the client. A reply from the client thus shows that both
//!    ends are alive, whichever director receives it, and cancels the expiry. So does any new activity.
//! 4. A director whose [`SILENT_ROUNDS`] probes have had no effect *gives up*: it probes both ends, answers their
//!    replies with resets, and frees the session. Probes count only while the shard has a quorum and no member is down,
//!    because the replies could otherwise reach a director that cannot report them.
//!
//! A director that lacks the session queries the other directors, learns that the session is expiring
//! ([`is_expiring`]), and follows the same steps.
//!
//! The probes begin after the idle timeout, plus a quarter of it, plus about six seconds. An end counts as gone after
//! 13 unanswered probes, five seconds apart, so its peer is reset 65 s later. The count begins again when a member is
//! down or the shard has no quorum. A failed director's sessions count as idle only from its failure, which can delay
//! the reset by another idle timeout.
//!
//! Each probe is sent with and without a TCP timestamp, because strict endpoints require a timestamp and other
//! endpoints drop an outdated one. With direct server return, only the client is probed. A reset from an end closes the
//! session at once.
//!
//! A director sends at most 10,000 probes a second, and further sessions wait. An expiring session counts towards no
//! connection limit. It is freed without a reset if the table is nearly full. While silence cannot be proved, it is
//! also freed if its local port is needed.
#![forbid(unsafe_code)]

use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{SessionChange, SessionFlags, SessionRecord};

use super::sweep::Step;
use crate::session::EndReason;
use crate::session::handle::Session;
use crate::session::state::{State, Transition};
use crate::session::stats::{count, count_many};
use crate::session::storage::record::{Record, high, word};
use crate::session::storage::sync::Ordering;
use crate::session::table::SessionTable;
use crate::session::{Side, Slot};

/// The delay between a session's expiry and the first probe. A director that had not applied the expiry yet would count
/// the backend's reply as activity.
const CANCEL_WINDOW_MS: u64 = 2_000;

/// The time for which an end must be silent before it counts as gone.
const SILENCE_MS: u64 = 60_000;

/// The interval between the probes of an expiring session.
const ROUND_MS: u64 = 5_000;

/// The number of probes that span [`SILENCE_MS`].
const SILENT_ROUNDS: u32 = (SILENCE_MS / ROUND_MS) as u32 + 1;

/// The number of probes for an end that is to be reset, and for the ends of an overdue session.
pub(super) const MAX_PROBES: u32 = 3;

/// The time for which a director that sends no probes keeps an expiring session.
const BYSTANDER_MS: u64 = SILENCE_MS + 6 * ROUND_MS;

/// The interval between other probes. (Linux answers old segments of a connection at most twice a second.)
pub(super) const PROBE_INTERVAL_MS: u64 = 1_000;

/// The maximum number of probes that one director sends per second. (A worker forwards a hundred times as many
/// packets.)
pub const PROBES_PER_SECOND: u64 = 10_000;

/// The maximum number of probes that may be sent at once.
const BURST: u64 = 1_000;

/// A request to probe one or both ends of a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Probe {
    slot: Slot,
    version: u64,
    /// Whether to probe the client.
    pub client: bool,
    /// Whether to probe the backend.
    pub backend: bool,
    /// Set if the reason for the probe is not expiry, but a backend that is dead, draining, fenced (no longer allowed
    /// to receive traffic) or not yet connected, or a session that is overdue.
    is_unexpired: bool,
}

impl Probe {
    /// A probe for a session that has not expired.
    pub(super) fn unexpired(slot: Slot, version: u64, [client, backend]: [bool; 2]) -> Probe {
        Probe { slot, version, client, backend, is_unexpired: true }
    }

    /// The session's slot.
    pub fn slot(&self) -> Slot {
        self.slot
    }

    /// Whether the session has expired. An expired session ends unless its endpoints reply.
    pub fn is_for_expiry(&self) -> bool {
        !self.is_unexpired
    }
}

/// A token bucket that limits the rate of probes.
#[derive(Default)]
pub(in crate::session) struct ProbeBudget {
    remaining: u64,
    refilled_at: u64,
}

impl ProbeBudget {
    pub(in crate::session) fn refill(&mut self, now: u64) {
        let earned = now.saturating_sub(self.refilled_at).saturating_mul(PROBES_PER_SECOND / 1_000);
        self.remaining = self.remaining.saturating_add(earned).min(BURST);
        self.refilled_at = now;
    }

    /// Whether the token bucket for probes is more than half full. Optional probes are sent only while this is true.
    /// The rest is reserved for expiring sessions, which the store does not have.
    pub(super) fn is_half_full(&self) -> bool {
        self.remaining > BURST / 2
    }

    pub(super) fn take(&mut self, n: u64) -> bool {
        let remaining = self.remaining.checked_sub(n);
        self.remaining = remaining.unwrap_or(self.remaining);
        remaining.is_some()
    }
}

/// The packet age that marks an expiring session in an answer to a query. It exceeds every timeout.
const EXPIRING_AGE: u32 = u32::MAX;

/// Whether the session is expiring at the director that sent the record.
pub(in crate::session) fn is_expiring(remote: &SessionRecord) -> bool {
    remote.client.age_ms == EXPIRING_AGE || remote.backend_seen.age_ms == EXPIRING_AGE
}

/// Whether a session is an open TCP connection, whose ends answer probes.
fn has_ends(protocol: Protocol, flags: SessionFlags) -> bool {
    protocol == Protocol::Tcp && flags.is_ongoing()
}

/// Marks a connection that may have ended, so that it is inserted as expiring.
pub(in crate::session) fn in_doubt(mut record: SessionRecord) -> SessionRecord {
    if has_ends(record.key.protocol, record.flags) {
        record.client.age_ms = EXPIRING_AGE;
        record.backend_seen.age_ms = EXPIRING_AGE;
    }
    record
}

impl Record<'_> {
    /// The number of probes of an expiring session that have had no effect.
    fn rounds(&self) -> u32 {
        high(self.get(word::REPORTED))
    }

    fn set_rounds(&self, rounds: u32) {
        let set = |word: u64| Some(word & u64::from(u32::MAX) | u64::from(rounds) << 32);
        let _ = self.0[word::REPORTED].try_update(Ordering::Relaxed, Ordering::Relaxed, set);
    }

    /// Returns the record to send when another director queries for this session. Returns `None` in these cases:
    ///
    /// - The listener disables replication.
    /// - The session is detached: a newer session has taken over its client key, and only its reply key still finds it.
    /// - The session is expiring, but has closed meanwhile and is about to become an ordinary closed session.
    pub(in crate::session) fn query_answer(&self, now: u64) -> Option<SessionRecord> {
        let state = self.state();
        if state.is_withheld() {
            return None;
        }
        let answer = self.describe(now);
        if !state.is_expiring() {
            return Some(answer);
        }
        (!answer.flags.closing()).then(|| in_doubt(answer))
    }
}

/// The sessions that have timed out.
#[derive(Clone, Copy)]
pub struct Expiry<'t> {
    pub(in crate::session) table: &'t SessionTable,
}

impl<'t> Expiry<'t> {
    /// Whether this director may cancel an expiry when it sees that the connection is alive. Always true, except when
    /// the simulation disables cancelling to verify that its checks detect the resulting failures.
    #[inline]
    pub(crate) fn can_cancel(self) -> bool {
        #[cfg(feature = "simulation")]
        return !self.table.expiry_cancellation_disabled.load(std::sync::atomic::Ordering::Relaxed);
        #[cfg(not(feature = "simulation"))]
        true
    }

    /// Disables the cancelling of expiries.
    #[cfg(feature = "simulation")]
    pub fn disable_cancellation(self) {
        self.table.expiry_cancellation_disabled.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Keeps a timed-out session until its client and backend have been probed. Returns false if there is no end to
    /// probe or the table is nearly full. The caller must then free the session.
    pub(in crate::session) fn begin(self, record: Record<'_>, now: u64) -> bool {
        let protocol = record.key(Side::Client).unpack().protocol;
        if !has_ends(protocol, record.flags()) || record.state().is_detached() {
            return false;
        }
        if self.table.room().is_nearly_full() {
            count_many(&self.table.counts.ends_unprobed, 2);
            return false;
        }
        if !record.state().is_expiring() {
            count(&self.table.counts.expired);
            record.put(word::REFRESHED, now);
            record.set_rounds(0);
            self.table.apply_transition(record, Transition::Expired);
            self.table.mark_due(record);
        }
        true
    }

    /// Cancels the expiry of a live session that the store no longer has, and schedules the session to be proposed
    /// again.
    pub(in crate::session) fn cancel(self, record: Record<'_>) {
        count(&self.table.counts.expiries_cancelled);
        self.propose_again(record);
    }

    /// Marks a session as neither stored nor proposed, so that the sweep proposes it to the store again.
    pub(in crate::session) fn propose_again(self, record: Record<'_>) {
        record.put(word::REPORTED, 0);
        self.table.apply_transition(record, Transition::NotStored);
        self.table.mark_due(record);
    }

    /// Returns the session to probe, unless it was freed or its expiry was cancelled. The handle is valid until the end
    /// of the calling worker's batch (its next quiescent point).
    pub fn session_to_probe(self, probe: &Probe) -> Option<Session<'t>> {
        let session = self.table.session(probe.slot);
        let same = session.record.live_version() == Some(probe.version);
        (same && (session.flags_and_expiring().1 || probe.is_unexpired)).then_some(session)
    }
}

impl Session<'_> {
    /// Whether this director has given up on this expiring session, and resets the ends that reply.
    pub fn is_given_up(&self) -> bool {
        self.record.state().is_given_up() || !self.table.expiry().can_cancel()
    }

    /// Records that the backend of this expiring session is alive, so that the sweep probes the client.
    pub fn note_backend_alive(&self) {
        if !self.record.state().is_backend_alive() {
            self.record.set_rounds(0);
            self.table.apply_transition(self.record, Transition::BackendAlive);
            self.table.mark_due(self.record);
        }
    }

    /// Restarts the idle timers of both directions.
    pub fn restart_idle_timers(&self, now_ms: u64) {
        for side in [Side::Client, Side::Backend] {
            let (end, ack) = self.seq_numbers(side).unwrap_or_default();
            self.touch(side, now_ms, end, ack);
        }
    }

    /// Records that one end was sent a reset.
    pub fn note_reset(&self, side: Side) {
        self.table.apply_transition(self.record, Transition::Reset(side));
    }

    /// Cancels the expiry, because the connection is alive.
    pub fn revive(&self) {
        if self.table.expiry().can_cancel() {
            self.table.expiry().cancel(self.record);
        }
    }
}

impl Step<'_> {
    /// Advances an expiring session through its probes. Returns the time of the next check.
    pub(in crate::session) fn advance_expiry(
        &mut self,
        slot: Slot,
        record: Record<'_>,
        version: u64,
        state: State,
    ) -> u64 {
        if state.flags().closing() {
            // An end has sent a reset itself, so the session closes normally. The store passes that on, because another
            // director may be probing. If the proposal is lost, that director finds the end silent.
            let shard = self.forwarding.shard(record.bucket());
            if !state.is_never_replicated() && self.accepts_proposals(record) {
                self.out.push((shard, SessionChange::Create(record.describe(self.now))));
            }
            self.table.apply_transition(record, Transition::Closed);
            return self.now;
        }
        let mut state = state;
        if !state.is_orphaned() && self.has_departed(record.owner()) {
            state = self.table.apply_transition(record, Transition::Orphaned);
        }
        let last_round = record.get(word::REFRESHED);
        let observed_since = self.observed_since(record, state);
        let is_given_up = state.is_given_up();
        if !is_given_up && observed_since.is_some_and(|since| since > last_round) {
            record.set_rounds(0);
        }
        let rounds = record.rounds();
        let unreset = [Side::Client, Side::Backend].map(|side| !state.was_reset(side));
        let missing = u64::from(unreset[0]) + u64::from(unreset[1]);
        let is_prober = self.should_probe(record, state);
        let wait_ms = match rounds {
            0 if state.is_backend_alive() => 0,
            0 => CANCEL_WINDOW_MS,
            _ if is_given_up => PROBE_INTERVAL_MS,
            SILENT_ROUNDS.. if observed_since.is_none() => SILENCE_MS,
            _ => ROUND_MS,
        };
        let is_due = self.now >= last_round + wait_ms;
        let is_finished = missing == 0
            || is_due && is_given_up && rounds >= SILENT_ROUNDS + MAX_PROBES
            || !is_prober
                && observed_since.is_some_and(|at| self.now >= at.max(last_round) + BYSTANDER_MS);
        // Without a proof, the session could stay for ever, and must not keep new ones out.
        let is_stuck = observed_since.is_none() && (rounds >= SILENT_ROUNDS || !is_prober);
        let must_yield = self.table.room().is_nearly_full()
            || is_stuck && self.table.room().blocks_new_sessions(record);
        if is_finished || must_yield {
            self.end(slot, version, EndReason::Idle);
            if is_prober && self.is_sole_prober(record, state) {
                let counts = &self.table.counts;
                let ends =
                    if is_finished { &counts.ends_unanswered } else { &counts.ends_unprobed };
                count_many(ends, missing);
            }
            return 0;
        }
        if !is_prober {
            // Check again soon, because the director that probes may die.
            return self.now + CANCEL_WINDOW_MS;
        }
        if !is_due {
            return (last_round + wait_ms).min(self.now + ROUND_MS);
        }
        let gives_up = is_given_up || rounds >= SILENT_ROUNDS && observed_since.is_some();
        // With direct server return, the backend's replies bypass the directors.
        let is_direct = record.mode().is_direct();
        let [client, backend] = if gives_up || self.policy.probes_both_ends {
            unreset
        } else if is_direct || state.is_backend_alive() {
            [true, false]
        } else {
            [false, true]
        };
        let backend = backend && !is_direct;
        if !self.probe_budget.take(u64::from(client) + u64::from(backend)) {
            return self.now;
        }
        if gives_up {
            self.table.apply_transition(record, Transition::GivenUp);
        }
        self.probes.push(Probe { slot, version, client, backend, is_unexpired: false });
        record.set_rounds(if gives_up { rounds + 1 } else { SILENT_ROUNDS.min(rounds + 1) });
        record.put(word::REFRESHED, self.now);
        self.now + if gives_up { PROBE_INTERVAL_MS } else { ROUND_MS }
    }

    /// The time since which every director that could receive a reply has been able to report it.
    fn observed_since(&self, record: Record<'_>, state: State) -> Option<u64> {
        if state.is_never_replicated() {
            return Some(0);
        }
        Some(self.quorum_since(record)?.max(self.all_up_since?))
    }

    /// Whether this director should probe the session's ends.
    fn should_probe(&self, record: Record<'_>, state: State) -> bool {
        let may_be_lost = || state.is_orphaned() || !self.owner_ran_since_creation(record);
        record.owner() == self.table.me
            || state.is_backend_alive()
            || state.is_inherited()
            || state.is_given_up()
            || self.stands_in_for_owner(record) && may_be_lost()
    }

    /// Whether no other director probes this session, so that this director may count missing replies as failures. The
    /// exception is a session that a live owner has taken over from its creator. The leader probes such a session too,
    /// in case the owner has restarted, but does not learn of the resets that the owner sends.
    fn is_sole_prober(&self, record: Record<'_>, state: State) -> bool {
        let owner = record.owner();
        owner == self.table.me
            || self.stands_in_for_owner(record)
                && (state.is_orphaned() || owner == record.incarnation().creator)
    }

    /// Whether the owner created the session and has not restarted since. If this cannot be shown, the owner may have
    /// restarted during the expiry, too quickly to be declared down, and may have lost the session.
    fn owner_ran_since_creation(&self, record: Record<'_>) -> bool {
        let incarnation = record.incarnation();
        // The high half of the incarnation counter is the creator's boot count.
        let boot_count = self
            .forwarding
            .boot_count(incarnation.creator)
            .map(|boot_count| boot_count & u64::from(u32::MAX));
        incarnation.creator == record.owner() && boot_count == Some(incarnation.counter >> 32)
    }
}
