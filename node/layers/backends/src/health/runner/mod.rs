//! Schedules the health checks of all configured backends. Each backend has its own schedule, so unresponsive backends
//! do not delay the others.
//!
//! A backend that uses direct server return or full NAT also gets a reachability check, which follows the path of the
//! clients' packets.

mod lip_checks;
mod on_request;
mod state;
#[cfg(test)]
mod tests;
pub mod tracking;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use holdfast_schema::cluster::{BackendId, ClusterState, is_owned};
use holdfast_schema::config::CheckType;
use parking_lot::Mutex;
use rand::RngExt;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use self::lip_checks::{GroupResults, LipChecks};
use self::state::BackendState;
pub use self::state::LocalHealth;
use holdfast_node_cluster::Node;
use holdfast_node_os::clock::mono_ms;
use holdfast_node_traffic::forward::ForwarderCell;

use self::tracking::Tracked;
use super::aggregate::HealthReport;
use super::check::{CheckList, CheckOutcome, Hosts, LocalSettings, drive};
use super::failure::Failure;
use super::pace;
use super::program::Programs;
use super::reach::{self, Reachability};
use super::target::{Listeners, Target};

/// For this long after an owner adds a backend, a failed check is repeated every [`STARTING_INTERVAL_MS`].
const STARTING_TIME: Duration = Duration::from_secs(3);
const STARTING_INTERVAL_MS: u32 = 200;

/// The minimum interval, in milliseconds, between two warnings that a local error prevented a check.
const WARNING_INTERVAL_MS: u64 = 10_000;

/// The numbers of checks by their result.
#[derive(Default)]
pub struct CheckCounters {
    /// Checks that the backend passed.
    pub passed: AtomicU64,
    /// Checks that the backend failed.
    pub failed: AtomicU64,
    /// Checks that a local error prevented.
    pub prevented: AtomicU64,
}

/// The limits and results that the checks of one backend group share.
struct GroupPace {
    /// Limits the concurrent checks of the group's unhealthy backends.
    unhealthy: Semaphore,
    /// The minimum interval between two checks of one backend, in milliseconds.
    shortest_interval_ms: AtomicU32,
    from_lip: GroupResults,
}

/// The numbers of backends on which this director does not report.
#[derive(Clone, Copy, Default)]
struct Counts {
    unchecked: usize,
    uncheckable: usize,
}

/// Runs this director's health checks and stores their results.
pub struct Runner {
    backends: Mutex<BTreeMap<BackendId, BackendState>>,
    /// The backends that use the result of another backend's check. They have no entry in `backends`. Lock `backends`
    /// before this field.
    tracking: Mutex<BTreeMap<BackendId, Tracked>>,
    groups: Mutex<BTreeMap<String, Arc<GroupPace>>>,
    /// Limits the total number of concurrent checks, because each check needs a file descriptor.
    permits: Semaphore,
    /// Limits the number of check programs that run at the same time.
    program_permits: Semaphore,
    /// Limits the number of those programs that check unhealthy backends.
    unhealthy_program_permits: Semaphore,
    settings: OnceLock<LocalSettings>,
    /// The counter that [`Runner::generation`] returns.
    generation: AtomicU64,
    /// A value of `generation`, and the report at that generation.
    report: Mutex<(u64, Arc<HealthReport>)>,
    /// The cached counts, and the `generation` at which they were computed. The readiness check reads them at every
    /// step of the announcer.
    counts: Mutex<(u64, Counts)>,
    warned_ms: AtomicU64,
    /// The sender of the reachability checks.
    sender: OnceLock<reach::Sender>,
    /// Notified when a backend's health changes.
    pub changed: Notify,
    /// The numbers of checks since the start.
    pub counters: CheckCounters,
}

impl Runner {
    /// Creates a runner without backends. Its checks may use up to `descriptors` file descriptors.
    pub fn new(descriptors: usize) -> Arc<Runner> {
        Arc::new(Runner {
            backends: Mutex::default(),
            tracking: Mutex::default(),
            groups: Mutex::default(),
            permits: Semaphore::new(descriptors.clamp(1, Semaphore::MAX_PERMITS)),
            generation: AtomicU64::new(0),
            report: Mutex::default(),
            program_permits: Semaphore::new(pace::MAX_PROGRAMS),
            unhealthy_program_permits: Semaphore::new(pace::MAX_UNHEALTHY_PROGRAMS),
            settings: OnceLock::new(),
            counts: Mutex::default(),
            counters: CheckCounters::default(),
            warned_ms: AtomicU64::new(0),
            sender: OnceLock::new(),
            changed: Notify::new(),
        })
    }

