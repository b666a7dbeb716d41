//! Decides which directors to drain, remove and admit, so that the cluster follows the member list.

use holdfast_schema::cluster::MemberState;

use super::{MemberList, State};
use crate::core::scope::shorten;

/// A director, as the local director reports it.
pub struct Member {
    pub name: String,
    pub state: MemberState,
    pub is_up: bool,
}

/// A change. Each names directors, except [`Step::Forget`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Step {
    Drain(String),
    Undrain(String),
    Remove(String),
    /// Remove a director that is down.
    RemoveLost(String),
    /// Admit a machine, even if it was removed before.
    Invite(String),
    /// Delete this node's entry from the list.
    Forget(String),
}

impl MemberList {
    fn state_of(&self, member: &Member) -> Option<State> {
        self.nodes
            .iter()
            .find(|(node, _)| shorten(node) == member.name)
            .map(|(_, entry)| entry.state)
    }

    /// The changes that the leader should request. `members` must have been read before this list, because a director
    /// that has just joined would otherwise seem unlisted.
    pub fn steps(&self, members: &[Member]) -> Vec<Step> {
        let has_serving = members
            .iter()
            .any(|member| member.is_up && self.state_of(member) == Some(State::Serving));
        let mut steps = Vec::new();
        for member in members.iter().filter(|_| !self.nodes.is_empty()) {
            let (name, is_active) = (member.name.clone(), member.state == MemberState::Active);
            let is_drained = matches!(member.state, MemberState::Draining | MemberState::Drained);
            steps.extend(match self.state_of(member).unwrap_or(State::Leaving) {
                State::Leaving if !member.is_up => Some(Step::RemoveLost(name)),
                State::Leaving if member.state == MemberState::Drained => Some(Step::Remove(name)),
                State::Leaving => (!is_drained).then_some(Step::Drain(name)),
                // A cordoned node serves again if no other node can.
                State::Cordoned if has_serving => is_active.then_some(Step::Drain(name)),
                State::Cordoned | State::Serving => is_drained.then_some(Step::Undrain(name)),
            });
        }
        for (node, entry) in &self.nodes {
            if members.iter().all(|member| member.name != shorten(node)) {
                steps.push(if entry.state == State::Leaving {
                    Step::Forget(node.clone())
                } else {
                    Step::Invite(shorten(node))
                });
            }
        }
        steps
    }

    /// The directors that are down, if Kubernetes has deleted the nodes of all of them. A cluster without a majority
    /// may then continue without them.
    pub fn deleted(&self, members: &[Member]) -> Option<Vec<String>> {
        let (up, down): (Vec<_>, Vec<_>) = members.iter().partition(|member| member.is_up);
        let is_listed = |member: &&Member| self.state_of(member).is_some();
        (!down.is_empty() && !down.iter().any(is_listed) && up.iter().any(is_listed))
            .then(|| down.iter().map(|member| member.name.clone()).collect())
    }
}
