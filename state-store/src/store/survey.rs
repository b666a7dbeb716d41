//! Detects shards that have permanently lost a majority of their voters. A lost shard is re-created as a new
//! generation, and this module selects that generation's first voter.
//!
//! The check runs on the leader of the control group. The caller supplies the input by asking all directors for the
//! configurations of their replicas.

use std::time::Duration;

use holdfast_schema::cluster::{ClusterState, DirectorId};

use super::published::View;
use crate::codec;
use crate::codec::wire::{ControlEntry, ReplicaConfig};

/// How often the control leader looks for shards without a majority.
pub const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

/// A shard counts as lost if, for this long, all members respond and none of them knows the shard's voters.
const VOTERS_UNKNOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// Grace period after a shard was re-created, during which its replicas start and elect a leader.
const RECREATION_GRACE: Duration = Duration::from_secs(5);

/// A shard that has to be re-created.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LostShard {
    /// The shard.
    pub shard: u16,
    /// The generation that ends.
    pub old_generation: u32,
    /// The director whose replica is the first voter of the next generation.
    pub voter: DirectorId,
}

impl LostShard {
    /// The log entry that the control group has to commit.
    pub fn entry(self) -> Vec<u8> {
        let LostShard { shard, old_generation, voter } = self;
        codec::encode(&ControlEntry::Reform { shard, old_generation, voter })
    }
}

/// The control leader's observations of one shard.
#[derive(Clone, Default)]
struct ShardObservation {
    /// The time since which no member has reported the shard's voters.
    voters_unknown_since: Option<Duration>,
    /// The time at which the shard was last re-created.
    recreated_at: Option<Duration>,
}

/// The control leader's observations of all shards. Times are relative to an arbitrary origin, which must be the same
/// for all calls.
#[derive(Default)]
pub struct Survey {
    shards: Vec<ShardObservation>,
}

impl Survey {
    /// Resets the observations. Call this when every shard has a leader, or when this director is not the control
    /// leader.
    pub fn reset(&mut self) {
        self.shards.iter_mut().for_each(|observation| observation.voters_unknown_since = None);
    }

    /// Records that a shard was re-created.
    pub fn on_recreated(&mut self, now: Duration, shard: u16) {
        if let Some(observation) = self.shards.get_mut(usize::from(shard)) {
            observation.recreated_at = Some(now);
        }
    }

    /// Returns the shards to re-create, based on the reports of the directors that responded.
    pub fn find_lost_shards(
        &mut self,
        now: Duration,
        view: &View,
        leaderless: &dyn Fn(u16) -> bool,
        answers: &[(DirectorId, Vec<ReplicaConfig>)],
    ) -> Vec<LostShard> {
        self.shards.resize(view.shards.len(), ShardObservation::default());
        let mut lost = Vec::new();
        for (shard, (form, observation)) in (0u16..).zip(view.shards.iter().zip(&mut self.shards)) {
            if !leaderless(shard) {
                observation.voters_unknown_since = None;
                continue;
            }
            if observation.recreated_at.is_some_and(|at| now < at + RECREATION_GRACE) {
                continue;
            }
            let old_generation = form.generation;
            let known = answers.iter().filter_map(|(d, f)| Some((*d, f.get(usize::from(shard))?)));
            let voter =
                first_voter(&view.cluster, old_generation, known, answers.len(), now, observation);
            lost.extend(voter.map(|voter| LostShard { shard, old_generation, voter }));
        }
        lost
    }
}

