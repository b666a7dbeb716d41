//! Decides what silence means for a UDP check that expects no reply. This module does no I/O.
//!
//! Silence passes only if it can have no other cause than an open port. A host that is off is silent too, and so is a host
//! that has used up its allowance of ICMP errors.
//!
//! - A check begins with a ping, unless the host has just answered one. A host that has answered pings before must
//!   answer this one, or else accept or refuse a TCP connection to the same port. Each has half of `timeout`.
//! - If the host never answers pings, the check fails when the director's kernel or a router reports the host as
//!   unreachable. Each director waits for such late errors for up to 256 backends.
//! - After an ICMP error, a director checks that host's ports in turn, and waits 1.1 s after each further error. If
//!   many ports close together, each therefore takes longer to fail.

use std::time::Duration;

use tokio::time::Instant;

use super::failure::Failure;

/// The time after an ICMP error at which a host can send the next one. Linux sends one a second to each address.
const ERROR_SPACING: Duration = Duration::from_millis(1_100);

/// For this long after an ICMP error, the checks of a host take turns.
const RATIONED_TIME: Duration = Duration::from_secs(10);

/// The time within which a datagram for an absent neighbour causes an error. Address resolution gives up after 3 s.
const RESOLUTION_TIME: Duration = Duration::from_secs(4);

/// The time for which an answer to a ping counts for all checks of its host.
const PONG_LIFETIME: Duration = Duration::from_millis(1_500);

const NO_PING: &str = "the port is silent, and the host no longer answers pings or TCP; if it is running, let its firewall pass \
                       the directors' pings";

/// What all UDP checks of one address have learned about its host.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostRecord {
    /// When the host last answered a ping.
    pub last_pong: Option<Instant>,
    /// When a datagram for the host last caused an error.
    pub last_error: Option<Instant>,
}

impl HostRecord {
    /// Whether the host has answered a ping so recently that no check needs to send one. Firewalls often limit pings.
    pub fn is_known_up(&self, now: Instant) -> bool {
        self.last_pong.is_some_and(|at| now < at + PONG_LIFETIME)
    }

    /// If the host's errors may be rate-limited, returns the time from which a closed port is certain to cause one.
    pub fn next_error_at(&self, now: Instant) -> Option<Instant> {
        self.last_error.filter(|at| now < *at + RATIONED_TIME).map(|at| at + ERROR_SPACING)
    }
}

/// The result of the ping that precedes a datagram.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ping {
    /// The host is up.
    Answered,
    /// The host has answered earlier pings, but neither this one nor a TCP SYN.
    Lost,
    /// The host has never answered, or this director cannot send pings.
    Inconclusive,
}

/// The history of one check.
#[derive(Default)]
pub struct Silence {
    /// The latest error, until silence has refuted it.
    error: Option<Failure>,
}

impl Silence {
    /// Records a reply or an error.
    pub fn record(&mut self, result: &Result<(), Failure>) {
        match result {
            Ok(()) => self.error = None,
            Err(error @ Failure::Backend(_)) => self.error = Some(error.clone()),
            Err(_) => {}
        }
    }

    /// The result of a silent check. `listened` is the time for which its socket has been waiting for errors, if that
    /// socket outlives single checks.
    pub fn result(&mut self, ping: Ping, listened: Option<Duration>) -> Result<(), Failure> {
        match ping {
            Ping::Lost => return Err(Failure::backend(NO_PING)),
            Ping::Inconclusive if listened.is_some_and(|time| time < RESOLUTION_TIME) => {}
            Ping::Answered | Ping::Inconclusive => self.error = None,
        }
        self.error.clone().map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_fails_only_after_a_lost_ping() {
        let result = |ping| Silence::default().result(ping, Some(Duration::ZERO)).is_ok();
        assert_eq!(
            [Ping::Answered, Ping::Inconclusive, Ping::Lost].map(result),
            [true, true, false]
        );
    }

    #[test]
    fn error_counts_until_resolution_would_have_failed() {
        let error = Err(Failure::backend("No route to host"));
        let mut silence = Silence::default();
        silence.record(&error);
        assert_eq!(silence.result(Ping::Inconclusive, Some(Duration::from_secs(3))), error);
        assert_eq!(silence.result(Ping::Inconclusive, Some(RESOLUTION_TIME)), Ok(()));
        silence.record(&error);
        assert_eq!(silence.result(Ping::Answered, None), Ok(()));
    }

    #[test]
    fn one_answered_ping_serves_simultaneous_checks() {
        let now = Instant::now();
        let record = HostRecord { last_pong: Some(now), ..Default::default() };
        assert!(record.is_known_up(now + Duration::from_secs(1)));
        assert!(
            !record.is_known_up(now + PONG_LIFETIME) && !HostRecord::default().is_known_up(now)
        );
    }

    #[test]
    fn only_a_recent_error_delays_datagrams() {
        let now = Instant::now();
        assert_eq!(HostRecord::default().next_error_at(now), None);
        let record = HostRecord { last_error: Some(now), ..Default::default() };
        assert_eq!(record.next_error_at(now), Some(now + ERROR_SPACING));
        assert_eq!(record.next_error_at(now + RATIONED_TIME), None);
    }
}
