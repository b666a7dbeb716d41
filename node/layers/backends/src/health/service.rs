//! Exchanges health reports and health versions with the other directors.
//!
//! A report contains one director's check results. The leader of the control group aggregates the reports into a health
//! version.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::BoxFuture;
use holdfast_node_cluster::{Node, broadcast};
use holdfast_node_os::clock::{TICK, mono_ms, until_next_tick};
use holdfast_node_os::sys;
use holdfast_node_traffic::forward::ForwarderCell;
use holdfast_node_traffic::lan::Lan;
use holdfast_schema::availability::Transitions;
use holdfast_schema::cluster::{
    BackendId, Choices, ClusterState, ControlCommand, DirectorId, ExtensionCommand, Group, GroupId,
    PROXY_GROUP,
};
use holdfast_schema::config::{CheckType, ListenerSpec};
use holdfast_schema::format::Format;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::aggregate::{Aggregator, Finding, HealthReport, HealthVersion};
use super::repeats::LastReceived;
use super::runner::Runner;
use super::target::have_same_targets;
use super::timers::{Interim, Timers};
use super::writers::{self, Seat};
use crate::proxy_reports::Registry;

/// How often the leader re-evaluates backend health while a new health version is due or a timer is running.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);

/// How long health changes are collected before they are reported. A failing rack can cause thousands of changes.
const BATCH_DELAY: Duration = Duration::from_millis(20);

/// The broadcasts about health.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Message {
    /// The results of the sender's health checks.
    HealthReport(HealthReport),
    /// The health of the backends, as decided by the leader.
    HealthVersion(Box<HealthVersion>),
}

/// This director's view of the backends' health.
pub struct Health {
    node: Arc<Node>,
    lan: Option<Arc<Lan>>,
    /// This director's own checks.
    pub runner: Arc<Runner>,
    aggregator: Mutex<Aggregator>,
    version: ArcSwap<HealthVersion>,
    /// Present while the control group has no leader.
    interim: Mutex<Option<Interim>>,
    last_reports: Mutex<LastReceived<HealthReport>>,
    last_versions: Mutex<LastReceived<HealthVersion>>,
    served: Mutex<Option<ServedVips>>,
    /// The *rank* of each backup SRV target, from this leader's latest DNS answers. A rank is added to the backend's
    /// priority.
    srv_ranks: Mutex<BTreeMap<BackendId, u16>>,
    /// For each group, the backend that any director has most recently claimed as active. A restarted leader keeps
    /// these backends active.
    pub(crate) claimed: Mutex<BTreeMap<GroupId, BackendId>>,
}

/// The VIPs that have a healthy backend, and the inputs from which they were computed.
struct ServedVips {
    cluster: Arc<ClusterState>,
    generation: u64,
    vips: Arc<BTreeSet<IpAddr>>,
    obstacles: BTreeMap<BackendId, String>,
}

/// A backend that gets a VIP's new connections, although they cannot reach it through this director.
pub struct Unreached {
    /// The listener's VIP.
    pub vip: IpAddr,
    /// The backend, as `GROUP/BACKEND`.
    pub backend: String,
    /// The reason, with its remedy.
    pub reason: String,
}

impl Health {
    /// Creates the state without any results.
    pub fn new(node: Arc<Node>, lan: Option<Arc<Lan>>) -> Health {
        Health {
            node,
            lan,
            // Checks may use half of the file descriptors. The other half is left for connections, files and requests.
            runner: Runner::new(sys::file_limit() / 2),
            aggregator: Mutex::default(),
            version: ArcSwap::default(),
            interim: Mutex::default(),
            last_reports: Mutex::default(),
            last_versions: Mutex::default(),
            served: Mutex::default(),
            srv_ranks: Mutex::default(),
            claimed: Mutex::default(),
        }
    }

    /// Handles a director's message without parsing it, if it repeats that director's last report or version. Returns
    /// whether it does.
    fn receive_repeat(&self, from: DirectorId, message: &[u8]) -> bool {
        let report = self.last_reports.lock().repeated(from, message);
        // A repeated version has already been applied.
        report.map(|report| self.record_report(from, report)).is_some()
            || self.last_versions.lock().repeated(from, message).is_some()
    }

