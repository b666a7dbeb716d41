//! Checks all configured backends. Each has its own schedule, so unresponsive backends do not delay the others.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use holdfast_schema::cluster::{BackendId, ClusterState};
use holdfast_schema::config::{HealthCheck, HealthSpec};
use parking_lot::Mutex;
use rand::Rng;
use tokio::sync::{Notify, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::aggregate::HealthReport;
use super::check::{Failure, check, close};
use super::judge::Judge;
use super::pace;
use super::proxy::{self, ProxyHeader};
use super::reach::{self, Judgement, Service};
use crate::clock::mono_ms;
use crate::node::Node;

/// The shortest time (ms) between two warnings that this machine could not check.
const WARNING_INTERVAL_MS: u64 = 10_000;

/// This director's own health result for one backend.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LocalHealth {
    /// Whether the backend is healthy; `None` if it has not been checked yet.
    pub healthy: Option<bool>,
    /// Why the last check failed.
    pub reason: Option<String>,
    /// A problem of a backend that still counts as healthy, such as not answering at one of its VIPs.
    pub lacks: Option<String>,
}

#[derive(Clone, PartialEq)]
struct Target {
    address: SocketAddr,
    health: HealthSpec,
    /// The direct-return VIPs and ports at which clients reach the backend.
    services: Vec<Service>,
    /// Whether the checked port expects a PROXY header.
    proxied: bool,
}

struct Checked {
    target: Target,
    task: AbortHandle,
    judge: Judge,
    reason: Option<String>,
    lacks: Option<String>,
    /// Whether the backend failed its latest check along the clients' path.
    unreached: bool,
}

/// What the checks of one group share.
struct GroupPace {
    /// Limits the concurrent checks of the group's unhealthy backends.
    unhealthy: Semaphore,
    /// A lower limit for the group's check interval.
    shortest_interval_ms: AtomicU32,
}

