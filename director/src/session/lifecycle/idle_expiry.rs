//! Expires open TCP connections that were idle for their whole idle timeout.
//!
//! If both ends still have the connection, its session is kept, because RFC 5382 REQ-5 requires a timeout of hours and
//! ssh users expect such a timeout. If one end is gone, the other end must be reset, because it would otherwise hang
//! for ever. The connection may also have been active at a partitioned director. An expired session therefore stays in
//! the table, marked as *expiring*, while these steps run:
//!
//! 1. For [`CANCEL_WINDOW_MS`], nothing is sent. A packet from either end cancels the expiry. A director that saw a
//!    packet within the timeout also cancels the expiry, by proposing the session to the store again.
//! 2. One director then probes both ends (`core/recovery/tcp_probe.rs`). That director is the owner or, if the owner is
//!    no longer serving, the shard's current leader. (An owner that returns has lost the sessions that expired
//!    meanwhile.) The leader also probes, two seconds later, if the owner may have restarted unnoticed. The leader
//!    rules out a restart only if the owner created the session and the owner's boot count is unchanged.
//! 3. Any director that receives a reply evaluates it. A reply with the recorded sequence numbers shows that the end is
//!    idle. Any other reply cancels the expiry. If both ends are idle, the connection is alive and the session is kept.
//!    A reply from only one end proves little: the other end's packets may be lost or in flight, or the router may send
//!    them to a different director. When the same end replies again, this director therefore queries the other
//!    directors. If all of them answer and none has a reply from the other end, the idle end is sent a reset with a
//!    sequence number that it accepts.
//! 4. The session is freed once each end has either been reset or left all probes unanswered.
//!
//! A director that lacks the session queries the other directors, learns that the session is expiring
//! ([`is_expiring`]), and follows the same steps. The state of the expiry is kept in the session's record, so nothing
//! is lost if the owner or the leader dies meanwhile.
#![forbid(unsafe_code)]

use holdfast_schema::bucket::ShardId;
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{SessionFlags, SessionRecord};

use super::sweep::Step;
use crate::session::handle::Session;
use crate::session::stats::{count, count_many};
use crate::session::storage::record::{Record, TIME_BASE_MS, age, half, side_offset, state, word};
use crate::session::storage::sync::Ordering;
use crate::session::table::SessionTable;
use crate::session::transition::Transition;
use crate::session::{Side, Slot};

/// The delay between a session's expiry and the first probe, during which other directors can cancel the expiry.
const CANCEL_WINDOW_MS: u64 = 2_000;

/// The time after expiry from which a segment counts as a probe reply. This time is before the first probe is due,
/// because the probing director's timer may have started slightly earlier than this director's timer.
pub(in crate::session) const REPLY_START_MS: u64 = CANCEL_WINDOW_MS / 2;

/// The interval between probes. (Linux answers old segments of a connection at most twice a second.)
pub(super) const PROBE_INTERVAL_MS: u64 = 1_000;

/// The time for which the shard's leader waits before it probes in place of an owner that may have lost the session.
const LEADER_DELAY_MS: u64 = 2 * PROBE_INTERVAL_MS;

/// The maximum number of probes per end, apart from the extra probe of a silent end.
pub(super) const MAX_PROBES: u64 = 3;

/// The unit in which the time of an idle end's probe reply is stored.
const REPLY_TIME_UNIT_MS: u64 = 64;

/// The mask of a stored reply time. The value 0 means that the end has not replied.
const REPLY_TIME_MASK: u64 = 0xffff;

/// The number of time units that must pass after the first reply before another reply counts as the answer to a later
/// probe. A reply that arrives sooner may be a copy made by the network.
const MIN_REPLY_GAP: u64 = 400 / REPLY_TIME_UNIT_MS + 1;

/// The longest time that a session waits to be probed.
const MAX_PROBE_WAIT_MS: u64 = 30_000;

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

/// The state of an expiring session after a probe reply from an idle end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IdleVerdict {
    /// This end is idle, and the other end may still reply.
    AwaitingPeer,
    /// Both ends are idle, so both still have the connection.
    BothIdle,
    /// This director has received no reply from the other end.
    PeerSilent,
    /// The other end has been reset.
    PeerReset,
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
    /// The rest is reserved for expiring sessions, which are lost if they cannot be probed.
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

