//! Chooses the voters of a Raft group. A pure function computes the next step from the cluster's members, the group's
//! configuration and the replicas' progress.
//!
//! Each group's leader calls [`plan`] a few times a second and carries out the returned step. The goal is a group with
//! [`desired_voter_count`] voters, in which all other placed members are learners. Members that are up and are not being
//! taken out of service (drained) are preferred as voters. `plan` returns one step at a time, and never a step that could not
//! be committed.

#[cfg(test)]
mod tests;

use crate::control::{odd_voter_count, target_voter_count};

/// A member of the cluster, identified by its replica in the group that is being planned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemberView {
    /// The ID of the member's replica in this group.
    pub replica: u64,
    /// Whether the member is up, that is, not declared down.
    pub live: bool,
    /// Whether the member is neither draining nor drained. Such members are preferred as voters.
    pub serving: bool,
    /// Whether the member has recorded an orderly stop.
    pub stopped: bool,
    /// Whether [`crate::placement`] has assigned a replica of this group to the member.
    pub placed: bool,
    /// Identifies the member's failure domain. Members of the same domain have the same number.
    pub domain: Option<usize>,
}

/// A group's configuration.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Conf {
    /// The voters. During a joint change, these are the incoming voters.
    pub voters: Vec<u64>,
    /// Learners.
    pub learners: Vec<u64>,
    /// Whether the group is in a joint configuration.
    pub joint: bool,
}

/// The role that a change gives to a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// The replica votes.
    Voter,
    /// The replica receives the log but does not vote.
    Learner,
    /// The replica is removed from the group.
    Removed,
}

/// The next step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Change the roles of these replicas. Several changes at once use a joint configuration.
    Change(Vec<(u64, Role)>),
    /// Leave the joint configuration. This step is needed only after a change of leader, because raft-rs otherwise
    /// leaves the joint configuration by itself.
    Leave,
    /// Give the leadership to this voter.
    Transfer(u64),
}

/// The number of voters that a group with these members should have.
pub fn desired_voter_count(members: &[MemberView]) -> usize {
    let placed = || members.iter().filter(|m| m.placed);
    let absent = placed().filter(|m| m.stopped || !m.live).count();
    // While another member is absent, a member that stops would take the majority with it.
    if absent > 1 && placed().any(|m| m.stopped) {
        return odd_voter_count(placed().count() - absent);
    }
    target_voter_count(placed().filter(|m| m.live).count(), members.len())
}

/// The next step for the leader `me`, if there is anything to do. `caught_up` returns whether a replica is active and
/// has (nearly) all of the log.
pub fn plan(
    me: u64,
    members: &[MemberView],
    conf: &Conf,
    caught_up: &dyn Fn(u64) -> bool,
) -> Option<Step> {
    if conf.joint {
        return Some(Step::Leave);
    }
    // The leader counts itself as live, even if it is declared down.
    let members: Vec<MemberView> =
        members.iter().map(|m| MemberView { live: m.live || m.replica == me, ..*m }).collect();
    let target = target_voters(me, &members, conf, caught_up);
    let voters = target.as_deref().unwrap_or(&conf.voters);
    if let Some(step) = transfer_leadership(me, &members, conf, voters, caught_up) {
        return Some(step);
    }
    let mut changes = changes(&members, conf, voters);
    // Remove the replicas that are no longer assigned to this group, once all live assigned replicas have caught up. A
    // voter must become a learner before it is removed. A removed replica discards its log and stops voting, so the
    // other voters must first know that it has been demoted.
    if changes.is_empty() && members.iter().all(|m| !m.placed || !m.live || caught_up(m.replica)) {
        let old = members.iter().filter(|m| !m.placed && conf.learners.contains(&m.replica));
        changes.extend(old.map(|m| (m.replica, Role::Removed)));
    }
    if changes.is_empty() || !committable(me, &members, &conf.voters, voters) {
        return None;
    }
    Some(Step::Change(changes))
}

/// The desired voters. `None` means that there are too few candidates yet, so the voters stay as they are.
fn target_voters(
    me: u64,
    members: &[MemberView],
    conf: &Conf,
    caught_up: &dyn Fn(u64) -> bool,
) -> Option<Vec<u64>> {
    let votes = |m: &MemberView| conf.voters.contains(&m.replica);
    let mut candidates: Vec<&MemberView> =
        members.iter().filter(|m| votes(m) || (m.live && caught_up(m.replica))).collect();
    candidates
        .sort_by_key(|m| (!m.live, !m.placed, !m.serving, m.replica != me, !votes(m), m.replica));
    // Take one candidate from each failure domain in turn.
    let order = candidates.clone();
    candidates.sort_by_cached_key(|m| {
        let earlier = order.iter().take_while(|other| other.replica != m.replica);
        let turn = earlier.filter(|other| m.domain.is_some() && other.domain == m.domain).count();
        (!m.live, !m.placed, !m.serving, turn)
    });
    let count = desired_voter_count(members);
    (count > 0 && candidates.len() >= count)
        .then(|| candidates[..count].iter().map(|m| m.replica).collect())
}

/// Transfers leadership away from a leader that is about to lose its vote, or that is draining or drained.
fn transfer_leadership(
    me: u64,
    members: &[MemberView],
    conf: &Conf,
    target: &[u64],
    caught_up: &dyn Fn(u64) -> bool,
) -> Option<Step> {
    let view = |replica: u64| members.iter().find(|m| m.replica == replica);
    let serving = view(me).is_some_and(|m| m.serving);
    let stays = target.contains(&me);
    if serving && stays {
        return None;
    }
    let successor = target
        .iter()
        .copied()
        .filter(|r| *r != me && conf.voters.contains(r) && caught_up(*r))
        .find(|r| view(*r).is_some_and(|m| m.live && (m.serving || !stays)));
    match successor {
        Some(successor) => Some(Step::Transfer(successor)),
        // None of the desired voters is a voter yet. Promote one of them first, because only a voter can become leader.
        None if !stays && !target.iter().any(|r| conf.voters.contains(r)) => {
            target.first().map(|first| Step::Change(vec![(*first, Role::Voter)]))
        }
        None => None,
    }
}

fn changes(members: &[MemberView], conf: &Conf, target: &[u64]) -> Vec<(u64, Role)> {
    let is_member = |r: u64| members.iter().any(|m| m.replica == r);
    let mut changes = Vec::new();
    for replica in target.iter().filter(|r| !conf.voters.contains(r)) {
        changes.push((*replica, Role::Voter));
    }
    for replica in conf.voters.iter().filter(|r| !target.contains(r)) {
        changes.push((*replica, if is_member(*replica) { Role::Learner } else { Role::Removed }));
    }
    for replica in conf.learners.iter().filter(|r| !is_member(**r)) {
        changes.push((*replica, Role::Removed));
    }
    for member in members.iter().filter(|m| m.live && m.placed) {
        let known = conf.voters.contains(&member.replica)
            || conf.learners.contains(&member.replica)
            || target.contains(&member.replica);
        if !known {
            changes.push((member.replica, Role::Learner));
        }
    }
    changes
}

/// Whether the old and the new voters each have a live majority, which a change needs in order to be committed.
fn committable(me: u64, members: &[MemberView], old: &[u64], new: &[u64]) -> bool {
    let live = |r: &&u64| **r == me || members.iter().any(|m| m.replica == **r && m.live);
    [old, new].iter().all(|half| half.iter().filter(live).count() > half.len() / 2)
}
