//! Freezes a follower of the control group, and keeps it frozen for a long time. Records the director's Raft roles
//! before, during and after the freeze.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_admin::ClusterStatus;

use super::{Effect, cluster_status, crash};
use crate::admin;
use crate::lab::plan::Machine;
use crate::scenario::run::Run;
use crate::scenario::steps::StepName;
use crate::wait::until;

/// The time for which the follower is frozen, in milliseconds.
const DURATION_MS: u64 = 30_000;
/// The deadline for the other directors to declare the frozen director down.
const DOWN_TIMEOUT: Duration = Duration::from_secs(12);
/// The deadline for the groups that the frozen director led to elect new leaders. This deadline and `DOWN_TIMEOUT` both
/// expire before the director resumes.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(12);

/// The name of the control group in a status reply.
const CONTROL: &str = "control";

/// A director's Raft roles, as reported by one cluster member.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RaftRoles {
    /// The session groups that the director leads.
    led_groups: Vec<String>,
    /// The term of every group.
    terms: BTreeMap<String, u64>,
    /// The number of groups in which the director is a voter.
    votes: u32,
}

impl RaftRoles {
    fn from_status(name: &str, cluster: &ClusterStatus) -> RaftRoles {
        let leads = |leader: &Option<String>| leader.as_deref() == Some(name);
        let led_groups = cluster.groups.iter().filter(|g| g.name != CONTROL && leads(&g.leader));
        RaftRoles {
            led_groups: led_groups.map(|g| g.name.clone()).collect(),
            terms: cluster.groups.iter().map(|g| (g.name.clone(), g.term)).collect(),
            votes: cluster.nodes.iter().find(|n| n.name == name).map_or(0, |n| n.votes),
        }
    }
}

/// A frozen director and its roles before the freeze.
#[derive(Clone, Debug)]
pub struct FrozenFollower {
    machine: Machine,
    before: RaftRoles,
    /// The director's roles just before it resumes.
    last: Option<RaftRoles>,
}

/// Chooses the serving director that leads the most session groups, excluding the control group's leader.
pub async fn choose(run: &Run, serving: &[Machine]) -> Result<Vec<Machine>> {
    let status = cluster_status(run, &[]).await?;
    let leader = status.leader.as_deref().context("the control group has no leader")?;
    let led_groups =
        |machine: &Machine| RaftRoles::from_status(&machine.name(), &status).led_groups.len();
    let followers: Vec<Machine> = serving.iter().copied().filter(|s| s.name() != leader).collect();
    let most = followers
        .iter()
        .map(led_groups)
        .max()
        .context("the control group has no serving follower")?;
    let followers: Vec<Machine> = followers.into_iter().filter(|s| led_groups(s) == most).collect();
    let followers = run.draw(StepName::FreezeFollower, followers);
    Ok(vec![*followers.first().context("no follower was selected")?])
}

/// Sends SIGSTOP to the target's daemon. Then waits until the other directors have declared the target down and have
/// elected new leaders for the groups that it led.
pub async fn freeze(run: &mut Run, target: Machine) -> Result<Effect> {
    let (name, only) = (target.name(), [target]);
    let before = RaftRoles::from_status(&name, &cluster_status(run, &only).await?);
    run.frozen = Some(FrozenFollower { machine: target, before: before.clone(), last: None });
    let mut effect = crash::freeze(run, target, DURATION_MS).await?;
    let down = until("the director is declared down", DOWN_TIMEOUT, async || {
        let status = cluster_status(run, &only).await?;
        let node =
            status.nodes.iter().find(|n| n.name == name).context("the director is not a member")?;
        ensure!(!node.up, "the director is still up");
        Ok(())
    });
    if down.await.is_err() {
        effect.problems.push(format!("{name} was not declared down"));
    }
    let others = until("its groups elect new leaders", ELECTION_TIMEOUT, async || {
        check_new_leaders(&name, &before, &cluster_status(run, &only).await?)
    });
    if let Err(error) = others.await {
        effect.problems.push(format!("{error:#}"));
    }
    Ok(effect)
}

/// Checks that every group that the director led has a different leader in a later term.
fn check_new_leaders(name: &str, before: &RaftRoles, now: &ClusterStatus) -> Result<()> {
    for group_name in &before.led_groups {
        let group = now.groups.iter().find(|g| g.name == *group_name).context("a group is gone")?;
        let leader =
            group.leader.as_deref().with_context(|| format!("{group_name} has no leader"))?;
        ensure!(leader != name, "{name} still leads {group_name}");
        ensure!(Some(&group.term) > before.terms.get(group_name), "{group_name} has no later term");
    }
    Ok(())
}

/// Records the roles of the frozen director just before it resumes. Does nothing if no director is frozen.
pub async fn record_final_roles(run: &mut Run) {
    let Some(mut frozen) = run.frozen.take() else { return };
    let name = frozen.machine.name();
    frozen.last = cluster_status(run, &[frozen.machine])
        .await
        .ok()
        .map(|now| RaftRoles::from_status(&name, &now));
    run.frozen = Some(frozen);
}

