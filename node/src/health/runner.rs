//! Schedules the health checks of all configured backends. Each backend has its own schedule, so unresponsive backends
//! do not delay the others.
//!
//! A backend that uses direct server return also gets a reachability check, which follows the path of the clients'
//! packets.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use holdfast_schema::cluster::{BackendId, ClusterState};
use holdfast_schema::config::{CheckType, HealthSpec};
use parking_lot::Mutex;
use rand::Rng;
use tokio::sync::{Notify, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::aggregate::HealthReport;
use super::check::{Failure, check, close};
use super::pace;
use super::proxy::{self, ProxyHeader};
use super::reach::{self, Reachability, Service};
use super::tracker::HealthTracker;
use crate::clock::mono_ms;
use crate::node::Node;

/// The minimum interval, in milliseconds, between two warnings that a local error prevented a check.
const WARNING_INTERVAL_MS: u64 = 10_000;

/// This director's own health result for one backend.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LocalHealth {
    /// Whether the backend is healthy; `None` if it has not been checked yet.
    pub healthy: Option<bool>,
    /// The reason why the last check failed.
    pub reason: Option<String>,
    /// A problem of a backend that still counts as healthy, such as not answering at one of its VIPs.
    pub warning: Option<String>,
}

#[derive(Clone, PartialEq)]
struct Target {
    address: SocketAddr,
    health: HealthSpec,
    /// The VIPs and ports of the direct-server-return listeners that use the backend.
    services: Vec<Service>,
    /// Whether the checked port expects a PROXY header.
    proxied: bool,
}

struct BackendState {
    target: Target,
    task: AbortHandle,
    tracker: HealthTracker,
    reason: Option<String>,
    warning: Option<String>,
    /// Whether the backend failed its latest reachability check.
    unreachable: bool,
}

/// The limits that the checks of one backend group share.
struct GroupPace {
    /// Limits the concurrent checks of the group's unhealthy backends.
    unhealthy: Semaphore,
    /// The minimum interval between two checks of one backend, in milliseconds.
    shortest_interval_ms: AtomicU32,
}

/// Runs this director's health checks and stores their results.
pub struct Runner {
    backends: Mutex<BTreeMap<BackendId, BackendState>>,
    groups: Mutex<BTreeMap<String, Arc<GroupPace>>>,
    /// Limits the total number of concurrent checks, because each check needs a file descriptor.
    permits: Semaphore,
    /// The counter that [`Runner::generation`] returns.
    generation: AtomicU64,
    /// A cached pair: a value of `generation`, and the number of unchecked backends at that generation. The number is
    /// cached because the readiness check reads it twenty times a second.
    unchecked: Mutex<(u64, usize)>,
    warned_ms: AtomicU64,
    /// The node whose packet forwarder sends the reachability checks.
    node: OnceLock<Weak<Node>>,
    /// Notified when a backend's health changes.
    pub changed: Notify,
}

impl Runner {
    /// Creates a runner without backends. Its checks may use up to `descriptors` file descriptors.
    pub fn new(descriptors: usize) -> Arc<Runner> {
        Arc::new(Runner {
            backends: Mutex::default(),
            groups: Mutex::default(),
            permits: Semaphore::new(descriptors.clamp(1, Semaphore::MAX_PERMITS)),
            generation: AtomicU64::new(0),
            unchecked: Mutex::new((0, 0)),
            warned_ms: AtomicU64::new(0),
            node: OnceLock::new(),
            changed: Notify::new(),
        })
    }

    /// Enables the reachability checks, which are sent through this node's packet forwarder.
    pub fn attach_node(&self, node: &Arc<Node>) {
        let _ = self.node.set(Arc::downgrade(node));
    }

