//! Decides how the members follow their lists of peers. This module does no I/O.
//!
//! Each director reports its own list, and the control leader acts on what a majority of the lists wish for an address.
//! Neither silence nor one wrong list therefore removes a member. Machines join through [`super::gather`].
//!
//! - A listed machine joins, unless most directors' lists omit it.
//! - Omitted members are drained and removed one at a time, or removed at once if they are down. A member first waits
//!   up to 30 s for new machines, and for as long as no listed director serves. The survivor of a pair removes the
//!   other member when a successor joins.
//! - A member whose machine has a new address follows the list, or is removed and joins again.
//! - A machine that has lost its volume replaces the member at its address, without a drain. In a list of two, the
//!   other director takes over first, unless it has restarted since their last contact and may lack changes.
//!
//! `HOLDFAST_PEERS_AUTHORITATIVE=true` declares that all lists are copies of one list, whose writer never lists an
//! omitted machine again before it has emptied its disk. The list then also ends manual drains, and decides where a
//! majority is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use holdfast_schema::cluster::{ClusterState, DirectorId, Member, MemberState};
use serde::{Deserialize, Serialize};

/// How long an omitted member keeps serving while a listed machine does not serve yet. The wait must end, because that
/// machine may need the member's name or LIPs.
pub const SUCCESSION_MS: u64 = 30_000;

/// The recorded reason for the removal of a lost member.
pub const OMITTED: &str = "the lists of peers omit it";

/// What a list wishes for a machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Wish {
    /// It is a member, and serves.
    Serve,
    /// It is a member, and serves only if no other member does.
    Drain,
    /// It is no member. New machines still ask it for a cluster if the list names it.
    Leave,
}

/// One machine's list of peers.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerList {
    /// The machines, by peer address.
    pub entries: BTreeMap<SocketAddr, Wish>,
    /// The host names that have no address.
    pub unresolved: BTreeSet<String>,
    /// Whether all lists are copies of one list, whose writer never takes back a [`Wish::Leave`].
    pub is_authoritative: bool,
}

impl PeerList {
    /// The wish for an address. There is none if the address may belong to an unresolved name.
    pub fn wish(&self, address: SocketAddr) -> Option<Wish> {
        self.entries.get(&address).copied().or(self.unresolved.is_empty().then_some(Wish::Leave))
    }

    /// The machines that should be members, and are not.
    pub fn missing<'a>(&'a self, cluster: &'a ClusterState) -> impl Iterator<Item = SocketAddr> {
        let wanted = self.entries.iter().filter(|(_, wish)| **wish != Wish::Leave);
        let wanted = wanted.map(|(address, _)| *address);
        wanted.filter(|address| cluster.control_members().all(|m| m.address != *address))
    }
}

/// The lists that the directors have recently reported, at most one of each.
#[derive(Clone, Debug, Default)]
pub struct Lists(pub Vec<PeerList>);

impl Lists {
    fn are_authoritative(&self) -> bool {
        !self.0.is_empty() && self.0.iter().all(|list| list.is_authoritative)
    }

    fn votes(&self, address: SocketAddr, wish: Wish) -> usize {
        self.0.iter().filter(|list| list.wish(address) == Some(wish)).count()
    }

    /// What a majority of the directors wish for an address. Copies of an authoritative list differ only in their age, so
    /// the directors that report no list do not count then.
    pub fn wish(&self, cluster: &ClusterState, address: SocketAddr) -> Option<Wish> {
        let voters = if self.are_authoritative() { self.0.len() } else { cluster.members.len() };
        let wishes = [Wish::Serve, Wish::Drain, Wish::Leave];
        wishes.into_iter().find(|wish| 2 * self.votes(address, *wish) > voters)
    }

    /// Whether a majority omits an address, if a machine that is about to join counts and omits it too. The survivor of a
    /// pair has no other way to a majority.
    pub fn omit_with_newcomer(&self, cluster: &ClusterState, address: SocketAddr) -> bool {
        2 * (self.votes(address, Wish::Leave) + 1) > cluster.members.len() + 1
    }

    /// Whether a cluster without a majority may continue without the `silent` members.
    ///
    /// Two sides of a partition cannot both do so. Each would need a member that its version of the list wants, and
    /// that the other side's version has given up, but the later version never wants such a member again.
    pub fn permit_recovery(&self, cluster: &ClusterState, silent: &[DirectorId]) -> bool {
        let wish = |member: &Member| self.wish(cluster, member.address);
        let (lost, alive): (Vec<_>, Vec<_>) =
            cluster.control_members().partition(|member| silent.contains(&member.id));
        self.are_authoritative()
            && !lost.is_empty()
            && lost.into_iter().all(|member| wish(member) == Some(Wish::Leave))
            && alive.into_iter().any(|m| matches!(wish(m), Some(Wish::Serve | Wish::Drain)))
    }
}