/// Whether the session is expiring at the director that sent the record. The record then has `EXPIRING_AGE` for each
/// end that has not replied to a probe at that director. An end that has replied has its real packet age.
pub(in crate::session) fn is_expiring(remote: &SessionRecord) -> bool {
    remote.client.age_ms == EXPIRING_AGE || remote.backend_seen.age_ms == EXPIRING_AGE
}

/// Returns the bits of [`word::REPORTED`] for the ends that another director reports as idle. Those ends are treated as
/// if they had replied just now.
pub(in crate::session) fn reported_idle_bits(remote: &SessionRecord) -> u64 {
    let sides = [(Side::Client, &remote.client), (Side::Backend, &remote.backend_seen)];
    let idle = sides.into_iter().filter(|(_, half)| half.age_ms != EXPIRING_AGE);
    idle.map(|(side, _)| (REPLY_START_MS / REPLY_TIME_UNIT_MS + 1) << reply_time_shift(side)).sum()
}

/// The bit offset in [`word::REPORTED`] of the time at which an end replied that it is idle.
fn reply_time_shift(side: Side) -> u32 {
    match side {
        Side::Client => 32,
        Side::Backend => 48,
    }
}

impl Record<'_> {
    /// Returns the milliseconds since an end of this expiring session replied that it is idle. Returns `None` if the
    /// end has not replied or has been reset.
    fn idle_reply_age(&self, side: Side, now: u64) -> Option<u32> {
        let reset = match side {
            Side::Client => state::CLIENT_RESET,
            Side::Backend => state::BACKEND_RESET,
        };
        if self.get(word::STATE) & reset != 0 {
            return None;
        }
        let reply_time = self.get(word::REPORTED) >> reply_time_shift(side) & REPLY_TIME_MASK;
        let after = reply_time.checked_sub(1)? * REPLY_TIME_UNIT_MS;
        Some(age(now, self.get(word::REFRESHED) + after))
    }

    /// Whether another director has reported a probe reply from this end.
    fn answered_elsewhere(&self, side: Side) -> bool {
        self.get(side_offset(side) + half::REMOTE) >= self.get(word::REFRESHED) + REPLY_START_MS
    }

    /// Returns the record to send when another director queries for this session. Returns `None` in these cases:
    ///
    /// - The listener disables replication.
    /// - The session is detached: a newer session has taken over its client key, and only its reply key still finds it.
    /// - The session is expiring, but it is too early for segments to count as probe replies. The querying director
    ///   would start to count them at once.
    /// - The session is expiring, but has closed meanwhile and is about to become an ordinary closed session.
    pub(in crate::session) fn query_answer(&self, now: u64) -> Option<SessionRecord> {
        let bits = self.get(word::STATE);
        if bits & (state::NEVER_REPLICATE | state::DETACHED) != 0 {
            return None;
        }
        let mut answer = self.describe(now);
        if bits & state::EXPIRING != 0 {
            if answer.flags.closing() || now < self.get(word::REFRESHED) + REPLY_START_MS {
                return None;
            }
            // The querying director may be receiving the other end's replies, so report which end has replied to this
            // director.
            answer.client.age_ms = self.idle_reply_age(Side::Client, now).unwrap_or(EXPIRING_AGE);
            answer.backend_seen.age_ms =
                self.idle_reply_age(Side::Backend, now).unwrap_or(EXPIRING_AGE);
        }
        Some(answer)
    }
}

impl SessionTable {
    /// Whether this director may cancel an expiry when it sees that the connection is alive. Always true, except when
    /// the simulation disables cancelling to verify that its checks detect the resulting failures.
    #[inline]
    pub(crate) fn can_cancel_expiry(&self) -> bool {
        #[cfg(feature = "simulation")]
        return !self.expiry_cancellation_disabled.load(std::sync::atomic::Ordering::Relaxed);
        #[cfg(not(feature = "simulation"))]
        true
    }

