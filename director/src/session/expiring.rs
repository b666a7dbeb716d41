//! Expires open TCP connections that were idle for their whole idle timeout.
//!
//! If both ends still have the connection, its session is kept: RFC 5382 REQ-5 asks for hours, and so do ssh users. If
//! one end is gone, the other must be reset, or it would hang for ever. The connection may also have been active at a
//! partitioned director. So an expired session stays in the table while these steps run:
//!
//! 1. For [`VETO_MS`], nothing is sent. The expiry is cancelled by a packet from either end, or by a director that saw
//!    a packet within the timeout and proposes the session again.
//! 2. One director then probes both ends (`core/probe.rs`). That is the owner or, if the owner has departed, the
//!    shard's current leader. (An owner that returns has lost the sessions that expired meanwhile.) The leader also
//!    probes, two seconds later, if the owner may have restarted unnoticed. It assumes so unless the owner created the
//!    session and its boot count is unchanged.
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

use super::handle::Session;
use super::record::{Record, TIME_BASE_MS, age, half, side_words, state, word};
use super::stats::{count, count_many};
use super::sweep::Step;
use super::sync::Ordering;
use super::table::SessionTable;
use super::transition::Transition;
use super::{Side, Slot};

/// The delay between a session's expiry and the first probe, during which other directors can cancel the expiry.
const VETO_MS: u64 = 2_000;

/// The time after expiry from which a segment counts as a probe reply. It precedes the first probe, because the
/// probing director's timer may have started slightly earlier.
pub(super) const ANSWER_MS: u64 = VETO_MS / 2;

/// The interval between probes. (Linux answers old segments of a connection at most twice a second.)
const REPEAT_MS: u64 = 1_000;

/// How long the leader leaves the probing to an owner that may have lost the session.
const LATE_MS: u64 = 2 * REPEAT_MS;

/// For how long clients are probed after their listener has given up their backend. A large table extends this.
const WOKEN_MS: u64 = 5 * REPEAT_MS;

/// The maximum number of probes per end.
const PROBES: u64 = 3;

/// The unit in which the time of an idle end's probe reply is stored.
const SHOWN_UNIT_MS: u64 = 64;

/// The mask of a stored reply time. The value 0 means that the end has not replied.
const SHOWN: u64 = 0xffff;

/// How many units must pass after the first reply before another counts as the reply to a later probe. An earlier one
/// may be a duplicate made by the network.
const LATER: u64 = 400 / SHOWN_UNIT_MS + 1;

/// The longest time that a session waits to be probed.
const TURN_MS: u64 = 30_000;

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
    given_up: bool,
}

impl Probe {
    /// The session's slot.
    pub fn slot(&self) -> Slot {
        self.slot
    }
}

/// The state of an expiring session after a probe reply from an idle end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rest {
    /// This end is idle, and the other end may still reply.
    One,
    /// Both ends are idle, so both still have the connection.
    Both,
    /// This director has received no reply from the other end.
    Silent,
    /// The other end has been reset.
    Alone,
}

/// How many probes may be sent now.
#[derive(Default)]
pub(super) struct ProbeBudget {
    left: u64,
    refilled: u64,
}

impl ProbeBudget {
    pub(super) fn refill(&mut self, now: u64) {
        let more = now.saturating_sub(self.refilled).saturating_mul(PROBES_PER_SECOND / 1_000);
        self.left = self.left.saturating_add(more).min(BURST);
        self.refilled = now;
    }

    fn take(&mut self, n: u64) -> bool {
        let left = self.left.checked_sub(n);
        self.left = left.unwrap_or(self.left);
        left.is_some()
    }
}

/// The packet age that marks an expiring session in an answer to a query. It exceeds every timeout.
const OVER: u32 = u32::MAX;

/// Whether the record's sender has the session as expiring. (An end that has replied there has its real age.)
pub(super) fn is_expiring(said: &SessionRecord) -> bool {
    said.client.age_ms == OVER || said.backend_seen.age_ms == OVER
}