    /// Handles another director's message, which is a [`Message`] in JSON.
    pub fn receive(&self, from: DirectorId, bytes: Vec<u8>) -> serde_json::Result<()> {
        if self.receive_repeat(from, &bytes) {
            return Ok(());
        }
        match serde_json::from_slice(&bytes)? {
            Message::HealthReport(report) => {
                let report = self.last_reports.lock().record(from, bytes, report);
                self.record_report(from, report);
            }
            Message::HealthVersion(version) => {
                let version = self.last_versions.lock().record(from, bytes, *version);
                self.apply(version);
            }
        }
        Ok(())
    }

    fn record_report(&self, from: DirectorId, report: Arc<HealthReport>) {
        if self.aggregator.lock().report(from, report, mono_ms()) {
            self.node.notify();
        }
    }

    /// Applies a version if it is newer than the current version.
    fn apply(&self, version: Arc<HealthVersion>) {
        let is_newer = |current: &HealthVersion| version.version > current.version;
        if is_newer(
            &self.version.rcu(|current| if is_newer(current) { &version } else { current }.clone()),
        ) {
            self.node.notify();
        }
    }

    /// Sets the ranks (priority offsets) of SRV targets for the next health version. Backends without an entry keep
    /// their ranks.
    pub(crate) fn set_srv_ranks(&self, ranks: BTreeMap<BackendId, u16>) {
        if std::mem::replace(&mut *self.srv_ranks.lock(), ranks.clone()) != ranks {
            self.node.notify();
        }
    }

    /// Whether the cluster has two directors and no tie-breaker, and the directors cannot reach each other although
    /// both may be running.
    pub(crate) fn is_split_pair(&self, state: &ClusterState) -> bool {
        state.is_bare_pair()
            && !state.members.values().any(|member| state.has_stopped(member))
            && !self.node.store.peers().iter().any(|peer| peer.up)
    }

    /// The latest version.
    pub fn current(&self) -> Arc<HealthVersion> {
        self.version.load_full()
    }

    /// Returns the current health version, for building the forwarding tables. If there is no leader, backends that the
    /// version lacks get this director's own check results. The same applies while the version is still empty after a
    /// start.
    pub fn view(&self, leaderless: bool) -> Arc<HealthVersion> {
        let mut version = self.current();
        if leaderless || version.healthy.is_empty() {
            let view = Arc::make_mut(&mut version);
            let cluster = self.node.cluster();
            if let Some(cluster) = cluster.as_ref().filter(|_| view.version == 0) {
                view.transitions = Transitions::resumed(&cluster.extensions.choices);
            }
            for (id, local) in self.runner.local() {
                if let Some(is_healthy) = local.healthy {
                    view.healthy.entry(id).or_insert(is_healthy);
                }
            }
            if let Some(cluster) = &cluster {
                writers::withhold_others(cluster, view);
            }
        }
        version
    }

    /// Like [`Health::view`], but without a leader this director's own results override the health version. The version
    /// could otherwise stay stale indefinitely, because a cluster of two has no leader while its voter is down.
    pub fn view_for(&self, leaderless: bool) -> Arc<HealthVersion> {
        let mut version = self.view(leaderless);
        if !leaderless {
            return version;
        }
        let view = Arc::make_mut(&mut version);
        view.release();
        if !self.may_be_cut_off() {
            let own = self.runner.report();
            view.healthy.extend(&own.healthy);
            view.findings.retain(|id, _| !own.healthy.contains_key(id));
            view.findings
                .extend(own.findings.iter().filter(|(id, _)| own.healthy.contains_key(id)));
        }
        if let Some(interim) = &*self.interim.lock() {
            view.transitions = interim.version.transitions.clone();
        }
        if let Some(cluster) = self.node.cluster() {
            writers::withhold_others(&cluster, view);
        }
        version
    }

