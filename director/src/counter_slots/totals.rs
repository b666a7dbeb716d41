//! Defines the counters in a counter slot, which holds the counters of one pair of listener and backend.
#![forbid(unsafe_code)]

use std::ops::AddAssign;

use super::traffic::SLOT_WORDS;
use crate::drop_reason::DropReason;

/// Index of the session gauge among a slot's event counters.
pub(super) const SESSIONS: usize = 0;
/// Index of the counter of sessions opened on this director.
pub(super) const OPENED: usize = 1;
/// Index of the gauge of open sessions that are in the store, whichever director owns them.
pub(super) const REPLICATED: usize = 2;
/// Index of the gauge of open sessions that this director owns and that are not in the store.
pub(super) const UNREPLICATED: usize = 3;
/// Index of the counter of TCP handshakes that were completed on this director.
pub(super) const HANDSHAKES: usize = 4;
/// Index of the counter of SYNs whose time until the backend's SYN-ACK was measured.
pub(super) const CONNECTS: usize = 5;
/// Index of the sum of these times, in milliseconds.
pub(super) const CONNECT_MS: usize = 6;
const RESETS: usize = 7;
const OUTCOMES: usize = RESETS + Sender::ALL.len();
const FAILURES: usize = OUTCOMES + Event::ALL.len();
/// Number of event counters per slot.
pub(super) const EVENTS: usize = (FAILURES + Failure::ALL.len()).next_multiple_of(8);

holdfast_schema::labels! {
    /// The sender of a packet.
    pub enum Sender {
        Client "client" "The client.";
        Backend "backend" "The backend.";
        Director "director" "This director itself.";
    }
}

impl Sender {
    pub(super) const fn event(self) -> usize {
        RESETS + self as usize
    }
}

holdfast_schema::labels! {
    /// The events from which, together with the failures, a listener's verdict is derived.
    pub enum Event {
        Answered "answered" "A backend answered a SYN whose connection time was not measured.";
        Expected "expected" "A client that was served before has begun a UDP flow.";
        Replied "replied" "Such a flow got its first reply.";
        Retried "retried" "A SYN was sent to another backend. It also counts as refused.";
        Repeated "repeated" "A client repeated a SYN that could not be sent to another backend.";
        NoReply "no_reply" "A client got no data in a connection.";
        Reset "reset" "A young connection was reset after some data, or because its backend is dead.";
        Stranger "stranger" "One of these two happened to a client that is no regular.";
        Suspect "suspect" "It happened to such a client again, which may be a scanner.";
        ClientLimited "client_limited" "A client reached its own limit. It also counts as a failure.";
    }
}

impl Event {
    pub(super) const fn event(self) -> usize {
        OUTCOMES + self as usize
    }
}

holdfast_schema::labels! {
    /// The reason why a connection was not established.
    pub enum Failure {
        Unanswered "unanswered" "The backend did not answer the client's SYN.";
        Refused "refused" "The backend answered the SYN with a reset.";
        Unfinished "unfinished" "The backend answered, but the client did not complete the handshake.";
        NoBackend "no_backend" "No backend accepts new sessions.";
        NoRoute "no_route" "There is no route to the backend.";
        NoLip "no_lip" "This director owns no LIP to use as the source address.";
        NoFreePort "no_free_port" "No local port is free.";
        SessionTableFull "session_table_full" "The session table is full.";
        HalfOpenFull "half_open_full" "The limit on half-open sessions was reached.";
        Limit "limit" "A limit of the listener, or the limits of all its backends, were reached.";
        Dropped "dropped" "The first packet was dropped for another reason, such as a wrong checksum.";
    }
}

impl Failure {
    /// The failures that can be attributed to a backend.
    pub const BACKEND_FAILURES: &[Failure] = &[
        Failure::Unanswered,
        Failure::Refused,
        Failure::Unfinished,
        Failure::NoRoute,
        Failure::NoFreePort,
    ];

