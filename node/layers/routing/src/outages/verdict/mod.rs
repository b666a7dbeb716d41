//! Judges from the outcomes of recent attempts whether clients are served. This module does no I/O.
//!
//! Clients *fail* if over 5 % of the attempts do so for several seconds. The judged time adapts to the rate: it is ten
//! or thirty rounds, or as many more as it takes to see a hundred attempts, up to a minute.
//!
//! Failures in either the short or the long time suffice.
//!
//! Scanners and protocols without replies, such as syslog, must not change the verdict. `no_reply` and `reset`
//! therefore count only if they hit client addresses that the listener has served before or, with TCP, at least 15 new
//! ones. They and `untrusted_certificate` must also be twice as frequent as in the last minutes. While at least half of
//! the usual rate is still served, these three reasons make a listener `degraded` but not `down`. A certificate that
//! nearly all clients reject counts at once, because a new listener has no better past to compare with.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use holdfast_admin::Served;
use holdfast_schema::cluster::{DirectorId, ListenerId};

use super::attempts::{Cause, NO_REPLY, Part, RESET, Tally, UNANSWERED, UNFINISHED, UNTRUSTED};

const MIN_ROUNDS: usize = 10;
/// Failures that come in waves need this time too.
const LONG_ROUNDS: usize = 30;
const MAX_ROUNDS: usize = 60;
const ENOUGH_ATTEMPTS: i64 = 100;

/// Failures must occur in this many rounds.
const FAILING_ROUNDS: usize = 3;
/// A failover and a scanner's visit end within this many rounds.
const BURST_ROUNDS: usize = 5;

/// The failures of unknown clients are evidence from this number on. A scanner has few addresses, but each director
/// counts them.
const MIN_STRANGERS: i64 = 15;

/// The number of rounds over which the usual rates are averaged.
const USUAL_ROUNDS: f64 = 600.0;

/// The attempts that are judged together.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Subject {
    /// The connections or flows to a listener.
    Connections(ListenerId),
    /// The requests to a listener that belong to no site.
    Requests(String),
    /// The requests to a site.
    Site(String),
}

/// The result for one subject.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Judgement {
    /// What clients get.
    pub state: Served,
    /// The number of judged rounds.
    pub rounds: usize,
    /// The number of attempts in these rounds.
    pub attempts: u64,
    /// The attempts that failed, with the most frequent cause first.
    pub failures: Vec<(Cause, u64)>,
    /// The director that has nearly all failures, although others have attempts too.
    pub director: Option<DirectorId>,
    /// Whether a client was served in the last rounds.
    pub has_served: bool,
}

/// The reasons that are part of some services' normal operation, and count only if they are unusually frequent.
const DOUBTFUL: [&str; 3] = [NO_REPLY, RESET, UNTRUSTED];

/// The doubtful failures, without those of suspects.
fn doubtful(tally: &Tally) -> i64 {
    let causes = tally.causes.iter().filter(|(cause, _)| DOUBTFUL.contains(&&*cause.0));
    causes.map(|(_, count)| count).sum::<i64>() - tally.suspects
}

/// Whether nearly all clients reject the certificate, and they are too many for scanners.
fn rejects_certificate(sum: &Tally) -> bool {
    let rejected = sum.total(UNTRUSTED);
    rejected >= MIN_STRANGERS && rejected * 10 >= sum.attempts * 9
}

/// The attempts of an average round, while clients are served.
#[derive(Default)]
struct Usual {
    rounds: f64,
    attempts: f64,
    doubtful: f64,
}

impl Usual {
    fn learn(&mut self, round: &Tally) {
        self.rounds = USUAL_ROUNDS.min(self.rounds + 1.0);
        self.attempts += ((round.attempts - round.suspects) as f64 - self.attempts) / self.rounds;
        self.doubtful += (doubtful(round) as f64 - self.doubtful) / self.rounds;
    }

