//! A query to other directors for a session that this director does not have: when to repeat it, and how the answers
//! combine into a verdict.
//!
//! This is a pure state machine. Times are microseconds of any monotonic clock. The caller sends the query to the
//! directors that [`Asking::sends`] returns, passes in their answers, and checks [`Asking::verdict`] after each answer
//! and when [`Asking::wake_us`] has passed.

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::session::{Incarnation, Known, SessionRecord};

use super::Kept;
use super::rivals::{AckTag, awaited_ack, outranks};
use super::whom::Whom;
use crate::MissVerdict;

/// Directors that have not answered after this time are queried once more, because QUIC takes 25 ms to recover from a
/// lost packet.
pub const REPEAT_US: u64 = 5_000;

/// After the first record arrives, other directors have this long to return a newer one. The wait ends early if two
/// directors return the same record.
pub const GRACE_US: u64 = 800;

/// Applies when a director revalidates a possibly stale record. After the first answer with the same incarnation, other
/// directors have this long to return a later one. That is long enough to query them twice.
pub const LATER_US: u64 = 8_000;

/// Builds a director's answer from its witness store and its session table. Look in the witness store first: an applied
/// session moves from there to the table, never the other way.
pub fn known(kept: Kept, table: Known) -> Answer {
    match (kept, table) {
        (Kept::Session(young), Known::Session(record)) => Answer::Found(later_of(young, record)),
        (Kept::Session(record), _) | (_, Known::Session(record)) => Answer::Found(record),
        (Kept::Unsure, _) | (_, Known::Unsure) => Answer::DontKnow,
        (Kept::Nobody { authority }, Known::Nobody) => {
            Answer::No { as_leader: false, as_home: authority }
        }
    }
}

/// Like [`known`], but among half-open duplicates the one that waits for an ACK with this tag wins. The answer is never
/// a denial: the querying director has a session already, so no quorum has to confirm anything.
pub fn known_by_ack(kept: Kept, table: Known, rival: Option<SessionRecord>, tag: AckTag) -> Answer {
    let kept = match kept {
        Kept::Session(record) => Some(record),
        Kept::Nobody { .. } | Kept::Unsure => None,
    };
    let records = [kept, table.session().map(Box::new), rival.map(Box::new)];
    let best = records.into_iter().flatten().reduce(|a, b| chosen(a, b, |r| tag.selects(r)));
    best.map_or(Answer::DontKnow, Answer::Found)
}

/// [`later_of`], except that of two half-open duplicates the one that the client acknowledges wins.
fn chosen(
    kept: Box<SessionRecord>,
    new: Box<SessionRecord>,
    is_acknowledged: impl Fn(&SessionRecord) -> bool,
) -> Box<SessionRecord> {
    match (is_acknowledged(&kept), is_acknowledged(&new)) {
        (true, false) if outranks(&kept, &new) => kept,
        (false, true) if outranks(&new, &kept) => new,
        _ => later_of(kept, new),
    }
}

/// Returns the prevailing one of two records for a key. Records of the same incarnation are merged.
fn later_of(kept: Box<SessionRecord>, new: Box<SessionRecord>) -> Box<SessionRecord> {
    let same = kept.incarnation == new.incarnation;
    let (mut best, other) = if new.prevails_over(&kept) { (new, kept) } else { (kept, new) };
    if same {
        best.merge(&other);
    }
    best
}

/// What one director answers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    /// The director has the session.
    Found(Box<SessionRecord>),
    /// The director does not have the session.
    No {
        /// The director leads the shard, and a quorum confirmed that after the query arrived.
        as_leader: bool,
        /// The director is a witness that is in sync with every live director.
        as_home: bool,
    },
    /// The director cannot rule out that the session exists.
    DontKnow,
    /// The query did not reach the director.
    Failed,
}

/// The answer received so far from one queried director.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Heard {
    Nothing,
    Failed,
    Found(Incarnation),
    No { as_leader: bool, as_home: bool },
    DontKnow,
}

struct Asked {
    id: DirectorId,
    heard: Heard,
}

/// One query in progress.
pub struct Asking {
    whom: Whom,
    asked: Vec<Asked>,
    best: Option<Box<SessionRecord>>,
    repeat_us: Option<u64>,
    until_us: u64,
    sent: bool,
    /// When revalidating: the querying director, and the possibly stale incarnation that it has.
    doubted: Option<(DirectorId, Incarnation)>,
    /// The client's acknowledgement number, if the query is for the duplicate session that it belongs to.
    ack: Option<u32>,
}

impl Asking {
    /// Starts a query that must be decided within `patience_us`.
    pub fn start(now_us: u64, patience_us: u64, whom: Whom) -> Asking {
        let mut asked: Vec<Asked> = Vec::new();
        for id in whom.homes.iter().chain(&whom.leader).chain(&whom.others) {
            if asked.iter().all(|a| a.id != *id) {
                asked.push(Asked { id: *id, heard: Heard::Nothing });
            }
        }
        Asking {
            whom,
            asked,
            best: None,
            repeat_us: Some(now_us + REPEAT_US),
            until_us: now_us + patience_us,
            sent: false,
            doubted: None,
            ack: None,
        }
    }

    /// Makes this a revalidation: `asker` has the incarnation `known` and looks for a later one. Answers with the same
    /// incarnation do not decide the query until all directors have answered, and its own copy never counts.
    #[must_use]
    pub fn beyond(self, asker: DirectorId, known: Option<Incarnation>) -> Asking {
        Asking { doubted: known.map(|known| (asker, known)), ..self }
    }

    /// The requester has a half-open session, and its client acknowledges another number. Other half-open sessions then
    /// decide nothing until all directors have answered, because a single one may have the right duplicate.
    #[must_use]
    pub fn acknowledging(self, ack: Option<u32>) -> Asking {
        Asking { ack, ..self }
    }