    /// Starts checks for the backends in `cluster` and stops all other checks. Must be called within a tokio runtime.
    pub fn configure(self: &Arc<Self>, cluster: &ClusterState) {
        let checked =
            cluster.groups.values().filter(|g| g.spec.health.check.kind != CheckType::None);
        let checks =
            checked.map(|g| pace::required_rate(g.backends.len(), g.spec.health.interval_ms));
        let rate_limit = pace::group_rate_limit(checks.collect());
        let mut groups = self.groups.lock();
        groups.retain(|name, _| cluster.groups.contains_key(name));
        let mut targets = BTreeMap::new();
        for (name, group) in &cluster.groups {
            let pace = groups.entry(name.clone()).or_insert_with(|| {
                let unhealthy = Semaphore::new(pace::MAX_UNHEALTHY_CHECKS);
                Arc::new(GroupPace { unhealthy, shortest_interval_ms: AtomicU32::new(0) })
            });
            let shortest_ms = pace::shortest_interval_ms(group.backends.len(), rate_limit);
            pace.shortest_interval_ms.store(shortest_ms, Ordering::Relaxed);
            let services = reach::services(cluster, name);
            let expects_header = proxy::group_expects_header(cluster, name);
            for backend in group.backends.values() {
                let (health, services) = (group.spec.health.clone(), services.clone());
                let address = backend.spec.address;
                let proxied =
                    expects_header && proxy::checks_service_port(&health.check, address.port());
                let target = Target { address, health, services, proxied };
                targets.insert(backend.id, (target, pace.clone()));
            }
        }
        let mut backends = self.backends.lock();
        backends.retain(|id, checked| {
            let stays = targets.contains_key(id);
            if !stays {
                checked.task.abort();
            }
            stays
        });
        targets.retain(|id, (target, _)| backends.get(id).is_none_or(|c| c.target != *target));
        let spread_ms = pace::first_checks_ms(targets.len());
        for (id, (target, pace)) in targets {
            // If a backend's check parameters have changed, restart its check task but keep its health state.
            let (tracker, unreachable) = match backends.get(&id) {
                Some(checked) => {
                    checked.task.abort();
                    (checked.tracker.clone(), checked.unreachable && !target.services.is_empty())
                }
                None => (HealthTracker::default(), false),
            };
            let first = Duration::from_millis(rand::rng().random_range(0..spread_ms));
            let run_checks = self.clone().run_checks(id, target.clone(), pace, first);
            let task = tokio::spawn(run_checks).abort_handle();
            backends.insert(
                id,
                BackendState { target, task, tracker, reason: None, warning: None, unreachable },
            );
        }
        self.generation.fetch_add(1, Ordering::Release);
    }

    async fn run_checks(
        self: Arc<Self>,
        id: BackendId,
        target: Target,
        pace: Arc<GroupPace>,
        first: Duration,
    ) {
        let health = &target.health;
        let timeout = Duration::from_millis(u64::from(health.timeout_ms.max(1)));
        let mut next = Instant::now() + first;
        let mut failed = true;
        let mut header = ProxyHeader::new(target.proxied);
        loop {
            tokio::time::sleep_until(next).await;
            let Some(healthy) = self.health_state(id) else { return };
            if health.check.kind == CheckType::None && healthy == Some(true) {
                return;
            }
            // An unhealthy backend that passed its last check needs no permit from its group. Its recovery is therefore
            // not delayed by checks of unresponsive backends.
            let _group_permit = match healthy {
                Some(false) if failed => pace.unhealthy.acquire().await.ok(),
                _ => None,
            };
            let Ok(_permit) = self.permits.acquire().await else { return };
            if healthy == Some(false) {
                header.unconfirm();
            }
            let mut checked = check(&health.check, target.address, &mut header, timeout).await;
            if checked.result.is_ok() && health.check.kind != CheckType::None {
                checked.result = self.reach(id, &target, timeout).await;
            }
            failed = checked.result.is_err();
            self.record(id, &target, checked.result);
            // Add jitter, so that the directors do not all check at the same time.
            let interval_ms =
                health.interval_ms.max(pace.shortest_interval_ms.load(Ordering::Relaxed));
            let pause_ms = u64::from(interval_ms) * rand::rng().random_range(90..=110) / 100;
            next = Instant::now() + Duration::from_millis(pause_ms);
            if let Some(connection) = checked.connection {
                close(connection, timeout).await;
            }
        }
    }

