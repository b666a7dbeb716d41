//! Defines the state transitions of a session. Every change is named here, and no other module writes a session's state
//! word.
//!
//! A transition describes an event. Its consequences are derived in one place: whether a flush waits for the session,
//! whether it counts as half-open, and whether it is eligible for the fast lane.
#![forbid(unsafe_code)]

use holdfast_schema::session::SessionFlags;

use super::Side;
use super::table::SessionTable;
use crate::session::storage::record::{PROBED_UNIT_MS, Record, state, word};
use crate::session::storage::sync::Ordering;

/// An event that changes the state of an existing session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Transition {
    /// Packets have set these flags, either on this director or on another director that reported them to the store.
    FlagsSet(SessionFlags),
    /// Packets in the fast lane have set these flags.
    Observed(SessionFlags),
    /// Another director has answered a query with its record of the session.
    QueryAnswered(SessionFlags),
    /// The store has applied its record of the session. This cancels any local expiry.
    Stored(SessionFlags),
    /// Sets whether a witness has acknowledged the session.
    Committed(bool),
    /// The session was proposed to the store.
    Proposed,
    /// The session's changes were sent to the store.
    Updated,
    /// The session is alive, but the store does not have it or has lost it.
    NotStored,
    /// The session's owner (the director that forwards the client's packets) has changed. The value is true if this
    /// director is the new owner.
    Owned(bool),
    /// This director has made itself the owner, and has yet to update the store.
    Adopted,
    /// The store has named an owner since this director made itself the owner.
    OwnerConfirmed,
    /// This director has taken on the session of a failed owner, as its witness or as its next process.
    Inherited,
    /// The local sequence numbers are far from the replicated ones.
    SeqDrifted,
    /// The session becomes *tentative*: it may belong to a flood, so it counts as half-open even once established.
    /// Apply this only to a session that still counts as half-open.
    Tentative,
    /// The session is no longer tentative.
    Confirmed,
    /// The `ShareRule`, which selects the sessions that this director counts for the cluster, has changed.
    Recounted,

    /// Sets whether the other directors were queried for a duplicate session.
    Queried(bool),
    /// The session was recovered from the previous process's memory. `never` is set if its listener disables
    /// replication.
    Recovered { never: bool },
    /// Another director has a duplicate session.
    DuplicateFound,
    /// It was decided which of the two duplicate sessions stays.
    DuplicateResolved,
    /// The backend was probed at this time, in milliseconds. The other directors have to be queried again.
    BackendProbed(u64),
    /// The backend was sent a SYN whose initial sequence number differs from the session's. For an established session,
    /// the value is the time of that SYN, in milliseconds.
    ForeignSyn(Option<u64>),

    /// The session has timed out. Its ends (the client and the backend) are probed before it is freed.
    Expired,
    /// The client or backend of an expiring session closed the connection itself.
    Closed,
    /// The owner of an expiring session has departed.
    Orphaned,
    /// Sets whether the session has timed out while it cannot expire.
    Overdue(bool),
    /// The ends of an expiring or overdue session were probed.
    EndsProbed,
    /// A reset was sent to the given end of the connection.
    Reset(Side),

    /// A UDP client has sent a datagram before the first answer.
    OpeningDatagram,
    /// The session has been quiet since its close.
    Finished,
    /// The slot or the port of a finished session will soon be needed.
    Ended,

    /// A newer session took this session's client key. This session keeps its local port.
    Superseded,
    /// The session was freed.
    Freed,
    /// An index entry still points to the freed session.
    StillLinked,
}

