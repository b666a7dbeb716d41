//! Finds backends that pass their health checks but do not answer clients. A round is one run of the outage checks,
//! which happens once a second. This module does no I/O.
//!
//! Health checks are sent from a director's own address, so a backend's answers to them take a different route than its
//! answers to clients. A TCP backend answers every SYN, even during a flood. A listener-backend pair therefore becomes
//! a [`Suspect`] if its new connections get no packet from the backend. UDP is not evaluated, because many UDP services
//! never answer.
//!
//! In the forwarding mode `dnat`, a backend's answer may pass through any director. Each director therefore publishes
//! its suspects, and the other directors report when they last forwarded an answer for each suspect. A recent answer
//! *refutes* the suspect, which is then forgotten.
//!
//! With full NAT, answers can bypass this director too, because a router may prefer a nearer director to the LIP's
//! owner. In that mode a refutation also requires a completed handshake, because the backend may answer other directors
//! and reject only this director's LIPs.

use std::collections::{BTreeMap, HashMap};

use holdfast_schema::cluster::{BackendId, ListenerId};
use serde::{Deserialize, Serialize};

/// A listener and one of its backends.
pub type Pair = (ListenerId, BackendId);

/// The maximum number of suspects that one director tracks.
const MAX_SUSPECTS: usize = 256;

/// The number of rounds that other directors get to refute a suspect.
const REFUTATION_ROUNDS: u32 = 3;

/// The minimum number of unanswered connection attempts that counts as an outage of a listener. The attempts are summed
/// over all directors.
const MIN_ATTEMPTS: u64 = 3;

/// A suspect is forgotten after this many rounds without a connection attempt.
const EXPIRY_ROUNDS: u32 = 20;

/// This director's totals for one pair since the daemon started.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Counts {
    /// The number of sessions that were opened.
    pub opened: u64,
    /// The number of packets from clients.
    pub requests: u64,
    /// The number of packets from the backend.
    pub answers: u64,
    /// The number of resets from the backend.
    pub resets: u64,
    /// The number of completed handshakes.
    pub handshakes: u64,
}

/// The parameters with which a pair is evaluated.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    /// Whether the backend's answers may pass through other directors. If so, only new connections count as connection
    /// attempts. If not, the clients' retransmissions count too.
    pub shared: bool,
    /// The number of rounds to wait before the pair is reported, so that the health check can detect a dead backend
    /// first.
    pub grace_rounds: u32,
    /// Whether to treat a reset as no answer. Without this, refused connections would go unnoticed in two cases. First,
    /// a Kubernetes node passes its health check even if its pods refuse all clients. Second, with SYN cookies, clients
    /// complete their handshake even if the backend refuses them.
    pub ignores_resets: bool,
}

/// A pair for which one director sees new connections but no answer from the backend.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Suspect {
    /// The listener and the backend.
    pub pair: Pair,
    /// The number of unanswered connection attempts.
    pub attempts: u64,
    /// The number of rounds since the first unanswered attempt.
    pub rounds: u32,
    /// Whether the pair has been a suspect for so long that the health check would have detected a dead backend.
    pub overdue: bool,
}

/// Tracks the suspects of one director.
#[derive(Debug, Default)]
pub struct Tracker {
    round: u32,
    counts: HashMap<Pair, Counts>,
    /// For each pair, the last round in which the backend answered.
    answered: HashMap<Pair, u32>,
    /// For each pair of listener and backend, the last round in which a handshake was completed.
    connected: HashMap<Pair, u32>,
    /// Each suspect, with the round of its last attempt.
    suspects: BTreeMap<Pair, (Suspect, u32)>,
}

