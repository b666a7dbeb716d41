//! Defines the state transitions of a session. Every change is named here, and no other module writes a session's state
//! word.
//!
//! A transition describes an event. Its consequences are derived in one place: whether a flush waits for the session,
//! whether it counts as half-open, and whether it is eligible for the fast lane.
#![forbid(unsafe_code)]

use holdfast_schema::session::SessionFlags;

use super::State;
use super::bit::{self, PROBED_UNIT_MS};
use crate::session::Side;
use crate::session::storage::record::{Record, word};
use crate::session::storage::sync::Ordering;
use crate::session::table::SessionTable;

/// An event that changes the state of an existing session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::session) enum Transition {
    /// This director has set these flags.
    FlagsSet(SessionFlags),
    /// Another director has set these flags, and reported them to the store or to this director as a witness.
    Reported(SessionFlags),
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
    /// The ends of an overdue session were probed.
    EndsProbed,
    /// The backend of an expiring session has answered a probe.
    BackendAlive,
    /// The probes of an expiring session have shown that an end is gone.
    GivenUp,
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
            Transition::FlagsSet(flags)
            | Transition::Reported(flags)
            | Transition::Observed(flags) => bits | u64::from(flags.0),
            Transition::QueryAnswered(flags) => bits | u64::from(flags.0) | bit::QUERIED,
            Transition::Stored(flags) => {
                // A packet keeps waiting for its witness, because a pair's voter stores sessions by itself.
                let bits = Transition::Committed(!State(bits).awaits_commit()).apply(bits);
                bits & !(bit::EXPIRY_BITS | bit::INHERITED) | u64::from(flags.0) | bit::ACKED
            }
            Transition::Committed(_) if bits & bit::DEAD != 0 => bits,
            Transition::Committed(true) => bits & !bit::UNCOMMITTED,
            Transition::Committed(false) => bits | bit::UNCOMMITTED,
            Transition::Proposed => bits & !(bit::ADOPTED | bit::SEQ_DRIFTED) | bit::PROPOSED,
            Transition::Updated => bits & !(bit::ADOPTED | bit::SEQ_DRIFTED),
            Transition::NotStored => bits & !(bit::ACKED | bit::PROPOSED | bit::EXPIRY_BITS),
            Transition::Owned(true) => bits | bit::OWNED,
            Transition::Owned(false) => bits & !(bit::OWNED | bit::OWNER_UNCONFIRMED),
            Transition::Adopted => bits | bit::ADOPTED | bit::OWNER_UNCONFIRMED,
            Transition::OwnerConfirmed => bits & !(bit::ADOPTED | bit::OWNER_UNCONFIRMED),
            Transition::Inherited => bits | bit::INHERITED,
            Transition::SeqDrifted => bits | bit::SEQ_DRIFTED,
            Transition::Tentative => bits | bit::TENTATIVE,
            Transition::Recounted => bits,
            Transition::Confirmed => bits & !bit::TENTATIVE,

            Transition::Queried(true) => bits | bit::QUERIED,
            Transition::Queried(false) => bits & !bit::QUERIED,
            Transition::Recovered { never } => {
                bits & !bit::QUERIED | if never { bit::NEVER_REPLICATE } else { 0 }
            }
            Transition::DuplicateFound => bits | bit::HAS_DUPLICATE,
            Transition::DuplicateResolved => bits & !bit::HAS_DUPLICATE,
            Transition::BackendProbed(now_ms) => with_backend_probe(bits, now_ms) & !bit::QUERIED,
            Transition::ForeignSyn(Some(now_ms)) => {
                with_probe_time(bits, now_ms) | bit::FOREIGN_SYN
            }
            Transition::ForeignSyn(None) => bits | bit::FOREIGN_SYN,

            Transition::Expired => {
                let cleared = bit::ACKED | bit::PROPOSED | bit::ADOPTED | bit::EXPIRY_BITS;
                bits & !cleared | bit::EXPIRING
            }
            Transition::Closed => bits & !bit::EXPIRY_BITS,
            Transition::Orphaned => bits | bit::ORPHANED,
            Transition::Overdue(_) if bits & bit::EXPIRING != 0 => bits,
            Transition::Overdue(true) => bits | bit::OVERDUE,
            Transition::Overdue(false) => bits & !(bit::OVERDUE | 3 << bit::PROBES_SHIFT),
            Transition::EndsProbed if bits & bit::EXPIRING != 0 => bits,
            Transition::EndsProbed => bits + (1 << bit::PROBES_SHIFT),
            Transition::BackendAlive | Transition::GivenUp if bits & bit::EXPIRING == 0 => bits,
            Transition::BackendAlive => bits | bit::BACKEND_ALIVE,
            Transition::GivenUp => bits | bit::GIVEN_UP,
            Transition::Reset(Side::Client) => bits | bit::CLIENT_RESET,
            Transition::Reset(Side::Backend) => bits | bit::BACKEND_RESET,

            Transition::OpeningDatagram if bits & bit::FIRST_DATAGRAM != 0 => {
                bits | bit::SECOND_DATAGRAM
            }
            Transition::OpeningDatagram => bits | bit::FIRST_DATAGRAM,
            Transition::Finished => bits | bit::FINISHED,
            Transition::Ended if bits & bit::FINISHED == 0 => bits,
            Transition::Ended => bits | u64::from(SessionFlags::RESET.0),

            Transition::Superseded => bits | bit::DETACHED,
            Transition::Freed => bits & !bit::UNCOMMITTED | bit::DEAD,
            Transition::StillLinked => bits | bit::LINKED,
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
    if bits & bit::PROBED == 0 {
        with_probe_time(bits, now_ms) | bit::PROBED
    } else if bits & bit::PROBED_TWICE == 0 && State(bits).probe_age_ms(now_ms) >= SECOND_PROBE_MS {
        with_probe_time(bits, now_ms) | bit::PROBED_TWICE
    } else {
        bits
    }
}