/// Encodes, for [`word::SAID`], the ends that another director reports as idle. They count as having replied just now.
pub(super) fn told_at_rest(said: &SessionRecord) -> u64 {
    let sides = [(Side::Client, &said.client), (Side::Backend, &said.backend_seen)];
    let rested = sides.into_iter().filter(|(_, half)| half.age_ms != OVER);
    rested.map(|(side, _)| (ANSWER_MS / SHOWN_UNIT_MS + 1) << shown_shift(side)).sum()
}

/// The bit offset in [`word::SAID`] of the time at which an end replied that it is idle.
fn shown_shift(side: Side) -> u32 {
    match side {
        Side::Client => 32,
        Side::Backend => 48,
    }
}

impl Record<'_> {
    /// How long ago (ms) an end of this expiring session replied that it is idle, unless it was reset since.
    fn rested(&self, side: Side, now: u64) -> Option<u32> {
        let reset = match side {
            Side::Client => state::CLIENT_RESET,
            Side::Backend => state::BACKEND_RESET,
        };
        if self.get(word::STATE) & reset != 0 {
            return None;
        }
        let shown = self.get(word::SAID) >> shown_shift(side) & SHOWN;
        let after = shown.checked_sub(1)? * SHOWN_UNIT_MS;
        Some(age(now, self.get(word::REFRESHED) + after))
    }

    /// Whether another director has reported a probe reply from this end.
    fn answered_elsewhere(&self, side: Side) -> bool {
        self.get(side_words(side) + half::REMOTE) >= self.get(word::REFRESHED) + ANSWER_MS
    }

    /// The record with which a query for this session is answered. Returns `None` in these cases:
    ///
    /// - The listener disables replication.
    /// - The session is detached. It is found only by its reply key, and its client key belongs to its successor.
    /// - The session is expiring, and probe replies do not count yet. The receiver would count them at once.
    /// - The session is expiring, but has closed meanwhile and is about to become an ordinary closed session.
    pub(super) fn tell(&self, now: u64) -> Option<SessionRecord> {
        let bits = self.get(word::STATE);
        if bits & (state::NEVER | state::DETACHED) != 0 {
            return None;
        }
        let mut told = self.describe(now);
        if bits & state::EXPIRING != 0 {
            if told.flags.closing() || now < self.get(word::REFRESHED) + ANSWER_MS {
                return None;
            }
            // The director that receives the other end's replies needs to know which end has replied here.
            told.client.age_ms = self.rested(Side::Client, now).unwrap_or(OVER);
            told.backend_seen.age_ms = self.rested(Side::Backend, now).unwrap_or(OVER);
        }
        Some(told)
    }
}

impl SessionTable {
    /// Whether local evidence can cancel an expiry. Always true, except in a simulation that verifies that it detects
    /// the resulting failures.
    #[inline]
    pub(crate) fn vetoes(&self) -> bool {
        #[cfg(feature = "simulation")]
        return !self.without_veto.load(std::sync::atomic::Ordering::Relaxed);
        #[cfg(not(feature = "simulation"))]
        true
    }

    /// Disables the cancelling of expiries.
    #[cfg(feature = "simulation")]
    pub fn set_without_veto(&self) {
        self.without_veto.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Keeps a timed-out session until its ends have been probed. Returns false if there is no end to probe or the
    /// table is nearly full. The caller must then free the session.
    pub(super) fn begin_expiring(&self, record: Record<'_>, now: u64) -> bool {
        let flags = record.flags();
        let open = flags.established() && !flags.closing();
        let detached = record.get(word::STATE) & state::DETACHED != 0;
        // With direct server return, the backend's replies bypass the directors, so it cannot be probed.
        let alone = detached || record.mode().is_direct();
        if !open || alone || record.key(Side::Client).unpack().protocol != Protocol::Tcp {
            return false;
        }
        if self.crowded() {
            count_many(&self.counts.ends_unprobed, 2);
            return false;
        }
        if record.get(word::STATE) & state::EXPIRING == 0 {
            count(&self.counts.expired);
            record.put(word::REFRESHED, now);
            // Clear any reply time that a worker stored late during a previous expiry.
            record.0[word::SAID].fetch_and(u64::from(u32::MAX), Ordering::Relaxed);
            self.change(record, Transition::Expired);
            self.look_soon(record);
        }
        true
    }

    /// Cancels the expiry of a live session that the store no longer has, and schedules it to be proposed again.
    pub(super) fn keep(&self, record: Record<'_>) {
        count(&self.counts.vetoed);
        self.propose_again(record);
    }

    /// Marks a session as neither stored nor proposed, so that the sweep proposes it again.
    pub(super) fn propose_again(&self, record: Record<'_>) {
        record.put(word::SAID, 0);
        self.change(record, Transition::NotStored);
        self.look_soon(record);
    }

    /// The session to probe, unless it was freed or revived. Valid until the caller's next quiescent point.
    pub fn probed(&self, probe: &Probe) -> Option<Session<'_>> {
        let session = self.session(probe.slot);
        let same = session.record.live() == Some(probe.version);
        (same && (session.standing().1 || probe.given_up)).then_some(session)
    }
}

