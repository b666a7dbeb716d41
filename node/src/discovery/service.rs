//! Runs discovery while this director leads the control group (the Raft group that stores membership and
//! configuration). A backend has *vanished* if its source no longer lists it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::cluster::{
    BackendId, ClusterState, ControlCommand, ControlOutcome, SourceUpdate,
};
use tokio::time::Instant;

use super::plan::{self, Inputs};
use super::poll::Pollers;
use super::sessions;
use crate::node::Node;

/// The interval between checks for changes. It also limits the rate of proposals.
const TICK: Duration = Duration::from_millis(200);

/// The interval between two searches for the sessions of vanished backends. Each search scans every session table.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// The time limit for a proposal.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of one term as leader.
struct Leader {
    term: u64,
    pollers: Pollers,
    /// The cluster state and the health version for which no change is left to propose.
    planned: Option<(Arc<ClusterState>, u64)>,
    vanished: BTreeSet<BackendId>,
    /// The vanished backends that had no sessions in the last scan.
    idle_before: BTreeSet<BackendId>,
    next_scan: Instant,
}

/// Queries the sources and proposes the resulting changes whenever this director is the leader.
pub async fn run(node: Arc<Node>) {
    let mut leader: Option<Leader> = None;
    loop {
        crate::clock::next_tick(TICK).await;
        let cluster = node
            .cluster()
            .filter(|cluster| cluster.spec.groups.iter().any(|g| !g.discovery.is_empty()));
        let Some((cluster, term)) =
            cluster.and_then(|cluster| Some((cluster, node.control_term()?)))
        else {
            leader = None;
            continue;
        };
        leader.take_if(|leader| leader.term != term);
        leader.get_or_insert_with(|| Leader::new(term)).step(&node, cluster).await;
    }
}

impl Leader {
    fn new(term: u64) -> Leader {
        let (vanished, idle_before) = Default::default();
        Leader {
            term,
            pollers: Pollers::default(),
            planned: None,
            vanished,
            idle_before,
            next_scan: Instant::now(),
        }
    }

    async fn step(&mut self, node: &Arc<Node>, cluster: Arc<ClusterState>) {
        let planned = self.planned.take().filter(|(planned, _)| Arc::ptr_eq(planned, &cluster));
        if planned.is_none() {
            self.pollers.configure(&cluster, &node.spec.discovery_dir);
            self.vanished = sessions::vanished(&cluster);
            self.idle_before.retain(|id| self.vanished.contains(id));
        }
        let idle = self.scan(node, cluster.discovery.version).await;
        let health = node.health.current();
        let health_version = health.version;
        let has_new_answers = self.pollers.take_changed();
        if has_new_answers
            || !idle.is_empty()
            || planned.is_none_or(|(_, version)| version != health_version)
        {
            let (state, answers) = (cluster.clone(), self.pollers.answers());
            // With thousands of backends a plan takes milliseconds, so it must not run on an async task.
            let task = tokio::task::spawn_blocking(move || {
                plan::updates(&Inputs {
                    cluster: &state,
                    answers: &answers,
                    health: &health.healthy,
                    idle: &idle,
                })
            });
            let Ok(updates) = task.await else { return };
            if !updates.is_empty() {
                return propose(node, &cluster, updates).await;
            }
        }
        self.planned = Some((cluster, health_version));
    }

    /// Returns the vanished backends that had no sessions in two successive scans. A single scan could miss a session
    /// that was being opened or moved to another director.
    async fn scan(&mut self, node: &Arc<Node>, version: u64) -> BTreeSet<BackendId> {
        if self.vanished.is_empty() || Instant::now() < self.next_scan {
            return BTreeSet::new();
        }
        let idle = sessions::idle(node, version, self.vanished.clone()).await;
        self.next_scan = Instant::now() + SCAN_INTERVAL;
        let twice = &idle & &self.idle_before;
        self.idle_before = idle;
        twice
    }
}

/// Proposes a change. After a failure, the next step computes the change again.
async fn propose(node: &Node, cluster: &ClusterState, updates: Vec<SourceUpdate>) {
    let (revision, version) = (cluster.revision, cluster.discovery.version);
    let command = ControlCommand::Discover { revision, version, updates: updates.clone() };
    match node.store.control(command, PROPOSAL_TIMEOUT).await {
        Ok(ControlOutcome::Done { .. }) => updates.iter().for_each(log),
        Ok(ControlOutcome::Refused(refusal)) => {
            tracing::debug!(refusal.message, "discovery results were refused")
        }
        Err(error) => tracing::warn!(%error, "cannot store discovery results; retrying"),
    }
}

fn log(SourceUpdate { group, source, state }: &SourceUpdate) {
    let vanished = state.backends.values().filter(|backend| backend.vanished).count();
    let (backends, left_out) = (state.backends.len() - vanished, state.left_out);
    match &state.error {
        Some(error) => tracing::warn!(
            group,
            source,
            backends,
            vanished,
            left_out,
            error,
            "discovery source is failing"
        ),
        None => tracing::info!(
            group,
            source,
            backends,
            vanished,
            left_out,
            "discovered backends changed"
        ),
    }
}