/// Adds a note on the previously frozen director's roles to `effect`. Call this once the cluster is stable again.
pub async fn report_roles(run: &mut Run, effect: &mut Effect) -> Result<()> {
    let Some(FrozenFollower { machine, before, last }) = run.frozen.take() else { return Ok(()) };
    let status = admin::status(&run.plan.admin_socket(machine)).await?;
    let cluster = status.cluster.context("the director is no longer in a cluster")?;
    let resumed = RaftRoles::from_status(&machine.name(), &cluster);
    effect.notes.push(describe_roles(&machine.name(), &before, last.as_ref(), &resumed));
    Ok(())
}

/// Describes the director's roles before, during and after the freeze.
fn describe_roles(
    name: &str,
    before: &RaftRoles,
    last: Option<&RaftRoles>,
    resumed: &RaftRoles,
) -> String {
    let led_groups = match before.led_groups.len() {
        0 => format!("{name} led no session group"),
        n => format!("{name} led {n} session groups, which got other leaders"),
    };
    let votes = match last.map(|last| last.votes) {
        None => format!("the state of its {} votes is unknown", before.votes),
        Some(votes) if votes == before.votes => {
            format!("it kept its {votes} votes")
        }
        Some(votes) => format!("it kept {votes} of its {} votes", before.votes),
    };
    let later = |group: &&String| resumed.terms.get(*group) > before.terms.get(*group);
    let groups = before.terms.keys();
    let (control, session): (Vec<&String>, Vec<&String>) =
        groups.filter(later).partition(|group| *group == CONTROL);
    let control = if control.is_empty() { "the same term" } else { "a later term" };
    format!(
        "{led_groups}; {votes}; after resuming, it saw {control} in the control group and later terms in {} session groups",
        session.len()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(groups: &[(&str, Option<&str>, u64)], votes: u32) -> ClusterStatus {
        let group = |(name, leader, term): &(&str, Option<&str>, u64)| {
            serde_json::json!({"name": name, "leader": leader, "term": term, "committed": 1,
                "applied": 1, "voters": [], "learners": [], "sessions": 0})
        };
        let node = serde_json::json!({"id": 3, "name": "d3", "address": "10.71.3.2:7400",
            "state": "active", "up": false, "ready": null, "announcement": null, "incarnation": 1,
            "lips": [], "sessions": null, "votes": votes});
        let groups: Vec<_> = groups.iter().map(group).collect();
        serde_json::from_value(serde_json::json!({"id": "c", "revision": 8, "membership_epoch": 2,
            "leader": "d1", "nodes": [node], "groups": groups, "planned": [], "backends": [],
            "settled": false, "unsettled": []}))
        .unwrap()
    }

    #[test]
    fn groups_led_by_frozen_director_must_get_new_leader_and_term() {
        let before = cluster(
            &[("control", Some("d1"), 2), ("shard-0", Some("d3"), 4), ("shard-1", Some("d1"), 4)],
            3,
        );
        let before = RaftRoles::from_status("d3", &before);
        assert_eq!((before.led_groups.as_slice(), before.votes), (&["shard-0".to_owned()][..], 3));
        for (leader, term, expected) in [
            (None, 5, "shard-0 has no leader"),
            (Some("d3"), 4, "d3 still leads shard-0"),
            (Some("d2"), 4, "shard-0 has no later term"),
        ] {
            let now = cluster(&[("shard-0", leader, term), ("shard-1", None, 4)], 3);
            let error = check_new_leaders("d3", &before, &now).unwrap_err().to_string();
            assert_eq!(error, expected);
        }
        let now = cluster(&[("shard-0", Some("d2"), 5), ("shard-1", None, 4)], 3);
        assert!(
            check_new_leaders("d3", &before, &now).is_ok(),
            "groups that d3 did not lead are ignored"
        );
    }

    #[test]
    fn description_matches_observed_roles() {
        let from_status = |terms: [u64; 2], leader, votes| {
            let [control, shard] = terms;
            let groups = [("control", Some("d1"), control), ("shard-0", leader, shard)];
            RaftRoles::from_status("d3", &cluster(&groups, votes))
        };
        let (before, resumed) =
            (from_status([2, 4], Some("d3"), 2), from_status([2, 5], Some("d2"), 2));
        assert_eq!(
            describe_roles("d3", &before, Some(&resumed), &resumed),
            "d3 led 1 session groups, which got other leaders; it kept its 2 votes; after resuming, it saw \
             the same term in the control group and later terms in 1 session groups"
        );
        let (before, resumed) =
            (from_status([2, 4], Some("d1"), 2), from_status([3, 4], Some("d1"), 1));
        let text = describe_roles("d3", &before, Some(&resumed), &resumed);
        assert!(text.starts_with("d3 led no session group; it kept 1 of its 2 votes"), "{text}");
        assert!(
            text.ends_with("a later term in the control group and later terms in 0 session groups")
        );
        assert!(describe_roles("d3", &before, None, &resumed).contains("its 2 votes is unknown"));
    }
}
