//! Applies the outputs of the [`machine`](super::machine): starts the guard, sets routes and proposes commands.
//!
//! In a *release*, the guard withdraws the routes by closing the TUN device that carries them. A *level* is the
//! preference with which a set of routes is announced.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::OptionFuture;
use holdfast_admin::{FindingKind, Obstacle};
use holdfast_node_cluster::summary::SUMMARY_LIFETIME_MS;
use holdfast_node_cluster::{Node, Shutdown};
use holdfast_node_os::bird::{BirdWatch, Exported};
use holdfast_node_os::clock::{TICK, mono_ms, next_tick, until_next_tick};
use holdfast_node_os::guard::child::GuardError;
use holdfast_node_os::netlink::Netlink;
use holdfast_node_os::netlink::routes::{Announcements, DesiredRoutes};
use holdfast_node_traffic::lan::{self, Lan};
use holdfast_node_traffic::sessions::Sessions;
use holdfast_schema::cluster::{ClusterState, ControlOutcome, DirectorId, MemberState};
use holdfast_schema::config::AddressGroup;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use super::desired::{
    DesiredLevels, Level, METRIC_BEST, METRIC_DRAINING, METRIC_OTHERS, METRIC_WORSE,
    demote_offline, demote_standby, demoted, yield_lips,
};
use super::machine::{ClusterRequest, Inputs, Machine, Stage};
use super::needs::{Backends, Needs};
use super::others;
use super::preparation::Preparation;
use super::sole_director::SoleDirector;
use super::state::{Announcer, AnnouncerStatus};
use super::unserved::Unserved;
use super::view::{InputBuilder, Observations, command};
use super::withdrawal::Withdrawals;
use crate::outages::handover::Handover;
use crate::outages::handover_probes::HandoverProbes;
use crate::readiness::{Blockers, Readiness};
use crate::standby;

/// The interval between two steps during a transition, and after a change of the status.
const BUSY_INTERVAL: Duration = Duration::from_millis(20);

/// The interval between two steps in the stages `Serving` and `Drained` while work is pending, such as a timer.
const TIMER_INTERVAL: Duration = Duration::from_millis(50);

/// The time limit for a command that is proposed to the cluster.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay in milliseconds between a failed attempt to start the guard and the next attempt.
const GUARD_RETRY_MS: u64 = 1_000;

/// Runs the announcement state machine of one director and carries out its decisions.
struct Shell {
    node: Arc<Node>,
    shared: Arc<Announcer>,
    readiness: Arc<Readiness>,
    sessions: Arc<Sessions>,
    unserved: Unserved,
    withdrawals: Withdrawals,
    /// A cache of the VIPs' needs, with the cluster state from which they were computed.
    needs: Option<(Arc<ClusterState>, Needs)>,
    machine: Machine,
    preparation: Preparation,
    input_builder: InputBuilder,
    sole_director: SoleDirector,
    announcements: Option<Announcements>,
    applied: Option<(u32, DesiredRoutes)>,
    next_reconcile: Instant,
    last_desired: DesiredLevels,
    blockers: Blockers,
    guard_error: Option<String>,
    guard_retry_ms: u64,
    /// A cache of the groups of VIPs that move together, with the cluster state from which they were computed.
    address_groups: Option<(Arc<ClusterState>, Vec<AddressGroup>)>,
    /// The last time at which this director was out of service on the LAN.
    unusable_ms: u64,
    /// The number of unusable data interfaces.
    lacking: usize,
    /// During a drain or a stop, these probes test whether the routers can do without this director's routes.
    probes: Option<HandoverProbes>,
    /// Whether the routes may be withdrawn when the daemon stops.
    may_stop: bool,
}

