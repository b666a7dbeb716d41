//! Checks whether the other directors could take over the traffic of a director.
//!
//! The replicated cluster state records only the state that operators have set for a director. It does not show whether
//! the director actually announces routes. That information comes from the director's *summary*.

use std::sync::Arc;

use holdfast_node_cluster::Node;
use holdfast_node_cluster::summary::Summary;
use holdfast_schema::cluster::{ClusterState, DirectorId, Member, MemberState};

/// This director's information about another director.
#[derive(Clone, Debug)]
pub struct OtherDirector {
    /// The director's name.
    pub name: String,
    /// The director's membership state.
    pub state: MemberState,
    /// Whether the director is reachable and not declared down.
    pub up: bool,
    /// The director's latest summary, or `None` if there is no recent summary.
    pub summary: Option<Arc<Summary>>,
}

impl OtherDirector {
    /// Returns the reason why the director cannot serve traffic, or `None` if it can.
    fn unavailable_reason(&self) -> Option<String> {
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
            Some(summary) => summary.unavailable_reason().map(|reason| format!("{name}: {reason}")),
        }
    }
}

/// Returns information about all directors except `excluded`.
pub fn all_except(node: &Node, cluster: &ClusterState, excluded: DirectorId) -> Vec<OtherDirector> {
    cluster.members.values().filter(|m| m.id != excluded).map(|m| describe(node, m)).collect()
}

/// Returns information about one director.
pub fn describe(node: &Node, member: &Member) -> OtherDirector {
    OtherDirector {
        name: member.name.clone(),
        state: member.state,
        up: !member.down
            && node.store.peers().iter().find(|p| p.id == member.id).is_none_or(|p| p.up),
        summary: if node.me() == Some(member.id) {
            Some(node.summaries.own.load_full())
        } else {
            node.summaries.get(member.id)
        },
    }
}

/// Checks that at least one of the directors can serve. The error explains why each of them cannot.
pub fn check_any_serves(others: &[OtherDirector]) -> Result<(), String> {
    let unavailable_reasons: Vec<Option<String>> =
        others.iter().map(OtherDirector::unavailable_reason).collect();
    if unavailable_reasons.iter().any(Option::is_none) {
        return Ok(());
    }
    let reasons: Vec<String> = unavailable_reasons.into_iter().flatten().collect();
    Err(if reasons.is_empty() {
        "there are no other directors".to_owned()
    } else {
        reasons.join("; ")
    })
}

/// Checks that the directors that can serve do not all fail the clients of a VIP, unless `leaving` fails them too.
pub fn check_unimpaired(others: &[OtherDirector], leaving: &OtherDirector) -> Result<(), String> {
    let impaired = |other: &OtherDirector| {
        other.summary.as_ref().map(|s| s.impaired_vips.clone()).unwrap_or_default()
    };
    let serving = others.iter().filter(|other| other.unavailable_reason().is_none());
    let common = serving.map(impaired).reduce(|a, b| &a & &b).unwrap_or_default();
    common.difference(&impaired(leaving)).next().map_or(Ok(()), |vip| {
        Err(format!("the other directors cannot reach all backends of {vip}"))
    })
}

#[cfg(test)]
mod tests {
    use holdfast_admin::Announcement;

    use super::*;

    fn other(name: &str) -> OtherDirector {
        let summary = Summary {
            ready: true,
            announces: true,
            announcement: Some(Announcement::Announced),
            ..Summary::default()
        };
        OtherDirector {
            name: name.to_owned(),
            state: MemberState::Active,
            up: true,
            summary: Some(Arc::new(summary)),
        }
    }

    fn with_summary(change: impl FnOnce(&mut Summary)) -> OtherDirector {
        let mut other = other("d2");
        if let Some(summary) = &mut other.summary {
            change(Arc::make_mut(summary));
        }
        other
    }

    #[test]
    fn one_serving_director_is_enough() {
        let down = OtherDirector { up: false, ..other("d2") };
        assert_eq!(check_any_serves(&[down.clone(), other("d3")]), Ok(()));
        assert_eq!(check_any_serves(&[]), Err("there are no other directors".to_owned()));
        let silent = OtherDirector { summary: None, ..other("d3") };
        let expected = "d2 is down; d3 has not reported its status recently".to_owned();
        assert_eq!(check_any_serves(&[down, silent]), Err(expected));
    }

    #[test]
    fn director_must_be_active_ready_and_announced() {
        let not_ready = with_summary(|s| {
            s.ready = false;
            s.not_ready = vec!["the rule is missing".to_owned()];
        });
        for (other, expected) in [
            (OtherDirector { state: MemberState::Joining, ..other("d2") }, "d2 is joining"),
            (OtherDirector { state: MemberState::Draining, ..other("d2") }, "d2 is draining"),
            (OtherDirector { state: MemberState::Drained, ..other("d2") }, "d2 is drained"),
            (not_ready, "d2: not ready (the rule is missing)"),
            (
                with_summary(|s| s.announcement = None),
                "d2: the state of its BIRD announcements is unknown",
            ),
            (
                with_summary(|s| {
                    s.announcement = None;
                    s.announces = false;
                }),
                "d2: it announces nothing (no `[announce]` in its node file)",
            ),
            (
                with_summary(|s| s.announcement = Some(Announcement::Withdrawn)),
                "d2: BIRD announces none of its VIPs",
            ),
            (
                with_summary(|s| s.announcement = Some(Announcement::Worse)),
                "d2: BIRD does not announce all its VIPs at normal preference (a VIP was just added, or the \
                 director is draining or has lost contact with the cluster)",
            ),
        ] {
            assert_eq!(check_any_serves(&[other]), Err(expected.to_owned()));
        }
    }
}
