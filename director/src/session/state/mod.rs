//! Defines a session's state word. Other modules read it through the predicates of [`State`], and change it through a
//! [`Transition`]. Only this module knows the bits, some of which have two meanings.
#![forbid(unsafe_code)]

mod bit;
mod transition;

use holdfast_schema::session::SessionFlags;

pub(super) use self::transition::Transition;
use super::Side;
use super::storage::record::{Record, word};

/// The time by which another worker's clock may be ahead, in units of [`bit::PROBED_UNIT_MS`].
const MAX_CLOCK_LEAD: u64 = 256;

/// A snapshot of a session's state: the flags that all directors share, and what only this director knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct State(u64);

/// A property that a session can have from the start. Each sets the predicate of [`State`] with the same name.
#[derive(Clone, Copy)]
pub(super) enum Initially {
    Owned,
    InPool,
    Tentative,
    NeverReplicated,
    Reopened,
    Provisional,
    Stored,
    Queried,
    Expiring,
    /// A copy is also detached.
    Copy,
}

impl Record<'_> {
    #[inline]
    pub(super) fn state(&self) -> State {
        State(self.get(word::STATE))
    }
}

impl State {
    /// The state of a new session with these flags.
    #[inline]
    pub fn new(flags: SessionFlags) -> State {
        State(flags.0.into())
    }

    /// Adds a property to the state of a new session.
    #[inline]
    pub fn with(self, property: Initially) -> State {
        let bits = match property {
            Initially::Owned => bit::OWNED,
            Initially::InPool => bit::HALF_OPEN,
            Initially::Tentative => bit::TENTATIVE,
            Initially::NeverReplicated => bit::NEVER_REPLICATE,
            Initially::Reopened => bit::REOPENED,
            Initially::Provisional => bit::PROVISIONAL,
            Initially::Stored => bit::ACKED,
            Initially::Queried => bit::QUERIED,
            Initially::Expiring => bit::EXPIRING,
            Initially::Copy => bit::COPY | bit::DETACHED,
        };
        State(self.0 | bits)
    }

    /// The session's flags.
    #[inline]
    pub fn flags(self) -> SessionFlags {
        SessionFlags(self.0 as u16)
    }

    /// Whether any bit of `mask` is set.
    #[inline]
    fn has(self, mask: u64) -> bool {
        self.0 & mask != 0
    }

    /// Whether the session counts towards the limits on half-open sessions.
    #[inline]
    pub fn is_in_pool(self) -> bool {
        self.has(bit::HALF_OPEN)
    }

    /// Whether a flush has to wait for the session.
    #[inline]
    pub fn is_unreplicated(self) -> bool {
        self.has(bit::UNREPLICATED)
    }

    /// Whether the session's listener disables replication.
    #[inline]
    pub fn is_never_replicated(self) -> bool {
        self.has(bit::NEVER_REPLICATE)
    }

    /// Whether the store has the session.
    #[inline]
    pub fn is_stored(self) -> bool {
        self.has(bit::ACKED)
    }

    /// Whether the session's creation was proposed to the store.
    #[inline]
    pub fn was_proposed(self) -> bool {
        self.has(bit::PROPOSED)
    }

    /// Whether a newer session took the client key, or the record is a copy.
    #[inline]
    pub fn is_detached(self) -> bool {
        self.has(bit::DETACHED)
    }

    /// Whether the session was freed.
    #[inline]
    pub fn is_freed(self) -> bool {
        self.has(bit::DEAD)
    }

    /// Whether this director owns the session.
    #[inline]
    pub fn is_owned(self) -> bool {
        self.has(bit::OWNED)
    }

    /// Whether this director has adopted the session, and has not sent that change to the store.
    #[inline]
    pub fn is_adoption_unsent(self) -> bool {
        self.has(bit::ADOPTED)
    }

    /// Whether this director has adopted the session, and the store has not applied that change.
    #[inline]
    pub fn is_adoption_unconfirmed(self) -> bool {
        self.has(bit::OWNER_UNCONFIRMED)
    }

    /// Whether the sequence numbers seen here are far from the store's.
    #[inline]
    pub fn has_drifted(self) -> bool {
        self.has(bit::SEQ_DRIFTED)
    }

    /// Whether the session is in this director's share of the cluster-wide count.
    #[inline]
    pub fn is_in_share(self) -> bool {
        self.has(bit::IN_SHARE)
    }

    /// Whether the record is a witness's copy of another director's session.
    #[inline]
    pub fn is_copy(self) -> bool {
        self.has(bit::COPY)
    }

