//! Runs a query to other directors for a session that this director does not have. The module decides when to repeat
//! the query and how the answers combine into a verdict.
//!
//! The query goes to the leader of the session's shard and to the session's witnesses.
//!
//! This is a pure state machine. Times are microseconds of any monotonic clock. The caller sends the query to the
//! directors that [`Query::poll_recipients`] returns, passes in their answers, and checks [`Query::verdict`] after each
//! answer and when [`Query::wake_us`] has passed.

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::session::{Incarnation, SessionLookup, SessionRecord};

use super::WitnessLookup;
use super::duplicates::{AckTag, awaited_ack, outranks};
use super::recipients::Recipients;
use crate::MissVerdict;

/// Directors that have not answered after this time are queried once more. That is faster than waiting for QUIC, which
/// takes 25 ms to recover from a lost packet.
pub const REPEAT_US: u64 = 5_000;

/// After the first record arrives, other directors have this long to return a newer one. The wait ends early if two
/// directors return the same record.
pub const GRACE_US: u64 = 800;

/// The wait in a revalidation, which is a query that checks whether the requester's own record is stale. After the
/// first answer with the same incarnation as that record, other directors have this long to return a later incarnation.
/// That is long enough to query them twice.
pub const REVALIDATION_WAIT_US: u64 = 8_000;

/// A query for an unknown session waits this long for the shard's replicas, if only some directors have the shard.
pub const FETCH_TIMEOUT_US: u64 = 500_000;

/// A slow denial extends a query up to this duration, at which a fetch's packet still waits for the verdict.
const MAX_EXTENDED_US: u64 = 200_000;

/// The interval at which a query is repeated during that wait.
const FETCH_REPEAT_US: u64 = 50_000;

/// Builds a director's answer from its witness store and its session table. The caller must look in the witness store
/// first, because a session moves from there to the table when it is replicated and could otherwise be missed in both.
pub fn local_answer(witnessed: WitnessLookup, table: SessionLookup) -> Answer {
    match (witnessed, table) {
        (WitnessLookup::Session(young), SessionLookup::Session(record)) => {
            Answer::Found(prevailing(young, record))
        }
        (WitnessLookup::Session(record), _) | (_, SessionLookup::Session(record)) => {
            Answer::Found(record)
        }
        (WitnessLookup::Unknown, _) | (_, SessionLookup::Inconclusive) => Answer::Unknown,
        (WitnessLookup::Absent { authority }, SessionLookup::NotFound) => {
            Answer::NotFound { as_leader: false, as_witness: authority }
        }
    }
}

/// Like [`local_answer`], but among half-open duplicates, the session that waits for the ACK identified by `tag` wins.
/// The answer is never a denial. The querying director has a session already, so it does not need a quorum to confirm
/// that none exists.
pub fn local_answer_by_ack(
    witnessed: WitnessLookup,
    table: SessionLookup,
    duplicate: Option<SessionRecord>,
    tag: AckTag,
) -> Answer {
    let witnessed = match witnessed {
        WitnessLookup::Session(record) => Some(record),
        WitnessLookup::Absent { .. } | WitnessLookup::Unknown => None,
    };
    let records = [witnessed, table.session().map(Box::new), duplicate.map(Box::new)];
    let best =
        records.into_iter().flatten().reduce(|a, b| prefer_acknowledged(a, b, |r| tag.selects(r)));
    best.map_or(Answer::Unknown, Answer::Found)
}

/// Like [`prevailing`], except that between two half-open duplicates, the session that the client acknowledges wins.
fn prefer_acknowledged(
    current: Box<SessionRecord>,
    new: Box<SessionRecord>,
    is_acknowledged: impl Fn(&SessionRecord) -> bool,
) -> Box<SessionRecord> {
    match (is_acknowledged(&current), is_acknowledged(&new)) {
        (true, false) if outranks(&current, &new) => current,
        (false, true) if outranks(&new, &current) => new,
        _ => prevailing(current, new),
    }
}

