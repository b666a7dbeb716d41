//! Applies the outputs of the [`machine`](super::machine): starts the guard, sets routes and proposes commands.
//!
//! The guard is the process that withdraws a director's routes when its daemon crashes or hangs. The guard does so by
//! closing the TUN device that carries the routes, which is called a *release*. A local IP (LIP) is a source address
//! that directors use for packets to backends. A *level* is the preference with which a set of routes is announced.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_schema::cluster::{ClusterState, ControlOutcome, DirectorId};
use tokio::time::Instant;

use super::desired::{
    DesiredLevels, Level, METRIC_BEST, METRIC_DRAINING, METRIC_OTHERS, METRIC_WORSE,
};
use super::flush_job::FlushJob;
use super::machine::{ClusterRequest, Inputs, Machine, Outputs, Stage};
use super::others;
use super::sole_director::SoleDirector;
use super::view::{InputBuilder, Observations, command};
use crate::bird::Exported;
use crate::clock::mono_ms;
use crate::guard::child::GuardError;
use crate::netlink::Netlink;
use crate::netlink::routes::{Announcements, DesiredRoutes};
use crate::node::{AnnouncerStatus, Node};
use crate::readiness;

/// Polling intervals: `BUSY_INTERVAL` during a transition, `IDLE_INTERVAL` otherwise.
const BUSY_INTERVAL: Duration = Duration::from_millis(20);
const IDLE_INTERVAL: Duration = Duration::from_millis(50);

/// The interval at which the kernel's routes are compared with the desired routes, even if those have not changed.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);

/// The time limit for a command that is proposed to the cluster.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// A guard whose heartbeat is older than this counts as frozen.
const GUARD_FROZEN_AFTER: Duration = Duration::from_secs(2);

/// The delay in milliseconds between a failed attempt to start the guard and the next attempt.
const GUARD_RETRY_MS: u64 = 1_000;

/// Runs the announcement state machine of one director and carries out its decisions.
pub struct Announcer {
    node: Arc<Node>,
    machine: Machine,
    flush: FlushJob,
    input_builder: InputBuilder,
    sole_director: SoleDirector,
    announcements: Option<Announcements>,
    applied: Option<(u32, DesiredRoutes)>,
    next_reconcile: Instant,
    last_desired: DesiredLevels,
    guard_error: Option<String>,
    guard_retry_ms: u64,
}

/// Converts BIRD's exported routes into announcement levels. Addresses that should not be announced are ignored.
fn exported_levels(
    exported: &Exported,
    cluster: &ClusterState,
    me: DirectorId,
    desired: DesiredLevels,
    withheld: &BTreeSet<IpAddr>,
) -> DesiredLevels {
    let vips: Vec<IpAddr> = cluster.vips().into_iter().filter(|v| !withheld.contains(v)).collect();
    let (own_lips, others): (Vec<_>, Vec<_>) =
        cluster.lips.iter().partition(|(_, a)| a.owner == Some(me));
    let ips = |list: &[(&IpAddr, _)]| list.iter().map(|(ip, _)| **ip).collect::<Vec<_>>();
    let (own_lips, others) = (ips(&own_lips), ips(&others));
    let all: Vec<IpAddr> = own_lips.iter().chain(&others).copied().collect();
    let level = |set: &[IpAddr], normal: bool, desired_level: Level| {
        if set.is_empty() {
            return desired_level;
        }
        let announced = set.iter().any(|a| exported.routes.contains_key(a));
        match () {
            () if !announced => Level::Nothing,
            () if exported.none_better(set.iter().copied(), METRIC_DRAINING) => Level::Draining,
            () if normal => Level::Normal,
            () => Level::Worse,
        }
    };
    let vips_normal = exported.has_all(vips.iter().copied(), METRIC_WORSE - 1);
    let lips_normal =
        exported.has_all(own_lips, METRIC_BEST) && exported.has_all(others, METRIC_OTHERS);
    DesiredLevels {
        vips: level(&vips, vips_normal, desired.vips),
        lips: level(&all, lips_normal, desired.lips),
    }
}