impl Transition {
    /// The state word after this transition, without updating the derived bits.
    fn apply(self, bits: u64) -> u64 {
        match self {
            Transition::FlagsSet(flags) | Transition::Observed(flags) => bits | u64::from(flags.0),
            Transition::QueryAnswered(flags) => bits | u64::from(flags.0) | state::QUERIED,
            Transition::Stored(flags) => {
                // A packet keeps waiting for its witness, because a pair's voter stores sessions by itself.
                let bits = Transition::Committed(!state::awaits_commit(bits)).apply(bits);
                bits & !(state::EXPIRY_BITS | state::INHERITED) | u64::from(flags.0) | state::ACKED
            }
            Transition::Committed(_) if bits & state::DEAD != 0 => bits,
            Transition::Committed(true) => bits & !state::UNCOMMITTED,
            Transition::Committed(false) => bits | state::UNCOMMITTED,
            Transition::Proposed => bits & !(state::ADOPTED | state::SEQ_DRIFTED) | state::PROPOSED,
            Transition::Updated => bits & !(state::ADOPTED | state::SEQ_DRIFTED),
            Transition::NotStored => bits & !(state::ACKED | state::PROPOSED | state::EXPIRY_BITS),
            Transition::Owned(true) => bits | state::OWNED,
            Transition::Owned(false) => bits & !(state::OWNED | state::OWNER_UNCONFIRMED),
            Transition::Adopted => bits | state::ADOPTED | state::OWNER_UNCONFIRMED,
            Transition::OwnerConfirmed => bits & !(state::ADOPTED | state::OWNER_UNCONFIRMED),
            Transition::Inherited => bits | state::INHERITED,
            Transition::SeqDrifted => bits | state::SEQ_DRIFTED,
            Transition::Tentative => bits | state::TENTATIVE,
            Transition::Recounted => bits,
            Transition::Confirmed => bits & !state::TENTATIVE,

            Transition::Queried(true) => bits | state::QUERIED,
            Transition::Queried(false) => bits & !state::QUERIED,
            Transition::Recovered { never } => {
                bits & !state::QUERIED | if never { state::NEVER_REPLICATE } else { 0 }
            }
            Transition::DuplicateFound => bits | state::HAS_DUPLICATE,
            Transition::DuplicateResolved => bits & !state::HAS_DUPLICATE,
            Transition::BackendProbed(now_ms) => with_backend_probe(bits, now_ms) & !state::QUERIED,
            Transition::ForeignSyn(Some(now_ms)) => {
                with_probe_time(bits, now_ms) | state::FOREIGN_SYN
            }
            Transition::ForeignSyn(None) => bits | state::FOREIGN_SYN,

            Transition::Expired => {
                let cleared = state::ACKED | state::PROPOSED | state::ADOPTED | state::EXPIRY_BITS;
                bits & !cleared | state::EXPIRING
            }
            Transition::Closed => bits & !state::EXPIRY_BITS,
            Transition::Orphaned => bits | state::ORPHANED,
            Transition::Overdue(_) if bits & state::EXPIRING != 0 => bits,
            Transition::Overdue(true) => bits | state::OVERDUE,
            Transition::Overdue(false) => bits & !(state::OVERDUE | 3 << state::PROBES_SHIFT),
            Transition::EndsProbed => bits + (1 << state::PROBES_SHIFT),
            Transition::Reset(Side::Client) => bits | state::CLIENT_RESET,
            Transition::Reset(Side::Backend) => bits | state::BACKEND_RESET,

            Transition::OpeningDatagram if bits & state::FIRST_DATAGRAM != 0 => {
                bits | state::SECOND_DATAGRAM
            }
            Transition::OpeningDatagram => bits | state::FIRST_DATAGRAM,
            Transition::Finished => bits | state::FINISHED,
            Transition::Ended if bits & state::FINISHED == 0 => bits,
            Transition::Ended => bits | u64::from(SessionFlags::RESET.0),

            Transition::Superseded => bits | state::DETACHED,
            Transition::Freed => bits & !state::UNCOMMITTED | state::DEAD,
            Transition::StillLinked => bits | state::LINKED,
        }
    }
}

/// The minimum interval, in milliseconds, after which a second probe counts. Times are stored in units of
/// [`PROBED_UNIT_MS`], so the real threshold is between 65 and 192 ms. That is longer than a burst of segments, which
/// arrives within a few milliseconds, and shorter than the 200 ms after which a client retransmits.
const SECOND_PROBE_MS: u64 = 2 * PROBED_UNIT_MS;

