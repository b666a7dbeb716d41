//! Applies the outputs of the [`machine`](super::machine): starts the guard, sets routes and proposes commands.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_schema::cluster::{ClusterState, ControlOutcome, DirectorId};
use tokio::time::Instant;

use super::alone::Alone;
use super::asking::FlushJob;
use super::machine::{Ask, Inputs, Machine, Outputs, Stage};
use super::others;
use super::view::{Around, View, command};
use super::wish::{Level, METRIC_BEST, METRIC_DRAINING, METRIC_OTHERS, METRIC_WORSE, Wish};
use crate::bird::Exported;
use crate::clock::mono_ms;
use crate::guard::child::GuardError;
use crate::netlink::Netlink;
use crate::netlink::routes::{Announcements, Wanted};
use crate::node::{Announced, Node};
use crate::readiness;

/// Polling intervals: `BUSY` during a transition, `CALM` otherwise.
const BUSY: Duration = Duration::from_millis(20);
const CALM: Duration = Duration::from_millis(50);

/// How often routes are compared with the kernel's when the desired routes have not changed.
const RECONCILE: Duration = Duration::from_secs(1);

/// How long a command may take.
const COMMAND: Duration = Duration::from_secs(5);

/// A guard whose heartbeat is older than this counts as frozen.
const GUARD_FROZEN: Duration = Duration::from_secs(2);

/// A guard that could not be started is tried again after this time (ms).
const GUARD_RETRY_MS: u64 = 1_000;

/// The announcer of one director.
pub struct Announcer {
    node: Arc<Node>,
    machine: Machine,
    flush: FlushJob,
    view: View,
    alone: Alone,
    announcements: Option<Announcements>,
    applied: Option<(u32, Wanted)>,
    next_reconcile: Instant,
    last_wish: Wish,
    guard_error: Option<String>,
    guard_retry_ms: u64,
}