impl Tracker {
    /// Records the totals of one round and returns their increase since the previous round. `rule` returns `None` for
    /// pairs that are not evaluated now. `remote_answer_ages` holds, for each pair, the number of rounds since another
    /// director last forwarded an answer from the backend.
    pub fn record(
        &mut self,
        counts: HashMap<Pair, Counts>,
        rule: impl Fn(&Pair) -> Option<Rule>,
        remote_answer_ages: &HashMap<Pair, u32>,
    ) -> Vec<(Pair, Counts)> {
        self.round += 1;
        self.answered.retain(|pair, _| counts.contains_key(pair));
        self.connected.retain(|pair, _| counts.contains_key(pair));
        let (mut earlier, mut all) = (std::mem::take(&mut self.suspects), Vec::new());
        let mut room = MAX_SUSPECTS - earlier.len();
        for (pair, current) in &counts {
            let before = self.counts.get(pair).copied().unwrap_or_default();
            let new = Counts {
                opened: current.opened.saturating_sub(before.opened),
                requests: current.requests.saturating_sub(before.requests),
                answers: current.answers.saturating_sub(before.answers),
                resets: current.resets.saturating_sub(before.resets),
                handshakes: current.handshakes.saturating_sub(before.handshakes),
            };
            all.push((*pair, new));
            self.connected.extend((new.handshakes > 0).then_some((*pair, self.round)));
            let is_refusing =
                || new.resets >= new.answers && rule(pair).is_some_and(|rule| rule.ignores_resets);
            if new.answers > 0 && !is_refusing() {
                self.answered.insert(*pair, self.round);
                continue;
            }
            let Some(rule) = rule(pair) else { continue };
            let (mut suspect, mut last) = match earlier.remove(pair) {
                Some((suspect, last)) => (Suspect { rounds: suspect.rounds + 1, ..suspect }, last),
                None if new.opened > 0 && room > 0 => {
                    room -= 1;
                    (Suspect { pair: *pair, attempts: 0, rounds: 0, overdue: false }, self.round)
                }
                None => continue,
            };
            let has_connected =
                self.connected.get(pair).is_some_and(|at| self.round - at <= suspect.rounds);
            // Allow one extra round, because the rounds of different directors are not aligned.
            if (rule.shared || has_connected)
                && remote_answer_ages.get(pair).is_some_and(|age| *age <= suspect.rounds + 1)
            {
                continue;
            }
            let attempts = if rule.shared { new.opened } else { new.requests.max(new.opened) };
            if attempts > 0 {
                (suspect.attempts, last) = (suspect.attempts + attempts, self.round);
            }
            suspect.overdue = suspect.rounds >= rule.grace_rounds;
            if self.round - last < EXPIRY_ROUNDS {
                self.suspects.insert(*pair, (suspect, last));
            }
        }
        self.counts = counts;
        all
    }

    /// This director's suspects.
    pub fn suspects(&self) -> Vec<Suspect> {
        self.suspects.values().map(|(suspect, _)| suspect.clone()).collect()
    }

    /// The number of rounds since this director last forwarded an answer from the pair's backend.
    pub fn last_answer(&self, pair: &Pair) -> Option<u32> {
        self.answered.get(pair).map(|round| self.round - round)
    }
}