/// Records a probe of the backend. Probes that are sent in quick succession count once, because they may be lost
/// together.
fn with_backend_probe(bits: u64, now_ms: u64) -> u64 {
    if bits & state::PROBED == 0 {
        with_probe_time(bits, now_ms) | state::PROBED
    } else if bits & state::PROBED_TWICE == 0 && probe_age_ms(bits, now_ms) >= SECOND_PROBE_MS {
        with_probe_time(bits, now_ms) | state::PROBED_TWICE
    } else {
        bits
    }
}

fn with_probe_time(bits: u64, now_ms: u64) -> u64 {
    bits & !state::PROBED_AT | (now_ms / PROBED_UNIT_MS) << state::PROBED_AT_SHIFT
}

/// The time by which another worker's clock may be ahead, in units of [`PROBED_UNIT_MS`].
const MAX_CLOCK_LEAD: u64 = 256;

/// The number of milliseconds since the last probe that counted. The age wraps around after 70 minutes.
pub(super) fn probe_age_ms(bits: u64, now_ms: u64) -> u64 {
    let probed_at = bits >> state::PROBED_AT_SHIFT;
    let since = (now_ms / PROBED_UNIT_MS).wrapping_sub(probed_at) & 0xffff;
    let since = if since + MAX_CLOCK_LEAD <= 0xffff { since } else { 0 };
    since * PROBED_UNIT_MS
}

/// Whether a session with these state bits can do without witnesses. The session still needs them if the store lacks
/// its handshake state, which this function does not check.
pub(super) fn is_past_registration(bits: u64) -> bool {
    bits & (state::NEVER_REPLICATE | state::DETACHED | state::DEAD) != 0
        || bits & state::ACKED != 0 && SessionFlags((bits & state::FLAGS) as u16).established()
}

/// Recomputes the derived bits of a state word.
fn derive(bits: u64) -> u64 {
    let flags = SessionFlags((bits & state::FLAGS) as u16);
    let exempt =
        state::NEVER_REPLICATE | state::ACKED | state::DETACHED | state::DEAD | state::EXPIRING;
    let mut bits = bits & !state::UNREPLICATED;
    if !state::may_finish(bits) {
        bits &= !state::FINISHED;
    }
    if bits & (state::ACKED | state::DEAD | state::FINISHED) != 0 {
        bits &= !state::TENTATIVE;
    }
    let is_tentative = bits & state::TENTATIVE != 0;
    // Do not replicate a cookie session before its backend has answered. The store can record the backend's answer only
    // when it creates the session, not in a later update.
    if bits & exempt == 0 && !is_tentative && !flags.closing() && !flags.awaits_backend() {
        bits |= state::UNREPLICATED;
    }
    if flags.established() && !is_tentative || bits & (state::DEAD | state::FINISHED) != 0 {
        bits &= !state::HALF_OPEN;
    }
    // Until the backend has acknowledged the PROXY header, a worker must add the header to the client's first data.
    let header_acked =
        !flags.has(SessionFlags::PROXY_HEADER) || flags.has(SessionFlags::PROXY_HEADER_ACKED);
    // With a PROXY header, every segment after the first FIN must be checked against that FIN.
    let is_guarded = flags.ending() && flags.has(SessionFlags::PROXY_HEADER);
    if !may_be_in_fast_lane(bits) {
        bits & !(state::FAST_LANE_ELIGIBLE | state::IN_FAST_LANE)
    } else if flags.established() && header_acked && !is_guarded {
        bits | state::FAST_LANE_ELIGIBLE
    } else {
        bits & !state::FAST_LANE_ELIGIBLE
    }
}

fn may_be_in_fast_lane(bits: u64) -> bool {
    let excluded =
        state::EXPIRING | state::DETACHED | state::DEAD | state::HAS_DUPLICATE | state::TENTATIVE;
    bits & excluded == 0 && !SessionFlags(bits as u16).closing()
}