impl Announcer {
    /// Creates the announcer for this node.
    pub fn new(node: Arc<Node>) -> Announcer {
        // Use a separate netlink socket, so that a route change does not wait for another task's netlink dump request.
        let open_netlink = || Netlink::open().unwrap_or_else(|_| node.netlink.clone());
        let announcements = (node.spec.announce.as_ref().filter(|_| node.lan.is_none()))
            .map(|a| Announcements::new(open_netlink(), a.table));
        Announcer {
            sole_director: SoleDirector::new(&node),
            node,
            machine: Machine::new(mono_ms()),
            flush: FlushJob::default(),
            input_builder: InputBuilder::default(),
            announcements,
            applied: None,
            next_reconcile: Instant::now(),
            last_desired: DesiredLevels::default(),
            guard_error: None,
            guard_retry_ms: 0,
        }
    }

    /// Runs until the daemon stops, then withdraws the routes.
    pub async fn run(mut self) {
        while !self.node.withdrawing.load(Ordering::Relaxed) {
            let busy = self.step().await;
            crate::clock::next_tick(if busy { BUSY_INTERVAL } else { IDLE_INTERVAL }).await;
        }
        if !self.sole_director.routes_kept() {
            self.apply_routes(DesiredLevels::default(), &BTreeSet::new()).await;
        }
    }

    /// Runs one iteration. Returns whether a transition is in progress.
    async fn step(&mut self) -> bool {
        let now_ms = mono_ms();
        self.detect_route_loss(now_ms);
        let cluster = self.node.cluster();
        let withheld = match &cluster {
            Some(cluster) => self.node.health.withheld(&self.node, cluster),
            None => BTreeSet::new(),
        };
        self.sole_director.update(&self.node, cluster.as_deref());
        let inputs = self.inputs(now_ms, cluster.as_deref(), &withheld);
        let out = self.machine.step(&inputs);
        // The state machine does not request a guard in two cases where a guard is still needed. The first is after a
        // failed attempt to start the guard. The second is when this director is the cluster's only member and has kept
        // its routes although the guard has exited.
        if out.guard || self.guard_error.is_some() || self.sole_director.routes_kept() {
            self.ensure_guard(now_ms).await;
        }
        self.flush.step(&self.node, out.flush);
        if out.desired != self.last_desired {
            tracing::info!(vips = ?out.desired.vips, lips = ?out.desired.lips, "announcing");
            self.node.record_change();
        }
        self.last_desired = out.desired;
        self.apply_routes(out.desired, &withheld).await;
        for request in &out.requests {
            self.propose(*request);
        }
        if let Some(bird) = &self.node.bird {
            bird.expect_change(out.awaiting_bird);
        }
        self.publish(&inputs);
        self.busy(&out)
    }

    fn busy(&self, out: &Outputs) -> bool {
        out.awaiting_bird || !matches!(self.machine.stage(), Stage::Serving | Stage::Drained)
    }

    /// Notifies the state machine if the guard released the routes, or if the heartbeat thread detected a stall (a
    /// period in which the daemon did not run).
    fn detect_route_loss(&mut self, now_ms: u64) {
        if let Some(guard) = &self.node.guard
            && guard.kill_if_frozen(GUARD_FROZEN_AFTER)
        {
            tracing::warn!("killed the frozen guard; starting a new one");
        }
        if let Some(guard) = &self.node.guard
            && let Some(reason) = guard.poll()
        {
            self.applied = None;
            if guard.has_device() {
                tracing::warn!(reason = reason.label(), "the guard exited; starting a new one");
                return;
            }
            if reason.is_orderly() {
                tracing::info!("the guard released the routes as requested");
            } else {
                tracing::warn!(reason = reason.label(), "the guard released the routes");
            }
            self.machine.on_routes_lost(now_ms, "the guard released the routes");
        }
        if self.node.stalled.swap(false, Ordering::AcqRel) {
            self.machine.on_routes_lost(now_ms, "this director was stalled and is rejoining");
        }
    }

