//! Defines how directors vote on a *claim*, a request to open a session from a SYN cookie. Also detects when too few of
//! the voting directors (*arbiters*) are available. This module does no I/O.
//!
//! A director records a claim in its own ledger, and sends it to three arbiters: the directors from which the bucket's
//! witnesses are normally chosen. Ledgers keep a claim for longer than its cookie is valid. An arbiter votes for a
//! claim if its ledger has no competing claim, and a majority of the arbiters grants it. `resolver/cookie.rs` has the
//! exact rules, including those for pairs.
//!
//! If the claim is not granted, the director looks up the session instead. It also withdraws the claim, so that the
//! client's next segment can try again. An arbiter that misses the withdrawal still treats the cookie as used. If too
//! few votes count and no director has a session, the client is reset.
//!
//! With three or more directors, a claim only *reserves* the cookie until a second vote, the *commit*. Until then,
//! another director can acquire the reservation if no director has its session. A ledger accepts only one session's
//! commit, so this is safe even if the director that made the reservation is only cut off.
//!
//! While failures could leave claims undecided, a director issues cookies with keys of its own. No other process can
//! verify those cookies, so they need no arbiters.

use holdfast_director::core::tuning::HOLD_NS;
use holdfast_director::core::{MissKind, MissQuery};
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_state_store::PeerStatus;
use serde::{Deserialize, Serialize};

/// Identifies a claim by the claiming director and the ID of its query. In `Purpose::Commit`, the same type identifies
/// a session, by the `creator` and `counter` of its incarnation.
pub type Claimant = (DirectorId, u64);

/// The operation that a claim performs on a SYN cookie.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Purpose {
    /// Marks the cookie as used at once, without reserving it first. This is used when no other director could take
    /// over a reservation.
    Spend,
    /// Reserves the cookie.
    Reserve,
    /// Takes over another claimant's reservation, because no session was found for that reservation.
    TakeOver,
    /// Marks the cookie as used by the given session. Any director that has the session may repeat the commit.
    Commit(Claimant),
}

/// Whether a cluster reserves cookies first, and commits them later.
pub fn commits(cluster: &ClusterState) -> bool {
    cluster.members.len() > 2
}

impl Purpose {
    /// Returns the purpose of the claim in a worker's query, or `None` if the query is an unnecessary commit. A cluster
    /// that does not reserve cookies needs no commits, because the first claim spends the cookie.
    pub fn of(query: &MissQuery, cluster: &ClusterState) -> Option<Purpose> {
        let reserves = commits(cluster);
        match query.kind {
            MissKind::Commit(_) => {
                query.known.filter(|_| reserves).map(|s| Purpose::Commit((s.creator, s.counter)))
            }
            MissKind::Cookie(_) if reserves => Some(Purpose::Reserve),
            MissKind::AbandonedCookie(_) if reserves => Some(Purpose::TakeOver),
            _ => Some(Purpose::Spend),
        }
    }
}

/// The ID of a claim, the fingerprint of its cookie, and its purpose.
pub type CookieClaim = (u64, u64, Purpose);

/// The vote of an *arbiter*, one of the directors that decide a claim to a SYN cookie.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Vote {
    /// This is the first claim of the cookie.
    First,
    /// Like `First`, but the arbiter may have missed or forgotten a claim.
    FirstSinceStart,
    /// Another claim has arrived just before this one.
    Contested,
    /// Another claim has already won the cookie.
    Spent,
    /// Another claim has reserved the cookie, and no commit has followed.
    Reserved,
}

impl Vote {
    /// Whether the arbiter has no other claim of the cookie.
    pub fn is_first(self) -> bool {
        matches!(self, Vote::First | Vote::FirstSinceStart)
    }
}

/// Whether director `me` is up and receives heartbeats from a majority of the live members.
pub fn has_majority(
    cluster: &ClusterState,
    me: DirectorId,
    is_silent: impl Fn(DirectorId) -> bool,
) -> bool {
    let live = cluster.members.values().filter(|member| !member.down).map(|member| member.id);
    live.clone().any(|id| id == me)
        && 2 * live.clone().filter(|id| !is_silent(*id)).count() > live.count()
}

/// Whether director `me` may be unable to collect enough votes to claim a SYN cookie. Three directors, the cookie's
/// *arbiters*, vote on a claim, and at most one of them may be unavailable. `has_all_claims` returns whether a
/// director's record of claims is known to be complete.
pub fn lacks_arbiters(
    cluster: &ClusterState,
    (me, peers): (DirectorId, &[PeerStatus]),
    has_all_claims: impl Fn(DirectorId) -> bool,
) -> bool {
    let is_silent = |id| peers.iter().any(|peer| peer.id == id && peer.is_silent);
    let is_down = |id| cluster.members.get(&id).is_none_or(|member| member.down);
    let members = cluster.members.keys().copied();
    let is_undeclared = |peer: &PeerStatus| {
        !is_down(peer.id) && peer.heartbeat_age_ms.is_none_or(|ms| ms > HOLD_NS / 1_000_000)
    };
    !has_majority(cluster, me, is_silent)
        || peers.iter().any(is_undeclared)
        // A pair cannot decide claims while either member is marked as down, because after a take-over each director
        // may regard the other as down.
        || members.len() == 2 && members.clone().any(is_down)
        || members.filter(|id| is_down(*id) || is_silent(*id) || !has_all_claims(*id)).count() > 1
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture as fixture;

    use super::*;

    #[test]
    fn only_one_arbiter_may_be_unavailable() {
        let lacks = |size, down: u32, incomplete: &[u32]| {
            let members = (1..=size).map(|id| (DirectorId(id), fixture::member(id, id == down)));
            let cluster = ClusterState { members: members.collect(), ..fixture::cluster() };
            lacks_arbiters(&cluster, (DirectorId(1), &[]), |id| !incomplete.contains(&id.0))
        };
        assert!(!lacks(3, 3, &[]) && !lacks(3, 0, &[2]) && !lacks(2, 0, &[2]));
        assert!(lacks(3, 3, &[2]) && lacks(5, 0, &[1, 2]) && lacks(2, 2, &[]) && lacks(3, 1, &[]));
    }
}
