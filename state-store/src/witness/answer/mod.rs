//! Builds a director's answer to a lookup, and chooses between the records of one key.

use holdfast_schema::session::{SessionLookup, SessionRecord};

use super::WitnessLookup;
use super::duplicates::{AckTag, outranks};

/// Builds a director's answer from its copy and its ordinary session. The caller must look for the copy first, because
/// an ordinary session replaces it on replication, and both could otherwise be missed.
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

/// Chooses between two records of one key, or merges them if they describe the same session. If they are half-open
/// duplicates, the session that the client acknowledges wins.
pub fn prefer_acknowledged(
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
}

#[cfg(test)]
mod tests;