    /// Whether the doubtful failures of these rounds count: they are over 5 %, and both their share and their rate have
    /// doubled, or they cannot be usual.
    fn is_exceeded(&self, sum: &Tally, rounds: usize) -> bool {
        if rejects_certificate(sum) {
            return true;
        }
        let ignored = if sum.strangers < MIN_STRANGERS { sum.strangers } else { 0 };
        let failed = (doubtful(sum) - ignored) as f64;
        let attempts = (sum.attempts - sum.suspects - ignored) as f64;
        self.rounds >= MIN_ROUNDS as f64
            && failed > attempts * (2.0 * self.doubtful / self.attempts).max(0.05)
            && failed > 2.0 * self.doubtful * rounds as f64
    }

    /// Whether these rounds have served at least half as many attempts as usual.
    fn is_kept_up(&self, served: i64, rounds: usize) -> bool {
        served > 0 && 2.0 * served as f64 >= (self.attempts - self.doubtful) * rounds as f64
    }
}

#[derive(Default)]
struct History {
    /// The newest round comes first.
    rounds: VecDeque<Tally>,
    usual: Usual,
    /// While no client is served, all of them become suspects. Their failures therefore still count.
    was_down: bool,
}

fn sum<'t>(rounds: impl Iterator<Item = &'t Tally>) -> Tally {
    let mut sum = Tally::default();
    for round in rounds {
        sum.add(round);
    }
    sum
}

/// The attempts that have failed, with the most frequent cause first.
fn failures(sum: &Tally, is_unusual: bool) -> Vec<(Cause, u64)> {
    let incomplete = sum.incomplete.max(0);
    let unanswered = sum.total(UNANSWERED).min(incomplete);
    let mut limits = BTreeMap::from([
        (UNANSWERED, unanswered),
        (UNFINISHED, (sum.total(UNFINISHED) - unanswered).min(incomplete - unanswered)),
    ]);
    limits.extend(DOUBTFUL.map(|reason| (reason, if is_unusual { sum.total(reason) } else { 0 })));
    let mut causes = sum.causes.clone();
    causes.sort_by_key(|(_, count)| -count);
    for (cause, count) in &mut causes {
        if let Some(limit) = limits.get_mut(&*cause.0) {
            *count = (*count).min(*limit).max(0);
            *limit -= *count;
        }
    }
    causes.sort_by_key(|(_, count)| -count);
    causes.into_iter().filter(|(_, n)| *n > 0).map(|(cause, n)| (cause, n as u64)).collect()
}

impl History {
    fn record(&mut self, round: Tally) -> Judgement {
        self.rounds.push_front(round);
        self.rounds.truncate(MAX_ROUNDS);
        let recent = sum(self.rounds.iter().take(MIN_ROUNDS));
        let [short, long] = [MIN_ROUNDS, LONG_ROUNDS].map(|rounds| self.window(rounds));
        let windows = [(&recent, MIN_ROUNDS), (&short.0, short.1), (&long.0, long.1)];
        if !self.was_down
            && !windows.iter().any(|(sum, rounds)| self.usual.is_exceeded(sum, *rounds))
            && let Some(round) = self.rounds.get(MIN_ROUNDS)
        {
            self.usual.learn(round);
        }
        let [short, long] = [short, long].map(|(all, rounds)| self.judge(&recent, all, rounds));
        self.was_down = short.state == Served::Down;
        if short.state == Served::Served && long.state != Served::Served { long } else { short }
    }

    /// The sum and the number of the newest rounds. Older rounds are added until there are enough attempts.
    fn window(&self, min_rounds: usize) -> (Tally, usize) {
        let (mut all, mut rounds) = (Tally::default(), 0);
        while let Some(older) = self.rounds.get(rounds)
            && (rounds < min_rounds || all.attempts < ENOUGH_ATTEMPTS)
        {
            all.add(older);
            rounds += 1;
        }
        (all, rounds)
    }