    /// Maps the drop reason of a session's first packet to a failure.
    pub(crate) fn from_drop_reason(reason: DropReason) -> Failure {
        match reason {
            DropReason::NoBackend => Failure::NoBackend,
            DropReason::NoRoute => Failure::NoRoute,
            DropReason::NoLip => Failure::NoLip,
            DropReason::NoFreePort | DropReason::PortsUnknown => Failure::NoFreePort,
            DropReason::SessionTableFull => Failure::SessionTableFull,
            DropReason::HalfOpenFull => Failure::HalfOpenFull,
            DropReason::ConnectionLimit
            | DropReason::ClientConnectionLimit
            | DropReason::RateLimit
            | DropReason::ClientRateLimit
            | DropReason::BackendLimit => Failure::Limit,
            _ => Failure::Dropped,
        }
    }

    pub(super) const fn event(self) -> usize {
        FAILURES + self as usize
    }
}

holdfast_schema::labels! {
    /// The part of a director that has forwarded a packet of an established session.
    pub enum Path {
        FastLane "fast_lane" "The XDP program.";
        Worker "worker" "A worker thread.";
    }
}

/// The totals of one or more counter slots.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Totals {
    pub(super) traffic: [u64; SLOT_WORDS],
    pub(super) established: [u64; 2],
    pub(super) events: [u64; EVENTS],
}

impl Totals {
    /// Returns the number of open sessions that this director owns now.
    pub fn sessions(&self) -> u64 {
        self.gauge(SESSIONS)
    }

    /// Returns the number of open sessions in the store, regardless of owner. All directors count the same sessions.
    pub fn replicated(&self) -> u64 {
        self.gauge(REPLICATED)
    }

    /// Returns the number of open sessions that this director owns and that are not in the store.
    pub fn unreplicated(&self) -> u64 {
        self.gauge(UNREPLICATED)
    }

    fn gauge(&self, event: usize) -> u64 {
        // The gauge can be negative for a moment, because a session that ends while the counters are being read may be
        // subtracted twice.
        u64::try_from(self.events[event].cast_signed()).unwrap_or(0)
    }

    /// Returns the number of sessions opened on this director.
    pub fn opened(&self) -> u64 {
        self.events[OPENED]
    }

    /// Returns the number of TCP handshakes that were completed on this director.
    pub fn handshakes(&self) -> u64 {
        self.events[HANDSHAKES]
    }

    /// Returns the number of SYNs that a backend has accepted, and the sum of their connection times in milliseconds.
    pub fn connect_time(&self) -> (u64, u64) {
        (self.events[CONNECTS], self.events[CONNECT_MS])
    }

    /// Returns the numbers of packets and bytes forwarded from clients, or from backends if `from_backend` is set.
    pub fn forwarded(&self, from_backend: bool) -> (u64, u64) {
        let first = 2 * usize::from(from_backend);
        (self.traffic[first], self.traffic[first + 1])
    }

    /// Returns the number of packets of established sessions that were forwarded on `path`.
    pub fn established(&self, path: Path) -> u64 {
        self.established[path as usize]
    }

    /// Returns the number of TCP resets from the given sender.
    pub fn resets(&self, sender: Sender) -> u64 {
        self.events[sender.event()]
    }

    /// Returns the number of events of one kind.
    pub fn count(&self, event: Event) -> u64 {
        self.events[event.event()]
    }

    /// The number of connections that failed for this reason.
    pub fn failed(&self, reason: Failure) -> u64 {
        self.events[reason.event()]
    }
}

impl AddAssign<&Totals> for Totals {
    fn add_assign(&mut self, other: &Totals) {
        for (sum, addend) in self.traffic.iter_mut().zip(&other.traffic) {
            *sum += addend;
        }
        for (sum, addend) in self.established.iter_mut().zip(&other.established) {
            *sum += addend;
        }
        for (sum, addend) in self.events.iter_mut().zip(&other.events) {
            *sum = sum.wrapping_add(*addend);
        }
    }
}
