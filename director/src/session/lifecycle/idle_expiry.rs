//! Expires open TCP connections that were idle for their whole idle timeout.
//!
//! The two ends of a connection are the client and the backend. A session's owner is the director that forwards the
//! client's packets. The store is the set of Raft groups (shards) that replicate sessions to all directors.
//!
//! If both ends still have the connection, its session is kept: RFC 5382 REQ-5 requires a timeout of hours, and ssh
//! users expect one. If one end is gone, the other must be reset, or it would hang for ever. The connection may also
//! have been active at a partitioned director. So an expired session stays in the table while these steps run:
//!
//! 1. For [`CANCEL_WINDOW_MS`], nothing is sent. The expiry is cancelled by a packet from either end, or by a director
//!    that saw a packet within the timeout and proposes the session again.
//! 2. One director then probes both ends (`core/recovery/tcp_probe.rs`). That is the owner or, if the owner has
//!    departed, the shard's current leader. (An owner that returns has lost the sessions that expired meanwhile.) The
//!    leader also probes, two seconds later, if the owner may have restarted unnoticed. It assumes so unless the owner
//!    created the session and its boot count is unchanged.
//! 3. Any director that receives a reply evaluates it. The reply shows that the end is idle ("at rest") if it has the
//!    recorded sequence numbers; anything else revives the session. One idle end proves little, because the other
//!    end's packets may be lost or in flight. If both ends are idle, the connection is alive and the session is kept.
//!    If only one end replies here, its next reply causes a query to the other directors, because the router may send
//!    each end's packets to a different director. If none of them had a reply either, the idle end is reset, with a
//!    sequence number that it accepts.
//! 4. The session is freed when each end has been reset or has not answered any probe.
//!
//! A director that lacks the session queries for it, learns that it is expiring ([`is_expiring`]), and follows the same
//! steps. All of this state is in the record, so nothing is lost if the owner or the leader dies meanwhile.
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

/// The time after expiry from which a segment counts as a probe reply. It precedes the first probe, because the
/// probing director's timer may have started slightly earlier.
pub(in crate::session) const REPLY_START_MS: u64 = CANCEL_WINDOW_MS / 2;

/// The interval between probes. (Linux answers old segments of a connection at most twice a second.)
const PROBE_INTERVAL_MS: u64 = 1_000;

/// How long the leader leaves the probing to an owner that may have lost the session.
const LEADER_DELAY_MS: u64 = 2 * PROBE_INTERVAL_MS;

/// How long clients are probed after their listener has given up on their backend. With a large table, the probing
/// lasts longer.
const DEAD_BACKEND_PROBE_MS: u64 = 5 * PROBE_INTERVAL_MS;

/// The maximum number of probes per end.
const MAX_PROBES: u64 = 3;

/// The unit in which the time of an idle end's probe reply is stored.
const REPLY_TIME_UNIT_MS: u64 = 64;

/// The mask of a stored reply time. The value 0 means that the end has not replied.
const REPLY_TIME_MASK: u64 = 0xffff;

/// The number of time units that must pass after the first reply before another reply counts as the answer to a later
/// probe. A reply that arrives sooner may be a copy made by the network.
const MIN_REPLY_GAP: u64 = 400 / REPLY_TIME_UNIT_MS + 1;

/// The longest time that a session waits to be probed.
const MAX_PROBE_WAIT_MS: u64 = 30_000;

/// The maximum probes per second of one director. (A worker forwards a hundred times as many packets.)
pub const PROBES_PER_SECOND: u64 = 10_000;

/// The maximum burst of probes.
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
    /// Set if the session has not expired, but its listener has given up on its dead backend.
    dead_backend: bool,
}

impl Probe {
    /// The session's slot.
    pub fn slot(&self) -> Slot {
        self.slot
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

/// How many probes may be sent now.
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

    fn take(&mut self, n: u64) -> bool {
        let remaining = self.remaining.checked_sub(n);
        self.remaining = remaining.unwrap_or(self.remaining);
        remaining.is_some()
    }
}

/// The packet age that marks an expiring session in an answer to a query. It exceeds every timeout.
const EXPIRING_AGE: u32 = u32::MAX;

/// Whether the session is expiring at the director that sent the record. (For an end that has replied to a probe there,
/// the record has the real packet age.)
pub(in crate::session) fn is_expiring(remote: &SessionRecord) -> bool {
    remote.client.age_ms == EXPIRING_AGE || remote.backend_seen.age_ms == EXPIRING_AGE
}

/// Encodes, for [`word::REPORTED`], the ends that another director reports as idle. They count as having replied just
/// now.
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
    /// How long ago (ms) an end of this expiring session replied that it is idle, unless it was reset since.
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