fn with_probe_time(bits: u64, now_ms: u64) -> u64 {
    bits & !bit::PROBED_AT | (now_ms / PROBED_UNIT_MS) << bit::PROBED_AT_SHIFT
}

/// Recomputes the derived bits of a state word.
fn derive(bits: u64) -> u64 {
    let flags = SessionFlags((bits & bit::FLAGS) as u16);
    let exempt = bit::NEVER_REPLICATE | bit::ACKED | bit::DETACHED | bit::DEAD | bit::EXPIRING;
    let mut bits = bits & !bit::UNREPLICATED;
    if !State(bits).may_finish() {
        bits &= !bit::FINISHED;
    }
    if bits & (bit::ACKED | bit::DEAD | bit::FINISHED) != 0 {
        bits &= !bit::TENTATIVE;
    }
    let is_tentative = bits & bit::TENTATIVE != 0;
    // Do not replicate a cookie session before its backend has answered. The store can record the backend's answer only
    // when it creates the session, not in a later update.
    if bits & exempt == 0 && !is_tentative && !flags.closing() && !flags.awaits_backend() {
        bits |= bit::UNREPLICATED;
    }
    if flags.established() && !is_tentative || bits & (bit::DEAD | bit::FINISHED) != 0 {
        bits &= !bit::HALF_OPEN;
    }
    // Until the backend has acknowledged the PROXY header, a worker must add the header to the client's first data.
    let header_acked =
        !flags.has(SessionFlags::PROXY_HEADER) || flags.has(SessionFlags::PROXY_HEADER_ACKED);
    // With a PROXY header, every segment after the first FIN must be checked against that FIN.
    let is_guarded = flags.ending() && flags.has(SessionFlags::PROXY_HEADER);
    if !may_be_in_fast_lane(bits) {
        bits & !(bit::FAST_LANE_ELIGIBLE | bit::IN_FAST_LANE)
    } else if flags.established() && header_acked && !is_guarded {
        bits | bit::FAST_LANE_ELIGIBLE
    } else {
        bits & !bit::FAST_LANE_ELIGIBLE
    }
}

fn may_be_in_fast_lane(bits: u64) -> bool {
    let excluded = bit::EXPIRING | bit::DETACHED | bit::DEAD | bit::HAS_DUPLICATE | bit::TENTATIVE;
    bits & excluded == 0 && !SessionFlags(bits as u16).closing()
}

/// The state word after a transition. While a session is not eligible, its flow entries depend on the events that the
/// fast lane itself has seen, so any other change of the flags removes them.
fn next(bits: u64, transition: Transition) -> u64 {
    let new = derive(transition.apply(bits));
    let is_outdated = (bits ^ new) & bit::FLAGS != 0
        && bits & new & bit::FAST_LANE_ELIGIBLE == 0
        && !matches!(transition, Transition::Observed(_));
    if is_outdated { new & !bit::IN_FAST_LANE } else { new }
}

/// Returns `state`, with `IN_SHARE` set or cleared according to the current `ShareRule`.
#[inline]
fn with_share(table: &SessionTable, record: Record<'_>, state: State) -> State {
    let in_share = table.counters().belongs_in_share(record, state);
    State(if in_share { state.0 | bit::IN_SHARE } else { state.0 & !bit::IN_SHARE })
}

