//! Checks whether the other directors could take over the traffic of a draining director.
//!
//! The control log only records the state that operators have set. Whether a director actually announces is known
//! only from its summaries.

use std::sync::Arc;

use holdfast_schema::cluster::{ClusterState, DirectorId, MemberState};

use crate::node::Node;
use crate::peers::Summary;

/// The local view of another director.
#[derive(Clone, Debug)]
pub struct Other {
    /// Its name.
    pub name: String,
    /// Its state in the membership.
    pub state: MemberState,
    /// Whether it is reachable and not declared down.
    pub up: bool,
    /// Its latest summary, unless that is stale.
    pub summary: Option<Arc<Summary>>,
}

impl Other {
    /// Why it cannot serve, or `None` if it can.
    fn obstacle(&self) -> Option<String> {
        let name = &self.name;
        if !self.up {
            return Some(format!("{name} is down"));
        }
        match self.state {
            MemberState::Active => {}
            MemberState::Joining => return Some(format!("{name} is joining")),
            MemberState::Draining => return Some(format!("{name} is draining")),
            MemberState::Drained => return Some(format!("{name} is drained")),
        }
        match &self.summary {
            None => Some(format!("{name} has not reported its status recently")),
            Some(summary) => summary.obstacle().map(|why| format!("{name}: {why}")),
        }
    }
}

/// All directors except `one`.
pub fn all_but(node: &Node, cluster: &ClusterState, one: DirectorId) -> Vec<Other> {
    let peers = node.store.peers();
    let others = cluster.members.values().filter(|m| m.id != one);
    others
        .map(|m| Other {
            name: m.name.clone(),
            state: m.state,
            up: !m.down && peers.iter().find(|p| p.id == m.id).is_none_or(|p| p.up),
            summary: match node.me() == Some(m.id) {
                true => Some(Arc::new(crate::summary::own(node))),
                false => node.summaries.get(m.id),
            },
        })
        .collect()
}

/// Checks that at least one of the directors can serve. The error explains why each of them cannot.
pub fn serve(others: &[Other]) -> Result<(), String> {
    let obstacles: Vec<Option<String>> = others.iter().map(Other::obstacle).collect();
    if obstacles.iter().any(Option::is_none) {
        return Ok(());
    }
    let why: Vec<String> = obstacles.into_iter().flatten().collect();
    Err(if why.is_empty() { "there are no other directors".to_owned() } else { why.join("; ") })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn other(name: &str) -> Other {
        let summary = Summary {
            ready: true,
            announces: true,
            announcement: Some("announced".to_owned()),
            ..Summary::default()
        };
        Other {
            name: name.to_owned(),
            state: MemberState::Active,
            up: true,
            summary: Some(Arc::new(summary)),
        }
    }

    fn saying(change: impl FnOnce(&mut Summary)) -> Other {
        let mut other = other("d2");
        if let Some(summary) = &mut other.summary {
            change(Arc::make_mut(summary));
        }
        other
    }

    #[test]
    fn one_serving_director_is_enough() {
        let down = Other { up: false, ..other("d2") };
        assert_eq!(serve(&[down.clone(), other("d3")]), Ok(()));
        assert_eq!(serve(&[]), Err("there are no other directors".to_owned()));
        let silent = Other { summary: None, ..other("d3") };
        let why = "d2 is down; d3 has not reported its status recently".to_owned();
        assert_eq!(serve(&[down, silent]), Err(why));
    }

    #[test]
    fn director_must_be_active_ready_and_announced() {
        let not_ready = saying(|s| {
            s.ready = false;
            s.not_ready = vec!["the rule is missing".to_owned()];
        });
        for (other, why) in [
            (Other { state: MemberState::Joining, ..other("d2") }, "d2 is joining"),
            (Other { state: MemberState::Draining, ..other("d2") }, "d2 is draining"),
            (Other { state: MemberState::Drained, ..other("d2") }, "d2 is drained"),
            (not_ready, "d2: not ready (the rule is missing)"),
            (
                saying(|s| s.announcement = None),
                "d2: the state of its BIRD announcements is unknown",
            ),
            (
                saying(|s| {
                    s.announcement = None;
                    s.announces = false;
                }),
                "d2: it announces nothing (no `[announce]` in its node file)",
            ),
            (
                saying(|s| s.announcement = Some("withdrawn".to_owned())),
                "d2: BIRD announces none of its VIPs",
            ),
            (
                saying(|s| s.announcement = Some("worse".to_owned())),
                "d2: BIRD does not announce all its VIPs at normal preference (a VIP was just added, or the \
                 director is draining or has lost contact with the cluster)",
            ),
        ] {
            assert_eq!(serve(&[other]), Err(why.to_owned()));
        }
    }
}