    /// Whether this director may have lost its network, which would make its checks fail. If it acted on those
    /// failures, it would end the sessions of healthy backends when the network returns.
    fn may_be_cut_off(&self) -> bool {
        if let Some(lan) = &self.lan {
            return lan.was_detached();
        }
        let (cluster, report) = (self.node.cluster(), self.runner.report());
        let groups = cluster.iter().flat_map(|cluster| cluster.groups.values());
        // Ignore the proxies, because a proxy on this machine passes its check even without a network.
        let remote = groups
            .filter(|g| g.spec.health.check.kind != CheckType::None && g.spec.name != PROXY_GROUP);
        let mut checked = remote.flat_map(|g| g.backends.values()).peekable();
        checked.peek().is_some() && !checked.any(|b| report.healthy.get(&b.id) == Some(&true))
    }

    /// The VIPs that have a healthy backend according to this director's own checks.
    pub fn healthy_vips(&self, cluster: &Arc<ClusterState>) -> Arc<BTreeSet<IpAddr>> {
        let generation = self.runner.generation();
        let mut served = self.served.lock();
        if let Some(known) = &*served
            && known.generation == generation
            && Arc::ptr_eq(&known.cluster, cluster)
        {
            return known.vips.clone();
        }
        let local = self.runner.report();
        let up = |group: &str| {
            let group = cluster.groups.get(group);
            group.is_some_and(|g| {
                g.backends.values().any(|b| {
                    local.healthy.get(&b.id) == Some(&true)
                        || local.findings.get(&b.id) == Some(&Finding::LoginRefused)
                })
            })
        };
        let listeners = cluster.listeners.values();
        let vips: BTreeSet<IpAddr> =
            listeners.filter(|l| up(&l.spec.group)).map(|l| l.spec.vip).collect();
        let vips = Arc::new(vips);
        let obstacles = self.runner.obstacles();
        *served = Some(ServedVips {
            cluster: cluster.clone(),
            generation,
            vips: vips.clone(),
            obstacles,
        });
        vips
    }

    /// The backends that are healthy in the cluster, but that clients cannot reach through this director.
    pub fn unreached(&self, cluster: &Arc<ClusterState>) -> Vec<Unreached> {
        self.healthy_vips(cluster);
        let (served, current, mut unreached) = (self.served.lock(), self.current(), Vec::new());
        let Some(ServedVips { obstacles, .. }) =
            served.as_ref().filter(|s| !s.obstacles.is_empty())
        else {
            return unreached;
        };
        for ListenerSpec { vip, group, .. } in
            cluster.listeners.values().map(|listener| &listener.spec)
        {
            let backends = cluster.groups.get(group).into_iter().flat_map(|group| &group.backends);
            let in_use = backends
                .filter(|(_, b)| !b.spec.is_spare(group))
                .filter(|(_, b)| !b.spec.draining && current.healthy.get(&b.id) == Some(&true));
            unreached.extend(in_use.filter_map(|(name, backend)| {
                let reason = obstacles.get(&backend.id)?.clone();
                Some(Unreached { vip: *vip, backend: format!("{group}/{name}"), reason })
            }));
        }
        unreached
    }