    /// Runs the reachability check at each of a backend's VIPs. Call this only after the ordinary check has passed.
    async fn reach(
        &self,
        id: BackendId,
        target: &Target,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let mut answers = Vec::new();
        if let Some(node) = self.node.get().and_then(Weak::upgrade) {
            let checks = target.services.iter().map(|at| reach::check(&node, *at, id, timeout));
            answers = futures_util::future::join_all(checks).await.into_iter().flatten().collect();
        }
        let all_checked = answers.len() == target.services.len();
        // A failure counts only if every VIP was checked, because the backend may answer at a VIP that was not checked.
        let reachability = reach::classify(answers).filter(|reachability| {
            all_checked || matches!(reachability, Reachability::Reachable(_))
        });
        let mut backends = self.backends.lock();
        let Some(checked) = backends.get_mut(&id) else { return Ok(()) };
        match reachability {
            Some(Reachability::Reachable(warning)) => {
                (checked.unreachable, checked.warning) = (false, warning);
                Ok(())
            }
            Some(Reachability::Unreachable(failure)) => {
                (checked.unreachable, checked.warning) = (true, None);
                Err(failure)
            }
            // This check gave no result, so an earlier failure remains in effect until a check succeeds.
            None if checked.unreachable => Err(Failure::Unverifiable),
            None => Ok(()),
        }
    }

    /// A backend's health state, or `None` if the backend is no longer checked.
    fn health_state(&self, id: BackendId) -> Option<Option<bool>> {
        self.backends.lock().get(&id).map(|c| c.tracker.healthy())
    }

    fn record(&self, id: BackendId, target: &Target, result: Result<(), Failure>) {
        let mut backends = self.backends.lock();
        let Some(checked) = backends.get_mut(&id) else { return };
        let success = result.is_ok();
        checked.reason = match result {
            Ok(()) => None,
            Err(Failure::Backend(reason)) => Some(reason),
            Err(Failure::Unverifiable) => return,
            Err(Failure::Local(reason)) => {
                // A local error says nothing about the backend, so the backend's health state is not changed.
                self.warn(&reason);
                checked.reason = Some(reason);
                return;
            }
        };
        if checked.tracker.record(success, target.health.rise, target.health.fall) {
            tracing::info!(
                backend = %target.address,
                healthy = success,
                reason = checked.reason.as_deref().unwrap_or(""),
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
        let local = |c: &BackendState| LocalHealth {
            healthy: c.tracker.healthy(),
            reason: c.reason.clone(),
            warning: c.warning.clone(),
        };
        backends.iter().map(|(id, c)| (*id, local(c))).collect()
    }

    /// The health report for the other directors.
    pub fn report(&self) -> HealthReport {
        let backends = self.backends.lock();
        let results = backends.iter().filter_map(|(id, c)| Some((*id, c.tracker.healthy()?)));
        HealthReport { healthy: results.collect() }
    }

    /// The number of backends that have no check result yet.
    pub fn unchecked(&self) -> usize {
        let generation = self.generation();
        let mut cached = self.unchecked.lock();
        if cached.0 != generation {
            let backends = self.backends.lock();
            let unchecked = backends.values().filter(|c| c.tracker.healthy().is_none());
            *cached = (generation, unchecked.count());
        }
        cached.1
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use holdfast_schema::cluster::{Backend, Group, GroupId};
    use holdfast_schema::config::{BackendSpec, ClientAddress, GroupSpec, limits};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::announce::desired::tests::cluster;

    const WEB: BackendId = BackendId(1);

    /// A group of `count` backends at one address, with an HTTP check every `interval_ms`.
    fn group(first: BackendId, count: usize, address: SocketAddr, interval_ms: u32) -> Group {
        let check = holdfast_schema::config::HealthCheck::new(CheckType::Http);
        let health = HealthSpec {
            check,
            interval_ms,
            timeout_ms: interval_ms,
            rise: 2,
            fall: 2,
            ..Default::default()
        };
        let spec = GroupSpec {
            name: "any".to_owned(),
            health,
            backends: Vec::new(),
            ..Default::default()
        };
        let backends = (0..count as u32).map(|n| {
            let spec = BackendSpec {
                name: format!("b{n}"),
                address,
                weight: 100,
                draining: false,
                ..Default::default()
            };
            (spec.name.clone(), Backend { id: BackendId(first.0 + n), spec })
        });
        Group { id: GroupId(first.0), spec, backends: backends.collect() }
    }

    async fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
        let end = Instant::now() + Duration::from_secs(30);
        while !condition() {
            assert!(Instant::now() < end, "this condition was not met within 30 s: {description}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn checks_send_proxy_header_after_listener_enables_proxy_v2() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = server.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = server.accept().await {
                let mut request = [0u8; 512];
                let _ = stream.read(&mut request).await;
                if request.starts_with(proxy::LOCAL_HEADER) {
                    let _ = stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await;
                }
            }
        });
        let mut cluster = cluster();
        cluster.groups = [("web".to_owned(), group(WEB, 1, address, 500))].into();
        cluster.listeners.values_mut().for_each(|l| l.spec.group = "web".to_owned());
        let runner = Runner::new(8);
        runner.configure(&cluster);
        eventually("the check without a header fails", || {
            runner.local()[&WEB].healthy == Some(false)
        })
        .await;
        for listener in cluster.listeners.values_mut() {
            listener.spec.options.client_address = ClientAddress::ProxyV2;
        }
        runner.configure(&cluster);
        eventually("the check passes", || runner.local()[&WEB].healthy == Some(true)).await;
    }

    #[tokio::test]
    async fn unresponsive_backends_do_not_delay_others() {
        let count = pace::MAX_UNHEALTHY_CHECKS + 100;
        crate::os::raise_file_limit().unwrap();
        let healthy = Arc::new(AtomicBool::new(true));
        let web = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let web_address = web.local_addr().unwrap();
        let answers = healthy.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = web.accept().await {
                let _ = stream.read(&mut [0u8; 512]).await;
                let status = if answers.load(Ordering::Relaxed) { 200 } else { 503 };
                let _ = stream.write_all(format!("HTTP/1.1 {status} -\r\n\r\n").as_bytes()).await;
            }
        });
        let runner = Runner::new(limits::BACKENDS);
        let health_of = |id: BackendId| runner.local()[&id].healthy;
        let in_progress = || limits::BACKENDS - runner.permits.available_permits();