/// Converts BIRD's exported routes into announcement levels. Addresses that should not be announced are ignored.
fn shown(
    exported: &Exported,
    cluster: &ClusterState,
    me: DirectorId,
    wish: Wish,
    withheld: &BTreeSet<IpAddr>,
) -> Wish {
    let vips: Vec<IpAddr> = cluster.vips().into_iter().filter(|v| !withheld.contains(v)).collect();
    let (own, others): (Vec<_>, Vec<_>) =
        cluster.lips.iter().partition(|(_, a)| a.owner == Some(me));
    let ips = |list: &[(&IpAddr, _)]| list.iter().map(|(ip, _)| **ip).collect::<Vec<_>>();
    let (own, others) = (ips(&own), ips(&others));
    let all: Vec<IpAddr> = own.iter().chain(&others).copied().collect();
    let level = |set: &[IpAddr], normal: bool, wished: Level| {
        if set.is_empty() {
            return wished;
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
    let lips_normal = exported.has_all(own, METRIC_BEST) && exported.has_all(others, METRIC_OTHERS);
    Wish { vips: level(&vips, vips_normal, wish.vips), lips: level(&all, lips_normal, wish.lips) }
}

impl Announcer {
    /// Creates the announcer for this node.
    pub fn new(node: Arc<Node>) -> Announcer {
        // Use a separate socket, so that a route change does not wait behind another task's dump.
        let own = || Netlink::open().unwrap_or_else(|_| node.netlink.clone());
        let announcements = node.spec.announce.as_ref().map(|a| Announcements::new(own(), a.table));
        Announcer {
            alone: Alone::new(&node),
            node,
            machine: Machine::new(mono_ms()),
            flush: FlushJob::default(),
            view: View::default(),
            announcements,
            applied: None,
            next_reconcile: Instant::now(),
            last_wish: Wish::default(),
            guard_error: None,
            guard_retry_ms: 0,
        }
    }

    /// Runs until the daemon stops, then withdraws.
    pub async fn run(mut self) {
        while !self.node.withdrawing.load(Ordering::Relaxed) {
            let busy = self.turn().await;
            tokio::time::sleep(if busy { BUSY } else { CALM }).await;
        }
        if !self.alone.kept() {
            self.put_routes(Wish::default(), &BTreeSet::new()).await;
        }
    }

    /// Runs one turn. Returns whether a transition is in progress.
    async fn turn(&mut self) -> bool {
        let now_ms = mono_ms();
        self.notice_falls(now_ms);
        let cluster = self.node.cluster();
        let withheld = match &cluster {
            Some(cluster) => self.node.health.withheld(&self.node, cluster),
            None => BTreeSet::new(),
        };
        self.alone.turn(&self.node, cluster.as_deref());
        let inputs = self.inputs(now_ms, cluster.as_deref(), &withheld);
        let out = self.machine.step(&inputs);
        // The machine does not request a guard while it waits for a guard error to clear, or when the routes
        // outlive their guard, so both cases are handled here.
        if out.guard || self.guard_error.is_some() || self.alone.kept() {
            self.ensure_guard(now_ms).await;
        }
        self.flush.turn(&self.node, out.flush);
        if out.wish != self.last_wish {
            tracing::info!(vips = ?out.wish.vips, lips = ?out.wish.lips, "announcing");
            self.node.note_change();
        }
        self.last_wish = out.wish;
        self.put_routes(out.wish, &withheld).await;
        for ask in &out.asks {
            self.say(*ask);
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

    /// Notifies the machine if the guard released the routes or the control loop detected a stall.
    fn notice_falls(&mut self, now_ms: u64) {
        if let Some(guard) = &self.node.guard
            && guard.end_if_frozen(GUARD_FROZEN)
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
            if reason.wanted() {
                tracing::info!("the guard released the routes as requested");
            } else {
                tracing::warn!(reason = reason.label(), "the guard released the routes");
            }
            self.machine.fell(now_ms, "the guard released the routes");
        }
        if self.node.stalled.swap(false, Ordering::AcqRel) {
            self.machine.fell(now_ms, "this director was stalled and is rejoining");
        }
    }

    fn inputs(
        &mut self,
        now_ms: u64,
        cluster: Option<&ClusterState>,
        withheld: &BTreeSet<IpAddr>,
    ) -> Inputs {
        let node = &self.node;
        // If another host started later with the same identity, that host is the member and this one is not.
        let is_it = |id: &DirectorId| {
            let member = cluster.and_then(|c| c.members.get(id));
            member.is_some_and(|m| m.incarnation <= node.store.incarnation())
                && node.store.disowned().is_none()
        };
        let me = node.me().filter(is_it);
        let mut local = readiness::local_problems(node);
        local.extend(self.guard_error.clone());
        let shown = match (&node.bird, cluster, node.me()) {
            (Some(bird), Some(cluster), Some(me)) => match &*bird.latest() {
                Ok(exported) => Some(shown(exported, cluster, me, self.last_wish, withheld)),
                Err(_) => None,
            },
            // This director is not configured to announce, so the desired levels count as reached immediately.
            (None, ..) => Some(self.last_wish),
            _ => None,
        };
        let others = || match (cluster, me) {
            (Some(cluster), Some(me)) => others::all_but(node, cluster, me),
            _ => Vec::new(),
        };
        self.view.inputs(Around {
            now_ms,
            me,
            cluster,
            quorum: node.store.has_quorum(),
            caught_up: node.store.caught_up(),
            local,
            guard: node.guard.as_ref().is_none_or(|g| g.holding()),
            flushed: self.flush.done(),
            shown,
            votes: node.votes(node.me()),
            passed: node.forwarder.get().map(|f| f.passed()),
            unreplicated: node.forwarder.get().map_or(0, |f| f.sessions().unreplicated()),
            announces: node.spec.announce.is_some(),
            others: &others,
        })
    }

    async fn ensure_guard(&mut self, now_ms: u64) {
        let Some(guard) = self.node.guard.clone() else { return };
        if guard.holding() || now_ms < self.guard_retry_ms {
            return;
        }
        self.applied = None;
        let started = tokio::task::spawn_blocking(move || guard.start()).await;
        match started {
            Ok(Ok(ifindex)) => {
                tracing::info!(ifindex, "the guard holds the TUN device");
                self.guard_error = None;
            }
            // The guard released after this turn polled it. The next turn handles the release before restarting it.
            Ok(Err(GuardError::Unnoticed)) => {}
            Ok(Err(error)) => {
                tracing::error!(%error, "cannot start the guard; no routes are announced");
                self.guard_error = Some(error.to_string());
                self.guard_retry_ms = now_ms + GUARD_RETRY_MS;
            }
            Err(error) => self.guard_error = Some(error.to_string()),
        }
    }

    async fn put_routes(&mut self, wish: Wish, withheld: &BTreeSet<IpAddr>) {
        let (Some(announcements), Some(guard)) = (&self.announcements, &self.node.guard) else {
            return;
        };
        if !guard.holding() || self.alone.inherits(&self.node, wish) {
            return;
        }
        let ifindex = guard.page().ifindex.load(Ordering::Relaxed) as u32;
        let wanted = match (self.node.cluster(), self.node.me()) {
            (Some(cluster), Some(me)) => wish.routes(&cluster, me, withheld),
            _ => Wanted::new(),
        };
        let due = Instant::now() >= self.next_reconcile;
        let target = (ifindex, wanted);
        if self.applied.as_ref() == Some(&target) && !due {
            return;
        }
        self.next_reconcile = Instant::now() + RECONCILE;
        match announcements.apply(ifindex, &target.1).await {
            Ok(changed) => {
                if changed > 0 {
                    tracing::info!(changed, routes = target.1.len(), "routes changed");
                    self.node.counters.route_changes.fetch_add(changed as u64, Ordering::Relaxed);
                    self.node.note_change();
                }
                self.applied = Some(target);
            }
            Err(error) => {
                self.applied = None;
                // The device may just have disappeared with its guard. The next turn detects that.
                if guard.holding() {
                    tracing::error!(%error, "cannot change the routes");
                }
            }
        }
    }

    fn say(&self, ask: Ask) {
        let Some(me) = self.node.me() else { return };
        let command = command(me, ask);
        let store = self.node.store.clone();
        tokio::spawn(async move {
            match store.control(command, COMMAND).await {
                Ok(ControlOutcome::Done { .. }) => tracing::debug!(?ask, "committed"),
                Ok(ControlOutcome::Refused(refusal)) => {
                    tracing::warn!(
                        ?ask,
                        message = refusal.message,
                        "the cluster refused a command"
                    );
                }
                Err(error) => {
                    tracing::warn!(?ask, %error, "cannot reach the cluster; retrying")
                }
            }
        });
    }

    /// Names an address that BIRD was given but does not announce. If that applies to a whole address family, BIRD
    /// has no channel for the family.
    fn awaited(&self) -> Option<String> {
        let seen = self.node.bird.as_ref()?.latest();
        let (_, wanted) = self.applied.as_ref()?;
        let exported = seen.as_ref().as_ref().ok()?;
        let lacking = exported.lacks(wanted.keys())?;
        let cause = match exported.down.first().filter(|_| exported.established.is_empty()) {
            Some(down) => format!(" (BGP session {}: {:?})", down.name, down.info),
            None => String::new(),
        };
        Some(format!("BIRD does not announce {lacking}{cause}"))
    }

    fn publish(&self, inputs: &Inputs) {
        let stage = self.machine.stage();
        let drain = match stage {
            Stage::Draining(drain) => Some((drain.step_now().word(), drain.notes())),
            _ => None,
        };
        let announcement =
            self.node.bird.as_ref().and(inputs.shown).map(|s| s.vips.word().to_owned());
        let mut not_ready = self.machine.not_ready().to_vec();
        if matches!(stage, Stage::Lips(_) | Stage::Vips(_)) {
            not_ready.extend(self.awaited());
        }
        let announced = Announced {
            ready: self.machine.ready(),
            not_ready,
            local: inputs.local.clone(),
            stage: stage.word().to_owned(),
            announcement,
            drain,
            quiet_ms: inputs.quiet_clients_ms,
            routes: self.applied.as_ref().map_or(0, |(_, wanted)| wanted.len()),
        };
        *self.node.announced.lock() = Arc::new(announced);
    }
}