    /// Whether the session was a copy until its owner failed.
    #[inline]
    pub fn is_inherited(self) -> bool {
        self.has(bit::INHERITED)
    }

    /// Whether the session may belong to a flood.
    #[inline]
    pub fn is_tentative(self) -> bool {
        self.has(bit::TENTATIVE)
    }

    /// Whether the session yields its slot and its local port when they are needed.
    #[inline]
    pub fn is_finished(self) -> bool {
        self.has(bit::FINISHED)
    }

    /// Whether the session replaced an earlier one with the same keys.
    #[inline]
    pub fn is_reopened(self) -> bool {
        self.has(bit::REOPENED)
    }

    /// Whether the flow may have a replicated session that this director does not know.
    #[inline]
    pub fn is_provisional(self) -> bool {
        self.has(bit::PROVISIONAL)
    }

    /// Whether another director has a second session for the connection.
    #[inline]
    pub fn has_duplicate(self) -> bool {
        self.has(bit::HAS_DUPLICATE)
    }

    /// Whether the other directors have had a chance to report a duplicate.
    #[inline]
    pub fn was_queried(self) -> bool {
        self.has(bit::QUERIED)
    }

    /// Whether the backend was sent a SYN with another initial sequence number.
    #[inline]
    pub fn had_foreign_syn(self) -> bool {
        self.has(bit::FOREIGN_SYN)
    }

    /// Whether the backend was probed for its sequence numbers.
    #[inline]
    pub fn was_probed(self) -> bool {
        self.has(bit::PROBED)
    }

    /// Whether the backend was probed a second time.
    #[inline]
    pub fn was_probed_twice(self) -> bool {
        self.has(bit::PROBED_TWICE)
    }

    /// Whether the session's packets may be forwarded without a worker.
    #[inline]
    pub fn is_fast_lane_eligible(self) -> bool {
        self.has(bit::FAST_LANE_ELIGIBLE)
    }

    /// Whether the session was added to the fast lane.
    #[inline]
    pub fn is_in_fast_lane(self) -> bool {
        self.has(bit::IN_FAST_LANE)
    }

    /// Whether the session has timed out, and is kept until its ends have been probed.
    #[inline]
    pub fn is_expiring(self) -> bool {
        self.has(bit::EXPIRING)
    }

    /// Whether this end was sent a reset with a sequence number that it accepts.
    #[inline]
    pub fn was_reset(self, side: Side) -> bool {
        self.has(match side {
            Side::Client => bit::CLIENT_RESET,
            Side::Backend => bit::BACKEND_RESET,
        })
    }
}

/// The predicates whose bits have two meanings.
impl State {
    /// Whether the session is live, and neither a witness nor the store has acknowledged it.
    #[inline]
    pub fn is_uncommitted(self) -> bool {
        self.0 & (bit::UNCOMMITTED | bit::DEAD) == bit::UNCOMMITTED
    }

    /// Whether the session was freed, and an index entry still points to it.
    #[inline]
    pub fn is_still_linked(self) -> bool {
        self.0 & (bit::LINKED | bit::DEAD) == bit::LINKED | bit::DEAD
    }

    /// Whether the session is expiring or overdue.
    #[inline]
    pub fn has_timed_out(self) -> bool {
        self.has(bit::EXPIRING | bit::OVERDUE)
    }

    /// For an expiring session: whether its backend has answered a probe.
    #[inline]
    pub fn is_backend_alive(self) -> bool {
        self.has(bit::BACKEND_ALIVE)
    }

    /// For an expiring session: whether an end has been silent for so long that the other end is reset.
    #[inline]
    pub fn is_given_up(self) -> bool {
        self.has(bit::GIVEN_UP)
    }

    /// For an expiring session: whether its owner has stopped serving meanwhile.
    #[inline]
    pub fn is_orphaned(self) -> bool {
        self.has(bit::ORPHANED)
    }

    /// For a session that is not expiring: whether it has timed out without a quorum.
    #[inline]
    pub fn is_overdue(self) -> bool {
        self.has(bit::OVERDUE)
    }

    /// For a UDP flow: whether it has forwarded several datagrams before its first answer.
    #[inline]
    pub fn has_several_datagrams(self) -> bool {
        self.has(bit::SECOND_DATAGRAM)
    }

    /// For a UDP flow: whether it has forwarded exactly one datagram before its first answer.
    #[inline]
    pub fn has_one_datagram(self) -> bool {
        self.0 & (bit::FIRST_DATAGRAM | bit::SECOND_DATAGRAM) == bit::FIRST_DATAGRAM
    }