/// The checks of this director.
pub struct Runner {
    backends: Mutex<BTreeMap<BackendId, Checked>>,
    groups: Mutex<BTreeMap<String, Arc<GroupPace>>>,
    /// Limits all concurrent checks, because each needs a descriptor.
    places: Semaphore,
    /// The counter behind [`Runner::generation`].
    generation: AtomicU64,
    /// A generation and its number of unchecked backends. Cached because readiness reads it twenty times a second.
    unchecked: Mutex<(u64, usize)>,
    warned_ms: AtomicU64,
    /// The node whose forwarder sends the checks along the clients' path.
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
            places: Semaphore::new(descriptors.clamp(1, Semaphore::MAX_PERMITS)),
            generation: AtomicU64::new(0),
            unchecked: Mutex::new((0, 0)),
            warned_ms: AtomicU64::new(0),
            node: OnceLock::new(),
            changed: Notify::new(),
        })
    }

    /// Enables the additional checks of direct-return backends through this node's forwarder.
    pub fn forward_by(&self, node: &Arc<Node>) {
        let _ = self.node.set(Arc::downgrade(node));
    }

    /// Checks exactly the backends of this configuration. Must be called within a tokio runtime.
    pub fn configure(self: &Arc<Self>, cluster: &ClusterState) {
        let checked = cluster.groups.values().filter(|g| g.spec.health.check != HealthCheck::None);
        let checks = checked.map(|g| pace::wanted(g.backends.len(), g.spec.health.interval_ms));
        let most = pace::most_of_a_group(checks.collect());
        let mut groups = self.groups.lock();
        groups.retain(|name, _| cluster.groups.contains_key(name));
        let mut wanted = BTreeMap::new();
        for (name, group) in &cluster.groups {
            let pace = groups.entry(name.clone()).or_insert_with(|| {
                let unhealthy = Semaphore::new(pace::UNHEALTHY_PLACES);
                Arc::new(GroupPace { unhealthy, shortest_interval_ms: AtomicU32::new(0) })
            });
            let shortest_ms = pace::shortest_interval_ms(group.backends.len(), most);
            pace.shortest_interval_ms.store(shortest_ms, Ordering::Relaxed);
            let services = reach::services(cluster, name);
            let fronted = proxy::fronts_group(cluster, name);
            for backend in group.backends.values() {
                let (health, services) = (group.spec.health.clone(), services.clone());
                let address = backend.spec.address;
                let proxied = fronted && proxy::checks_service_port(&health.check, address.port());
                let target = Target { address, health, services, proxied };
                wanted.insert(backend.id, (target, pace.clone()));
            }
        }
        let mut backends = self.backends.lock();
        backends.retain(|id, checked| {
            let stays = wanted.contains_key(id);
            if !stays {
                checked.task.abort();
            }
            stays
        });
        wanted.retain(|id, (target, _)| backends.get(id).is_none_or(|c| c.target != *target));
        let spread_ms = pace::first_checks_ms(wanted.len());
        for (id, (target, pace)) in wanted {
            // Changed parameters restart the check but keep the backend's health state.
            let (judge, unreached) = match backends.get(&id) {
                Some(checked) => {
                    checked.task.abort();
                    (checked.judge.clone(), checked.unreached && !target.services.is_empty())
                }
                None => (Judge::default(), false),
            };
            let first = Duration::from_millis(rand::rng().random_range(0..spread_ms));
            let follow = self.clone().follow(id, target.clone(), pace, first);
            let task = tokio::spawn(follow).abort_handle();
            backends
                .insert(id, Checked { target, task, judge, reason: None, lacks: None, unreached });
        }
        self.generation.fetch_add(1, Ordering::Release);
    }

    async fn follow(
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
            let Some(healthy) = self.judgement(id) else { return };
            if health.check == HealthCheck::None && healthy == Some(true) {
                return;
            }
            // A backend that passed its last check skips the queue, so unresponsive ones do not delay its recovery.
            let _turn = match healthy {
                Some(false) if failed => pace.unhealthy.acquire().await.ok(),
                _ => None,
            };
            let Ok(_place) = self.places.acquire().await else { return };
            if healthy == Some(false) {
                header.unconfirm();
            }
            let mut checked = check(&health.check, target.address, &mut header, timeout).await;
            if checked.result.is_ok() && health.check != HealthCheck::None {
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

    /// Checks a backend that passed its ordinary check along the clients' path, at every VIP.
    async fn reach(
        &self,
        id: BackendId,
        target: &Target,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let mut answers = Vec::new();
        if let Some(node) = self.node.get().and_then(Weak::upgrade) {
            let asks = target.services.iter().map(|at| reach::check(&node, *at, id, timeout));
            answers = futures_util::future::join_all(asks).await.into_iter().flatten().collect();
        }
        let all_asked = answers.len() == target.services.len();
        // A failure counts only if every VIP was checked, because the backend may answer at an unchecked one.
        let judged = reach::judge(answers)
            .filter(|judged| all_asked || matches!(judged, Judgement::Well(_)));
        let mut backends = self.backends.lock();
        let Some(checked) = backends.get_mut(&id) else { return Ok(()) };
        match judged {
            Some(Judgement::Well(lacks)) => {
                (checked.unreached, checked.lacks) = (false, lacks);
                Ok(())
            }
            Some(Judgement::Useless(failure)) => {
                (checked.unreached, checked.lacks) = (true, None);
                Err(failure)
            }
            // An earlier failure stands until a check succeeds.
            None if checked.unreached => Err(Failure::Unseen),
            None => Ok(()),
        }
    }

    /// A backend's health state, or `None` if the backend is no longer checked.
    fn judgement(&self, id: BackendId) -> Option<Option<bool>> {
        self.backends.lock().get(&id).map(|c| c.judge.healthy())
    }

    fn record(&self, id: BackendId, target: &Target, result: Result<(), Failure>) {
        let mut backends = self.backends.lock();
        let Some(checked) = backends.get_mut(&id) else { return };
        let success = result.is_ok();
        checked.reason = match result {
            Ok(()) => None,
            Err(Failure::Backend(reason)) => Some(reason),
            Err(Failure::Unseen) => return,
            Err(Failure::Here(reason)) => {
                // A local error is no evidence about the backend, so its state stays.
                self.warn(&reason);
                checked.reason = Some(reason);
                return;
            }
        };
        if checked.judge.record(success, target.health.rise, target.health.fall) {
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
        let local = |c: &Checked| LocalHealth {
            healthy: c.judge.healthy(),
            reason: c.reason.clone(),
            lacks: c.lacks.clone(),
        };
        backends.iter().map(|(id, c)| (*id, local(c))).collect()
    }

    /// The health report for the other directors.
    pub fn report(&self) -> HealthReport {
        let backends = self.backends.lock();
        let judged = backends.iter().filter_map(|(id, c)| Some((*id, c.judge.healthy()?)));
        HealthReport { healthy: judged.collect() }
    }

    /// The number of backends that have no check result yet.
    pub fn unchecked(&self) -> usize {
        let generation = self.generation();
        let mut known = self.unchecked.lock();
        if known.0 != generation {
            let backends = self.backends.lock();
            let unchecked = backends.values().filter(|c| c.judge.healthy().is_none());
            *known = (generation, unchecked.count());
        }
        known.1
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
    use crate::announce::wish::tests::cluster;

    const WEB: BackendId = BackendId(1);

    /// A group of `many` backends at one address, with an HTTP check every `interval_ms`.
    fn group(first: BackendId, many: usize, address: SocketAddr, interval_ms: u32) -> Group {
        let check =
            HealthCheck::Http { port: None, path: "/".to_owned(), host: None, status: None };
        let health = HealthSpec { check, interval_ms, timeout_ms: interval_ms, rise: 2, fall: 2 };
        let spec = GroupSpec { name: "any".to_owned(), health, backends: Vec::new() };
        let backends = (0..many as u32).map(|n| {
            let spec = BackendSpec { name: format!("b{n}"), address, weight: 100, draining: false };
            (spec.name.clone(), Backend { id: BackendId(first.0 + n), spec })
        });
        Group { id: GroupId(first.0), spec, backends: backends.collect() }
    }

    async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
        let end = Instant::now() + Duration::from_secs(30);
        while !condition() {
            assert!(Instant::now() < end, "not within 30 s: {what}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn checks_send_header_once_listener_has_proxy_v2() {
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
        eventually("a plain check fails", || runner.local()[&WEB].healthy == Some(false)).await;
        for listener in cluster.listeners.values_mut() {
            listener.spec.options.client_address = ClientAddress::ProxyV2;
        }
        runner.configure(&cluster);
        eventually("the check passes", || runner.local()[&WEB].healthy == Some(true)).await;
    }

    #[tokio::test]
    async fn unresponsive_backends_do_not_delay_others() {
        let many = pace::UNHEALTHY_PLACES + 100;
        crate::os::raise_file_limit().unwrap();
        let well = Arc::new(AtomicBool::new(true));
        let web = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let web_address = web.local_addr().unwrap();
        let answers = well.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = web.accept().await {
                let _ = stream.read(&mut [0u8; 512]).await;
                let status = if answers.load(Ordering::Relaxed) { 200 } else { 503 };
                let _ = stream.write_all(format!("HTTP/1.1 {status} -\r\n\r\n").as_bytes()).await;
            }
        });
        let runner = Runner::new(limits::BACKENDS);
        let judged = |id: BackendId| runner.local()[&id].healthy;
        let under_way = || limits::BACKENDS - runner.places.available_permits();

        // At first all other backends refuse connections and become unhealthy.
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let mut cluster = cluster();
        cluster.groups = [
            ("web".to_owned(), group(WEB, 1, web_address, 50)),
            ("silent".to_owned(), group(BackendId(2), many, closed, 60_000)),
        ]
        .into();
        runner.configure(&cluster);
        eventually("all backends are checked", || runner.unchecked() == 0).await;
        assert_eq!((judged(WEB), judged(BackendId(2))), (Some(true), Some(false)));

        // Now each of their checks takes a minute to fail, twice as long as any wait in this test.
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = silent.local_addr().unwrap();
        cluster.groups.insert("silent".to_owned(), group(BackendId(2), many, address, 60_000));
        runner.configure(&cluster);
        eventually("all check slots of the group are in use", || {
            under_way() >= pace::UNHEALTHY_PLACES
        })
        .await;
        well.store(false, Ordering::Relaxed);
        eventually("a failure in another group is detected", || judged(WEB) == Some(false)).await;
        well.store(true, Ordering::Relaxed);
        eventually("a recovery in another group is detected", || judged(WEB) == Some(true)).await;
        assert!(
            under_way() <= pace::UNHEALTHY_PLACES + 1,
            "{} checks are in progress",
            under_way()
        );

        // New backends have no health state yet, so their checks are not queued either.
        let new = group(BackendId(10_000), 300, address, 60_000);
        cluster.groups.insert("new".to_owned(), new);
        runner.configure(&cluster);
        eventually("checks of the new backends start", || {
            under_way() >= pace::UNHEALTHY_PLACES + 300
        })
        .await;
        well.store(false, Ordering::Relaxed);
        eventually("a failure is detected during those checks", || judged(WEB) == Some(false))
            .await;
        runner.configure(&{
            cluster.groups.clear();
            cluster
        });
        eventually("checks of removed backends end", || under_way() == 0).await;
    }
}
