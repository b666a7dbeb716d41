//! What is counted for an account.
#![forbid(unsafe_code)]

use std::ops::AddAssign;

use super::traffic::ACCOUNT;
use crate::core::DropReason;

/// Where the sessions stand among an account's events.
pub(super) const SESSIONS: usize = 0;
/// Where those that began here do.
pub(super) const OPENED: usize = 1;
/// Open sessions that the store has, whichever director owns them.
pub(super) const REPLICATED: usize = 2;
/// Open sessions that this director owns and the store does not have.
pub(super) const UNREPLICATED: usize = 3;
const RESETS: usize = 4;
const FAILURES: usize = RESETS + Sender::ALL.len();
/// Events of an account.
pub(super) const EVENTS: usize = (FAILURES + Failure::ALL.len()).next_multiple_of(8);

/// Who sent a packet.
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
    /// All of them.
    pub const ALL: &[Sender] = &[Sender::Client, Sender::Backend, Sender::Director];

    /// As a metric label.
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

/// Why a connection did not come about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failure {
    /// The backend did not answer the client's SYN.
    Unanswered,
    /// The backend answered it with a reset.
    Refused,
    /// The backend has answered, and the client did not say that it has heard so.
    Unfinished,
    /// No backend takes new sessions.
    NoBackend,
    /// There is no way to the backend.
    NoRoute,
    /// This director owns no LIP.
    NoLip,
    /// No local port is free.
    NoFreePort,
    /// The session table is full.
    SessionTableFull,
    /// As many sessions are half-open as may be.
    HalfOpenFull,
}

impl Failure {
    /// All of them.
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
    ];

    /// Those that can be a backend's.
    pub const OF_BACKENDS: &[Failure] = &[
        Failure::Unanswered,
        Failure::Refused,
        Failure::Unfinished,
        Failure::NoRoute,
        Failure::NoFreePort,
    ];

    /// As a metric label. Where the packet is dropped, it is the reason that it is dropped for.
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
        }
    }

    /// What a packet that would have begun a session was dropped for.
    pub(crate) fn of(reason: DropReason) -> Option<Failure> {
        Some(match reason {
            DropReason::NoBackend => Failure::NoBackend,
            DropReason::NoRoute => Failure::NoRoute,
            DropReason::NoLip => Failure::NoLip,
            DropReason::NoFreePort => Failure::NoFreePort,
            DropReason::SessionTableFull => Failure::SessionTableFull,
            DropReason::HalfOpenFull => Failure::HalfOpenFull,
            _ => return None,
        })
    }

    pub(super) const fn event(self) -> usize {
        FAILURES + self as usize
    }
}

/// What was counted for an account, or several.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Sums {
    pub(super) traffic: [u64; ACCOUNT],
    pub(super) events: [u64; EVENTS],
}

impl Sums {
    /// Open sessions that this director owns now.
    pub fn sessions(&self) -> u64 {
        self.gauge(SESSIONS)
    }

    /// Open sessions that the store has, whichever director owns them. All directors count the same sessions.
    pub fn replicated(&self) -> u64 {
        self.gauge(REPLICATED)
    }

    /// Open sessions that this director owns and the store does not have.
    pub fn unreplicated(&self) -> u64 {
        self.gauge(UNREPLICATED)
    }

    fn gauge(&self, event: usize) -> u64 {
        // One that ends between two looks may be missing twice for a moment.
        u64::try_from(self.events[event].cast_signed()).unwrap_or(0)
    }

    /// Sessions that began here.
    pub fn opened(&self) -> u64 {
        self.events[OPENED]
    }

    /// Packets and bytes that clients sent, or backends.
    pub fn forwarded(&self, from_backend: bool) -> (u64, u64) {
        let first = 2 * usize::from(from_backend);
        (self.traffic[first], self.traffic[first + 1])
    }

    /// Resets.
    pub fn resets(&self, by: Sender) -> u64 {
        self.events[by.event()]
    }

    /// Connections that failed.
    pub fn failed(&self, why: Failure) -> u64 {
        self.events[why.event()]
    }
}

impl AddAssign<&Sums> for Sums {
    fn add_assign(&mut self, other: &Sums) {
        for (sum, more) in self.traffic.iter_mut().zip(&other.traffic) {
            *sum += more;
        }
        for (sum, more) in self.events.iter_mut().zip(&other.events) {
            *sum = sum.wrapping_add(*more);
        }
    }
}
