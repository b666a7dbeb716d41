//! Searches for shards that have permanently lost the majority of their voters, and re-creates those shards. The search
//! is called a survey. The control group's leader runs it by asking the other directors for the Raft configuration of
//! each of their replicas.

use std::time::Duration;

use holdfast_schema::cluster::DirectorId;
use holdfast_state_store::codec::wire::{Address, ReplicaConfig};
use holdfast_state_store::simulation::{Input, LostShard, SURVEY_INTERVAL, Survey};
use tokio::sync::oneshot;

use super::{DriverKind, SimStore, StoreMessage};

/// The time limit for the other directors to answer, in microseconds.
const DEADLINE_US: u64 = 500_000;

/// The survey of one process.
#[derive(Default)]
pub(super) struct SurveyState {
    survey: Survey,
    next_us: u64,
    /// The time at which the other directors were last asked. `answers` holds their replies since then.
    requested_us: Option<u64>,
    answers: Vec<(DirectorId, Vec<ReplicaConfig>)>,
}

impl SimStore {
    /// The configurations of the local shard replicas. Empty until those replicas have started.
    pub(super) fn replica_configs(&self) -> Vec<ReplicaConfig> {
        self.states.iter().skip(1).map(|state| state.replica_config()).collect()
    }

    /// Records the replica configurations that a director reported.
    pub(super) fn record_replica_configs(
        &mut self,
        from: DirectorId,
        replica_configs: Vec<ReplicaConfig>,
    ) {
        let is_first = self.survey_state.answers.iter().all(|(d, _)| *d != from);
        if self.survey_state.requested_us.is_some() && is_first && !replica_configs.is_empty() {
            self.survey_state.answers.push((from, replica_configs));
        }
    }

    /// Checks whether a shard must be re-created.
    pub(super) fn survey(&mut self, now_us: u64) {
        let shards = self.cluster.shard_count;
        let has_leader: Vec<bool> =
            self.states.iter().skip(1).map(|s| s.progress().leader != 0).collect();
        let leaderless =
            |shard: u16| !has_leader.get(usize::from(shard)).is_some_and(|has_leader| *has_leader);
        if !self.leads_control() || self.is_tie_breaker() || !(0..shards).any(leaderless) {
            self.survey_state.survey.reset();
            self.survey_state.requested_us = None;
            return;
        }
        let Some(requested_us) = self.survey_state.requested_us else {
            if now_us >= self.survey_state.next_us {
                self.survey_state.next_us = now_us + SURVEY_INTERVAL.as_micros() as u64;
                self.survey_state.requested_us = Some(now_us);
                self.survey_state.answers.clear();
                self.record_replica_configs(self.me, self.replica_configs());
                let others = self.cluster.members.values().filter(|m| !m.down && m.id != self.me);
                others.for_each(|m| self.out.push(m.id, StoreMessage::GetReplicaConfigs));
            }
            return;
        };
        if now_us < requested_us + DEADLINE_US {
            return;
        }
        self.survey_state.requested_us = None;
        let Some(view) = self.view.clone() else { return };
        let (now, answers) = (Duration::from_micros(now_us), &self.survey_state.answers);
        let lost = self.survey_state.survey.find_lost_shards(now, &view, &leaderless, answers);
        for lost in lost {
            self.recreate_shard(now_us, lost);
            self.survey_state.survey.on_recreated(now, lost.shard);
        }
    }

    fn recreate_shard(&mut self, now_us: u64, lost: LostShard) {
        let (reply, _) = oneshot::channel();
        self.handle_input(
            DriverKind::Control,
            Input::Propose(Address::CONTROL, lost.entry(), reply),
            now_us,
        );
        self.poll(DriverKind::Control, now_us);
    }
}
