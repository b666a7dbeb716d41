//! Tracks one address on one director: probes for other hosts that use the address (RFC 5227, RFC 4862), and repeats
//! the announcement after the director has taken it. This module does no I/O.
//!
//! An address is free after three unanswered probes. RFC 5227 waits longer, to allow for hosts that boot together. A
//! failover needs no probe.
//!
//! A new holder announces an address seven times within about five seconds, and then every 30 s. Every second
//! announcement is an ordinary request for the gateway's MAC address, sent from the announced address. A gateway that
//! ignores gratuitous ARP must answer that request, and records its sender to do so.

use std::collections::BTreeMap;

use holdfast_schema::cluster::DirectorId;

use super::frames::{Form, Mac};
use super::heartbeat::TAKES;

/// The number of unanswered probes after which an address is free.
const PROBES: u8 = 3;

/// The time for which a reply to a probe is awaited.
const PROBE_WAIT_MS: u64 = 300;

/// The pause between a foreign host's reply and the next probe.
const CONFLICT_PAUSE_MS: u64 = 1_000;

/// The times at which an announcement is repeated, counted from the first announcement. The early repeats replace lost
/// frames. The later repeats reach hosts that ignore updates for a second after a change (`locktime`).
const REPEATS_MS: [u64; 6] = [30, 100, 300, 1_100, 2_200, 5_200];

/// The forms of successive announcements. Every second one reaches a gateway that ignores gratuitous frames.
const FORMS: [Form; 4] = [Form::Request, Form::Question, Form::Reply, Form::Question];

/// The minimum time between two announcements that answer a foreign host's claim (RFC 5227, section 2.4).
const DEFEND_INTERVAL_MS: u64 = 10_000;

/// How many times a new holder re-announces its address when a director that it considers dead announces the same
/// address. Without this limit, two directors that consider each other dead would answer each other's announcements
/// forever.
const CORRECTIONS: u8 = 3;

/// The state of one address.
#[derive(Clone, Debug, Default)]
pub struct Address {
    held: bool,
    foreign: Option<Mac>,
    /// Whether the last probes went unanswered, or another director holds the address.
    free: bool,
    unanswered: u8,
    probe_ms: u64,
    announced: usize,
    /// The time of the first announcement, from which `REPEATS_MS` counts. `None` if those repeats are not scheduled.
    first_ms: Option<u64>,
    /// Whether the next announcement is urgent. It is urgent if hosts will send to the wrong MAC address until they
    /// receive it.
    urgent: bool,
    /// Whether any director has held the address since the last call of `reset`.
    was_in_use: bool,
    announce_ms: u64,
    /// The time beyond which `announce_once_at` may not postpone the next announcement.
    latest_ms: Option<u64>,
    defend_ms: u64,
    takes: u8,
    claims: Vec<PeerUse>,
    /// The number of times that each peer has become this address's holder, as last reported by that peer. The counts
    /// wrap around.
    rival_takes: BTreeMap<DirectorId, u8>,
    /// Whether another director has taken the address while this director held it.
    overtaken: bool,
    reclaims: u8,
    corrections: u8,
}

/// Another live director's use of an address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerUse {
    /// The director.
    pub director: DirectorId,
    /// Whether the director holds the address.
    pub held: bool,
    /// The director's [count of takes](super::heartbeat::Entry::takes).
    pub takes: u8,
}

impl Address {
    /// Whether this director answers for the address.
    pub fn is_held(&self) -> bool {
        self.held
    }

    /// The host outside the cluster that answers for the address.
    pub fn foreign(&self) -> Option<Mac> {
        self.foreign
    }

    /// Whether this director may hold the address. It keeps an address that it held before a foreign host appeared.
    pub fn is_usable(&self) -> bool {
        self.held || self.free
    }

    /// This director's [count of takes](super::heartbeat::Entry::takes).
    pub fn takes(&self) -> u8 {
        self.takes
    }

    /// The number of conflicts over this address that this director has won. A conflict is won when another director
    /// also takes the address, but then gives it up.
    pub fn reclaims(&self) -> u8 {
        self.reclaims
    }

    /// Begins to answer for the address.
    pub fn take(&mut self) {
        (self.held, self.takes) = (true, (self.takes + 1) % TAKES);
        // The first announcement of a new address may wait, because no traffic depends on it yet.
        self.urgent = self.was_in_use;
        (self.was_in_use, self.corrections) = (true, CORRECTIONS);
        self.restart_announcements();
    }

    /// Announces a held address at once, regardless of the rate limit.
    pub fn announce_now(&mut self) {
        self.urgent = true;
        self.restart_announcements();
    }

    /// Begins the series of announcements again, unless it is still running.
    pub fn announce_again(&mut self, now_ms: u64) {
        let [.., last_ms] = REPEATS_MS;
        if self.first_ms.is_some_and(|first_ms| now_ms >= first_ms + last_ms) {
            self.restart_announcements();
        }
    }

    /// Replaces the scheduled announcements with a single announcement at `at_ms`. Does nothing if the next
    /// announcement is urgent. Further calls postpone the announcement by at most `max_delay_ms` in total.
    pub fn announce_once_at(&mut self, at_ms: u64, max_delay_ms: u64) {
        if !self.urgent {
            let at_ms = at_ms.min(*self.latest_ms.get_or_insert(at_ms + max_delay_ms));
            (self.announced, self.first_ms, self.announce_ms) =
                (self.announced.max(1), None, at_ms);
        }
    }