/// Of two records for the same key, returns the record that supersedes the other. Records of the same incarnation are
/// merged.
fn prevailing(current: Box<SessionRecord>, new: Box<SessionRecord>) -> Box<SessionRecord> {
    let same = current.incarnation == new.incarnation;
    let (mut best, other) = if new.supersedes(&current) { (new, current) } else { (current, new) };
    if same {
        best.merge(&other);
    }
    best
}

/// One director's answer to a query.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    /// The director has the session.
    Found(Box<SessionRecord>),
    /// The director does not have the session.
    NotFound {
        /// Whether the director leads the shard, and a quorum confirmed its leadership after the query arrived.
        as_leader: bool,
        /// Whether the director is a witness that has received all unreplicated sessions of every live director.
        as_witness: bool,
    },
    /// The director cannot rule out that the session exists.
    Unknown,
    /// The query did not reach the director.
    Failed,
}

/// The answer received so far from one queried director.
#[derive(Clone, PartialEq, Eq, Debug)]
enum AnswerState {
    Pending,
    Failed,
    Found(Incarnation),
    NotFound { as_leader: bool, as_witness: bool },
    Unknown,
}

struct Recipient {
    id: DirectorId,
    state: AnswerState,
}

/// One query in progress.
pub struct Query {
    recipients: Recipients,
    queried: Vec<Recipient>,
    best: Option<Box<SessionRecord>>,
    repeat_us: Option<u64>,
    started_us: u64,
    timeout_us: u64,
    /// The end of the timeout, or of a shorter wait after an answer.
    deadline_us: u64,
    sent: bool,
    /// The querying director, which can also be a recipient.
    requester: Option<DirectorId>,
    /// The possibly stale incarnation that the requester has. `None` unless this is a revalidation.
    stale: Option<Incarnation>,
    /// The client's acknowledgement number, if the query looks for the duplicate session that expects this number.
    ack: Option<u32>,
    /// Whether the packet opens a session unless one is found in time, which makes a late answer useless.
    opens_session: bool,
}

impl Query {
    /// Starts a query that must be decided within `timeout_us`, unless it still waits for the shard's replicas.
    pub fn start(now_us: u64, timeout_us: u64, recipients: Recipients) -> Query {
        let mut queried: Vec<Recipient> = Vec::new();
        for id in recipients.witnesses.iter().chain(&recipients.leader).chain(&recipients.others) {
            if queried.iter().all(|a| a.id != *id) {
                queried.push(Recipient { id: *id, state: AnswerState::Pending });
            }
        }
        Query {
            recipients,
            queried,
            best: None,
            repeat_us: Some(now_us + REPEAT_US),
            started_us: now_us,
            timeout_us,
            deadline_us: now_us + timeout_us,
            sent: false,
            requester: None,
            stale: None,
            ack: None,
            opens_session: false,
        }
    }

    /// Names the requester. With `known`, the query is a revalidation: the requester has that incarnation and looks for a
    /// later one. Answers with the same incarnation do not decide the query until all directors have answered, and the
    /// requester's own copy never counts.
    #[must_use]
    pub fn revalidating(self, requester: DirectorId, known: Option<Incarnation>) -> Query {
        Query { requester: Some(requester), stale: known, ..self }
    }

    /// Makes this a query for the duplicate session that expects the acknowledgement number `ack`. The requester's own
    /// half-open session expects a different number. Answers with other half-open sessions do not decide the query
    /// until all directors have answered, because the right duplicate may be on only one director.
    #[must_use]
    pub fn with_ack(self, ack: Option<u32>) -> Query {
        Query { ack, ..self }
    }

    /// States whether the packet opens a session if none is found.
    #[must_use]
    pub fn before_opening(self, opens_session: bool) -> Query {
        Query { opens_session, ..self }
    }

    /// Whether a record describes a half-open session other than the one that the client's ACK belongs to.
    fn is_unacknowledged(&self, record: &SessionRecord) -> bool {
        self.ack.is_some() && !record.flags.established() && awaited_ack(record) != self.ack
    }