impl Session<'_> {
    /// Whether this expiring session has reached the time from which segments count as probe replies.
    pub fn may_be_answered(&self, now_ms: u64) -> bool {
        now_ms + TIME_BASE_MS >= self.record.get(word::REFRESHED) + ANSWER_MS
    }

    /// Records a probe reply from an idle end of this expiring session.
    pub fn shows_rest(&self, side: Side, now_ms: u64) -> Rest {
        if !self.table.vetoes() {
            return Rest::Alone;
        }
        let (other, other_reset) = match side {
            Side::Client => (Side::Backend, state::BACKEND_RESET),
            Side::Backend => (Side::Client, state::CLIENT_RESET),
        };
        let own = shown_shift(side);
        let said = self.record.get(word::SAID);
        if self.record.get(word::STATE) & other_reset != 0 {
            return Rest::Alone;
        }
        if said >> shown_shift(other) & SHOWN != 0 || self.record.answered_elsewhere(other) {
            return Rest::Both;
        }
        // The time wraps after more than an hour. An expiry takes that long only without a quorum.
        let since = (now_ms + TIME_BASE_MS).saturating_sub(self.record.get(word::REFRESHED));
        let now = since / SHOWN_UNIT_MS % SHOWN + 1;
        let first = said >> own & SHOWN;
        let age = (now + SHOWN - first) % SHOWN;
        if first != 0 && (LATER..SHOWN / 2).contains(&age) {
            return Rest::Silent;
        }
        if first == 0 || age >= SHOWN / 2 {
            let set = |said: u64| Some(said & !(SHOWN << own) | now << own);
            let _ =
                self.record.0[word::SAID].fetch_update(Ordering::Relaxed, Ordering::Relaxed, set);
        }
        Rest::One
    }

    /// Refreshes both directions after both ends have answered a probe.
    pub fn note_both(&self, now_ms: u64) {
        for side in [Side::Client, Side::Backend] {
            let (end, ack) = self.numbers(side).unwrap_or_default();
            self.touch(side, now_ms, end, ack);
        }
    }

    /// Records that one end was sent a reset.
    pub fn note_reset(&self, side: Side) {
        self.table.change(self.record, Transition::Reset(side));
    }

    /// Cancels the expiry, because the connection is alive.
    pub fn revive(&self) {
        if self.table.vetoes() {
            self.table.keep(self.record);
        }
    }
}