    fn inputs(
        &mut self,
        now_ms: u64,
        cluster: Option<&ClusterState>,
        withheld: &BTreeSet<IpAddr>,
    ) -> Inputs {
        let node = &self.node;
        // If another machine was started later under this director's ID, that machine is now the cluster member, and
        // this process no longer is.
        let is_current_member = |id: &DirectorId| {
            let member = cluster.and_then(|c| c.members.get(id));
            member.is_some_and(|m| m.incarnation <= node.store.incarnation())
                && node.store.eviction_reason().is_none()
        };
        let me = node.me().filter(is_current_member);
        let mut local_problems = readiness::local_problems(node);
        local_problems.extend(self.guard_error.clone());
        let levels = match (&node.bird, cluster, node.me()) {
            (Some(bird), Some(cluster), Some(me)) => match &*bird.latest() {
                Ok(exported) => {
                    Some(exported_levels(exported, cluster, me, self.last_desired, withheld))
                }
                Err(_) => None,
            },
            // Without BIRD, the desired levels count as reached immediately.
            (None, ..) => Some(self.last_desired),
            _ => None,
        };
        let others = || match (cluster, me) {
            (Some(cluster), Some(me)) => others::all_except(node, cluster, me),
            _ => Vec::new(),
        };
        self.input_builder.inputs(Observations {
            now_ms,
            me,
            cluster,
            quorum: node.store.has_quorum(),
            caught_up: node.store.caught_up(),
            local_problems,
            guard: node.guard.as_ref().is_none_or(|g| g.is_holding()),
            flushed: self.flush.done(),
            exported: levels,
            votes: node.votes(node.me()),
            traffic_totals: node.forwarder.get().map(|f| f.traffic_totals()),
            unreplicated: node.forwarder.get().map_or(0, |f| f.sessions().unreplicated()),
            announces: node.spec.announce.is_some(),
            others: &others,
        })
    }

    async fn ensure_guard(&mut self, now_ms: u64) {
        let Some(guard) = self.node.guard.clone() else { return };
        if guard.is_holding() || now_ms < self.guard_retry_ms {
            return;
        }
        self.applied = None;
        let started = tokio::task::spawn_blocking(move || guard.start()).await;
        match started {
            Ok(Ok(ifindex)) => {
                tracing::info!(ifindex, "the guard is running");
                self.guard_error = None;
            }
            // The guard released the routes after this iteration polled it. The next iteration handles the release and
            // then starts a new guard.
            Ok(Err(GuardError::ReleasePending)) => {}
            Ok(Err(error)) => {
                tracing::error!(%error, "cannot start the guard; no routes are announced");
                self.guard_error = Some(error.to_string());
                self.guard_retry_ms = now_ms + GUARD_RETRY_MS;
            }
            Err(error) => self.guard_error = Some(error.to_string()),
        }
    }

    async fn apply_routes(&mut self, desired: DesiredLevels, withheld: &BTreeSet<IpAddr>) {
        if let Some(lan) = &self.node.lan {
            let mut routes = DesiredRoutes::new();
            if let (Some(cluster), Some(me)) = (self.node.cluster(), self.node.me()) {
                routes = desired.routes(&cluster, me, withheld);
                lan.demote_without_lips(&mut routes, &cluster, me);
            }
            return lan.offer(routes);
        }
        let (Some(announcements), Some(guard)) = (&self.announcements, &self.node.guard) else {
            return;
        };
        if !guard.is_holding() || self.sole_director.keeps_inherited_routes(&self.node, desired) {
            return;
        }
        let ifindex = guard.page().ifindex.load(Ordering::Relaxed) as u32;
        let routes = match (self.node.cluster(), self.node.me()) {
            (Some(cluster), Some(me)) => desired.routes(&cluster, me, withheld),
            _ => DesiredRoutes::new(),
        };
        let due = Instant::now() >= self.next_reconcile;
        let target = (ifindex, routes);
        if self.applied.as_ref() == Some(&target) && !due {
            return;
        }
        self.next_reconcile = Instant::now() + RECONCILE_INTERVAL;
        match announcements.apply(ifindex, &target.1).await {
            Ok(changed) => {
                if changed > 0 {
                    tracing::info!(changed, routes = target.1.len(), "routes changed");
                    self.node.counters.route_changes.fetch_add(changed as u64, Ordering::Relaxed);
                    self.node.record_change();
                }
                self.applied = Some(target);
            }
            Err(error) => {
                self.applied = None;
                // The device may just have disappeared together with its guard. The next iteration detects that case.
                if guard.is_holding() {
                    tracing::error!(%error, "cannot change the routes");
                }
            }
        }
    }