    fn judge(&self, recent: &Tally, mut all: Tally, rounds: usize) -> Judgement {
        let is_unusual = self.was_down || self.usual.is_exceeded(&all, rounds);
        let count = |sum: &Tally, with_doubtful| {
            failures(sum, with_doubtful).iter().map(|(_, n)| *n as i64).sum::<i64>()
        };
        let failed = |sum: &Tally| count(sum, is_unusual);
        let is_down = |sum: &Tally, rounds| {
            // Junk from a regular's address gets no reply either, and can outnumber the clients that are served.
            let may_be_junk = self.usual.is_kept_up(sum.attempts - failed(sum), rounds);
            sum.attempts >= FAILING_ROUNDS as i64
                && count(sum, is_unusual && !may_be_junk) * 10 >= sum.attempts * 9
        };
        // The newest round alone proves nothing, because its attempts may still be in progress.
        let is_failing = failed(&all) * 20 > all.attempts
            && failed(&sum(self.rounds.range(1..rounds))) * 20
                > all.attempts - self.rounds[0].attempts
            && self.has_lasting_failures(all.attempts, rounds, is_unusual);
        let state = if !is_failing {
            Served::Served
        } else if is_down(recent, MIN_ROUNDS) || is_down(&all, rounds) {
            Served::Down
        } else {
            Served::Degraded
        };
        // A director holds connections back before it knows that it is isolated.
        if all.causes.iter().any(|(cause, n)| *cause == Cause(UNANSWERED.into(), None) && *n > 0) {
            all.excuse_backends();
        }
        Judgement {
            state,
            rounds,
            attempts: all.attempts.max(failed(&all)) as u64,
            failures: failures(&all, is_unusual),
            director: is_failing.then(|| self.failing_director(rounds)).flatten(),
            has_served: recent.attempts > failed(recent),
        }
    }

    fn failing_director(&self, rounds: usize) -> Option<DirectorId> {
        let parts = self.rounds.iter().take(rounds).flat_map(|round| &round.parts);
        let directors = BTreeSet::from_iter(parts.clone().map(|part| part.director));
        let percent = |director, count: fn(&Part) -> i64| {
            let own = parts.clone().filter(|part| part.director == director).map(count);
            100 * own.sum::<i64>() / parts.clone().map(count).sum::<i64>().max(1)
        };
        directors.into_iter().find(|director| {
            percent(*director, |part| part.failed) >= 90
                && percent(*director, |part| part.attempts) <= 75
        })
    }

    /// Whether failures have outlasted a burst, and have not ended. They have ended if the time since the last one is
    /// three times as long as the time between them.
    ///
    /// Outside the worst burst, over 1 % of the attempts must fail. Nearly every round of a busy listener has a few
    /// failures or handshakes in progress, which must not prolong a burst.
    fn has_lasting_failures(&self, attempts: i64, rounds: usize, is_unusual: bool) -> bool {
        let counts = |age: usize| {
            let causes = self.rounds[age].causes.iter();
            causes
                .filter(|(cause, _)| is_unusual || !DOUBTFUL.contains(&&*cause.0))
                .map(|(_, n)| *n)
        };
        let failed = Vec::from_iter((0..rounds).map(|age| counts(age).sum::<i64>()));
        let bursts = failed.windows(BURST_ROUNDS).map(|burst| burst.iter().sum::<i64>());
        let Some(worst_burst) = bursts.max() else { return false };
        let ages = Vec::from_iter((0..rounds).filter(|age| counts(*age).any(|count| count > 0)));
        let [newest, .., oldest] = ages[..] else { return false };
        let gap = (oldest - newest).div_ceil(ages.len() - 1);
        ages.len() >= FAILING_ROUNDS
            && (failed.iter().sum::<i64>() - worst_burst) * 100 > attempts
            && newest < MIN_ROUNDS.max(3 * gap)
    }
}

/// The histories of all subjects that have had an attempt in the last minute.
#[derive(Default)]
pub struct Judge(BTreeMap<Subject, History>);

impl Judge {
    /// Records the attempts of the whole cluster in one round, and judges each subject.
    pub fn record(&mut self, mut round: BTreeMap<Subject, Tally>) -> BTreeMap<Subject, Judgement> {
        for subject in round.keys() {
            self.0.entry(subject.clone()).or_default();
        }
        let mut judgements = BTreeMap::new();
        self.0.retain(|subject, history| {
            let tally = round.remove(subject).unwrap_or_default();
            judgements.insert(subject.clone(), history.record(tally));
            history.rounds.iter().any(|round| *round != Tally::default())
        });
        judgements
    }
}

#[cfg(test)]
mod tests;