/// Returns the director that should start the generation after `old_generation`, or `None` if the voters of
/// `old_generation` may still return. Replicas in an older generation are ignored, because they have no record of these
/// voters.
fn first_voter<'a>(
    cluster: &ClusterState,
    old_generation: u32,
    known: impl Iterator<Item = (DirectorId, &'a ReplicaConfig)>,
    answered: usize,
    now: Duration,
    observation: &mut ShardObservation,
) -> Option<DirectorId> {
    let known: Vec<(DirectorId, &ReplicaConfig)> = known.collect();
    let best = known
        .iter()
        .filter(|(_, f)| f.generation == old_generation && !f.voters.is_empty())
        .max_by_key(|(_, f)| f.applied);
    match best {
        Some(&(director, form)) => {
            observation.voters_unknown_since = None;
            // Prefer a surviving voter as the new first voter. The most recent report may come from a director that
            // knows the voters but has no copy of the shard.
            let voted = |(director, own): &&(DirectorId, &ReplicaConfig)| {
                let replica = cluster.members.get(director).map_or(0, |m| m.replica.0);
                own.generation == old_generation
                    && own.voter_sets().any(|set| set.contains(&replica))
            };
            let survivor = known.iter().filter(voted).max_by_key(|(_, own)| own.applied);
            let director = survivor.filter(|_| cluster.is_placed()).map_or(director, |s| s.0);
            has_lost_majority(cluster, form, &known).then_some(director)
        }
        // No replica knows the voters. Act only if all members have responded, and only after a delay.
        None if answered == cluster.members.len() => {
            let since = *observation.voters_unknown_since.get_or_insert(now);
            (now > since + VOTERS_UNKNOWN_TIMEOUT)
                .then(|| cluster.members.keys().next().copied())
                .flatten()
        }
        // In a pair, do not wait for the director that is down. It proposes its sessions again when it returns.
        None if answered == 1
            && cluster.members.len() == 2
            && cluster.members.values().any(|m| m.down) =>
        {
            let since = *observation.voters_unknown_since.get_or_insert(now);
            known
                .first()
                .filter(|_| now > since + VOTERS_UNKNOWN_TIMEOUT)
                .map(|(director, _)| *director)
        }
        None => {
            observation.voters_unknown_since = None;
            None
        }
    }
}