    /// Enables check programs and passwords with the settings of `node`. Also enables the reachability checks, which
    /// are sent through `forwarder`.
    pub fn attach(&self, node: Arc<Node>, forwarder: ForwarderCell) {
        let passwords = node.spec.check_passwords.clone();
        self.set_settings(LocalSettings {
            programs: Programs::of_daemon(&node.spec),
            passwords,
            node: Arc::downgrade(&node),
            hosts: Hosts::default(),
        });
        let _ = self.sender.set(reach::Sender { node, forwarder });
    }

    /// Enables check programs and passwords. Call this before [`Runner::configure`].
    pub fn set_settings(&self, settings: LocalSettings) {
        let _ = self.settings.set(settings);
    }

    /// Starts checks for the backends in `cluster` and stops all other checks. A backend without a check is healthy at
    /// once, and gets no task. Must be called within a tokio runtime.
    pub fn configure(self: &Arc<Self>, cluster: &ClusterState) {
        let mut tracking = tracking::resolve(cluster);
        let mut targets = self.plan(cluster, &mut tracking);
        targets.retain(|id, _| !tracking.contains_key(id));
        if let Some(settings) = self.settings.get() {
            let checks = targets.values().flatten().flat_map(|(target, _)| target.all());
            let udp = checks.filter(|target| target.health.check.kind == CheckType::Udp);
            settings.hosts.retain(&udp.map(|target| target.address.ip()).collect());
        }
        let mut backends = self.backends.lock();
        tracking::hand_over(&mut backends, &self.tracking.lock(), &tracking);
        backends.retain(|id, _| targets.contains_key(id));
        targets.retain(|id, planned| {
            let target = planned.as_ref().map(|(target, _)| target);
            backends.get(id).is_none_or(|state| state.target() != target)
        });
        let spread_ms = pace::first_checks_ms(targets.values().flatten().count());
        let mut changed = *self.tracking.lock() != tracking;
        *self.tracking.lock() = tracking;
        for (id, planned) in targets {
            let state = backends.entry(id).or_default();
            let before = state.healthy();
            match planned {
                Some((target, pace)) => {
                    let target = Arc::new(target);
                    let first = Duration::from_millis(rand::rng().random_range(0..spread_ms));
                    let checks = self.clone().run_checks(id, target.clone(), pace, first);
                    state.start_checks(target, tokio::spawn(checks).abort_handle());
                }
                None => state.stop_checks(),
            }
            changed |= state.healthy() != before;
        }
        self.generation.fetch_add(1, Ordering::Release);
        if changed {
            self.changed.notify_one();
        }
    }

    /// Updates each group's limits on checks (`GroupPace`). Returns each backend's check target together with those
    /// limits. Adds the backends that share a check to `tracking`.
    fn plan(
        &self,
        cluster: &ClusterState,
        tracking: &mut BTreeMap<BackendId, Tracked>,
    ) -> BTreeMap<BackendId, Option<(Target, Arc<GroupPace>)>> {
        let listeners = Listeners::of(cluster);
        let mut groups = self.groups.lock();
        groups.retain(|name, _| cluster.groups.contains_key(name));
        let (mut targets, mut loads) = (Vec::new(), Vec::new());
        let mut shared = tracking::SharedChecks::default();
        for (name, group) in &cluster.groups {
            let pace = groups.entry(name.clone()).or_insert_with(|| {
                let unhealthy = Semaphore::new(pace::MAX_UNHEALTHY_CHECKS);
                Arc::new(GroupPace {
                    unhealthy,
                    shortest_interval_ms: AtomicU32::new(0),
                    from_lip: GroupResults::default(),
                })
            });
            let mut group_targets = listeners.group(name, group);
            let (mut checked, mut rate) = (0, 0.0);
            for backend in group.backends.values() {
                let target = group_targets.target(&backend.spec);
                if let Some(target) = &target {
                    if let Some(tracked) = shared.find(backend.id, target) {
                        tracking.insert(backend.id, tracked);
                        continue;
                    }
                    let checks = target.all().count();
                    checked += checks;
                    rate += pace::required_rate(checks, target.health.interval_ms);
                }
                targets.push((backend.id, target.map(|target| (target, pace.clone()))));
            }
            loads.push((pace.clone(), checked, rate));
        }
        let rate_limit = pace::group_rate_limit(loads.iter().map(|(.., rate)| *rate).collect());
        for (pace, checked, rate) in loads {
            let limited = rate > rate_limit;
            let shortest_ms =
                if limited { pace::shortest_interval_ms(checked, rate_limit) } else { 0 };
            pace.shortest_interval_ms.store(shortest_ms, Ordering::Relaxed);
        }
        targets.into_iter().collect()
    }

