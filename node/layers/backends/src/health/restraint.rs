//! Decides when a check must not open a connection, because another connection would harm the server. This module does
//! no I/O.
//!
//! After MySQL or PostgreSQL rejects a login, the director checks without the account for a while. The first pause
//! lasts 1 minute, the second 4 minutes, and each later pause 16 minutes. Three failed TLS handshakes with MySQL cause
//! the same pauses, during which the check fails.
//!
//! A server that delays a failed login keeps the connection's slot even if the client disconnects. A director therefore
//! waits up to 64 minutes for a slow login, and meanwhile reports the previous result. It uses at most two slots,
//! unless the delay is longer than the wait. A check without an account passes during the delay, but still detects a
//! server that exits.

use std::time::Duration;

use tokio::time::Instant;

use super::failure::Failure;

/// The initial and the maximum time to wait for an unfinished check.
const FIRST_PATIENCE: Duration = Duration::from_secs(2 * 60);
const MAX_PATIENCE: Duration = Duration::from_secs(64 * 60);

/// The initial and the maximum length of the pause after a rejected login.
const FIRST_PAUSE: Duration = Duration::from_secs(60);
const MAX_PAUSE: Duration = Duration::from_secs(16 * 60);

/// The number of failed TLS handshakes in a row after which logins pause.
const MAX_FAILED_HANDSHAKES: u32 = 3;

/// How long to wait for an unfinished login before abandoning it and starting the next check.
///
/// While a server delays a login, the connection occupies a slot even if the client disconnects. Abandoned checks could
/// therefore use up the server's connection slots. The time is zero for the first unfinished check, so that a single
/// stalled connection counts as only one failure.
#[derive(Default)]
pub struct Patience(Duration);

impl Patience {
    /// Whether to abandon an unfinished check of this age. If so, the wait for the next unfinished check is made
    /// longer.
    pub fn abandons(&mut self, age: Duration) -> bool {
        let abandons = age >= self.0;
        if abandons {
            self.0 = (self.0 * 2).clamp(FIRST_PATIENCE, MAX_PATIENCE);
        }
        abandons
    }

    /// Returns how much longer to wait for an unfinished check of this age.
    pub fn remaining(&self, age: Duration) -> Duration {
        self.0.saturating_sub(age)
    }
}

/// The pause after a rejected login. Servers lock an account after some rejected logins in a row.
#[derive(Default)]
pub struct LoginPause {
    length: Duration,
    /// The end of the pause, and the reason for the rejection.
    current: Option<(Instant, Failure)>,
    failed_handshakes: u32,
}

impl LoginPause {
    /// Starts a pause that is longer than the previous one.
    pub fn start(&mut self, reason: Failure, now: Instant) {
        self.length = (self.length * 4).clamp(FIRST_PAUSE, MAX_PAUSE);
        self.current = Some((now + self.length, reason));
    }

    /// Records whether a check failed in its TLS handshake, and starts a pause if that has happened repeatedly.
    pub fn record_handshake(&mut self, failure: Option<String>, now: Instant) {
        self.failed_handshakes = failure.as_ref().map_or(0, |_| self.failed_handshakes + 1);
        if let Some(reason) = failure.filter(|_| self.failed_handshakes >= MAX_FAILED_HANDSHAKES) {
            self.start(Failure::Backend(reason), now);
        }
    }

    /// While logins are paused, returns the failure to report instead of running the check. Otherwise returns `None`.
    pub fn failure(&self, now: Instant) -> Option<Failure> {
        let (end, reason) = self.current.as_ref().filter(|(end, _)| now < *end)?;
        let seconds = (*end - now).as_secs();
        let text = format!("{}; the next login is in {seconds} s", reason.text());
        Some(match reason {
            Failure::Refused(_) => Failure::Refused(text),
            _ => Failure::Backend(text),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a server every two seconds for a week. The server delays each login like MySQL's connection control
    /// plugin, configured as the CIS benchmark recommends.
    #[test]
    fn delayed_logins_hold_at_most_two_slots() {
        let (mut patience, mut slots) = (Patience::default(), Vec::new());
        let (mut logins, mut awaited) = (0, None::<(u64, u64)>);
        for now in (0..7 * 86_400).step_by(2) {
            slots.retain(|end| *end > now);
            awaited.take_if(|(start, end)| {
                *end <= now || patience.abandons(Duration::from_secs(now - *start))
            });
            if awaited.is_none() {
                logins += 1;
                let end = now + logins.clamp(60, 1_920);
                awaited = Some((now, end));
                slots.push(end);
            }
            assert!(slots.len() <= 2, "after {now} s");
        }
    }

    #[test]
    fn pauses_grow_to_a_limit() {
        let (mut pause, now) = (LoginPause::default(), Instant::now());
        assert_eq!(pause.failure(now), None);
        for seconds in [60, 240, 960, 960] {
            pause.start(Failure::Refused("denied".to_owned()), now);
            let expected = format!("denied; the next login is in {seconds} s");
            assert_eq!(pause.failure(now), Some(Failure::Refused(expected)));
            assert_eq!(pause.failure(now + Duration::from_secs(seconds)), None);
        }
    }
}