/// Whether this Raft configuration can no longer commit anything, not even a configuration change. A joint
/// configuration needs a majority in both the old and the new set of voters. However, some voters may already have
/// moved on to the next configuration. A joint configuration therefore counts as lost only if all surviving voters of
/// both sets have responded.
fn has_lost_majority(
    cluster: &ClusterState,
    form: &ReplicaConfig,
    reports: &[(DirectorId, &ReplicaConfig)],
) -> bool {
    // With a tie-breaker, count a voter that is down as lost. In such a cluster each shard has only one voter, because
    // the tie-breaker stores no sessions. Replacing that voter is safe, because the tie-breaker confirms that it is
    // down. The voter proposes its sessions again when it returns.
    let may_vote = |down: bool| !down || cluster.extensions.tie_breaker.is_none();
    let member = |r: u64| cluster.members.values().find(|m| m.replica.0 == r && may_vote(m.down));
    let lost = |half: &[u64]| {
        let gone = half.iter().filter(|r| member(**r).is_none()).count();
        gone > (half.len() - 1) / 2
    };
    let left =
        |half: &[u64]| half.iter().filter_map(|r| member(*r)).map(|m| m.id).collect::<Vec<_>>();
    let joint = !form.outgoing.is_empty();
    form.voter_sets().any(lost)
        && (!joint
            || form
                .voter_sets()
                .flat_map(left)
                .all(|id| reports.iter().any(|(director, _)| *director == id)))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use holdfast_schema::bucket::BucketKey;
    use holdfast_schema::cluster::{Member, ReplicaId};

    use super::*;
    use crate::codec::disk::ShardGeneration;
    use crate::control::{InitParams, init_cluster};

    fn cluster() -> ClusterState {
        init_cluster(InitParams {
            cluster_id: "0123456789abcdef0123456789abcdef".into(),
            bucket_key: BucketKey([7; 16]),
            shards: 1,
            ca_certificate: "certificate".into(),
            ca_key: "key".into(),
            name: "d1".into(),
            address: "10.0.0.1:7000".parse().unwrap(),
            key_fingerprint: [1; 32],
            connected: Vec::new(),
        })
        .cluster
    }

    #[test]
    fn replicas_of_other_generations_do_not_affect_recreation() {
        let cluster = cluster();
        // Replica 9, the only voter of generation 1, was lost. The log of generation 1 is longer than that of
        // generation 2.
        let old = ReplicaConfig {
            generation: 1,
            applied: 900,
            voters: vec![9],
            ..ReplicaConfig::default()
        };
        let new = ReplicaConfig {
            generation: 2,
            applied: 3,
            voters: vec![1],
            ..ReplicaConfig::default()
        };
        let me = DirectorId(1);
        let voter_for = |old_generation, forms: &[&ReplicaConfig]| {
            let known = forms.iter().map(|f| (me, *f));
            first_voter(
                &cluster,
                old_generation,
                known,
                1,
                Duration::ZERO,
                &mut ShardObservation::default(),
            )
        };
        assert_eq!(voter_for(1, &[&old]), Some(me));
        assert_eq!(voter_for(2, &[&old, &new]), None, "the shard has already been re-created");
        assert_eq!(voter_for(2, &[&old]), None, "generation 2 has not started yet");
    }

    /// A joint configuration needs a majority in both of its voter sets (halves). In this test, replicas 4 and 5 lose
    /// their data and return as replicas 6 and 7.
    #[test]
    fn joint_configuration_is_lost_if_either_half_lacks_majority() {
        let members = |replicas: [u64; 5]| {
            let mut cluster = cluster();
            let first = cluster.members[&DirectorId(1)].clone();
            for (id, replica) in (1..).map(DirectorId).zip(replicas) {
                let member = Member { id, replica: ReplicaId(replica), ..first.clone() };
                cluster.members.insert(id, member);
            }
            cluster
        };
        let joint = ReplicaConfig {
            generation: 1,
            applied: 50,
            voters: vec![1, 2, 3],
            outgoing: vec![1, 4, 5],
        };
        let unknown = ReplicaConfig { generation: 1, ..ReplicaConfig::default() };
        let voter_for = |replicas, joint: &ReplicaConfig, answered: u32| {
            let forms = [joint, joint, joint, &unknown, &unknown];
            let known = (1..=answered).map(DirectorId).zip(forms);
            let (cluster, observation) = (members(replicas), &mut ShardObservation::default());
            first_voter(&cluster, 1, known, answered as usize, Duration::ZERO, observation)
        };
        let mirrored = ReplicaConfig {
            voters: joint.outgoing.clone(),
            outgoing: joint.voters.clone(),
            ..joint.clone()
        };
        for form in [&joint, &mirrored] {
            assert_eq!(voter_for([1, 2, 3, 4, 5], form, 5), None);
            assert_eq!(
                voter_for([1, 2, 3, 4, 7], form, 5),
                None,
                "replicas 1 and 4 are a majority"
            );
            assert!(
                voter_for([1, 2, 3, 6, 7], form, 5).is_some(),
                "replica 1 alone is not a majority of 1, 4 and 5"
            );
            assert_eq!(
                voter_for([1, 2, 3, 6, 7], form, 2),
                None,
                "replica 3 did not respond and may have left the joint configuration"
            );
            assert!(voter_for([1, 2, 3, 6, 7], form, 3).is_some());
        }
    }

    #[test]
    fn shard_is_recreated_only_after_grace_periods() {
        let form = ShardGeneration { generation: 4, first_voter: ReplicaId(1) };
        let cluster = Arc::new(cluster());
        let view = View {
            cluster,
            shards: vec![form],
            ca_key: String::new(),
            history: Default::default(),
        };
        let (me, s) = (DirectorId(1), Duration::from_secs);
        let empty = [(me, vec![ReplicaConfig { generation: 4, ..ReplicaConfig::default() }])];
        let lost = [LostShard { shard: 0, old_generation: 4, voter: me }];
        let mut survey = Survey::default();
        let leaderless = |_| true;
        assert!(survey.find_lost_shards(s(0), &view, &leaderless, &empty).is_empty());
        assert!(
            survey.find_lost_shards(s(2), &view, &leaderless, &[]).is_empty(),
            "a member that did not respond may know the voters"
        );
        assert!(survey.find_lost_shards(s(3), &view, &leaderless, &empty).is_empty());
        assert!(
            survey.find_lost_shards(s(5), &view, &|_| false, &empty).is_empty(),
            "the shard has a leader"
        );
        assert!(survey.find_lost_shards(s(7), &view, &leaderless, &empty).is_empty());
        assert_eq!(survey.find_lost_shards(s(11), &view, &leaderless, &empty), lost);
        survey.on_recreated(s(11), 0);
        assert!(survey.find_lost_shards(s(15), &view, &leaderless, &empty).is_empty());
        assert_eq!(survey.find_lost_shards(s(16), &view, &leaderless, &empty), lost);
    }
}