impl Step<'_> {
    /// Probes a client whose listener has given up on its backend. The client's reply is answered with a reset. A
    /// client that only receives would otherwise never notice the failure.
    #[cold]
    pub(super) fn wake_client(&mut self, slot: Slot, version: u64, bits: u64) {
        let flags = SessionFlags((bits & state::FLAGS) as u16);
        let elsewhere = state::EXPIRING | state::DETACHED | state::OWNED;
        let open = flags.established() && !flags.closing();
        if !open || bits & elsewhere != state::OWNED {
            return;
        }
        let (session, now_ms) = (self.table.session(slot), self.now - TIME_BASE_MS);
        let tcp = session.key().protocol == Protocol::Tcp;
        let given_up = self.forwarding.given_up_for(session.listener(), session.backend(), now_ms);
        let window = WOKEN_MS + u64::from(self.table.sessions()) * 2_000 / PROBES_PER_SECOND;
        if tcp && given_up.is_some_and(|for_ms| for_ms < window) && self.probe_budget.take(1) {
            self.probes.push(Probe { slot, version, client: true, backend: false, given_up: true });
        }
    }

    /// Advances an expiring session through its probes. Returns the time of the next check.
    pub(super) fn tell_ends(
        &mut self,
        slot: Slot,
        record: Record<'_>,
        version: u64,
        bits: u64,
        due: u64,
    ) -> u64 {
        if SessionFlags((bits & state::FLAGS) as u16).closing() {
            // An end has sent a reset itself, so the session closes normally.
            self.table.change(record, Transition::Closed);
            return self.now;
        }
        let mut bits = bits;
        if bits & state::ORPHANED == 0 && self.departed(record.owner()) {
            bits = self.table.change(record, Transition::Orphaned);
        }
        let private = bits & state::NEVER != 0;
        // Cancellations do not reach a partitioned director. Wait for them again after the quorum returns.
        let since = record.get(word::REFRESHED);
        let since = match self.quorum_since(record) {
            Some(quorum) => since.max(quorum),
            None if private => since,
            None => return self.now + REPEAT_MS,
        };
        let probes = bits >> state::PROBES_SHIFT & 3;
        let untold = [state::CLIENT_RESET, state::BACKEND_RESET].map(|told| bits & told == 0);
        let missing = untold.iter().filter(|untold| **untold).count() as u64;
        let first = since + VETO_MS;
        let answered = missing == 0 || probes == PROBES && self.now >= due;
        if answered || self.now >= first + TURN_MS + PROBES * REPEAT_MS {
            self.end(slot, version);
            if self.answers_for(record, bits) && probes > 0 {
                count_many(&self.table.counts.ends_given_up, missing);
            } else if self.answers_for(record, bits) && self.probes(record, bits, first) {
                count_many(&self.table.counts.ends_unprobed, missing);
            }
            return 0;
        }
        if self.now < first || probes > 0 && self.now < due {
            return due.max(first);
        }
        if probes == PROBES || !self.probes(record, bits, first) {
            // Check again soon, because the director that probes may die.
            return self.now + REPEAT_MS;
        }
        if !self.probe_budget.take(missing) {
            return self.now;
        }
        let [client, backend] = untold;
        self.probes.push(Probe { slot, version, client, backend, given_up: false });
        self.table.change(record, Transition::EndsProbed);
        self.now + REPEAT_MS
    }

    /// Whether this director is to probe the session's ends. `first` is the earliest time for a probe.
    fn probes(&self, record: Record<'_>, bits: u64, first: u64) -> bool {
        let leads = |shard: ShardId| self.policy.leads.contains(&shard);
        let orphaned = || {
            bits & state::ORPHANED != 0 || self.now >= first + LATE_MS && !self.carried_on(record)
        };
        record.owner() == self.table.me
            || leads(self.forwarding.shard(record.bucket())) && orphaned()
    }

    /// Whether no other director probes this session, so that missing replies count as failures here. The leader also
    /// probes sessions that a live owner has adopted, in case it has restarted, but does not learn of its resets.
    fn answers_for(&self, record: Record<'_>, bits: u64) -> bool {
        let owner = record.owner();
        owner == self.table.me
            || bits & state::ORPHANED != 0
            || owner == record.incarnation().creator
    }

    /// Whether the owner created the session and has not restarted since. Otherwise it may have restarted during the
    /// expiry, too quickly to be declared down, and lost the session.
    fn carried_on(&self, record: Record<'_>) -> bool {
        let made = record.incarnation();
        // The high half of the incarnation counter is the creator's boot count.
        let life = self.forwarding.life(made.creator).map(|life| life & u64::from(u32::MAX));
        made.creator == record.owner() && life == Some(made.counter >> 32)
    }
}