        // At first, the backends of the group `silent` refuse connections and become unhealthy.
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let mut cluster = cluster();
        cluster.groups = [
            ("web".to_owned(), group(WEB, 1, web_address, 50)),
            ("silent".to_owned(), group(BackendId(2), count, closed, 60_000)),
        ]
        .into();
        runner.configure(&cluster);
        eventually("all backends are checked", || runner.unchecked() == 0).await;
        assert_eq!((health_of(WEB), health_of(BackendId(2))), (Some(true), Some(false)));

        // Now those backends stop answering. Each check takes a minute to fail, twice as long as any wait in this test.
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = silent.local_addr().unwrap();
        cluster.groups.insert("silent".to_owned(), group(BackendId(2), count, address, 60_000));
        runner.configure(&cluster);
        eventually("all check slots of the group are in use", || {
            in_progress() >= pace::MAX_UNHEALTHY_CHECKS
        })
        .await;
        healthy.store(false, Ordering::Relaxed);
        eventually("a failure in another group is detected", || health_of(WEB) == Some(false))
            .await;
        healthy.store(true, Ordering::Relaxed);
        eventually("a recovery in another group is detected", || health_of(WEB) == Some(true))
            .await;
        assert!(
            in_progress() <= pace::MAX_UNHEALTHY_CHECKS + 1,
            "{} checks are in progress",
            in_progress()
        );

        // The limit on checks of unhealthy backends does not apply to new backends, which have no health state yet.
        let new = group(BackendId(10_000), 300, address, 60_000);
        cluster.groups.insert("new".to_owned(), new);
        runner.configure(&cluster);
        eventually("checks of the new backends start", || {
            in_progress() >= pace::MAX_UNHEALTHY_CHECKS + 300
        })
        .await;
        healthy.store(false, Ordering::Relaxed);
        eventually("a failure is detected during those checks", || health_of(WEB) == Some(false))
            .await;
        runner.configure(&{
            cluster.groups.clear();
            cluster
        });
        eventually("checks of removed backends end", || in_progress() == 0).await;
    }
}
