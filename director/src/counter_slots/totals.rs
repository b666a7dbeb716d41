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
const RESETS: usize = 4;
const FAILURES: usize = RESETS + Sender::ALL.len();
/// Number of event counters per slot.
pub(super) const EVENTS: usize = (FAILURES + Failure::ALL.len()).next_multiple_of(8);

/// The sender of a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sender {
    /// The client.
    Client,
    /// The backend.
    Backend,
    /// This director itself.
    Director,
}

impl Sender {
    /// All senders.
    pub const ALL: &[Sender] = &[Sender::Client, Sender::Backend, Sender::Director];

    /// The metric label.
    pub const fn label(self) -> &'static str {
        match self {
            Sender::Client => "client",
            Sender::Backend => "backend",
            Sender::Director => "director",
        }
    }

    pub(super) const fn event(self) -> usize {
        RESETS + self as usize
    }
}

/// The reason why a connection was not established.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failure {
    /// The backend did not answer the client's SYN.
    Unanswered,
    /// The backend answered the SYN with a reset.
    Refused,
    /// The backend answered, but the client did not complete the handshake.
    Unfinished,
    /// No backend accepts new sessions.
    NoBackend,
    /// There is no route to the backend.
    NoRoute,
    /// This director owns no LIP to use as the source address.
    NoLip,
    /// No local port is free.
    NoFreePort,
    /// The session table is full.
    SessionTableFull,
    /// The limit on half-open sessions was reached.
    HalfOpenFull,
    /// A limit of the listener, or the limits of all its backends, were reached.
    Limit,
}

impl Failure {
    /// All failures.
    pub const ALL: &[Failure] = &[
        Failure::Unanswered,
        Failure::Refused,
        Failure::Unfinished,
        Failure::NoBackend,
        Failure::NoRoute,
        Failure::NoLip,
        Failure::NoFreePort,
        Failure::SessionTableFull,
        Failure::HalfOpenFull,
        Failure::Limit,
    ];

    /// The failures that can be attributed to a backend.
    pub const BACKEND_FAILURES: &[Failure] = &[
        Failure::Unanswered,
        Failure::Refused,
        Failure::Unfinished,
        Failure::NoRoute,
        Failure::NoFreePort,
    ];

    /// The metric label. A failure with a single drop reason has the label of its drop reason.
    pub const fn label(self) -> &'static str {
        match self {
            Failure::Unanswered => "unanswered",
            Failure::Refused => "refused",
            Failure::Unfinished => "unfinished",
            Failure::NoBackend => DropReason::NoBackend.label(),
            Failure::NoRoute => DropReason::NoRoute.label(),
            Failure::NoLip => DropReason::NoLip.label(),
            Failure::NoFreePort => DropReason::NoFreePort.label(),
            Failure::SessionTableFull => DropReason::SessionTableFull.label(),
            Failure::HalfOpenFull => DropReason::HalfOpenFull.label(),
            Failure::Limit => "limit",
        }
    }

    /// Maps the drop reason of a session's first packet to a failure.
    pub(crate) fn from_drop_reason(reason: DropReason) -> Option<Failure> {
        Some(match reason {
            DropReason::NoBackend => Failure::NoBackend,
            DropReason::NoRoute => Failure::NoRoute,
            DropReason::NoLip => Failure::NoLip,
            DropReason::NoFreePort => Failure::NoFreePort,
            DropReason::SessionTableFull => Failure::SessionTableFull,
            DropReason::HalfOpenFull => Failure::HalfOpenFull,
            DropReason::ConnectionLimit
            | DropReason::ClientConnectionLimit
            | DropReason::RateLimit
            | DropReason::ClientRateLimit
            | DropReason::BackendLimit => Failure::Limit,
            _ => return None,
        })
    }

    pub(super) const fn event(self) -> usize {
        FAILURES + self as usize
    }
}

/// The part of a director that has forwarded a packet of an established session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Path {
    /// The XDP program.
    FastLane,
    /// A worker thread.
    Worker,
}

impl Path {
    /// Both paths.
    pub const ALL: [Path; 2] = [Path::FastLane, Path::Worker];

    /// The metric label.
    pub const fn label(self) -> &'static str {
        match self {
            Path::FastLane => "fast_lane",
            Path::Worker => "worker",
        }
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