/// A change of one member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Change {
    /// Return it to service.
    Undrain,
    /// Remove it by force, because it is down.
    RemoveLost,
    /// Remove it as soon as its drain is complete.
    Remove,
    /// Begin its drain.
    Drain,
}

/// What a director remembers about the lists. Followers keep it too, because a drain moves the leadership.
#[derive(Default)]
pub struct Roster {
    /// The members that the lists, and not an operator, have taken out of service, and since when they have wished so.
    dismissed_ms: BTreeMap<DirectorId, u64>,
}

fn is_in_service(member: &Member) -> bool {
    matches!(member.state, MemberState::Active | MemberState::Joining)
}

fn serves(member: &Member) -> bool {
    member.state == MemberState::Active && !member.down
}

impl Roster {
    /// Returns the changes that the leader should attempt now, in order. Call this about once a second.
    pub fn step(
        &mut self,
        cluster: &ClusterState,
        lists: &Lists,
        now_ms: u64,
    ) -> Vec<(Change, DirectorId)> {
        let wishes = Vec::from_iter(
            cluster.members.values().map(|member| (member, lists.wish(cluster, member.address))),
        );
        self.remember(&wishes, now_ms);
        let is_wanted = |wish: Option<Wish>| matches!(wish, Some(Wish::Serve | Wish::Drain));
        // Lists that want none of the running members belong to another cluster, or are ahead of the new machines.
        let has_anchor = wishes.iter().any(|(member, wish)| is_wanted(*wish) && !member.down);
        let is_served_by =
            |wish: Wish| wishes.iter().any(|(member, its)| *its == Some(wish) && serves(member));
        let has_heir = is_served_by(Wish::Serve);
        let awaits_machine = lists.0.iter().flat_map(|list| &list.entries).any(|(address, _)| {
            let is_there = |m: &Member| m.address == *address && m.state != MemberState::Joining;
            !cluster.members.values().any(is_there)
                && lists.wish(cluster, *address) == Some(Wish::Serve)
        });
        // Members leave one by one, so that each session keeps its copies.
        let mut is_one_leaving = wishes
            .iter()
            .any(|(member, wish)| *wish == Some(Wish::Leave) && !is_in_service(member));
        let mut changes = Vec::new();
        for (member, wish) in &wishes {
            let since_ms = self.dismissed_ms.get(&member.id);
            let is_ours = since_ms.is_some() || lists.are_authoritative();
            let change = match wish {
                Some(Wish::Leave) if member.down => has_anchor.then_some(Change::RemoveLost),
                _ if member.down => None,
                Some(Wish::Leave) if is_in_service(member) => {
                    let is_due =
                        !awaits_machine || since_ms.is_some_and(|ms| now_ms >= ms + SUCCESSION_MS);
                    let may_go = has_heir || is_served_by(Wish::Drain);
                    let begins = is_due && may_go && !is_one_leaving;
                    is_one_leaving |= begins;
                    begins.then_some(Change::Drain)
                }
                Some(Wish::Leave) if !cluster.members.values().any(serves) => {
                    is_ours.then_some(Change::Undrain)
                }
                Some(Wish::Leave) => {
                    (has_anchor && member.state == MemberState::Drained).then_some(Change::Remove)
                }
                Some(Wish::Drain) if has_heir => {
                    (member.state == MemberState::Active).then_some(Change::Drain)
                }
                Some(Wish::Drain | Wish::Serve) => {
                    (is_ours && !is_in_service(member)).then_some(Change::Undrain)
                }
                None => None,
            };
            changes.extend(change.map(|change| (change, member.id)));
        }
        changes.sort_unstable();
        changes
    }

    fn remember(&mut self, wishes: &[(&Member, Option<Wish>)], now_ms: u64) {
        self.dismissed_ms.retain(|id, _| {
            let is_back = |member, wish| is_in_service(member) && wish == Some(Wish::Serve);
            wishes.iter().any(|(member, wish)| member.id == *id && !is_back(member, *wish))
        });
        for (member, wish) in wishes {
            if matches!(wish, Some(Wish::Drain | Wish::Leave)) {
                self.dismissed_ms.entry(member.id).or_insert(now_ms);
            }
        }
    }
}
