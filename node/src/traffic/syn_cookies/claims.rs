//! Defines the votes on the claim of a SYN cookie, and detects when too few arbiters are available to vote. This module
//! does no I/O.

use holdfast_director::core::tuning::HOLD_NS;
use holdfast_director::core::{MissKind, MissQuery};
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::format::Format;
use holdfast_state_store::PeerStatus;
use serde::{Deserialize, Serialize};

/// Identifies a claim by the claiming director and the ID of its query. In `Purpose::Commit`, the same type identifies
/// a session, by the `creator` and `counter` of its incarnation.
pub type Claimant = (DirectorId, u64);

/// The effect of a claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Purpose {
    /// Marks the cookie as used at once, without reserving it first. A reservation is skipped if no other director
    /// could take it over.
    Spend,
    /// Reserves the cookie.
    Reserve,
    /// Takes over another claimant's reservation, because no session was found for that reservation.
    TakeOver,
    /// Spends the cookie on this session. Any director that has the session may repeat the commit.
    Commit(Claimant),
}

/// Whether a cluster reserves cookies first, and commits them later.
pub fn commits(cluster: &ClusterState) -> bool {
    cluster.format >= Format::TENTH && cluster.members.len() > 2
}

impl Purpose {
    /// The purpose of a worker's claim. Returns `None` for a commit if the cluster does not reserve cookies, because
    /// the first claim has then already spent the cookie.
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

/// An arbiter's answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Vote {
    /// This is the first claim of the cookie.
    First,
    /// Like `First`, but the arbiter may have missed or forgotten a claim.
    FirstSinceStart,
    /// Another claim has arrived just before this one.
    Contested,
    /// Another claim has been decided.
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

/// Whether director `me` is up, and receives the heartbeats of most members that are up.
pub fn has_majority(
    cluster: &ClusterState,
    me: DirectorId,
    is_silent: impl Fn(DirectorId) -> bool,
) -> bool {
    let live = cluster.members.values().filter(|member| !member.down).map(|member| member.id);
    live.clone().any(|id| id == me)
        && 2 * live.clone().filter(|id| !is_silent(*id)).count() > live.count()
}

/// Whether director `me` may be unable to collect enough votes to decide new claims. A cookie has three arbiters, and
/// at most one of them may be unavailable. `has_all_claims` returns whether a director is known to have a complete
/// ledger.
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
        // A pair lacks arbiters as soon as either member is down, because after a take-over each director may regard
        // the other as down.
        || members.len() == 2 && members.clone().any(is_down)
        || members.filter(|id| is_down(*id) || is_silent(*id) || !has_all_claims(*id)).count() > 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::fixture;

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