    /// Runs the checks and broadcasts their results. The leader also produces and broadcasts health versions.
    pub fn run(
        self: Arc<Self>,
        forwarder: ForwarderCell,
        proxies: Arc<Registry>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let node = &self.node;
            self.runner.attach(node.clone(), forwarder);
            let report_results = async {
                loop {
                    self.runner.changed.notified().await;
                    tokio::time::sleep(BATCH_DELAY).await;
                    node.notify();
                }
            };
            let report = |_| {
                let report = self.runner.report();
                self.record_report(node.me()?, report.clone());
                Some(report)
            };
            let version = |_| {
                let current = self.current();
                (node.control_term()? <= current.version >> 32).then_some(current)
            };
            let (choices, unstored) = watch::channel(None);
            tokio::join!(
                report_results,
                self.follow_cluster(&proxies, choices),
                self.store_choices(unstored),
                broadcast::publish(node, report, |report| Message::HealthReport(report.clone())),
                broadcast::publish(node, version, |version| Message::HealthVersion(
                    version.clone().into()
                )),
            );
        })
    }

    /// Proposes the leader's choices to the control group: the active backends, and the tiers that groups keep using
    /// during a `failback-delay`. If a proposal fails, the leader's next step sends the choices again.
    async fn store_choices(&self, mut unstored: watch::Receiver<Option<Choices>>) {
        while unstored.changed().await.is_ok() {
            let Some(choices) = unstored.borrow_and_update().clone() else { continue };
            let command = ControlCommand::Extension(ExtensionCommand::Choose(choices));
            if let Err(error) = self.node.store.control(command, TICK).await {
                tracing::warn!(%error, "cannot store the choice of backends; retrying");
            }
            tokio::time::sleep(BATCH_DELAY).await;
        }
    }

    /// Returns the active backends and tiers chosen in the current health version, if the cluster state lacks them.
    /// Returns `None` if that version is not from `term`. `state` is the cluster state from which the version was
    /// derived.
    fn unstored_choices(&self, term: u64, state: &ClusterState) -> Option<Choices> {
        let (current, stored) = (self.current(), &state.extensions.choices);
        let may_store = current.version >> 32 == term;
        let mut new = current.transitions.choices(stored.version);
        if state.format < Format::TWELFTH {
            new.fenced.clear();
        }
        (may_store && new != *stored).then_some(new)
    }

    /// Configures the checks after each change of the cluster state, and runs the leader's steps.
    async fn follow_cluster(&self, proxies: &Registry, choices: watch::Sender<Option<Choices>>) {
        let (mut changes, mut timers) = (self.node.changes(), Timers::default());
        let mut configured: Option<Arc<ClusterState>> = None;
        loop {
            let (mut pause, mut unstored) = (None, None);
            let is_current = self.node.store.has_current_cluster();
            if let Some(state) = self.node.cluster() {
                let old = configured.replace(state.clone());
                let is_new = old.as_ref().is_none_or(|old| !Arc::ptr_eq(old, &state));
                if is_new {
                    let unaffected = old.filter(|old| have_same_targets(old, &state));
                    if unaffected.is_none() {
                        self.runner.configure(&state);
                    }
                    if unaffected.is_none_or(|old| old.members != state.members) {
                        self.aggregator.lock().invalidate();
                    }
                    self.last_reports.lock().retain(|id| state.members.contains_key(&id));
                    self.last_versions.lock().retain(|id| state.members.contains_key(&id));
                    self.node.notify();
                }
                if self.step_without_leader(&state, proxies) {
                    pause = Some(until_next_tick(BUSY_INTERVAL));
                }
                if let Some(term) = self.node.control_term().filter(|_| is_current) {
                    let stopping = proxies.stopping(&state, mono_ms());
                    let is_busy = !stopping.is_empty()
                        | self.lead(term, (&state, is_new), &mut timers, stopping);
                    unstored = self.unstored_choices(term, &state);
                    // Wake up periodically even when idle, because the leader must notice when a report expires.
                    pause = Some(until_next_tick(if is_busy { BUSY_INTERVAL } else { TICK }));
                }
            }
            choices.send_replace(unstored);
            changes.wait(pause).await;
        }
    }

    /// Runs the leader's timers for this director alone while there is no leader. Returns whether a timer is running.
    fn step_without_leader(&self, state: &ClusterState, proxies: &Registry) -> bool {
        if self.node.store.groups().first().is_some_and(|control| control.leader.is_some()) {
            if self.interim.lock().take().is_some() {
                self.node.notify();
            }
            return false;
        }
        let (own, now_ms) = (Arc::unwrap_or_clone(self.view_for(true)), mono_ms());
        let (stopping, srv_ranks) =
            (proxies.stopping(state, now_ms), self.next_srv_ranks(state, &own));
        let mut interim = self.interim.lock();
        let interim =
            interim.get_or_insert_with(|| Interim::new(Arc::unwrap_or_clone(self.view(true))));
        if interim.advance(state, own, stopping, srv_ranks, now_ms) {
            self.node.notify();
        }
        interim.is_running()
    }

    fn next_srv_ranks(
        &self,
        state: &ClusterState,
        current: &HealthVersion,
    ) -> BTreeMap<BackendId, u16> {
        let (new, old) = (self.srv_ranks.lock(), &current.transitions.srv_ranks);
        // Publish no ranks while any director is too old to apply them, because that director would choose different
        // backends from the others.
        if new.is_empty() && old.is_empty() {
            return BTreeMap::new();
        }
        let backups =
            state.groups.values().flat_map(|g| g.backends.values()).filter(|b| b.spec.backup);
        let ranks = backups.filter_map(|b| Some((b.id, *new.get(&b.id).or(old.get(&b.id))?)));
        ranks.filter(|(_, rank)| *rank > 0).collect()
    }

    fn seat(&self, state: &ClusterState, current: &HealthVersion, group: &Group) -> Seat {
        let claimed = self.claimed.lock().get(&group.id).copied();
        // After a promotion, the stored choice is the former writer for a moment.
        let stored = state.extensions.choices.active.get(&group.id);
        let stored = stored.filter(|id| !current.transitions.fenced.contains(id));
        let holder = stored.or(current.transitions.active.get(&group.id)).copied().or(claimed);
        // Keep the active backend while the two directors of a pair cannot reach each other. Each director can then
        // keep its current lease, but cannot obtain a lease for another backend.
        let is_fixed = holder.is_some() && self.is_split_pair(state);
        Seat { holder, is_fixed: is_fixed && group.spec.single_active }
    }

    /// Whether the leader would select the active backends of `current` again.
    fn keeps_selection(&self, state: &ClusterState, current: &HealthVersion) -> bool {
        state.groups.values().filter(|group| group.spec.selects_backend()).all(|group| {
            let next = writers::next_active(group, &self.seat(state, current, group), current);
            next.as_ref() == current.transitions.active.get(&group.id)
        })
    }

    /// Produces a new health version if one is due. Returns whether there was anything to do.
    fn lead(
        &self,
        term: u64,
        (state, is_new_state): (&ClusterState, bool),
        timers: &mut Timers,
        stopping: BTreeSet<BackendId>,
    ) -> bool {
        let mut current = self.current();
        if current.version == 0 {
            Arc::make_mut(&mut current).transitions =
                Transitions::resumed(&state.extensions.choices);
        }
        let new_leader = current.version >> 32 < term;
        if new_leader {
            *timers = Timers::default();
        }
        // Aggregate only when needed, because it takes milliseconds with thousands of backends. Also skip the
        // aggregation if this leader has lost the LAN. Its checks then fail even for healthy backends, and the other
        // directors would receive those results when the LAN returns.
        let detached = self.lan.as_ref().is_some_and(|lan| lan.was_detached());
        let aggregates = new_leader || (!detached && self.aggregator.lock().due(mono_ms()));
        let (before, srv_ranks) = (&current.transitions, self.next_srv_ranks(state, &current));
        // Return if nothing can have changed. A new cluster state counts as a change even without an aggregation,
        // because a changed weight or drain can start a slow start or a failback delay.
        if !aggregates
            && (!is_new_state || detached)
            && !timers.is_running()
            && stopping == before.stopping
            && srv_ranks == before.srv_ranks
            && self.keeps_selection(state, &current)
        {
            return detached;
        }
        let aggregate = || {
            let backends: BTreeSet<BackendId> =
                state.groups.values().flat_map(|g| g.backends.values().map(|b| b.id)).collect();
            let live = state.members.values().filter(|m| !m.down).map(|m| m.id).collect();
            self.aggregator.lock().next(term, &current, &backends, &live, mono_ms())
        };
        let aggregated = aggregates.then(aggregate).flatten();
        let is_aggregated = aggregated.is_some();
        let mut next = aggregated.unwrap_or_else(|| HealthVersion {
            version: current.version + 1,
            ..(*current).clone()
        });
        let timed = |healthy: &BTreeMap<BackendId, bool>| Transitions {
            stopping,
            srv_ranks,
            ..timers.advance(state, &current, healthy, mono_ms())
        };
        writers::decide(state, &current, &mut next, timed, |group| {
            self.seat(state, &current, group)
        });
        let has_changed =
            next.transitions != current.transitions || next.healthy != current.healthy;
        if is_aggregated || has_changed && !new_leader {
            tracing::info!(version = next.version, "new health version");
            self.apply(Arc::new(next));
        }
        true
    }
}