    /// Disables the cancelling of expiries.
    #[cfg(feature = "simulation")]
    pub fn disable_expiry_cancellation(&self) {
        self.expiry_cancellation_disabled.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Keeps a timed-out session until its client and backend have been probed. Returns false if there is no end to
    /// probe or the table is nearly full. The caller must then free the session.
    pub(in crate::session) fn begin_expiring(&self, record: Record<'_>, now: u64) -> bool {
        let flags = record.flags();
        let open = flags.established() && !flags.closing();
        let detached = record.get(word::STATE) & state::DETACHED != 0;
        // With direct server return, the backend's replies bypass the directors, so the backend cannot be probed.
        let unprobeable = detached || record.mode().is_direct();
        if !open || unprobeable || record.key(Side::Client).unpack().protocol != Protocol::Tcp {
            return false;
        }
        if self.is_nearly_full() {
            count_many(&self.counts.ends_unprobed, 2);
            return false;
        }
        if record.get(word::STATE) & state::EXPIRING == 0 {
            count(&self.counts.expired);
            record.put(word::REFRESHED, now);
            // Clear any reply time that a worker stored after a previous expiry had already been cancelled.
            record.0[word::REPORTED].fetch_and(u64::from(u32::MAX), Ordering::Relaxed);
            self.apply_transition(record, Transition::Expired);
            self.mark_due(record);
        }
        true
    }

    /// Cancels the expiry of a live session that the store no longer has, and schedules the session to be proposed
    /// again.
    pub(in crate::session) fn cancel_expiry(&self, record: Record<'_>) {
        count(&self.counts.expiries_cancelled);
        self.propose_again(record);
    }

    /// Marks a session as neither stored nor proposed, so that the sweep proposes it to the store again.
    pub(in crate::session) fn propose_again(&self, record: Record<'_>) {
        record.put(word::REPORTED, 0);
        self.apply_transition(record, Transition::NotStored);
        self.mark_due(record);
    }

    /// Returns the session to probe, unless it was freed or its expiry was cancelled. The handle is valid until the end
    /// of the calling worker's batch (its next quiescent point).
    pub fn session_to_probe(&self, probe: &Probe) -> Option<Session<'_>> {
        let session = self.session(probe.slot);
        let same = session.record.live_version() == Some(probe.version);
        (same && (session.flags_and_expiring().1 || probe.is_unexpired)).then_some(session)
    }
}