    /// Whether an incarnation is later than the one that the requester has, if it has one.
    fn is_later(&self, incarnation: &Incarnation) -> bool {
        self.stale.as_ref().is_none_or(|known| incarnation > known)
    }

    /// Whether an answer is the requester's own copy of the record that it is revalidating.
    fn is_own_stale_copy(&self, from: DirectorId, answer: &Answer) -> bool {
        let Answer::Found(record) = answer else { return false };
        self.requester == Some(from) && self.stale == Some(record.incarnation)
    }

    /// Returns the directors to send the query to now. The first call returns all recipients. When the repeat is due,
    /// one more call returns those that have not answered.
    pub fn poll_recipients(&mut self, now_us: u64) -> Vec<DirectorId> {
        let repeat_due = self.repeat_us.is_some_and(|at| now_us >= at);
        if self.sent && !repeat_due {
            return Vec::new();
        }
        self.sent = true;
        if repeat_due {
            self.repeat_us = self.awaits_replicas().then_some(now_us + FETCH_REPEAT_US);
        }
        let silent = |a: &&Recipient| matches!(a.state, AnswerState::Pending | AnswerState::Failed);
        self.queried.iter().filter(silent).map(|a| a.id).collect()
    }

    /// Ends the repetitions of a query for an unknown session. A revalidation keeps the time of its repetition, which also
    /// limits its wait for silent directors.
    pub fn cancel_repeats(&mut self) {
        self.repeat_us = self.repeat_us.filter(|_| self.stale.is_some());
    }

    /// Records a director's answer.
    pub fn on_answer(&mut self, now_us: u64, from: DirectorId, answer: Answer) {
        let answer = match self.is_own_stale_copy(from, &answer) {
            true => Answer::Unknown,
            false => answer,
        };
        let first = match &answer {
            Answer::Found(record) => {
                let found_later =
                    |a: &Recipient| matches!(&a.state, AnswerState::Found(i) if self.is_later(i));
                self.is_later(&record.incarnation) && !self.queried.iter().any(found_later)
            }
            _ => false,
        };
        let unacknowledged =
            matches!(&answer, Answer::Found(record) if self.is_unacknowledged(record));
        let awaited_replicas = self.awaits_replicas();
        let Some(queried) = self.queried.iter_mut().find(|a| a.id == from) else { return };
        queried.state = match answer {
            // A director may be queried twice. A failed attempt must not overwrite the result of the other attempt.
            Answer::Failed if queried.state != AnswerState::Pending => return,
            Answer::Failed => AnswerState::Failed,
            Answer::Unknown => AnswerState::Unknown,
            Answer::NotFound { as_leader, as_witness } => {
                AnswerState::NotFound { as_leader, as_witness }
            }
            Answer::Found(record) => {
                let incarnation = record.incarnation;
                if unacknowledged {
                    // The requester's own session does not show that the other directors are responsive.
                    if self.requester != Some(from) {
                        self.deadline_us = self.deadline_us.min(now_us + REVALIDATION_WAIT_US);
                    }
                } else if first || self.ack.is_some() {
                    self.deadline_us = self.deadline_us.min(now_us + GRACE_US);
                } else if self.stale == Some(incarnation) {
                    self.deadline_us = self.deadline_us.min(now_us + REVALIDATION_WAIT_US);
                }
                // Arrival order does not matter: the newest incarnation wins. Among duplicates, the session whose
                // handshake the client completed wins. Records of the same incarnation are merged.
                let acknowledged =
                    |r: &SessionRecord| self.ack.is_some() && awaited_ack(r) == self.ack;
                self.best = Some(match self.best.take() {
                    Some(best) => prefer_acknowledged(best, record, acknowledged),
                    None => record,
                });
                AnswerState::Found(incarnation)
            }
        };
        // The first replica to answer may not be a witness of a young session. If it was slow, so are probably its peers.
        if awaited_replicas && self.best.is_none() && !self.awaits_replicas() {
            let extended_us = (2 * (now_us - self.started_us)).min(MAX_EXTENDED_US);
            self.deadline_us = self.deadline_us.max(self.started_us + extended_us);
        }
    }