/// The state word after a transition. While a session is not eligible, its flow entries depend on the events that the
/// fast lane itself has seen, so any other change of the flags removes them.
fn next(bits: u64, transition: Transition) -> u64 {
    let new = derive(transition.apply(bits));
    let is_outdated = (bits ^ new) & state::FLAGS != 0
        && bits & new & state::FAST_LANE_ELIGIBLE == 0
        && !matches!(transition, Transition::Observed(_));
    if is_outdated { new & !state::IN_FAST_LANE } else { new }
}

impl SessionTable {
    /// Applies a transition to a session, and updates the counters that depend on its state.
    pub(super) fn apply_transition(&self, record: Record<'_>, transition: Transition) -> u64 {
        let cell = &record.0[word::STATE];
        let mut old = cell.load(Ordering::Relaxed);
        let new = loop {
            let new = self.with_share(record, next(old, transition));
            match cell.compare_exchange_weak(old, new, Ordering::SeqCst, Ordering::Relaxed) {
                Ok(_) => break new,
                Err(seen) => old = seen,
            }
        };
        self.slab.mark_changed_once(record);
        let is_answered_now = !old & new & u64::from(SessionFlags::BACKEND_ANSWERED.0) != 0;
        if is_past_registration(old) && (is_answered_now || !is_past_registration(new)) {
            self.slab.mark_maybe_young(record);
        }
        self.copies.quota.update(record, old, new);
        self.commits.update(record, old, new);
        self.save_close(record, old, new);
        self.count_unreplicated(old, new);
        self.forgeable.update(record, old, new);
        self.count_finished(record, old, new);
        self.count_session(record, old, new);
        if old & !new & state::IN_FAST_LANE != 0 {
            self.leave_fast_lane(record);
        }
        if old & !new & state::HALF_OPEN != 0 {
            let reply = record.key(Side::Backend);
            self.release_half_open(self.classes.half_open_index(&reply, record.mode()));
        }
        new
    }

    /// Writes a record's initial state word and counts the session. If the session counts as half-open, the caller must
    /// already have reserved room for it under the half-open limits.
    pub(super) fn init_state(&self, record: Record<'_>, bits: u64) {
        let bits = self.with_share(record, derive(bits));
        record.put(word::STATE, bits);
        self.progress(self.slab.slot_of(record)).inspect(|progress| progress.clear());
        self.slab.mark_changed(record);
        self.slab.mark_maybe_young(record);
        self.copies.quota.update(record, 0, bits);
        self.commits.update(record, 0, bits);
        self.count_unreplicated(0, bits);
        self.forgeable.update(record, 0, bits);
        if self.counts.sessions.fetch_add(1, Ordering::Relaxed) == 0 {
            self.hooks.first_session.call();
        }
        self.count_session(record, 0, bits);
    }

    /// Updates the counts of sessions that a flush has to wait for.
    fn count_unreplicated(&self, old: u64, new: u64) {
        for (all, counted) in
            [(true, &self.counts.unreplicated), (false, &self.counts.unreplicated_half_open)]
        {
            let counts =
                |bits| bits & state::UNREPLICATED != 0 && (all || state::is_unverified(bits));
            let change = i64::from(counts(new)) - i64::from(counts(old));
            if change != 0 {
                counted.fetch_add(change, Ordering::Relaxed);
            }
        }
    }
}