impl SessionTable {
    /// Applies a transition to a session, and updates the counters that depend on its state.
    pub(in crate::session) fn apply_transition(
        &self,
        record: Record<'_>,
        transition: Transition,
    ) -> State {
        let cell = &record.0[word::STATE];
        let mut old = State(cell.load(Ordering::Relaxed));
        let new = loop {
            let new = with_share(self, record, State(next(old.0, transition)));
            match cell.compare_exchange_weak(old.0, new.0, Ordering::SeqCst, Ordering::Relaxed) {
                Ok(_) => break new,
                Err(seen) => old = State(seen),
            }
        };
        self.slab.mark_changed_once(record);
        let is_answered_now = !old.0 & new.0 & u64::from(SessionFlags::BACKEND_ANSWERED.0) != 0;
        if old.is_past_registration() && (is_answered_now || !new.is_past_registration()) {
            self.slab.mark_maybe_young(record);
        }
        self.copies.quota.update(record, old, new);
        self.commits.update(record, old, new);
        self.closes.update(self.me, record, old, new);
        self.flush().count_unreplicated(old, new);
        self.forgeable.update(record, old, new);
        self.room().count_finished(record, old, new);
        self.counters().count_session(record, old, new);
        if old.is_in_fast_lane() && !new.is_in_fast_lane() {
            self.flow_entries().leave(record);
        }
        // This follows the removal of the flow entries, which adds their bytes to the session's tally.
        self.access_log().observe(record, old, new, transition);
        if old.is_in_pool() && !new.is_in_pool() {
            let reply = record.key(Side::Backend);
            self.half_open().release(self.classes.half_open_index(&reply, record.mode()));
        }
        new
    }

    /// Writes a record's initial state word and counts the session. If the session counts as half-open, the caller must
    /// already have reserved room for it under the half-open limits.
    pub(in crate::session) fn init_state(&self, record: Record<'_>, state: State) {
        let none = State(0);
        let state = with_share(self, record, State(derive(state.0)));
        record.put(word::STATE, state.0);
        let slot = self.slab.slot_of(record);
        self.flow_entries().progress(slot).inspect(|progress| progress.clear());
        self.access_log().begin(slot, state);
        self.slab.mark_changed(record);
        self.slab.mark_maybe_young(record);
        self.copies.quota.update(record, none, state);
        self.commits.update(record, none, state);
        self.flush().count_unreplicated(none, state);
        self.forgeable.update(record, none, state);
        if self.counts.sessions.fetch_add(1, Ordering::Relaxed) == 0 {
            self.hooks.first_session.call();
        }
        self.counters().count_session(record, none, state);
    }
}

/// The transitions that affect none of the table's counters.
impl Record<'_> {
    /// Marks the session as in the fast lane. Returns false if it is not eligible or already marked. A session that
    /// is still opening is eligible as long as it has the flags `opening`.
    pub(in crate::session) fn mark_in_fast_lane(&self, opening: Option<SessionFlags>) -> bool {
        let mark = |bits: u64| {
            let eligible = match opening {
                Some(flags) => may_be_in_fast_lane(bits) && bits as u16 == flags.0,
                None => bits & bit::FAST_LANE_ELIGIBLE != 0,
            };
            (eligible && bits & bit::IN_FAST_LANE == 0).then_some(bits | bit::IN_FAST_LANE)
        };
        self.0[word::STATE].try_update(Ordering::AcqRel, Ordering::Relaxed, mark).is_ok()
    }

    /// Marks the session as not in the fast lane. It stays eligible.
    pub(in crate::session) fn clear_in_fast_lane(&self) {
        self.0[word::STATE].fetch_and(!bit::IN_FAST_LANE, Ordering::AcqRel);
    }

    /// Marks a closed session as written to the access log. The caller makes the record due.
    pub(in crate::session) fn mark_logged(&self) {
        self.0[word::STATE].fetch_or(SessionFlags::LOGGED.0.into(), Ordering::AcqRel);
    }

    /// Claims the removal of a freed session's remaining index entries. Returns false if there are none, or if another
    /// thread has claimed their removal.
    pub(in crate::session) fn take_linked(&self) -> bool {
        let take = |bits: u64| State(bits).is_still_linked().then_some(bits & !bit::LINKED);
        self.0[word::STATE].try_update(Ordering::AcqRel, Ordering::Relaxed, take).is_ok()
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
            |transitions: &[Transition]| after(OPEN, transitions) & bit::FAST_LANE_ELIGIBLE != 0;
        assert!(eligible(&[]));
        assert_eq!(after(bit::HALF_OPEN, &[]) & bit::FAST_LANE_ELIGIBLE, 0);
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
        let waits = |transitions: &[Transition]| after(OPEN, transitions) & bit::UNREPLICATED != 0;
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
            after(0, &transitions) & (bit::PROBED | bit::PROBED_TWICE)
        };
        assert_eq!(probed(&[1_000]), bit::PROBED);
        assert_eq!(probed(&[1_000, 1_010, 1_020]), bit::PROBED);
        assert_eq!(probed(&[1_000, 1_200]), bit::PROBED | bit::PROBED_TWICE);
    }

    #[test]
    fn session_is_half_open_until_established_or_freed() {
        let counted = |next: Transition| after(bit::HALF_OPEN, &[next]) & bit::HALF_OPEN != 0;
        assert!(counted(Transition::FlagsSet(SessionFlags::BACKEND_ANSWERED)));
        assert!(!counted(Transition::FlagsSet(SessionFlags(OPEN as u16))));
        assert!(!counted(Transition::Freed));
    }
}