    /// For an overdue session: how often its ends were probed.
    pub fn overdue_probes(self) -> u32 {
        (self.0 >> bit::PROBES_SHIFT & 3) as u32
    }

    /// For a TCP session: the milliseconds since the last probe that counted. The age wraps around after 70 minutes.
    pub fn probe_age_ms(self, now_ms: u64) -> u64 {
        let probed_at = self.0 >> bit::PROBED_AT_SHIFT;
        let since = (now_ms / bit::PROBED_UNIT_MS).wrapping_sub(probed_at) & 0xffff;
        let since = if since + MAX_CLOCK_LEAD <= 0xffff { since } else { 0 };
        since * bit::PROBED_UNIT_MS
    }
}

/// The predicates that combine several properties.
impl State {
    /// Whether the session was freed or has lost its client key.
    #[inline]
    pub fn is_gone(self) -> bool {
        self.has(bit::DEAD | bit::DETACHED)
    }

    /// Whether the session is withheld from other directors, because it is never replicated or is detached.
    #[inline]
    pub fn is_withheld(self) -> bool {
        self.has(bit::NEVER_REPLICATE | bit::DETACHED)
    }

    /// Whether the store has the session or may have it.
    #[inline]
    pub fn may_be_stored(self) -> bool {
        self.has(bit::ACKED | bit::PROPOSED)
    }

    /// Whether other directors need further updates of the session.
    #[inline]
    pub fn needs_updates(self) -> bool {
        !self.has(bit::NO_UPDATES)
    }

    /// Whether the session can do without witnesses. The session still needs them if the store lacks its handshake
    /// state, which this function does not check.
    #[inline]
    pub fn is_past_registration(self) -> bool {
        self.has(bit::NEVER_REPLICATE | bit::DETACHED | bit::DEAD)
            || self.is_stored() && self.flags().established()
    }

    /// Whether the session is uncommitted, and no answer of its backend has been forwarded. A cookie session waits only
    /// after that answer, which determines the offset of its sequence numbers.
    #[inline]
    pub fn awaits_commit(self) -> bool {
        let flags = self.flags();
        let is_answered = flags.has(SessionFlags::BACKEND_ANSWERED);
        let is_due = if flags.has(SessionFlags::SYN_COOKIE) {
            is_answered && !flags.closing()
        } else {
            !is_answered
        };
        self.is_uncommitted() && is_due && !flags.established()
    }

    /// Whether this director owns the session, which is committed and has an ordinary handshake.
    #[inline]
    pub fn is_ordinary_commit(self) -> bool {
        let unusual = bit::UNCOMMITTED
            | bit::TENTATIVE
            | bit::HAS_DUPLICATE
            | u64::from(SessionFlags::SYN_COOKIE.with(SessionFlags::DENIED).0);
        self.0 & (unusual | bit::OWNED) == bit::OWNED
    }

    /// Whether the session was inherited as half-open, although its client may be connected.
    #[inline]
    pub fn is_inherited_handshake(self) -> bool {
        let flags = self.flags();
        self.is_inherited() && !self.is_detached() && !flags.is_verified() && !flags.closing()
    }

    /// Whether the session is closed and retransmits no data.
    #[inline]
    pub fn may_finish(self) -> bool {
        let flags = self.flags();
        let retransmits = flags.has(SessionFlags::LATE_DATA) && !flags.has(SessionFlags::RESET);
        !self.is_freed() && !retransmits && flags.closing()
    }

    /// Whether the client's address may be forged: the session counts as half-open, and no SYN cookie has verified the
    /// client.
    #[inline]
    pub fn may_be_forged(self) -> bool {
        self.is_in_pool() && !self.flags().has(SessionFlags::SYN_COOKIE)
    }

    /// Like [`State::may_be_forged`], but includes the copies of other directors' half-open sessions.
    #[inline]
    pub fn is_unverified(self) -> bool {
        self.may_be_forged() || !self.flags().is_verified()
    }

    /// Whether the client has acknowledged a SYN cookie, and the backend's handshake is incomplete or has failed.
    #[inline]
    pub fn is_unconnected_cookie(self) -> bool {
        self.flags().is_verified() && !self.flags().established() && !self.is_detached()
    }

    /// Whether the states differ in a property that other threads change and on which the sweep's decisions depend.
    #[inline]
    pub fn differs_for_sweep(self, other: State) -> bool {
        let concurrent = bit::FLAGS
            | bit::ACKED
            | bit::DETACHED
            | bit::EXPIRING
            | bit::TENTATIVE
            | bit::BACKEND_ALIVE;
        (self.0 ^ other.0) & concurrent != 0
    }
}