/// The transitions that affect none of the table's counters.
impl Record<'_> {
    /// Marks the session as in the fast lane. Returns false if it is not eligible or already marked. A session that
    /// is still opening is eligible as long as it has the flags `opening`.
    pub(super) fn mark_in_fast_lane(&self, opening: Option<SessionFlags>) -> bool {
        let mark = |bits: u64| {
            let eligible = match opening {
                Some(flags) => may_be_in_fast_lane(bits) && bits as u16 == flags.0,
                None => bits & state::FAST_LANE_ELIGIBLE != 0,
            };
            (eligible && bits & state::IN_FAST_LANE == 0).then_some(bits | state::IN_FAST_LANE)
        };
        self.0[word::STATE].fetch_update(Ordering::AcqRel, Ordering::Relaxed, mark).is_ok()
    }

    /// Marks the session as not in the fast lane. It stays eligible.
    pub(super) fn clear_in_fast_lane(&self) {
        self.0[word::STATE].fetch_and(!state::IN_FAST_LANE, Ordering::AcqRel);
    }

    /// Claims the removal of a freed session's remaining index entries. Returns false if there are none, or if another
    /// thread has claimed their removal.
    pub(super) fn take_linked(&self) -> bool {
        const BOTH: u64 = state::DEAD | state::LINKED;
        let take = |bits: u64| (bits & BOTH == BOTH).then_some(bits & !state::LINKED);
        self.0[word::STATE].fetch_update(Ordering::AcqRel, Ordering::Relaxed, take).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPEN: u64 = (SessionFlags::BACKEND_ANSWERED.0 | SessionFlags::ESTABLISHED.0) as u64;

    fn after(bits: u64, transitions: &[Transition]) -> u64 {
        transitions.iter().fold(derive(bits), |bits, transition| next(bits, *transition))
    }

    #[test]
    fn only_open_sessions_are_fast_lane_eligible() {
        let eligible =
            |transitions: &[Transition]| after(OPEN, transitions) & state::FAST_LANE_ELIGIBLE != 0;
        assert!(eligible(&[]));
        assert_eq!(after(state::HALF_OPEN, &[]) & state::FAST_LANE_ELIGIBLE, 0);
        let half_closed = SessionFlags::CLIENT_FIN;
        assert!(eligible(&[Transition::FlagsSet(half_closed)]));
        let proxied = SessionFlags::PROXY_HEADER.with(SessionFlags::PROXY_HEADER_ACKED);
        for transition in [
            Transition::FlagsSet(half_closed.with(SessionFlags::BACKEND_FIN)),
            Transition::FlagsSet(half_closed.with(proxied)),
            Transition::FlagsSet(SessionFlags::RESET),
            Transition::DuplicateFound,
            Transition::Expired,
            Transition::Superseded,
            Transition::Freed,
        ] {
            assert!(!eligible(&[transition]), "{transition:?}");
        }
        assert!(eligible(&[Transition::DuplicateFound, Transition::DuplicateResolved]));
        assert!(
            eligible(&[Transition::Expired, Transition::NotStored]),
            "the expiry was cancelled"
        );
        assert!(eligible(&[Transition::Expired, Transition::Stored(SessionFlags(0))]));
    }

    #[test]
    fn flush_waits_until_session_is_stored() {
        let waits =
            |transitions: &[Transition]| after(OPEN, transitions) & state::UNREPLICATED != 0;
        assert!(waits(&[]));
        assert!(waits(&[Transition::Proposed]));
        let stored = Transition::Stored(SessionFlags(0));
        assert!(!waits(&[Transition::Proposed, stored]));
        assert!(waits(&[Transition::Proposed, stored, Transition::NotStored]));
        assert!(!waits(&[Transition::Recovered { never: true }]));
    }

    #[test]
    fn probes_in_quick_succession_count_once() {
        let probed = |times: &[u64]| {
            let transitions: Vec<_> =
                times.iter().map(|at| Transition::BackendProbed(*at)).collect();
            after(0, &transitions) & (state::PROBED | state::PROBED_TWICE)
        };
        assert_eq!(probed(&[1_000]), state::PROBED);
        assert_eq!(probed(&[1_000, 1_010, 1_020]), state::PROBED);
        assert_eq!(probed(&[1_000, 1_200]), state::PROBED | state::PROBED_TWICE);
    }

    #[test]
    fn session_is_half_open_until_established_or_freed() {
        let counted = |next: Transition| after(state::HALF_OPEN, &[next]) & state::HALF_OPEN != 0;
        assert!(counted(Transition::FlagsSet(SessionFlags::BACKEND_ANSWERED)));
        assert!(!counted(Transition::FlagsSet(SessionFlags(OPEN as u16))));
        assert!(!counted(Transition::Freed));
    }
}
