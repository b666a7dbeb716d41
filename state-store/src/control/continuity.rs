//! Decides whether the only voter of a pair still has the log that it has sent to the other director. Raft assumes so,
//! but a disk can return to a snapshot. This module does no I/O.

use std::cmp::Ordering;

use holdfast_schema::cluster::ControlFormation;

use super::MAX_REQUESTS;
use crate::codec::wire::LogState;

/// The result of comparing two control logs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Continuity {
    /// Raft can continue.
    Intact,
    /// The other director has lost committed entries, so this director must take over.
    Broken,
    /// The other director has yet to apply its log or to take over.
    Pending,
}

/// Compares this director's log with the other director's, which must have been read later.
pub fn compare(own: &LogState, other: &LogState) -> Continuity {
    match (check(own, other), check(other, own)) {
        (Continuity::Intact, Continuity::Broken | Continuity::Pending) => Continuity::Pending,
        (verdict, _) => verdict,
    }
}

fn check(own: &LogState, other: &LogState) -> Continuity {
    let votes_alone = |log: &LogState| log.voters == [log.replica];
    let director = ControlFormation::director;
    let follows = matches!(own.voters[..], [voter] if director(voter) == director(other.replica));
    let rank = |log: &LogState| (log.term, log.index, log.replica);
    let is_broken = match own.generation.cmp(&other.generation) {
        Ordering::Less => false,
        Ordering::Greater => follows,
        Ordering::Equal if votes_alone(own) && votes_alone(other) => {
            // An entry that is not applied yet may transfer the vote.
            if own.applied < own.index || other.applied < other.index {
                return Continuity::Pending;
            }
            rank(own) > rank(other)
        }
        Ordering::Equal if !follows => false,
        Ordering::Equal if other.index < own.applied => true,
        Ordering::Equal => match other.applied.checked_sub(own.applied) {
            None if votes_alone(other) => return Continuity::Pending,
            // A reverted voter uses its terms and indexes again, but the IDs of requests are random.
            Some(ahead) if ahead < MAX_REQUESTS as u64 => {
                own.requests.last().is_some_and(|id| !other.requests.contains(id))
            }
            _ => false,
        },
    };
    if is_broken { Continuity::Broken } else { Continuity::Intact }
}
