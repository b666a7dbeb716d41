//! Removes directors from the cluster. Before a removal, the leader checks that every Raft group keeps its quorum. If
//! necessary, the director's votes are first moved: other directors replace it as a voter.

use std::time::{Duration, Instant};

use holdfast_schema::cluster::{ControlCommand, ControlOutcome, DirectorId, MemberState};

use super::Store;
use super::command::is_running;
use super::member::Member;
use super::published::View;
use crate::codec::wire::ReplicaConfig;
use crate::control::removal::{self, GroupVoters, Objection};
use crate::error::StoreError;
use crate::membership;

/// Interval between checks of whether the votes have moved.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for returning a director to service after its removal failed.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether draining this director would move its votes, which requires enough other live members to serve as voters.
fn votes_movable(view: &View, director: DirectorId) -> bool {
    let number = view.cluster.control.replica(director);
    let members = view.control_members();
    let others = members.iter().filter(|m| m.replica != number && m.live && m.serving).count();
    let member = view.cluster.members.get(&director);
    member.is_some_and(|m| !m.down && m.state == MemberState::Active)
        && others >= membership::desired_voter_count(&members)
}

/// Selects the most up-to-date Raft configuration of a shard, which is the one with the highest applied index in the
/// latest generation. Indexes restart when a shard is re-created, so the generation is compared first.
fn newest_config<'a>(
    configs: impl Iterator<Item = &'a ReplicaConfig>,
) -> Option<&'a ReplicaConfig> {
    configs.max_by_key(|f| (f.generation, f.applied, f.voters.len()))
}

impl Store {
    /// Checks the current Raft configurations, and returns an objection if a group needs `director` for its quorum.
    pub(super) async fn check_quorum(
        &self,
        member: &Member,
        director: DirectorId,
    ) -> Option<Objection> {
        // Skip this check for the last member. The state machine refuses that removal with a more specific message.
        let view = self.shared.published.view().filter(|v| v.cluster.members.len() > 1)?;
        let conf = member.control.states[0].conf();
        let to_directors = |half: &[u64]| half.iter().map(|r| view.control_director(*r)).collect();
        let halves = [conf.voters, conf.voters_outgoing];
        let mut groups = vec![GroupVoters {
            name: "the control group".to_owned(),
            control: true,
            halves: halves.iter().filter(|h| !h.is_empty()).map(|h| to_directors(h)).collect(),
        }];
        let configs = self.collect_shard_configs(member).await;
        for shard in 0..member.shards {
            let known = configs.iter().filter_map(|(_, configs)| configs.get(usize::from(shard)));
            let Some(config) = newest_config(known) else { continue };
            let directors = |half: &[u64]| half.iter().map(|r| view.director_of(*r)).collect();
            groups.push(GroupVoters {
                name: format!("shard {shard}"),
                control: false,
                halves: config.voter_sets().map(directors).collect(),
            });
        }
        let is_alive = |d: DirectorId| {
            let up = view.cluster.control_member(d).is_some_and(|m| !m.down);
            d == member.me || (up && is_running(member, d, None))
        };
        removal::check_removal(&view.cluster, &groups, director, &is_alive)
    }

    /// Removes a member. With `force`, a serving director first transfers its votes if the groups need them. If no
    /// other director can take the votes, the removal is refused and the director keeps serving.
    pub async fn remove(
        &self,
        director: DirectorId,
        force: Option<String>,
        deadline: Duration,
    ) -> Result<ControlOutcome, StoreError> {
        let until = Instant::now() + deadline;
        let remove = ControlCommand::Remove { director, force: force.clone() };
        let first =
            self.accept_own_removal(director, self.control(remove.clone(), deadline).await)?;
        let movable = self.shared.published.view().is_some_and(|v| votes_movable(&v, director));
        let (ControlOutcome::Refused(_), Some(reason), true) = (&first, force, movable) else {
            return Ok(first);
        };
        let set = |state, force| ControlCommand::SetState { director, state, force };
        let draining = set(MemberState::Draining, Some(reason.clone()));
        if let refused @ ControlOutcome::Refused(_) = self.control(draining, deadline).await? {
            return Ok(refused);
        }
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let left = until.saturating_duration_since(Instant::now());
            let outcome = if left.is_zero() {
                Ok(first.clone())
            } else {
                self.accept_own_removal(director, self.control(remove.clone(), left).await)
            };
            match outcome {
                Ok(ControlOutcome::Refused(_)) if !left.is_zero() => {}
                Ok(done @ ControlOutcome::Done { .. }) => return Ok(done),
                failure => {
                    let reactivate = set(MemberState::Active, Some(reason));
                    if let Err(e) = self.control(reactivate, RESTORE_TIMEOUT).await {
                        tracing::warn!(%director, %e, "the removal failed and the director is still draining");
                    }
                    return failure;
                }
            }
        }
    }

    /// Treats `Evicted` as success when a director removes itself. The director may learn of its removal before the
    /// leader's response arrives. It is then disconnected and never receives that response.
    fn accept_own_removal(
        &self,
        director: DirectorId,
        outcome: Result<ControlOutcome, StoreError>,
    ) -> Result<ControlOutcome, StoreError> {
        match (outcome, self.shared.published.view()) {
            (Err(StoreError::Evicted(_)), Some(view)) if self.me() == Some(director) => {
                Ok(ControlOutcome::Done {
                    revision: view.cluster.revision,
                    membership_epoch: view.cluster.membership_epoch,
                    number: None,
                })
            }
            (outcome, _) => outcome,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_are_taken_from_latest_generation() {
        let old = ReplicaConfig {
            generation: 1,
            applied: 900,
            voters: vec![9],
            ..ReplicaConfig::default()
        };
        let behind = ReplicaConfig {
            generation: 2,
            applied: 3,
            voters: vec![1],
            ..ReplicaConfig::default()
        };
        let new = ReplicaConfig {
            generation: 2,
            applied: 4,
            voters: vec![1, 2, 3],
            ..ReplicaConfig::default()
        };
        assert_eq!(newest_config([&old, &new, &behind].into_iter()), Some(&new));
        assert_eq!(newest_config([].into_iter()), None);
    }
}