    fn propose(&self, request: ClusterRequest) {
        let Some(me) = self.node.me() else { return };
        let command = command(me, request);
        let store = self.node.store.clone();
        tokio::spawn(async move {
            match store.control(command, COMMAND_TIMEOUT).await {
                Ok(ControlOutcome::Done { .. }) => tracing::debug!(?request, "committed"),
                Ok(ControlOutcome::Refused(refusal)) => {
                    tracing::warn!(
                        ?request,
                        message = refusal.message,
                        "the cluster refused a command"
                    );
                }
                Err(error) => {
                    tracing::warn!(?request, %error, "cannot reach the cluster; retrying")
                }
            }
        });
    }

    /// Returns a message that names an address for which a route is installed but which BIRD does not announce. If all
    /// addresses of one family are missing, BIRD's configuration has no channel for that family.
    fn describe_missing_route(&self) -> Option<String> {
        let seen = self.node.bird.as_ref()?.latest();
        let (_, routes) = self.applied.as_ref()?;
        let exported = seen.as_ref().as_ref().ok()?;
        let missing = exported.first_missing(routes.keys())?;
        let cause = match exported.down.first().filter(|_| exported.established.is_empty()) {
            Some(down) => format!(" (BGP session {}: {:?})", down.name, down.info),
            None => String::new(),
        };
        Some(format!("BIRD does not announce {missing}{cause}"))
    }

    /// Adjusts the status to LAN mode, in which a director that has lost the LAN announces nothing.
    fn describe_lan(&self, status: &mut AnnouncerStatus) {
        let mut level = self.last_desired.vips;
        if let Some(cause) = crate::lan::report::detachment(&self.node) {
            (status.ready, level) = (false, Level::Nothing);
            if !status.not_ready.contains(&cause) {
                status.not_ready.push(cause);
            }
        }
        status.announcement = Some(level.name().to_owned());
        let notes = status.drain.iter_mut().flat_map(|(_, notes)| notes);
        for note in notes.filter(|note| *note == super::steps::PREFERENCE_IGNORED) {
            *note =
                "some hosts ignore the announcements and still send to this director".to_owned();
        }
    }

    fn publish(&self, inputs: &Inputs) {
        let stage = self.machine.stage();
        let drain = match stage {
            Stage::Draining(drain) => Some((drain.current_step().name(), drain.notes())),
            _ => None,
        };
        let announcement =
            self.node.bird.as_ref().and(inputs.exported).map(|s| s.vips.name().to_owned());
        let mut not_ready = self.machine.not_ready().to_vec();
        if matches!(stage, Stage::Lips(_) | Stage::Vips(_)) {
            not_ready.extend(self.describe_missing_route());
        }
        let mut announced = AnnouncerStatus {
            ready: self.machine.ready(),
            not_ready,
            local_problems: inputs.local_problems.clone(),
            stage: stage.name().to_owned(),
            announcement,
            drain,
            quiet_ms: inputs.quiet_clients_ms,
            routes: self.applied.as_ref().map_or(0, |(_, routes)| routes.len()),
        };
        if self.node.lan.is_some() {
            self.describe_lan(&mut announced);
        }
        *self.node.announced.lock() = Arc::new(announced);
    }
}