/// Takes all directors' suspects for one listener, and returns the suspects that amount to an outage.
pub fn confirmed<T>(mut suspects: Vec<(T, &Suspect)>) -> Vec<(T, &Suspect)> {
    suspects.retain(|(_, suspect)| suspect.rounds >= REFUTATION_ROUNDS);
    let attempts = suspects.iter().fold(0u64, |sum, (_, s)| sum.saturating_add(s.attempts));
    if attempts < MIN_ATTEMPTS || !suspects.iter().any(|(_, suspect)| suspect.overdue) {
        suspects.clear();
    }
    suspects
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_answers_refute_only_after_a_handshake() {
        let pair = (ListenerId(1), BackendId(1));
        let rule = |_: &Pair| Some(Rule { shared: false, grace_rounds: 5, ignores_resets: false });
        for (handshakes, suspects) in [(0, 1), (2, 0)] {
            let (mut tracker, counts) =
                (Tracker::default(), Counts { opened: 1, handshakes, ..Counts::default() });
            tracker.record([(pair, counts)].into(), rule, &HashMap::new());
            tracker.record([(pair, counts)].into(), rule, &[(pair, 1)].into());
            assert_eq!(tracker.suspects().len(), suspects);
        }
    }

    const PAIR: Pair = (ListenerId(1), BackendId(2));
    const FULL_NAT: Option<Rule> =
        Some(Rule { shared: false, grace_rounds: 5, ignores_resets: false });
    const DNAT: Option<Rule> = Some(Rule { shared: true, grace_rounds: 5, ignores_resets: false });

    /// Runs one round, and returns whether there is an outage. `new` holds the round's numbers of new sessions, client
    /// packets and backend packets.
    fn round(tracker: &mut Tracker, rule: Option<Rule>, new: [u64; 3], age: Option<u32>) -> bool {
        let Counts { opened, requests, answers, resets, handshakes } =
            tracker.counts.get(&PAIR).copied().unwrap_or_default();
        let current = Counts {
            handshakes,
            opened: opened + new[0],
            requests: requests + new[1],
            answers: answers + new[2],
            resets,
        };
        tracker.record(
            [(PAIR, current)].into(),
            |_| rule,
            &age.map(|age| (PAIR, age)).into_iter().collect(),
        );
        !confirmed(tracker.suspects().iter().map(|suspect| ((), suspect)).collect()).is_empty()
    }

    #[test]
    fn unanswered_syns_of_one_client_are_an_outage_until_backend_answers() {
        let mut tracker = Tracker::default();
        let syns = [[1, 1, 0], [0, 1, 0], [0; 3], [0, 1, 0], [0; 3], [0; 3], [0, 0, 1]];
        let found = syns.map(|new| round(&mut tracker, FULL_NAT, new, None));
        assert_eq!(found, [false, false, false, false, false, true, false]);
    }

    #[test]
    fn backend_that_only_resets_is_a_suspect_if_resets_are_ignored() {
        for (ignores_resets, answers, suspects) in [(true, 9, 1), (true, 10, 0), (false, 9, 0)] {
            let (mut tracker, counts) = (
                Tracker::default(),
                Counts { opened: 9, requests: 9, answers, resets: 9, handshakes: 0 },
            );
            let rule = FULL_NAT.map(|rule| Rule { ignores_resets, ..rule });
            tracker.record([(PAIR, counts)].into(), |_| rule, &HashMap::new());
            assert_eq!(tracker.suspects().len(), suspects);
        }
    }

    #[test]
    fn outage_without_further_attempts_is_forgotten() {
        let mut tracker = Tracker::default();
        round(&mut tracker, FULL_NAT, [9, 9, 0], None);
        let found: Vec<_> =
            (0..EXPIRY_ROUNDS).map(|_| round(&mut tracker, FULL_NAT, [0; 3], None)).collect();
        assert_eq!(found[EXPIRY_ROUNDS as usize - 2..], [true, false]);
    }

    #[test]
    fn no_outage_for_a_flood_an_exempt_pair_or_old_connections() {
        // There are three cases: a flood of which few packets are answered; a pair that is exempt from evaluation, such
        // as one-way UDP or an unhealthy backend; and client packets that all belong to old connections.
        for (rule, new) in [(FULL_NAT, [9_999, 9_999, 1]), (None, [9, 9, 0]), (DNAT, [0, 99, 0])] {
            let mut tracker = Tracker::default();
            assert!((0..30).all(|_| !round(&mut tracker, rule, new, None)));
        }
    }

    #[test]
    fn dnat_reply_through_another_director_prevents_outage() {
        for (answers, expected) in [(0, true), (1, false)] {
            let (mut local, mut remote) = (Tracker::default(), Tracker::default());
            let (mut age, mut found) = (None, false);
            for second in 0..10 {
                let published = local.suspects();
                found |= round(&mut local, DNAT, [if second == 0 { 5 } else { 0 }, 9, 0], age);
                round(&mut remote, DNAT, [0, 0, if second == 0 { answers } else { 0 }], None);
                age = published.first().and_then(|suspect| remote.last_answer(&suspect.pair));
            }
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn number_of_suspects_is_limited() {
        let mut tracker = Tracker::default();
        for opened in 1..4 {
            let counts = Counts { opened, ..Counts::default() };
            let all = (0..1_000).map(|n| ((PAIR.0, BackendId(n)), counts));
            tracker.record(all.collect(), |_| FULL_NAT, &HashMap::new());
            assert_eq!(tracker.suspects().len(), MAX_SUSPECTS);
        }
    }
}