impl Session<'_> {
    /// Whether this expiring session has reached the time from which segments count as probe replies.
    pub fn accepts_probe_replies(&self, now_ms: u64) -> bool {
        now_ms + TIME_BASE_MS >= self.record.get(word::REFRESHED) + REPLY_START_MS
    }

    /// Records a probe reply from an idle end of this expiring session.
    pub fn note_idle_reply(&self, side: Side, now_ms: u64) -> IdleVerdict {
        if !self.table.can_cancel_expiry() {
            return IdleVerdict::PeerReset;
        }
        let (other, other_reset) = match side {
            Side::Client => (Side::Backend, state::BACKEND_RESET),
            Side::Backend => (Side::Client, state::CLIENT_RESET),
        };
        let own_shift = reply_time_shift(side);
        let replies = self.record.get(word::REPORTED);
        if self.record.get(word::STATE) & other_reset != 0 {
            return IdleVerdict::PeerReset;
        }
        if replies >> reply_time_shift(other) & REPLY_TIME_MASK != 0
            || self.record.answered_elsewhere(other)
        {
            return IdleVerdict::BothIdle;
        }
        // The stored reply time wraps after more than an hour. An expiry takes that long only without a quorum.
        let since = (now_ms + TIME_BASE_MS).saturating_sub(self.record.get(word::REFRESHED));
        let now = since / REPLY_TIME_UNIT_MS % REPLY_TIME_MASK + 1;
        let first = replies >> own_shift & REPLY_TIME_MASK;
        let age = (now + REPLY_TIME_MASK - first) % REPLY_TIME_MASK;
        if first != 0 && (MIN_REPLY_GAP..REPLY_TIME_MASK / 2).contains(&age) {
            return IdleVerdict::PeerSilent;
        }
        if first == 0 || age >= REPLY_TIME_MASK / 2 {
            let set =
                |current: u64| Some(current & !(REPLY_TIME_MASK << own_shift) | now << own_shift);
            let _ = self.record.0[word::REPORTED].fetch_update(
                Ordering::Relaxed,
                Ordering::Relaxed,
                set,
            );
        }
        IdleVerdict::AwaitingPeer
    }

    /// Restarts the idle timers of both directions, for example after both ends have answered a probe.
    pub fn note_both_idle(&self, now_ms: u64) {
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
        if self.table.can_cancel_expiry() {
            self.table.cancel_expiry(self.record);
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
        bits: u64,
        due: u64,
    ) -> u64 {
        if SessionFlags((bits & state::FLAGS) as u16).closing() {
            // An end has sent a reset itself, so the session closes normally.
            self.table.apply_transition(record, Transition::Closed);
            return self.now;
        }
        let mut bits = bits;
        if bits & state::ORPHANED == 0 && self.has_departed(record.owner()) {
            bits = self.table.apply_transition(record, Transition::Orphaned);
        }
        // A partitioned director does not learn that an expiry was cancelled. So the wait for cancellations starts
        // again when the quorum returns.
        let since = record.get(word::REFRESHED);
        let since = match self.quorum_since(record) {
            Some(quorum) => since.max(quorum),
            None if self.expires_alone(record, bits) => since,
            None => return self.now + PROBE_INTERVAL_MS,
        };
        let probes_sent = bits >> state::PROBES_SHIFT & 3;
        let needs_reset =
            [state::CLIENT_RESET, state::BACKEND_RESET].map(|reset_bit| bits & reset_bit == 0);
        let missing = needs_reset.iter().filter(|needs_reset| **needs_reset).count() as u64;
        let first_probe = since + CANCEL_WINDOW_MS;
        let finished = missing == 0 || probes_sent == MAX_PROBES && self.now >= due;
        if finished || self.now >= first_probe + MAX_PROBE_WAIT_MS + MAX_PROBES * PROBE_INTERVAL_MS
        {
            self.free(slot, version);
            if self.is_sole_prober(record, bits) && probes_sent > 0 {
                count_many(&self.table.counts.ends_unanswered, missing);
            } else if self.is_sole_prober(record, bits)
                && self.should_probe(record, bits, first_probe)
            {
                count_many(&self.table.counts.ends_unprobed, missing);
            }
            return 0;
        }
        if self.now < first_probe || probes_sent > 0 && self.now < due {
            return due.max(first_probe);
        }
        if probes_sent == MAX_PROBES || !self.should_probe(record, bits, first_probe) {
            // Check again soon, because the director that probes may die.
            return self.now + PROBE_INTERVAL_MS;
        }
        // An end's second reply causes its reset, and can overtake the other end's reply to the same round. So after a
        // first reply, the silent end gets an extra round of its own.
        let round_ms = self.now.saturating_sub(due) + PROBE_INTERVAL_MS + REPLY_TIME_UNIT_MS;
        let has_just_replied = |side| {
            record.idle_reply_age(side, self.now).is_some_and(|age| u64::from(age) <= round_ms)
        };
        let silent = [Side::Client, Side::Backend].map(|side| !has_just_replied(side));
        let is_extra = probes_sent > 0 && missing == 2 && silent[0] != silent[1];
        let [client, backend] = if is_extra { silent } else { needs_reset };
        if !self.probe_budget.take(u64::from(client) + u64::from(backend)) {
            return self.now;
        }
        self.probes.push(Probe { slot, version, client, backend, is_unexpired: false });
        if !is_extra {
            self.table.apply_transition(record, Transition::EndsProbed);
        }
        self.now + PROBE_INTERVAL_MS
    }

    /// Whether this director should probe the session's ends. `first_probe` is the earliest time for a probe.
    fn should_probe(&self, record: Record<'_>, bits: u64, first_probe: u64) -> bool {
        let leads = |shard: ShardId| self.policy.led_shards.contains(&shard);
        let orphaned = || {
            bits & state::ORPHANED != 0
                || self.now >= first_probe + LEADER_DELAY_MS
                    && !self.owner_ran_since_creation(record)
        };
        record.owner() == self.table.me
            || leads(self.forwarding.shard(record.bucket())) && orphaned()
    }

    /// Whether no other director probes this session, so that this director may count missing replies as failures. The
    /// exception is a session that a live owner has taken over from its creator. The leader probes such a session too,
    /// in case the owner has restarted, but does not learn of the resets that the owner sends.
    fn is_sole_prober(&self, record: Record<'_>, bits: u64) -> bool {
        let owner = record.owner();
        owner == self.table.me
            || bits & state::ORPHANED != 0
            || owner == record.incarnation().creator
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