    /// The record with which a query for this session is answered. Returns `None` in these cases:
    ///
    /// - The listener disables replication.
    /// - The session is detached. It is found only by its reply key, and its client key belongs to its successor.
    /// - The session is expiring, and probe replies do not count yet. The receiver would count them at once.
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
            // The director that receives the other end's replies needs to know which end has replied here.
            answer.client.age_ms = self.idle_reply_age(Side::Client, now).unwrap_or(EXPIRING_AGE);
            answer.backend_seen.age_ms =
                self.idle_reply_age(Side::Backend, now).unwrap_or(EXPIRING_AGE);
        }
        Some(answer)
    }
}

impl SessionTable {
    /// Whether local evidence can cancel an expiry. Always true, except in a simulation that verifies that it detects
    /// the resulting failures.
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
        // With direct server return, the backend's replies bypass the directors, so it cannot be probed.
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
            // Clear any reply time that a worker stored late during a previous expiry.
            record.0[word::REPORTED].fetch_and(u64::from(u32::MAX), Ordering::Relaxed);
            self.apply_transition(record, Transition::Expired);
            self.mark_due(record);
        }
        true
    }

    /// Cancels the expiry of a live session that the store no longer has, and schedules it to be proposed again.
    pub(in crate::session) fn cancel_expiry(&self, record: Record<'_>) {
        count(&self.counts.expiries_cancelled);
        self.propose_again(record);
    }

    /// Marks a session as neither stored nor proposed, so that the sweep proposes it again.
    pub(in crate::session) fn propose_again(&self, record: Record<'_>) {
        record.put(word::REPORTED, 0);
        self.apply_transition(record, Transition::NotStored);
        self.mark_due(record);
    }

    /// The session to probe, unless it was freed or revived. Valid until the caller's next quiescent point.
    pub fn session_to_probe(&self, probe: &Probe) -> Option<Session<'_>> {
        let session = self.session(probe.slot);
        let same = session.record.live_version() == Some(probe.version);
        (same && (session.flags_and_expiring().1 || probe.dead_backend)).then_some(session)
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
        // The time wraps after more than an hour. An expiry takes that long only without a quorum.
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

    /// Refreshes both directions after both ends have answered a probe.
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
    /// Probes a client whose listener has given up on its backend. The client's reply is answered with a reset. A
    /// client that only receives would otherwise never notice the failure.
    #[cold]
    pub(in crate::session) fn probe_client_of_dead_backend(
        &mut self,
        slot: Slot,
        version: u64,
        bits: u64,
    ) {
        let flags = SessionFlags((bits & state::FLAGS) as u16);
        let mask = state::EXPIRING | state::DETACHED | state::OWNED;
        let open = flags.established() && !flags.closing();
        if !open || bits & mask != state::OWNED {
            return;
        }
        let (session, now_ms) = (self.table.session(slot), self.now - TIME_BASE_MS);
        let tcp = session.key().protocol == Protocol::Tcp;
        let abandoned_ms =
            self.forwarding.resetting_for_ms(session.listener(), session.backend(), now_ms);
        let window =
            DEAD_BACKEND_PROBE_MS + u64::from(self.table.sessions()) * 2_000 / PROBES_PER_SECOND;
        if tcp && abandoned_ms.is_some_and(|for_ms| for_ms < window) && self.probe_budget.take(1) {
            self.probes.push(Probe {
                slot,
                version,
                client: true,
                backend: false,
                dead_backend: true,
            });
        }
    }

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
        let never_replicated = bits & state::NEVER_REPLICATE != 0;
        // Cancellations do not reach a partitioned director. Wait for them again after the quorum returns.
        let since = record.get(word::REFRESHED);
        let since = match self.quorum_since(record) {
            Some(quorum) => since.max(quorum),
            None if never_replicated => since,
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
        if !self.probe_budget.take(missing) {
            return self.now;
        }
        let [client, backend] = needs_reset;
        self.probes.push(Probe { slot, version, client, backend, dead_backend: false });
        self.table.apply_transition(record, Transition::EndsProbed);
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

    /// Whether no other director probes this session, so that missing replies count as failures here. The leader also
    /// probes sessions that a live owner has adopted, in case that owner has restarted, but the leader does not learn
    /// of the resets that the owner sends.
    fn is_sole_prober(&self, record: Record<'_>, bits: u64) -> bool {
        let owner = record.owner();
        owner == self.table.me
            || bits & state::ORPHANED != 0
            || owner == record.incarnation().creator
    }

    /// Whether the owner created the session and has not restarted since. Otherwise it may have restarted during the
    /// expiry, too quickly to be declared down, and lost the session.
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
