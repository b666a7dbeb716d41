//! Runs discovery while this director leads the control group. While there is no leader, each director runs its own
//! discovery.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use holdfast_node_cluster::Node;
use holdfast_schema::cluster::{
    BackendId, ClusterState, ControlCommand, ControlOutcome, SourceUpdate,
};
use tokio::time::Instant;

use super::outdated::Listings;
use super::plan::{self, Inputs};
use super::poll::Pollers;
use super::reserve::Reserve;
use super::{Discovery, sessions};

/// The minimum interval between two iterations of the discovery loop. It limits the rate of Raft proposals.
const STEP_INTERVAL: Duration = Duration::from_millis(200);

/// The interval between two searches for the sessions of vanished backends. Each search scans every session table.
pub(super) const SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// The time limit for a proposal.
pub(super) const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// After this long without a leader, a director uses its own discovery results. An election takes less time.
const LEADERLESS: Duration = Duration::from_millis(2_500);

/// The state of one term as leader, or of one period without a leader.
struct Leader {
    /// The Raft term, or `None` while there is no leader.
    term: Option<u64>,
    pollers: Pollers,
    /// The cluster state and the health version for which no change is left to propose.
    planned: Option<(Arc<ClusterState>, u64)>,
    vanished: BTreeSet<BackendId>,
    /// The vanished backends that had no sessions in the last scan.
    idle_before: BTreeSet<BackendId>,
    next_scan: Instant,
    /// The time at which each unlisted backend was first seen as such, and its source's `remove-after`.
    unlisted: BTreeMap<BackendId, (Instant, Duration)>,
}

/// Queries the sources and applies the resulting changes, unless another director is the leader.
pub async fn run(discovery: Arc<Discovery>) {
    let (node, mut leader) = (&discovery.node, None::<Leader>);
    let (mut changes, mut alone_from) = (node.changes(), None);
    let mut reserve = Reserve::default();
    let mut listings = Listings::default();
    loop {
        let has_leader = node.store.groups().first().is_none_or(|control| control.leader.is_some());
        alone_from = alone_from.or(Some(Instant::now() + LEADERLESS)).filter(|_| !has_leader);
        let until_alone = alone_from.map(|at| at.saturating_duration_since(Instant::now()));
        let term = node.control_term();
        if let Some(cluster) = node.cluster() {
            reserve.observe(&cluster);
            if has_leader && term.is_none() && leader.is_none() {
                listings.follow(&cluster, SystemTime::now());
            }
        }
        let is_active = term.is_some() || until_alone == Some(Duration::ZERO);
        if leader
            .take_if(|leader| leader.term != term || !is_active)
            .is_some_and(|l| l.term.is_none())
            && let Some(cluster) = node.cluster()
        {
            node.store.discover_locally(&cluster, None);
        }
        let has_sources =
            |c: &Arc<ClusterState>| c.spec.groups.iter().any(|g| !g.discovery.is_empty());
        let Some(cluster) = node.cluster().filter(|cluster| is_active && has_sources(cluster))
        else {
            leader = None;
            discovery.health.set_srv_ranks(Default::default());
            changes.wait(until_alone.filter(|_| !is_active)).await;
            continue;
        };
        let leader = leader.get_or_insert_with(|| Leader::new(term));
        leader.step(&discovery, cluster, &reserve, &mut listings).await;
        tokio::time::sleep(STEP_INTERVAL).await;
        if leader.planned.is_some() {
            let expiries = leader.unlisted.values().map(|(since, time)| *since + *time);
            let due =
                expiries.chain((!leader.vanished.is_empty()).then_some(leader.next_scan)).min();
            tokio::select! {
                () = changes.wait(due.map(|at| at.saturating_duration_since(Instant::now()))) => {}
                () = leader.pollers.changed() => {}
            }
        }
    }
}

impl Leader {
    fn new(term: Option<u64>) -> Leader {
        let (vanished, idle_before) = Default::default();
        Leader {
            term,
            pollers: Pollers::default(),
            planned: None,
            vanished,
            idle_before,
            next_scan: Instant::now(),
            unlisted: BTreeMap::new(),
        }
    }

    /// Starts and ends the timers of `remove-after`. A new leader starts them again.
    fn time_unlisted(&mut self, cluster: &ClusterState, reserve: &Reserve) {
        let before = std::mem::take(&mut self.unlisted);
        for (id, time) in reserve.limits(cluster) {
            let since = before.get(&id).map_or_else(Instant::now, |(since, _)| *since);
            self.unlisted.insert(id, (since, time));
        }
    }

    async fn step(
        &mut self,
        discovery: &Arc<Discovery>,
        cluster: Arc<ClusterState>,
        reserve: &Reserve,
        listings: &mut Listings,
    ) {
        let node = &discovery.node;
        let planned = self.planned.take().filter(|(planned, _)| Arc::ptr_eq(planned, &cluster));
        if planned.is_none() {
            self.pollers.configure(&cluster, &node.spec.discovery_dir);
            // Leave `vanished` empty if there is no leader. Only a leader removes backends, because a removal requires
            // checking the sessions of all directors.
            self.vanished = self.term.map(|_| sessions::vanished(&cluster)).unwrap_or_default();
            self.idle_before.retain(|id| self.vanished.contains(id));
            self.time_unlisted(&cluster, reserve);
        }
        let expired = self.unlisted.iter().filter(|(_, (since, time))| since.elapsed() >= *time);
        let expired: BTreeSet<BackendId> = expired.map(|(id, _)| *id).collect();
        let idle = self.scan(discovery, cluster.discovery.version).await;
        let health = discovery.health.view_for(self.term.is_none());
        let health_version = health.version;
        let has_new_answers = self.pollers.take_changed();
        if has_new_answers
            || self.term.is_none()
            || !idle.is_empty()
            || !expired.is_empty()
            || planned.is_none_or(|(_, version)| version != health_version)
        {
            let state = cluster.clone();
            let answers = listings.screen(&cluster, self.pollers.answers());
            let publisher = discovery.health.clone();
            // With thousands of backends a plan takes milliseconds, so it must not run on an async task.
            let task = tokio::task::spawn_blocking(move || {
                publisher.set_srv_ranks(plan::srv_ranks(&state, &answers));
                plan::updates(&Inputs {
                    cluster: &state,
                    answers: &answers,
                    health: &health.healthy,
                    idle: &idle,
                    expired: &expired,
                })
            });
            let Ok(updates) = task.await else { return };
            match self.term {
                _ if updates.is_empty() => {}
                Some(_) => return propose(node, &cluster, updates).await,
                None => {
                    updates.iter().for_each(log);
                    return node.store.discover_locally(&cluster, Some(&updates));
                }
            }
        }
        self.planned = Some((cluster, health_version));
    }

    /// Returns the vanished backends that had no sessions in two successive scans. A single scan could miss a session
    /// that was being opened or moved to another director.
    async fn scan(&mut self, discovery: &Arc<Discovery>, version: u64) -> BTreeSet<BackendId> {
        if self.vanished.is_empty() || Instant::now() < self.next_scan {
            return BTreeSet::new();
        }
        let idle = sessions::idle(discovery, version, self.vanished.clone()).await;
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