    /// Whether a record is of a half-open session that the client does not acknowledge.
    fn is_unacknowledged(&self, record: &SessionRecord) -> bool {
        self.ack.is_some() && !record.flags.established() && awaited_ack(record) != self.ack
    }

    /// Whether an incarnation is later than the one that the requester has, if it has one.
    fn is_later(&self, incarnation: &Incarnation) -> bool {
        self.doubted.as_ref().is_none_or(|(_, known)| incarnation > known)
    }

    /// Whether an answer is the requester's own copy of the record that it is revalidating.
    fn is_own_doubt(&self, from: DirectorId, answer: &Answer) -> bool {
        let Answer::Found(record) = answer else { return false };
        self.doubted == Some((from, record.incarnation))
    }

    /// Returns the directors to send the query to now: all of them at first, then once more those without an answer.
    pub fn sends(&mut self, now_us: u64) -> Vec<DirectorId> {
        let again = self.repeat_us.is_some_and(|at| now_us >= at);
        if self.sent && !again {
            return Vec::new();
        }
        self.sent = true;
        if again {
            self.repeat_us = None;
        }
        let silent = |a: &&Asked| matches!(a.heard, Heard::Nothing | Heard::Failed);
        self.asked.iter().filter(silent).map(|a| a.id).collect()
    }

    /// Records a director's answer.
    pub fn answer(&mut self, now_us: u64, from: DirectorId, answer: Answer) {
        let answer = match self.is_own_doubt(from, &answer) {
            true => Answer::DontKnow,
            false => answer,
        };
        let first = match &answer {
            Answer::Found(record) => {
                let told = |a: &Asked| matches!(&a.heard, Heard::Found(i) if self.is_later(i));
                self.is_later(&record.incarnation) && !self.asked.iter().any(told)
            }
            _ => false,
        };
        let unacknowledged =
            matches!(&answer, Answer::Found(record) if self.is_unacknowledged(record));
        let Some(asked) = self.asked.iter_mut().find(|a| a.id == from) else { return };
        asked.heard = match answer {
            // Keep the result of the other attempt, which may have succeeded.
            Answer::Failed if asked.heard != Heard::Nothing => return,
            Answer::Failed => Heard::Failed,
            Answer::DontKnow => Heard::DontKnow,
            Answer::No { as_leader, as_home } => Heard::No { as_leader, as_home },
            Answer::Found(record) => {
                let incarnation = record.incarnation;
                if unacknowledged {
                    self.until_us = self.until_us.min(now_us + LATER_US);
                } else if first || self.ack.is_some() {
                    self.until_us = self.until_us.min(now_us + GRACE_US);
                } else if self.doubted.is_some_and(|(_, known)| known == incarnation) {
                    self.until_us = self.until_us.min(now_us + LATER_US);
                }
                // Arrival order does not matter: the newest incarnation wins. Among duplicates, the session whose
                // handshake the client completed wins. Records of the same incarnation are merged.
                let acknowledged =
                    |r: &SessionRecord| self.ack.is_some() && awaited_ack(r) == self.ack;
                self.best = Some(match self.best.take() {
                    Some(best) => chosen(best, record, acknowledged),
                    None => record,
                });
                Heard::Found(incarnation)
            }
        };
    }

    /// When to check again if no answer arrives earlier.
    pub fn wake_us(&self) -> u64 {
        self.repeat_us.unwrap_or(u64::MAX).min(self.until_us)
    }

    /// The result of the query, or `None` while it is undecided.
    pub fn verdict(&self, now_us: u64) -> Option<MissVerdict> {
        // A revalidation falls back on the requester's own record, so a hung director would only delay the packet.
        // Wait for such a director until the query is repeated, in case it is merely slow.
        let hangs = self.doubted.is_some() && self.repeat_us.is_none_or(|at| now_us >= at);
        let given_up = |a: &Asked| hangs && self.whom.silent.contains(&a.id);
        let waiting =
            |done: fn(&Heard) -> bool| !self.asked.iter().all(|a| done(&a.heard) || given_up(a));
        if let Some(best) = &self.best {
            let agree = |a: &&Asked| a.heard == Heard::Found(best.incarnation);
            let agreed = self.asked.iter().filter(agree).count() >= 2;
            let agreed =
                agreed && self.is_later(&best.incarnation) && !self.is_unacknowledged(best);
            let decided = agreed || now_us >= self.until_us || !waiting(|h| *h != Heard::Nothing);
            return decided.then(|| MissVerdict::Found(best.clone()));
        }
        let open = waiting(|h| !matches!(h, Heard::Nothing | Heard::Failed));
        (!open || now_us >= self.until_us).then(|| self.denial())
    }

    /// The verdict when no director returned the session.
    fn denial(&self) -> MissVerdict {
        let denies = |a: &Asked| matches!(a.heard, Heard::No { .. });
        if self.asked.is_empty() || !self.asked.iter().all(denies) {
            return MissVerdict::DontKnow;
        }
        let said = |id: &DirectorId, what: fn(&Heard) -> bool| {
            self.asked.iter().any(|a| a.id == *id && what(&a.heard))
        };
        let home = |h: &Heard| matches!(h, Heard::No { as_home: true, .. });
        let leader = |h: &Heard| matches!(h, Heard::No { as_leader: true, .. });
        let sure = self.whom.settled
            && !self.whom.homes.is_empty()
            && self.whom.homes.iter().all(|id| said(id, home))
            && self.whom.leader.iter().any(|id| said(id, leader));
        match sure {
            true => MissVerdict::NoWithAuthority,
            false => MissVerdict::Nobody,
        }
    }
}

#[cfg(test)]
#[path = "asking_tests.rs"]
mod tests;
