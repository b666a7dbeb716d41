//! Judges from probes whether a peer can acknowledge commits, and how far away it is. Times are microseconds.
//!
//! A peer is *silent* after eight unanswered probes and 300 ms, or three round trips up to 600 ms. If its heartbeats on
//! the LAN have ceased, one probe and 25 ms suffice. It is *usable* if it is not silent, has room, and answers commits.
//!
//! Each bucket's witnesses are the two highest-ranking usable directors that `second-copy` permits. They are in another
//! failure domain if any such director is. Without witnesses, the workers forward new sessions unprotected, and a
//! resync copies those when a peer returns.

/// The least interval between regular probes. It is below that of the registrar's heartbeats, so both share a wake-up.
const PROBE_INTERVAL_US: u64 = 80_000;

/// The interval between probes once a regular one has been lost.
pub(super) const RETRY_US: u64 = 25_000;

/// A peer is silent after this time without a reply, or after three round trips, up to twice this time.
const SILENCE_US: u64 = 300_000;

/// Silence also needs this many unanswered probes, so that a pause of this director does not count.
const SILENCE_PROBES: u32 = 8;

/// A later reply is ignored, because two such round trips would come close to a client's retransmission.
const MAX_ROUND_TRIP_US: u64 = 400_000;

/// A peer is near unless this many successive round trips exceed the limit. Load delays only some of them.
const NEAR_US: u64 = 2_000;
const DISTANT_REPLIES: u32 = 100;

/// How long a refusal lasts.
const REFUSAL_US: u64 = 1_000_000;

/// How long a refusal is reported. A peer that still leaves commits unanswered has refused again by then.
const REFUSAL_REPORT_US: u64 = 2 * REFUSAL_US + SILENCE_US;

#[derive(Default)]
pub(super) struct Peer {
    probed_us: Option<u64>,
    /// The number of probes since the last reply, and the time of the first of them.
    unanswered: u32,
    unanswered_since_us: u64,
    pub(super) silent_since_us: Option<u64>,
    /// The smoothed round trip, once the peer has replied.
    pub(super) round_trip_us: Option<u64>,
    pub(super) is_near: bool,
    slow_replies: u32,
    accepts: bool,
    refused_us: Option<u64>,
    /// Whether the peer's heartbeats on the LAN have ceased.
    pub(super) is_suspect: bool,
    /// Whether the peer has the sessions that opened before it last became reachable.
    pub(super) has_copies: bool,
    pub(super) incarnation: u64,
}

impl Peer {
    /// Returns whether a probe must be sent now.
    pub(super) fn tick(&mut self, now_us: u64) -> bool {
        let round_trips_us = 3 * self.round_trip_us.unwrap_or(0);
        let (probes, limit_us) = if self.is_suspect {
            (1, round_trips_us + RETRY_US)
        } else {
            (SILENCE_PROBES, round_trips_us.clamp(SILENCE_US, 2 * SILENCE_US))
        };
        if self.unanswered >= probes && now_us >= self.unanswered_since_us + limit_us {
            self.silent_since_us.get_or_insert(now_us);
            self.has_copies = false;
        }
        let interval_us = if self.is_retrying() { RETRY_US } else { PROBE_INTERVAL_US };
        if self.probed_us.is_some_and(|at| now_us < at + interval_us) {
            return false;
        }
        if self.unanswered == 0 {
            self.unanswered_since_us = now_us;
        }
        (self.probed_us, self.unanswered) = (Some(now_us), self.unanswered.saturating_add(1));
        true
    }

    pub(super) fn on_reply(&mut self, now_us: u64, sent_us: u64, accepts: bool) {
        let Some(sample) = now_us.checked_sub(sent_us).filter(|us| *us <= MAX_ROUND_TRIP_US) else {
            return;
        };
        (self.unanswered, self.silent_since_us, self.accepts) = (0, None, accepts);
        self.round_trip_us = Some(self.round_trip_us.map_or(sample, |old| (7 * old + sample) / 8));
        self.slow_replies = if sample > NEAR_US { self.slow_replies.saturating_add(1) } else { 0 };
        self.is_near = sample <= NEAR_US || self.is_near && self.slow_replies < DISTANT_REPLIES;
    }

    pub(super) fn on_refusal(&mut self, now_us: u64) {
        self.refused_us = Some(now_us);
    }

    pub(super) fn has_just_refused(&self, now_us: u64) -> bool {
        self.refused_us.is_some_and(|at_us| now_us < at_us + REFUSAL_REPORT_US)
    }

    pub(super) fn is_retrying(&self) -> bool {
        (self.unanswered > 1 || self.is_suspect) && self.responds()
    }

    pub(super) fn responds(&self) -> bool {
        self.round_trip_us.is_some() && self.silent_since_us.is_none()
    }

    /// Whether the peer responds, and is not about to be found silent.
    pub(super) fn is_current(&self, now_us: u64) -> bool {
        let due_us = self.unanswered_since_us + self.round_trip_us.unwrap_or(0) + SILENCE_US / 2;
        self.responds() && (!self.is_retrying() || now_us < due_us)
    }

    pub(super) fn is_usable(&self, now_us: u64) -> bool {
        self.responds()
            && self.accepts
            && self.refused_us.is_none_or(|at_us| now_us >= at_us + REFUSAL_US)
    }
}
