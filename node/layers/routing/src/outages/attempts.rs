//! Derives the outcome of one round's connection attempts from a director's counters. This module does no I/O.
//!
//! Most failures leave no trace, so they are found as a difference: the sessions that were opened, less those that a
//! backend answered. A difference is negative in a round that ends an earlier round's handshakes, and on a director that
//! forwards another director's replies. Only the sum over time and over the cluster has a meaning.

use std::borrow::Cow;
use std::collections::HashMap;

use holdfast_director::counter_slots::{Event, Failure, PairTotals, Totals};
use holdfast_schema::cluster::{BackendId, DirectorId, ListenerId};
use serde::{Deserialize, Serialize};

/// The backend answered no SYN.
pub const UNANSWERED: &str = Failure::Unanswered.label();
/// The client repeated its SYN, and the handshake stayed incomplete. A scanner leaves handshakes incomplete too, but
/// does not repeat its SYN.
pub const UNFINISHED: &str = Failure::Unfinished.label();
/// The client got no data. Some protocols leave a share of their requests unanswered.
pub const NO_REPLY: &str = Event::NoReply.label();
/// The connection was reset after its handshake. Some servers end all connections like this.
pub const RESET: &str = Event::Reset.label();
/// The client did not trust the certificate. Some clients never do.
pub const UNTRUSTED: &str = "untrusted_certificate";
/// The client got a 5xx status, or the server broke off its response.
pub const SERVER_ERROR: &str = "server_error";
/// An overloaded director dropped the SYN before it found the listener.
pub const OVERLOAD: &str = "overload";

/// A way in which attempts fail.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Cause(pub Cow<'static, str>, pub Option<BackendId>);

/// The attempts of some time.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Tally {
    /// The number of connections or requests that clients have begun.
    pub attempts: i64,
    /// The number of handshakes that have begun, less those that have ended.
    pub incomplete: i64,
    /// The failures after the handshake that were the first of a client which is no regular.
    pub strangers: i64,
    /// The further failures of such clients.
    pub suspects: i64,
    /// The counts by cause, in the order of the causes.
    pub causes: Vec<(Cause, i64)>,
    /// Each director's part of one round. Sums over several rounds lack it.
    #[serde(skip)]
    pub parts: Vec<Part>,
}

/// One director's part of a tally.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Part {
    /// The director.
    pub director: DirectorId,
    /// Its attempts.
    pub attempts: i64,
    /// The sum of its counts by cause.
    pub failed: i64,
}

impl Tally {
    /// Adds to the count of one cause.
    pub fn count(&mut self, cause: Cause, count: i64) {
        match self.causes.binary_search_by(|(known, _)| known.cmp(&cause)) {
            Ok(index) => self.causes[index].1 += count,
            Err(index) if count != 0 => self.causes.insert(index, (cause, count)),
            Err(_) => {}
        }
    }

    /// Adds another tally.
    pub fn add(&mut self, other: &Tally) {
        self.attempts += other.attempts;
        self.incomplete += other.incomplete;
        self.strangers += other.strangers;
        self.suspects += other.suspects;
        for (cause, count) in &other.causes {
            self.count(cause.clone(), *count);
        }
    }

    /// Adds the tally that a director has reported.
    pub fn add_part(&mut self, director: DirectorId, part: &Tally) {
        self.add(part);
        let failed = part.causes.iter().map(|(_, count)| count).sum();
        self.parts.push(Part { director, attempts: part.attempts, failed });
    }

    /// Removes the backends from the unanswered attempts, because an isolated director holds new connections back.
    pub fn excuse_backends(&mut self) {
        for (Cause(reason, backend), count) in std::mem::take(&mut self.causes) {
            let backend = backend.filter(|_| reason != UNANSWERED);
            self.count(Cause(reason, backend), count);
        }
    }

    /// The count of one reason over all backends. It is not negative.
    pub fn total(&self, reason: &str) -> i64 {
        let counts = self.causes.iter().filter(|(cause, _)| cause.0 == reason);
        counts.map(|(_, count)| count).sum::<i64>().max(0)
    }
}