    async fn run_checks(
        self: Arc<Self>,
        id: BackendId,
        target: Arc<Target>,
        pace: Arc<GroupPace>,
        first: Duration,
    ) {
        let (health, timeout) = (&target.health, target.timeout());
        let mut checker =
            CheckList::new(&target, self.settings.get_or_init(LocalSettings::default));
        let mut lip_checks = LipChecks::new(id, &target, &pace.from_lip);
        let is_program = target.runs_program();
        let unhealthy_permits =
            if is_program { &self.unhealthy_program_permits } else { &pace.unhealthy };
        let permits = if is_program { &self.program_permits } else { &self.permits };
        let mut next = Instant::now() + first;
        // An owner may add a backend that is still being configured. For `STARTING_TIME`, failed checks of an owner's
        // backend are therefore repeated more often.
        let starting_until = is_owned(&target.group).then(|| next + STARTING_TIME);
        let mut failed = true;
        // A check holds its file descriptor permit until its connection is closed.
        let mut permit = None;
        loop {
            let _ = tokio::time::timeout_at(next, checker.finish()).await;
            permit.take_if(|_| !checker.is_connected());
            tokio::time::sleep_until(next).await;
            let Some(healthy) = self.with_state(id, &target, |state| state.works()) else {
                return;
            };
            // An unhealthy backend that passed its last check needs no permit from its group. Its recovery is therefore
            // not delayed by checks of unresponsive backends.
            let _group_permit = match healthy {
                Some(false) if failed && permit.is_none() => unhealthy_permits.acquire().await.ok(),
                _ => None,
            };
            if permit.is_none() {
                permit = permits.acquire().await.ok();
            }
            if healthy == Some(false) {
                checker.unconfirm_headers();
            }
            let mut checked = checker.check().await;
            let recording = async {
                if checked.result.is_ok() {
                    checked.result = self.reach(id, &target, timeout).await;
                }
                if checked.result.is_ok()
                    && let Some((checks, sender)) = lip_checks.as_mut().zip(self.sender.get())
                {
                    checks.confirm(sender, healthy == Some(true), &mut checked).await;
                }
                failed = !matches!(checked.result, Ok(()) | Err(Failure::Standby));
                self.record(id, &target, checked);
                let is_starting =
                    failed && healthy != Some(true) && Some(Instant::now()) < starting_until;
                let longest_ms = if is_starting { STARTING_INTERVAL_MS } else { u32::MAX };
                let shortest_ms = pace.shortest_interval_ms.load(Ordering::Relaxed);
                let interval_ms = health.interval_ms.min(longest_ms).max(shortest_ms);
                // Add jitter, so that the directors do not all check at the same time.
                let pause_ms = u64::from(interval_ms) * rand::rng().random_range(90..=110) / 100;
                next = Instant::now() + Duration::from_millis(pause_ms);
            };
            // The connection is closed during the reachability check, so that the server does not wait for the close.
            drive(checker.finish(), recording).await;
        }
    }

    /// Runs the reachability check at each of a backend's VIPs. Call this only after the ordinary check has passed.
    async fn reach(
        &self,
        id: BackendId,
        target: &Target,
        timeout: Duration,
    ) -> Result<(), Failure> {
        if let Some(via) = target.via {
            let sender = self.sender.get().ok_or(Failure::Unverifiable)?;
            return reach::via::check(sender, target, via, id).await;
        }
        let mut answers = Vec::new();
        if let Some(sender) = self.sender.get() {
            let checks =
                target.services.iter().map(|at| reach::check(sender, (*at, false), id, timeout));
            answers = futures_util::future::join_all(checks).await.into_iter().flatten().collect();
            // A group with a full-NAT listener has no `services`.
            if let Some(service) = target.translated {
                answers.extend(reach::check_translated(sender, service, id, timeout).await);
            }
        }
        let all_checked = answers.len() >= target.services.len();
        // A failure counts only if every VIP was checked, because the backend may answer at a VIP that was not checked.
        let reachability = reach::classify(answers).filter(|reachability| {
            all_checked || matches!(reachability, Reachability::Reachable(_))
        });
        self.with_state(id, target, |state| state.record_reachability(reachability))
            .unwrap_or(Ok(()))
    }

