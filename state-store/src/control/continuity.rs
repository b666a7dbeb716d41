//! Decides whether the directors' control logs still share one history. Raft assumes that they do, but reverting a disk
//! to a snapshot can break that assumption. This module does no I/O.
//!
//! Whenever the two directors of a pair reconnect, they compare their logs before they exchange Raft messages. If the
//! voter lacks a committed request, its disk was reverted to an earlier state, and the other director becomes the
//! voter.

use std::cmp::Ordering;

use holdfast_schema::cluster::ControlFormation;

use super::MAX_REQUESTS;
use super::take_over::is_take_over;
use crate::codec::wire::LogState;

/// The result of comparing two control logs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Continuity {
    /// Raft can continue.
    Intact,
    /// The other director has lost committed entries, so this director must take over.
    Broken,
    /// The result is not known yet, because the other director must first apply its log or take over.
    Pending,
}

/// Compares this director's log with the other director's log. The caller must obtain `own` before `other`.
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
            // Both directors appear to be the sole voter. Wait until both have applied their whole logs, because a
            // remaining entry may transfer the vote.
            if own.applied < own.index || other.applied < other.index {
                return Continuity::Pending;
            }
            rank(own) > rank(other)
        }
        Ordering::Equal if !follows => false,
        Ordering::Equal if other.index < own.applied => true,
        Ordering::Equal if other.applied >= own.applied => diverge(own, other),
        Ordering::Equal if votes_alone(other) => return Continuity::Pending,
        Ordering::Equal => false,
    };
    if is_broken { Continuity::Broken } else { Continuity::Intact }
}

/// Whether two replicas have applied different entries. This compares the random IDs of requests, because a voter whose
/// disk was reverted reuses its terms and indexes for other entries.
pub fn diverge(a: &LogState, b: &LogState) -> bool {
    let (behind, ahead) = if a.applied <= b.applied { (a, b) } else { (b, a) };
    let Some(last) = behind.requests.last().filter(|_| a.generation == b.generation) else {
        return false;
    };
    match ahead.requests.iter().position(|id| id == last) {
        Some(at) => ahead.requests[..=at]
            .iter()
            .rev()
            .zip(behind.requests.iter().rev())
            .any(|(a, b)| a != b),
        // `ahead` does not list the last request of `behind`. The logs have diverged if that request is recent enough
        // that it should still be listed. They have also diverged if `behind` has applied its whole log and has the
        // higher term, because terms never decrease within one history.
        None => {
            ahead.applied - behind.applied < MAX_REQUESTS as u64
                || behind.applied == behind.index && behind.term > ahead.term
        }
    }
}

/// Whether more than half of all `members` share a history that diverges from `own`. This director must then discard
/// its log.
pub fn is_outvoted(own: &LogState, peers: &[LogState], members: usize) -> bool {
    let others = || peers.iter().filter(|log| diverge(own, log));
    others().any(|one| others().filter(|log| !diverge(one, log)).count() * 2 > members)
}

/// Whether a member of a cluster that is not a bare pair may join the generation of a take-over. The director that took
/// over has either removed members after the last entry of `own`, or has missed a join.
pub fn may_follow(own: &LogState, newer: &LogState, has_leader: bool) -> bool {
    match own.requests.iter().rposition(|id| newer.requests.contains(id)) {
        Some(shared) => shared + 1 == own.requests.len(),
        // The logs are too far apart to compare.
        None => !has_leader,
    }
}

/// Returns the generation that overrules this director's take-over: a majority of that generation's voters has
/// responded, and has applied entries that this director lacks. The caller has checked that it is no longer a pair.
pub fn overruling_generation(own: &LogState, peers: &[LogState]) -> Option<u32> {
    let overrules = |log: &&LogState| {
        let is_voter = |peer: &&LogState| {
            peer.generation == log.generation && log.voters.contains(&peer.replica)
        };
        is_take_over(log.generation, own.generation)
            && log.applied == log.index
            && log.requests.last().is_some_and(|id| !own.requests.contains(id))
            && 2 * peers.iter().filter(is_voter).count() > log.voters.len()
    };
    peers.iter().find(overrules).map(|log| log.generation)
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::RequestId;

    use super::*;

    fn log(requests: &[u128]) -> LogState {
        let index = requests.len() as u64;
        let requests = requests.iter().copied().map(RequestId).collect();
        LogState {
            replica: 1,
            generation: 1,
            term: 1,
            index,
            applied: index,
            voters: vec![],
            requests,
        }
    }

    #[test]
    fn take_over_is_followed_only_if_it_continues_the_own_log() {
        let follows = |newer, has_leader| may_follow(&log(&[1, 2, 3]), &log(newer), has_leader);
        assert!(follows(&[2, 3, 9], true));
        assert!(!follows(&[1, 2, 9], false));
        assert!(follows(&[8, 9], false) && !follows(&[8, 9], true));
    }

    #[test]
    fn only_a_majority_of_voters_overrules_a_take_over() {
        let own = LogState { generation: 1 << 14, ..log(&[1, 9]) };
        let peer = |replica, voters: &[u64], requests| LogState {
            replica,
            voters: voters.into(),
            ..log(requests)
        };
        let overrules = |peers: &[LogState]| overruling_generation(&own, peers);
        assert_eq!(overrules(&[peer(2, &[2], &[1, 2])]), Some(1));
        assert_eq!(overrules(&[peer(2, &[2], &[1])]), None, "the take-over continues that log");
        assert_eq!(overrules(&[peer(2, &[1, 2, 3], &[1, 2])]), None);
        assert_eq!(overrules(&[2, 3].map(|id| peer(id, &[1, 2, 3], &[1, 2]))), Some(1));
    }

    #[test]
    fn only_a_majority_with_one_history_outvotes_a_director() {
        let outvotes = |a, b, members| is_outvoted(&log(&[1, 2, 3]), &[log(a), log(b)], members);
        assert!(outvotes(&[1, 7], &[1, 7, 3, 4], 3));
        assert!(!outvotes(&[1, 7], &[1, 7], 4));
        assert!(!outvotes(&[1, 7], &[1, 8], 3));
        assert!(!outvotes(&[1, 7], &[], 3));
        assert!(!outvotes(&[1, 2], &[1, 2, 3, 4], 3));
    }
}