/// What a director can see of a listener's connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Visible {
    /// The whole handshake.
    Handshake,
    /// Only the client's part of the handshake. This also applies to a range of ports, where a backend's refusal is
    /// normal.
    Client,
    /// The datagrams of both directions.
    Replies,
    /// Only the refusals of the director itself.
    Refusals,
}

/// The counters of the previous round.
#[derive(Default)]
pub struct Counters(HashMap<(ListenerId, Option<BackendId>), Totals>);

/// The counters of a listener and a backend, in this round and the previous one.
pub struct Change {
    /// The listener.
    pub listener: ListenerId,
    /// The backend, if one was chosen.
    pub backend: Option<BackendId>,
    now: Totals,
    before: Totals,
}

impl Counters {
    /// Returns the counters that have changed since the last call.
    pub fn record(&mut self, counted: &[PairTotals]) -> Vec<Change> {
        let mut current: HashMap<_, Totals> = HashMap::new();
        for pair in counted {
            if let Some(listener) = pair.listener {
                *current.entry((listener, pair.backend)).or_default() += &pair.totals;
            }
        }
        let mut changes = Vec::new();
        for (&(listener, backend), &now) in &current {
            let before = self.0.get(&(listener, backend)).copied().unwrap_or_default();
            // The totals of a removed backend move to the entry without a backend, which opens no session itself.
            let is_carried_over = backend.is_none() && now.opened() != before.opened();
            if now != before && !is_carried_over {
                changes.push(Change { listener, backend, now, before });
            }
        }
        self.0 = current;
        changes
    }
}

impl Change {
    /// Whether a packet was forwarded from a client, or from the backend.
    pub fn has_forwarded(&self, from_backend: bool) -> bool {
        self.now.forwarded(from_backend) != self.before.forwarded(from_backend)
    }

    /// The attempts of this round.
    pub fn tally(&self, visible: Visible) -> Tally {
        let Change { now, before, backend, .. } = self;
        let new = |count: &dyn Fn(&Totals) -> u64| count(now).saturating_sub(count(before)) as i64;
        let events = |event| new(&|totals| totals.count(event));
        let failures = |failure| new(&|totals| totals.failed(failure));
        let cause = |reason: &'static str| Cause(reason.into(), *backend);

        let opened = new(&Totals::opened) - events(Event::Retried);
        let refused = failures(Failure::Refused) - events(Event::Retried);
        let answered = new(&|totals| totals.connect_time().0) + events(Event::Answered);
        let handshakes = new(&Totals::handshakes);
        let mut tally = Tally {
            attempts: opened,
            strangers: events(Event::Stranger),
            suspects: events(Event::Suspect),
            ..Tally::default()
        };
        for &failure in Failure::ALL {
            let count = match failure {
                Failure::Unanswered | Failure::Unfinished | Failure::Refused => continue,
                // The operator wants a client to fail at its own limit.
                Failure::Limit => failures(failure) - events(Event::ClientLimited),
                _ => failures(failure),
            };
            tally.attempts += count;
            tally.count(cause(failure.label()), count);
        }
        tally.count(cause(NO_REPLY), events(Event::NoReply));
        tally.count(cause(RESET), events(Event::Reset));
        match visible {
            Visible::Handshake => {
                tally.incomplete = opened - refused - handshakes;
                tally.count(cause(Failure::Refused.label()), refused);
                tally.count(cause(UNANSWERED), opened - refused - answered);
                // The backend has answered, so it is not to blame.
                tally.count(Cause(UNFINISHED.into(), None), events(Event::Repeated));
            }
            Visible::Client => {
                tally.incomplete = opened - refused - handshakes;
                tally.count(cause(UNFINISHED), events(Event::Repeated));
            }
            Visible::Replies => {
                tally.count(cause(NO_REPLY), events(Event::Expected) - events(Event::Replied));
            }
            Visible::Refusals => {}
        }
        tally
    }
}