    /// Handles an announcement of this address by a director that is presumed dead. That director can still announce if
    /// only one of its two links has failed.
    pub fn on_silent_rival(&mut self) {
        if self.held && self.corrections > 0 {
            self.corrections -= 1;
            self.announce_now();
        }
    }

    /// Whether the next announcement ignores the rate limit.
    pub fn is_urgent(&self) -> bool {
        self.urgent
    }

    fn restart_announcements(&mut self) {
        (self.announced, self.announce_ms) = (0, 0);
    }

    /// Stops answering for the address.
    pub fn release(&mut self) {
        (self.held, self.overtaken) = (false, false);
    }

    /// Releases the address, and requires new probes before it is used again.
    pub fn reset(&mut self) {
        *self = Address { takes: self.takes, ..Address::default() };
    }

    /// Records the other directors' use of the address.
    pub fn set_claims(&mut self, claims: Vec<PeerUse>) {
        // Hosts may have the MAC address of a director that held the address, or that was out of contact.
        let is_claimed = claims.iter().any(|claim| claim.held);
        if claims != self.claims && !is_claimed {
            self.urgent |= self.held && self.is_contested();
            self.restart_announcements();
        }
        for claim in &claims {
            let has_taken =
                self.rival_takes.insert(claim.director, claim.takes) != Some(claim.takes);
            self.overtaken |= has_taken && claim.takes != 0;
        }
        self.overtaken &= self.held;
        if !is_claimed && std::mem::take(&mut self.overtaken) {
            self.reclaims = self.reclaims.wrapping_add(1);
        }
        self.was_in_use |= is_claimed;
        self.claims = claims;
        // The holder watches for conflicts. This director can then take over without a delay.
        if self.is_watched_by_rival() {
            (self.free, self.foreign) = (true, None);
        }
    }

    /// Records that a host outside the cluster uses the address.
    pub fn on_foreign(&mut self, mac: Mac, now_ms: u64) {
        if self.is_watched_by_rival() {
            return;
        }
        // With several foreign hosts, the report keeps the first.
        self.foreign.get_or_insert(mac);
        (self.free, self.unanswered, self.probe_ms) = (false, 0, now_ms + CONFLICT_PAUSE_MS);
        if self.held && now_ms >= self.defend_ms {
            (self.announce_ms, self.defend_ms) = (0, now_ms + DEFEND_INTERVAL_MS);
        }
    }

    /// Ends the conflict with a host that turned out to be a director.
    pub fn forget_foreign(&mut self) {
        (self.foreign, self.free) = (None, self.held);
    }

    fn is_contested(&self) -> bool {
        self.claims.iter().any(|claim| claim.held)
    }

    fn is_watched_by_rival(&self) -> bool {
        !self.held && self.is_contested()
    }

    /// Returns whether a probe must be sent now. A free address is probed again after `watch_ms`.
    pub fn poll_probe(&mut self, now_ms: u64, watch_ms: u64) -> bool {
        if self.is_watched_by_rival() || now_ms < self.probe_ms {
            return false;
        }
        if !self.free && self.unanswered == PROBES {
            if self.foreign.take().is_some() {
                self.restart_announcements();
            }
            self.free = true;
        }
        self.unanswered = PROBES.min(self.unanswered + 1);
        self.probe_ms = now_ms + if self.free { watch_ms } else { PROBE_WAIT_MS };
        true
    }

    /// If an announcement is due, returns its form. The forms take turns. Announcements follow
    /// the schedule in `REPEATS_MS`, and are then repeated every `refresh_ms`.
    pub fn poll_announcement(&mut self, now_ms: u64, refresh_ms: u64) -> Option<Form> {
        if !self.held || now_ms < self.announce_ms {
            return None;
        }
        let form = FORMS[self.announced % FORMS.len()];
        if self.announced == 0 {
            self.first_ms = Some(now_ms);
        }
        // Schedule the next repeat that is still in the future. If the rate limit has delayed this announcement, the
        // overdue repeats are skipped and the later repeats keep their times.
        let repeats = self.first_ms.into_iter().flat_map(|first| REPEATS_MS.map(|ms| first + ms));
        self.announce_ms = repeats.filter(|ms| *ms > now_ms).fold(now_ms + refresh_ms, u64::min);
        (self.announced, self.urgent) = (self.announced.saturating_add(1), false);
        self.latest_ms = None;
        Some(form)
    }

    /// The time of the next probe or announcement.
    pub fn due_ms(&self) -> u64 {
        let probe_ms = if self.is_watched_by_rival() { u64::MAX } else { self.probe_ms };
        if self.held { probe_ms.min(self.announce_ms) } else { probe_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_postponement_does_not_stop_announcements() {
        let mut address = Address::default();
        address.take();
        let announced = (0..2_000).step_by(100).filter(|now_ms| {
            address.announce_once_at(now_ms + 200, 500);
            address.poll_announcement(*now_ms, 500).is_some()
        });
        assert_eq!(announced.collect::<Vec<_>>(), [700, 1_500]);
    }
}