    /// Accesses a backend's state. Returns `None` if `target` has been removed or replaced, because an aborted task may
    /// still be running on another thread.
    fn with_state<T>(
        &self,
        id: BackendId,
        target: &Target,
        access: impl FnOnce(&mut BackendState) -> T,
    ) -> Option<T> {
        let mut backends = self.backends.lock();
        let state = backends.get_mut(&id)?;
        state.target().is_some_and(|current| std::ptr::eq(current, target)).then(|| access(state))
    }

    fn record(&self, id: BackendId, target: &Target, outcome: CheckOutcome) {
        let counter = match &outcome.result {
            Ok(()) | Err(Failure::Standby) => &self.counters.passed,
            Err(Failure::Backend(_) | Failure::SetupAndBackend(_)) => &self.counters.failed,
            Err(Failure::Unverifiable) => {
                if self.with_state(id, target, BackendState::abstain) == Some(true) {
                    self.generation.fetch_add(1, Ordering::Release);
                    self.changed.notify_one();
                }
                return;
            }
            Err(Failure::Local(reason) | Failure::Setup(reason) | Failure::Refused(reason)) => {
                self.warn(reason);
                &self.counters.prevented
            }
        };
        counter.fetch_add(1, Ordering::Relaxed);
        let record = |state: &mut BackendState| state.record(outcome).then(|| state.local());
        if let Some(Some(local)) = self.with_state(id, target, record) {
            tracing::info!(
                backend = %target.backend,
                healthy = local.healthy,
                reason = local.reason.as_deref().unwrap_or(""),
                "local health state of a backend changed"
            );
            self.generation.fetch_add(1, Ordering::Release);
            self.changed.notify_one();
        }
    }

    fn warn(&self, reason: &str) {
        let now_ms = mono_ms();
        let last_ms = self.warned_ms.load(Ordering::Relaxed);
        if last_ms == 0 || now_ms >= last_ms + WARNING_INTERVAL_MS {
            self.warned_ms.store(now_ms, Ordering::Relaxed);
            tracing::warn!(reason, "this machine cannot check all backends");
        }
    }

    /// A counter that changes whenever a backend's health or the checked configuration changes.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// This director's own result for every backend that it checks.
    pub fn local(&self) -> BTreeMap<BackendId, LocalHealth> {
        let backends = self.backends.lock();
        let tracking = self.tracking.lock();
        let inherited = tracking.iter().filter_map(|(id, tracked)| {
            Some((*id, tracked.inherit(backends.get(&tracked.id)?.local())))
        });
        backends.iter().map(|(id, state)| (*id, state.local())).chain(inherited).collect()
    }

    /// The backends of full-NAT listeners that clients cannot reach through this director, each with the reason.
    pub fn obstacles(&self) -> BTreeMap<BackendId, String> {
        let backends = self.backends.lock();
        backends.iter().filter_map(|(id, state)| Some((*id, state.obstacle()?.clone()))).collect()
    }

    /// The health report for the other directors.
    pub fn report(&self) -> Arc<HealthReport> {
        let generation = self.generation();
        let mut cached = self.report.lock();
        if cached.0 != generation {
            let backends = self.backends.lock();
            let tracking = self.tracking.lock();
            let inherited = tracking.iter().filter_map(|(id, t)| Some((id, backends.get(&t.id)?)));
            let mut report = HealthReport::default();
            for (id, state) in backends.iter().chain(inherited) {
                report.healthy.extend(state.healthy().map(|healthy| (*id, healthy)));
                report.findings.extend(state.finding().map(|finding| (*id, finding)));
            }
            // An unchanged report keeps its allocation, so that it is not encoded again.
            let same = report == *cached.1;
            *cached = (generation, if same { cached.1.clone() } else { Arc::new(report) });
        }
        cached.1.clone()
    }

    /// The number of backends that await their first check result.
    pub fn unchecked(&self) -> usize {
        self.counts().unchecked
    }

    /// The number of backends that this director cannot check until an operator intervenes.
    pub fn uncheckable(&self) -> usize {
        self.counts().uncheckable
    }

    fn counts(&self) -> Counts {
        let generation = self.generation();
        let mut cached = self.counts.lock();
        if cached.0 != generation {
            let backends = self.backends.lock();
            let unchecked = backends.values().filter(|state| state.awaits_check()).count();
            let uncheckable = backends.values().filter(|state| state.is_uncheckable()).count();
            *cached = (generation, Counts { unchecked, uncheckable });
        }
        cached.1
    }
}