    /// Whether the replicas have yet to answer a query for an unknown session. One inconclusive answer does not suffice,
    /// because that replica may still be receiving the shard. Nor does the requester's own denial, if a late answer can
    /// still serve the packet's retransmission.
    fn awaits_replicas(&self) -> bool {
        let (mut pending, mut inconclusive) = (0, 0);
        for replica in self.queried.iter().filter(|a| self.recipients.replicas.contains(&a.id)) {
            match replica.state {
                AnswerState::Pending | AnswerState::Failed => pending += 1,
                AnswerState::Unknown => inconclusive += 1,
                AnswerState::NotFound { .. }
                    if self.requester == Some(replica.id) && !self.opens_session => {}
                AnswerState::NotFound { .. } | AnswerState::Found(_) => return false,
            }
        }
        self.stale.is_none() && self.ack.is_none() && pending > 0 && inconclusive < 2
    }

    /// The time at which the query ends without further answers.
    fn end_us(&self) -> u64 {
        match (self.awaits_replicas(), &self.best) {
            (false, _) => self.deadline_us,
            // A witness outside the shard is not notified when its copy is replicated, closed or replaced.
            (true, Some(_)) => self.started_us + self.timeout_us,
            (true, None) => self.started_us + self.timeout_us.max(FETCH_TIMEOUT_US),
        }
    }

    /// The time at which the caller must check the query again if no answer arrives earlier.
    pub fn wake_us(&self) -> u64 {
        self.repeat_us.unwrap_or(u64::MAX).min(self.end_us())
    }

    /// The result of the query, or `None` while it is undecided.
    pub fn verdict(&self, now_us: u64) -> Option<MissVerdict> {
        // A revalidation can fall back on the requester's own record, so waiting for a hung director would only delay
        // the packet. Such a director may merely be slow, so wait for it until the query is repeated, but no longer.
        let skip_silent = self.stale.is_some() && self.repeat_us.is_none_or(|at| now_us >= at);
        let given_up = |a: &Recipient| skip_silent && self.recipients.silent.contains(&a.id);
        let waiting = |done: fn(&AnswerState) -> bool| {
            !self.queried.iter().all(|a| done(&a.state) || given_up(a))
        };
        if let Some(best) = &self.best {
            let agree = |a: &&Recipient| a.state == AnswerState::Found(best.incarnation);
            let agreed = self.queried.iter().filter(agree).count() >= 2;
            let agreed = agreed
                && !self.awaits_replicas()
                && self.is_later(&best.incarnation)
                && !self.is_unacknowledged(best);
            let decided =
                agreed || now_us >= self.end_us() || !waiting(|h| *h != AnswerState::Pending);
            return decided.then(|| MissVerdict::Found(best.clone()));
        }
        let incomplete = waiting(|h| !matches!(h, AnswerState::Pending | AnswerState::Failed));
        (!incomplete || now_us >= self.end_us()).then(|| self.denial())
    }

    /// The verdict when no director returned the session.
    fn denial(&self) -> MissVerdict {
        let denies = |a: &Recipient| matches!(a.state, AnswerState::NotFound { .. });
        if self.queried.is_empty() || !self.queried.iter().all(denies) {
            return MissVerdict::Unknown;
        }
        let answered_with = |id: &DirectorId, predicate: fn(&AnswerState) -> bool| {
            self.queried.iter().any(|a| a.id == *id && predicate(&a.state))
        };
        let witness_denial =
            |h: &AnswerState| matches!(h, AnswerState::NotFound { as_witness: true, .. });
        let leader_denial =
            |h: &AnswerState| matches!(h, AnswerState::NotFound { as_leader: true, .. });
        let authoritative = self.recipients.settled
            && !self.recipients.witnesses.is_empty()
            && self.recipients.witnesses.iter().all(|id| answered_with(id, witness_denial))
            && self.recipients.leader.iter().any(|id| answered_with(id, leader_denial));
        match authoritative {
            true => MissVerdict::Denied,
            false => MissVerdict::NotFound,
        }
    }
}

#[cfg(test)]
mod tests;