/// Converts BIRD's exported routes into announcement levels. Addresses that should not be announced are ignored.
fn exported_levels(
    exported: &Exported,
    cluster: &ClusterState,
    me: DirectorId,
    desired: DesiredLevels,
    is_expected: impl Fn(&IpAddr) -> bool,
    lacks_interface: bool,
) -> DesiredLevels {
    let vips: Vec<IpAddr> = cluster.vips().into_iter().filter(&is_expected).collect();
    let (own_lips, others): (Vec<_>, Vec<_>) = cluster
        .lips
        .iter()
        .filter(|(ip, _)| is_expected(ip))
        .partition(|(_, a)| a.owner == Some(me));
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
            () if normal && desired_level != Level::Yielding => Level::Normal,
            () if lacks_interface && desired_level == Level::Normal => Level::Normal,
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

/// Runs until the daemon stops, then withdraws the routes.
pub async fn run(
    shared: Arc<Announcer>,
    readiness: Arc<Readiness>,
    sessions: Arc<Sessions>,
) -> anyhow::Result<()> {
    let (node, mut bird, guard) = (shared.node.clone(), shared.bird.clone(), shared.guard.clone());
    // Use a separate netlink socket, so that a route change does not wait for another task's netlink dump request.
    let with_bgp = node.spec.announce.as_ref().filter(|_| shared.lan.is_none());
    let announcements = with_bgp.map(|a| Netlink::open().map(|n| Announcements::new(n, a.table)));
    let mut machine = Machine::new(mono_ms());
    machine.convergence_ms = node.spec.announce.as_ref().map_or(0, |a| a.convergence_ms.into());
    machine.isolation_pause_ms =
        node.spec.announce.as_ref().map_or(0, |a| a.isolation_pause_ms.into());
    machine.is_routed = with_bgp.is_some();
    if node.store.offline_cause().is_some() {
        machine.expect_no_leader();
    }
    let mut shell = Shell {
        node: node.clone(),
        sole_director: SoleDirector::new(&shared),
        shared,
        readiness,
        sessions,
        unserved: Unserved::default(),
        withdrawals: Withdrawals::default(),
        needs: None,
        machine,
        preparation: Preparation::default(),
        input_builder: InputBuilder::default(),
        announcements: announcements.transpose()?,
        applied: None,
        next_reconcile: Instant::now(),
        last_desired: DesiredLevels::default(),
        blockers: Blockers::default(),
        guard_error: None,
        guard_retry_ms: 0,
        address_groups: None,
        unusable_ms: mono_ms(),
        lacking: 0,
        probes: None,
        may_stop: false,
    };
    let mut changes = node.changes();
    let mut exits = signal(SignalKind::child())?;
    while !node.has_begun(Shutdown::Withdrawing) {
        let interval = shell.step().await;
        if shell.may_stop {
            break;
        }
        if interval == BUSY_INTERVAL {
            // Sleep for the whole interval instead of waking on changes, to avoid a busy loop. Every step may publish a
            // new status, which itself counts as a change.
            next_tick(interval).await;
            continue;
        }
        tokio::select! {
            () = changes.wait(Some(until_next_tick(interval))) => {}
            Some(()) = OptionFuture::from(bird.as_mut().map(BirdWatch::polled)) => {}
            _ = exits.recv(), if guard.is_some() => {}
        }
    }
    if !shell.sole_director.routes_kept() {
        shell.apply_routes(DesiredLevels::default(), &BTreeSet::new()).await;
    }
    Ok(())
}

impl Shell {
    /// Returns the VIPs that this director should not announce. A VIP is withheld if this director has reached none of
    /// the VIP's backends for a while, or clients cannot reach one of them through it, but another ready director serves the VIP.
    fn withheld(&mut self, cluster: &Arc<ClusterState>, now_ms: u64) -> BTreeSet<IpAddr> {
        let (vips, served) = (cluster.vips(), self.readiness.health.healthy_vips(cluster));
        let impaired =
            self.readiness.health.unreached(cluster).into_iter().map(|backend| backend.vip);
        let unserved = vips.into_iter().filter(|vip| !served.contains(vip)).chain(impaired);
        let mut withheld = self.unserved.observe(unserved, now_ms);
        withheld.retain(|vip| self.node.summaries.any_serves(*vip));
        withheld
    }

    /// Updates the VIPs that are withdrawn by `no-backend = "withdraw"`.
    fn follow_backends(&mut self, cluster: &Arc<ClusterState>, now_ms: u64) {
        let health = &self.readiness.health;
        let backends = Backends {
            decided: &health.current(),
            own: &health.runner.report(),
            has_leader: self.node.has_leader(),
            lacks_lease: self.lacks_lease(),
        };
        self.needs.take_if(|(of, _)| !Arc::ptr_eq(of, cluster));
        let (_, needs) = self.needs.get_or_insert_with(|| (cluster.clone(), Needs::of(cluster)));
        let vips = cluster.vips().into_iter();
        let conditions = vips.map(|vip| (vip, needs.condition(vip, cluster, &backends)));
        self.withdrawals.observe(conditions, now_ms);
    }

    /// Whether this director has lost the lease of a group with `single-active`, and cannot renew it.
    fn lacks_lease(&self) -> bool {
        !self.node.store.has_majority()
            && self.shared.forwarder.get().is_some_and(|f| f.tables().lacks_lease(mono_ms()))
    }

    /// Runs one step. Returns the interval until the next step, unless an input changes earlier.
    async fn step(&mut self) -> Duration {
        let now_ms = mono_ms();
        self.follow_interfaces();
        self.detect_route_loss(now_ms);
        let can_move = self.shared.lan.as_ref().is_none_or(|lan| lan.view().has_successor);
        self.node.store.set_convergence_ms(if can_move {
            self.machine.isolation_pause_ms
        } else {
            0
        });
        let cluster = self.node.cluster();
        if let Some(cluster) = cluster.as_ref().filter(|_| self.machine.is_routed) {
            self.follow_backends(cluster, now_ms);
        }
        let unserved = cluster.as_ref().map(|c| self.withheld(c, now_ms)).unwrap_or_default();
        let withheld = &unserved | &self.withdrawals.withdrawn();
        self.sole_director.update(&self.shared, cluster.as_deref());
        let mut inputs = self.inputs(now_ms, cluster.as_deref(), &withheld);
        inputs.is_stopping = self.node.has_begun(Shutdown::HandingOver);
        inputs.handover = self.handover(&inputs);
        let out = self.machine.step(&inputs);
        self.may_stop = out.may_stop;
        if let Some(guard) = &self.shared.guard {
            // Make the guard ignore missing heartbeats while no other director serves. Let this exemption expire after
            // `SUMMARY_LIFETIME_MS`, because a hung daemon could not revoke it when another director begins to serve.
            let stands_by = |id| self.node.summaries.get(id).is_some_and(|other| other.stands_by());
            let is_last =
                inputs.others_serve.is_err() && !self.node.live_others().into_iter().any(stands_by);
            guard.set_last_for(if is_last { SUMMARY_LIFETIME_MS } else { 0 });
        }
        // The state machine does not request a guard in two cases where a guard is still needed. The first is after a
        // failed attempt to start the guard. The second is when this director is the cluster's only member and has kept
        // its routes although the guard has exited.
        if out.guard || self.guard_error.is_some() || self.sole_director.routes_kept() {
            self.ensure_guard(now_ms).await;
        }
        self.preparation.follow(&self.node, &self.sessions, out.prepare);
        if out.desired != self.last_desired {
            tracing::info!(vips = ?out.desired.vips, lips = ?out.desired.lips, "announcing");
            self.node.record_change();
        }
        self.last_desired = out.desired;
        self.node
            .summaries
            .offers_lips
            .store(out.desired.lips == Level::Offered, Ordering::Relaxed);
        self.apply_routes(out.desired, &withheld).await;
        for request in &out.requests {
            self.propose(*request);
        }
        if let Some(bird) = &self.shared.bird {
            bird.expect_change(out.awaiting_bird);
        }
        if self.publish(&inputs) || self.shared.awaits_peers.load(Ordering::Relaxed) {
            return BUSY_INTERVAL;
        }
        let is_settled = unserved.is_empty()
            && !self.unserved.is_pending(now_ms)
            && !self.withdrawals.is_pending()
            && (!out.guard
                || inputs.guard && self.applied.is_some() == self.announcements.is_some());
        match self.machine.stage() {
            _ if self.machine.is_idle(&inputs) && is_settled => TICK,
            Stage::Serving | Stage::Drained => TIMER_INTERVAL,
            _ => BUSY_INTERVAL,
        }
    }

    /// During a drain or a stop, probes whether the routers can deliver traffic without this director's routes. Returns
    /// the result so far.
    fn handover(&mut self, inputs: &Inputs) -> Handover {
        let is_leaving = inputs.is_stopping || inputs.state == Some(MemberState::Draining);
        if !is_leaving || self.shared.bird.is_none() {
            self.probes = None;
            return Handover::Complete;
        }
        // Discard the probe results while this director must wait for the others. The results could be outdated after
        // the wait, because a director that answered a probe may have left service.
        if inputs.others_serve.is_err() || inputs.others_drain_first {
            self.probes = None;
            return Handover::Starting;
        }
        self.probes.get_or_insert_with(|| HandoverProbes::start(self.node.clone())).state()
    }

    fn follow_interfaces(&mut self) {
        let network = self.node.network.borrow().clone();
        self.lacking = self
            .shared
            .forwarder
            .get()
            .map_or(0, |f| f.interface_faults(&network, self.shared.bird.is_some()).len());
        // In LAN mode, command the guard to release if the interface was re-created. The guard is still bound to the
        // old interface, so it could not broadcast the frame that reports a daemon failure.
        if let (Some(_), Some(guard), Some((_, first))) =
            (&self.shared.lan, &self.shared.guard, network.links.first())
            && guard.is_holding()
            && first.up
            && guard.page().ifindex.load(Ordering::Relaxed) != u64::from(first.index)
        {
            guard.command_release();
        }
    }

    /// Notifies the state machine if the guard released the routes, or if the heartbeat thread detected a stall.
    fn detect_route_loss(&mut self, now_ms: u64) {
        if let Some(guard) = &self.shared.guard
            && guard.kill_if_frozen()
        {
            tracing::warn!("killed the frozen guard; starting a new one");
        }
        if let Some(guard) = &self.shared.guard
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
                self.shared.interruptions.fetch_add(1, Ordering::Relaxed);
            }
            self.machine.on_routes_lost(now_ms, "the guard released the routes");
        }
        if self.shared.conclude_stall(now_ms) {
            self.shared.interruptions.fetch_add(1, Ordering::Relaxed);
            self.machine.on_stall(now_ms);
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
        self.blockers = self.readiness.blockers();
        let remedy =
            "install holdfast-guard beside holdfastd, and run `holdfast doctor` on its machine";
        self.blockers.add(FindingKind::NotReady, self.guard_error.clone(), remedy);
        // A policy can limit an address to some of the BGP sessions, so BIRD cannot export the address while those
        // sessions are down. Ignore the address in that case, so that it does not hold up the other addresses.
        let is_limited = |ip| node.spec.announce.as_ref().is_some_and(|a| a.excluded_peers(ip) > 0);
        let levels = match (&self.shared.bird, cluster, node.me()) {
            (Some(bird), Some(cluster), Some(me)) => match &*bird.latest() {
                Ok(exported) => Some(exported_levels(
                    exported,
                    cluster,
                    me,
                    self.last_desired,
                    |ip| {
                        !withheld.contains(ip)
                            && (exported.routes.contains_key(ip) || !is_limited(*ip))
                    },
                    self.lacking > 0,
                )),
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
        // Choose the Raft groups in which a draining director waits to lose its vote. If each shard is stored on a
        // subset of the directors, shards move independently of the traffic. In that case, wait only for the control
        // group, which comes first.
        let awaited = if cluster.is_some_and(|c| c.is_placed()) { 1 } else { usize::MAX };
        // Skip the control group if there is a tie-breaker, because both directors then keep their votes in that group.
        let kept = cluster.is_some_and(|c| c.extensions.tie_breaker.is_some());
        let groups = node.store.groups().into_iter().take(awaited).skip(kept.into());
        let votes = groups.filter(|g| me.is_some_and(|me| g.voters.contains(&me))).count() as u32;
        self.input_builder.inputs(Observations {
            now_ms,
            me,
            cluster,
            quorum: node.store.has_quorum(),
            majority: node.store.has_majority(),
            is_isolated: node.store.protection().is_some_and(|p| p.is_isolated),
            caught_up: node.store.caught_up(),
            local_problems: self.blockers.reasons.clone(),
            guard: self.shared.guard.as_ref().is_none_or(|g| g.is_holding()),
            prepared: self.preparation.done(),
            exported: levels,
            votes,
            traffic_totals: self.shared.forwarder.get().map(|f| f.traffic_totals()),
            unreplicated: self
                .shared
                .forwarder
                .get()
                .map_or(0, |f| f.sessions().flush().unreplicated()),
            announces: node.spec.announce.is_some(),
            others: &others,
        })
    }

    async fn ensure_guard(&mut self, now_ms: u64) {
        let Some(guard) = self.shared.guard.clone() else { return };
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

    fn routes(
        &self,
        desired: DesiredLevels,
        cluster: &ClusterState,
        me: DirectorId,
        withheld: &BTreeSet<IpAddr>,
    ) -> DesiredRoutes {
        let mut routes = desired.routes(cluster, me, withheld);
        if desired.vips == Level::Worse && self.lacks_lease() {
            yield_lips(&mut routes, cluster, me);
        }
        if self.shared.lan.is_none() {
            if desired.lips == Level::Normal {
                let standby = standby::addresses(cluster, &self.node.spec);
                routes.extend(standby.into_iter().map(|ip| (ip, METRIC_OTHERS)));
            }
            if *self.machine.stage() == Stage::Serving && desired.vips == Level::Worse {
                demote_standby(&mut routes);
            }
        }
        let mut routes = demoted(routes, self.lacking);
        if self.node.store.offline_cause().is_some() {
            demote_offline(&mut routes);
        }
        routes
    }

    async fn apply_routes(&mut self, desired: DesiredLevels, withheld: &BTreeSet<IpAddr>) {
        if let Some(lan) = &self.shared.lan {
            let mut routes = DesiredRoutes::new();
            if let (Some(cluster), Some(me)) = (self.node.cluster(), self.node.me()) {
                routes = self.routes(desired, &cluster, me, withheld);
                lan.demote_unusable(&mut routes, &cluster, me);
                if !self.address_groups.as_ref().is_some_and(|(of, _)| Arc::ptr_eq(of, &cluster)) {
                    self.address_groups =
                        Some((cluster.clone(), AddressGroup::partition(cluster.all_listeners())));
                }
                let (view, now_ms) = (lan.view(), mono_ms());
                if desired.vips != Level::Normal
                    || !view.is_usable()
                    || self.lacking > 0
                    || lan.is_blocked()
                {
                    self.unusable_ms = now_ms;
                }
                let groups = self.address_groups.as_ref().map_or(&[][..], |(_, groups)| groups);
                lan::preference::apply(
                    &mut routes,
                    groups,
                    (&cluster, me),
                    &view,
                    now_ms - self.unusable_ms,
                );
            }
            return lan.offer(routes);
        }
        let (Some(announcements), Some(guard)) = (&self.announcements, &self.shared.guard) else {
            return;
        };
        if !guard.is_holding() || self.sole_director.keeps_inherited_routes(&self.shared, desired) {
            return;
        }
        let ifindex = guard.page().ifindex.load(Ordering::Relaxed) as u32;
        let routes = match (self.node.cluster(), self.node.me()) {
            (Some(cluster), Some(me)) => self.routes(desired, &cluster, me, withheld),
            _ => DesiredRoutes::new(),
        };
        let due = Instant::now() >= self.next_reconcile;
        let target = (ifindex, routes);
        if self.applied.as_ref() == Some(&target) && !due {
            return;
        }
        // Compare the kernel's routes with the desired routes again at the next tick, even if the desired routes do not
        // change.
        self.next_reconcile = Instant::now() + until_next_tick(TICK);
        match announcements.apply(ifindex, &target.1).await {
            Ok(changed) => {
                if changed > 0 {
                    tracing::info!(changed, routes = target.1.len(), "routes changed");
                    self.shared.route_changes.fetch_add(changed as u64, Ordering::Relaxed);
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
        let seen = self.shared.bird.as_ref()?.latest();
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
    fn describe_lan(&self, lan: &Lan, status: &mut AnnouncerStatus) {
        let mut level = self.last_desired.vips;
        if let Some(cause) = lan::report::detachment(lan) {
            (status.ready, level) = (false, Level::Nothing);
            if !status.not_ready.contains(&cause) {
                status.not_ready.push(cause);
            }
        }
        status.announcement = Some(level.announcement());
        let notes = status.drain.iter_mut().flat_map(|(_, notes)| notes);
        for note in notes.filter(|note| *note == super::steps::PREFERENCE_IGNORED) {
            *note =
                "some hosts ignore the announcements and still send to this director".to_owned();
        }
    }

    fn publish(&self, inputs: &Inputs) -> bool {
        let stage = self.machine.stage();
        let drain = match stage {
            Stage::Draining(drain) => Some((drain.current_step().label(), drain.notes())),
            _ => None,
        };
        let announcement =
            self.shared.bird.as_ref().and(inputs.exported).map(|s| s.vips.announcement());
        let mut not_ready = self.machine.not_ready().to_vec();
        let lacks_only_route = self.blockers.lacks_only_route && not_ready == self.blockers.reasons;
        let mut obstacle = lacks_only_route.then_some(Obstacle::NoRoute);
        if matches!(stage, Stage::Lips(_) | Stage::Vips(_))
            && let Some(reason) = self.describe_missing_route()
        {
            not_ready.push(reason);
            obstacle = Some(Obstacle::NotAnnounced);
        }
        let mut announced = AnnouncerStatus {
            ready: self.machine.ready(),
            not_ready,
            local_problems: inputs.local_problems.clone(),
            faults: self.blockers.faults.clone(),
            obstacle,
            stage: stage.name(),
            announcement,
            drain,
            drain_failure: self.machine.drain_failure.clone(),
            quiet_ms: inputs.quiet_clients_ms,
            routes: self.applied.as_ref().map_or(0, |(_, routes)| routes.len()),
            withdrawn_vips: self.withdrawals.withdrawn(),
        };
        if let Some(lan) = &self.shared.lan {
            self.describe_lan(lan, &mut announced);
        }
        self.shared.publish(announced)
    }
}
