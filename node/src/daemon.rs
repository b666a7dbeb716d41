//! Assembles the daemon's components, runs them and shuts them down in order.
//!
//! The guard is the process that withdraws a director's routes when its daemon crashes or hangs. The *announcer* is the
//! task that decides which routes to announce.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, bail};
use holdfast_schema::bucket::ShardSet;
use holdfast_schema::config::NodeSpec;
use holdfast_state_store::{Phase, Store, StoreConfig};
use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::announce::shell::Announcer;
use crate::bird::BirdWatch;
use crate::clock::{mono_ms, mono_ns};
use crate::control::Heartbeat;
use crate::essential::Essential;
use crate::fd_store::{FdStorage, StoredFd};
use crate::format::{self, FormatHold};
use crate::forward::{self, Forwarder};
use crate::guard::child::{Guard, default_program};
use crate::health::service::{self as health, Health};
use crate::netlink::Netlink;
use crate::node::{AnnouncerStatus, Node, NodeCounters};
use crate::peers::{Inbox, Summaries};
use crate::sessions::misses::MissHandler;
use crate::sessions::{sweep, young};
use crate::{
    admin, control, facts, metrics, netlink, outages, planned, precautions, quarantine, readiness,
    saved_cluster, summary, tables,
};

/// How long in-flight packets are still forwarded after the routes are withdrawn.
const LINGER: Duration = Duration::from_millis(300);

/// The replication of sessions during shutdown is abandoned if it makes no progress for this long.
const REPLICATION_STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The time limit for one pass of replicating sessions during shutdown. A shutdown makes two passes. Both passes and
/// the other shutdown steps must fit within the systemd unit's `TimeoutStopSec`.
const MAX_REPLICATION_TIME: Duration = Duration::from_secs(5);

/// How long a shutdown waits for the withdrawal of the routes to reach BIRD.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the daemon until it receives a stop signal or fails.
pub async fn run(spec: NodeSpec, token: Option<String>, fd_store: FdStorage) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    ignore_sighup()?;
    let node = prepare(spec, fd_store).await?;
    let (fail, mut failures) = mpsc::channel::<anyhow::Error>(4);
    let mut running = Running::default();
    // From here on every exit goes through the orderly shutdown, even during startup or a join. Without that shutdown,
    // the next start would be treated as a start after a crash.
    let result = tokio::select! {
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        Some(error) = failures.recv() => Err(error),
        Err(error) = serve(&node, token, fail, &mut running) => Err(error),
    };
    stop(&node, running, result.is_ok()).await;
    result
}

/// Ignores SIGHUP. Operators and log rotation send this signal because many daemons respond by reloading their files.
/// This daemon has nothing to reload, and the default action would terminate the process like a crash.
fn ignore_sighup() -> anyhow::Result<()> {
    let mut hangups = signal(SignalKind::hangup())?;
    tokio::spawn(async move {
        while hangups.recv().await.is_some() {
            tracing::warn!("SIGHUP is ignored: the node file is read only when the daemon starts");
        }
    });
    Ok(())
}

/// Started components that need an orderly shutdown.
#[derive(Default)]
struct Running {
    heartbeat: Option<Heartbeat>,
    /// Whether this process bound the admin socket and must remove it.
    admin: bool,
    announcer: Option<tokio::task::JoinHandle<()>>,
}

/// Starts all services and joins the cluster if a token is given. Returns only on an error.
async fn serve(
    node: &Arc<Node>,
    token: Option<String>,
    fail: mpsc::Sender<anyhow::Error>,
    running: &mut Running,
) -> anyhow::Result<()> {
    start_services(node, &fail, running).await?;
    if let Some(token) = token {
        match node.store.phase() {
            Phase::Waiting => {
                node.store.join(&token).await.context("cannot join with the token")?;
                tracing::info!("joined the cluster");
            }
            Phase::Member => {
                tracing::info!("already a member of a cluster; ignoring the join token")
            }
        }
    }
    // Without a service manager there is nothing to notify.
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
    tracing::info!(director = node.spec.id, phase = ?node.store.phase(), "holdfastd is running");
    let announcer_marker = essential(node, "the announcer", &fail);
    let serving = serve_when_member(node.clone(), fail);
    running.announcer = Some(tokio::spawn(async move {
        let _essential = announcer_marker;
        serving.await;
    }));
    std::future::pending().await
}

/// Opens the daemon's resources before any service starts, because opening them can fail.
async fn prepare(spec: NodeSpec, fd_store: FdStorage) -> anyhow::Result<Arc<Node>> {
    let netlink = Netlink::open()?;
    let interfaces = spec.interfaces().map(str::to_owned).collect();
    let network = netlink::watch::start(netlink.clone(), interfaces).await?;
    let tun =
        spec.announce.as_ref().and_then(|a| nix::net::if_::if_nametoindex(a.device.as_str()).ok());
    let except: Vec<u32> = tun.into_iter().collect();
    let mut connected = netlink.connected(&except).await?;
    connected.extend(spec.is_lan().then(holdfast_schema::cluster::lan_marker));
    tracing::debug!(links = ?network.borrow().links, ?connected, "network");
    let guard = match &spec.announce {
        Some(announce) => {
            let guard =
                Guard::new(&default_program(), &announce.device, u64::from(spec.guard_timeout_ms))
                    .context("cannot create the memory shared with the guard")?;
            let guard = if spec.is_lan() { guard.on_lan(&spec.interface) } else { guard };
            if let Some(device) = fd_store.take(StoredFd::Routes).filter(|_| !spec.is_lan()) {
                guard.inherit(device);
            }
            Some(Arc::new(guard))
        }
        None => {
            drop(fd_store.take(StoredFd::Routes));
            None
        }
    };
    let inbox = Arc::new(Inbox::default());
    let mut config =
        StoreConfig::new(spec.data_dir.clone(), spec.id.clone(), spec.peer_address, inbox.clone());
    config.connected = connected;
    config.on_peer_thread = forward::use_worker_priority;
    config.limits.young_sessions = spec.max_young_sessions as usize;
    let store = Store::open(config)
        .await
        .with_context(|| format!("opening the store in {}", spec.data_dir.display()))?;
    if store.phase() == Phase::Waiting
        && let Some(guard) = &guard
    {
        guard.close_inherited_device();
    }
    let saved_cluster = match store.phase() {
        Phase::Member => saved_cluster::read(&spec.data_dir).map(Arc::new),
        Phase::Waiting => None,
    };
    let node = Arc::new(Node {
        confirmation: Default::default(),
        format_hold: FormatHold::read(&spec.data_dir),
        bird: (spec.announce.as_ref().filter(|_| !spec.is_lan()))
            .map(|a| BirdWatch::start(a.bird_socket.clone())),
        lan: spec.is_lan().then(crate::lan::Lan::new).transpose()?,
        spec,
        store,
        fd_store,
        forwarder: OnceLock::new(),
        guard,
        netlink,
        network,
        health: Health::new(),
        summaries: Summaries::default(),
        discovery_version: AtomicU64::new(0),
        announced: Mutex::new(Arc::new(AnnouncerStatus {
            not_ready: vec!["just started".to_owned()],
            stage: "down".to_owned(),
            ..AnnouncerStatus::default()
        })),
        load: Mutex::default(),
        persistence: Default::default(),
        flushes: Mutex::default(),
        rule_problems: Mutex::new(vec!["the kernel's rules have not been read yet".to_owned()]),
        capture: Default::default(),
        outages: Default::default(),
        proxies: Default::default(),
        counters: NodeCounters::default(),
        changed_ms: AtomicU64::new(mono_ms()),
        stalled: false.into(),
        leaving: false.into(),
        withdrawing: false.into(),
        stopping: false.into(),
        saved_cluster,
    });
    inbox.connect(node.clone());
    Ok(node)
}

/// Starts the services that run whether or not this director belongs to a cluster.
async fn start_services(
    node: &Arc<Node>,
    fail: &mpsc::Sender<anyhow::Error>,
    running: &mut Running,
) -> anyhow::Result<()> {
    let runtime_heartbeat = Arc::new(AtomicU64::new(mono_ns()));
    let page = node.guard.as_ref().map(|g| g.page());
    let stalled_node = node.clone();
    let stalled = move |gap_ms| control::handle_stall(&stalled_node, gap_ms);
    running.heartbeat = Some(control::start(page, runtime_heartbeat.clone(), stalled)?);
    tokio::spawn(async move {
        loop {
            runtime_heartbeat.store(mono_ns(), Ordering::Relaxed);
            crate::clock::next_tick(Duration::from_millis(100)).await;
        }
    });
    let socket = &node.spec.admin_socket;
    let listener = admin::server::bind(socket)
        .with_context(|| format!("admin socket {}", socket.display()))?;
    running.admin = true;
    tokio::spawn(admin::server::run(listener, node.clone()));
    if let Some(address) = node.spec.metrics_address {
        let listener = metrics::server::bind(address)
            .await
            .with_context(|| format!("metrics address {address}"))?;
        tokio::spawn(metrics::server::run(listener, node.clone()));
    }
    if let Some(address) = node.spec.backends_address {
        let listener =
            facts::bind(address).await.with_context(|| format!("backends' address {address}"))?;
        tokio::spawn(facts::run(listener, node.clone()));
    }
    essential(node, "the health checker", fail).spawn(health::run(node.clone()));
    essential(node, "the summary broadcaster", fail).spawn(summary::run(node.clone()));
    essential(node, "the planned-change monitor", fail).spawn(planned::run(node.clone()));
    essential(node, "the LIP quarantine task", fail).spawn(quarantine::run(node.clone()));
    essential(node, "the discovery task", fail).spawn(crate::discovery::run(node.clone()));
    essential(node, "the endpoint for proxies", fail).spawn(crate::proxies::run(node.clone()));
    essential(node, "the confirmation timer", fail).spawn(crate::confirmation::run(node.clone()));
    essential(node, "the format monitor", fail).spawn(format::run(node.clone()));
    essential(node, "the exchange of storage keys", fail)
        .spawn(crate::site_certificates::keys::run(node.clone()));
    essential(node, "the ACME client", fail)
        .spawn(crate::site_certificates::acme::run(node.clone()));
    if node.lan.is_some() {
        start_lan(node, fail)?;
    }
    tokio::spawn(saved_cluster::run(node.clone()));
    tokio::spawn(readiness::watch_rules(node.clone()));
    let watched = node.clone();
    std::thread::Builder::new()
        .name("hf-outages".to_owned())
        .spawn(move || outages::watch::run(&watched))?;
    tokio::spawn(watch(node.clone(), fail.clone()));
    Ok(())
}

/// Starts the task and the thread of LAN mode.
fn start_lan(node: &Arc<Node>, fail: &mpsc::Sender<anyhow::Error>) -> anyhow::Result<()> {
    let sockets =
        crate::lan::responder::Sockets::open().context("opening packet sockets for LAN mode")?;
    essential(node, "the LAN task", fail).spawn(crate::lan::service::run(node.clone()));
    let (node, marker) = (node.clone(), essential(node, "the LAN thread", fail));
    std::thread::Builder::new().name("hf-lan".to_owned()).spawn(move || {
        let _essential = marker;
        crate::lan::responder::run(&node, &sockets);
    })?;
    Ok(())
}

/// Creates a marker for a task or thread that must not end. If the marker is dropped before the daemon has begun to
/// stop, the daemon exits with an error.
fn essential(
    node: &Arc<Node>,
    name: &'static str,
    fail: &mpsc::Sender<anyhow::Error>,
) -> Essential {
    let node = node.clone();
    Essential::new(name, move || node.withdrawing.load(Ordering::Relaxed), fail.clone())
}

/// Stops the daemon with an error when a worker or a Raft replica terminates. Neither can be restarted individually,
/// and the other directors would wait for the failed component as long as this daemon appears alive. A clean restart of
/// the whole daemon is therefore better.
async fn watch(node: Arc<Node>, fail: mpsc::Sender<anyhow::Error>) {
    loop {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let worker = node.forwarder.get().and_then(Forwarder::failure);
        let failure = match worker {
            Some(reason) => Some(anyhow::anyhow!("a worker terminated: {reason}")),
            None => node.store.failure().map(anyhow::Error::msg),
        };
        if let Some(failure) = failure {
            // The receiver lives as long as the daemon.
            let _ = fail.send(failure).await;
            return;
        }
    }
}

/// Waits until this director is a cluster member, then starts the packet forwarder and runs the announcer.
async fn serve_when_member(node: Arc<Node>, fail: mpsc::Sender<anyhow::Error>) {
    if let Err(error) = start_forwarder(&node, &fail).await {
        let _ = fail.send(error).await;
        return;
    }
    Announcer::new(node).run().await;
}

async fn start_forwarder(
    node: &Arc<Node>,
    fail: &mpsc::Sender<anyhow::Error>,
) -> anyhow::Result<()> {
    let mut changed = node.store.cluster();
    let (cluster, me, incarnation) = loop {
        let incarnation = node.store.incarnation();
        if let (Some(cluster), Some(me), 1..) = (node.cluster(), node.me(), incarnation) {
            break (cluster, me, incarnation);
        }
        if node.withdrawing.load(Ordering::Relaxed) {
            bail!("stopped before joining a cluster");
        }
        tokio::select! {
            _ = changed.changed() => {}
            () = tokio::time::sleep(Duration::from_millis(100)) => {}
        }
    };
    let work = node.clone();
    let started = tokio::task::spawn_blocking(move || -> anyhow::Result<()> {
        let node = work;
        let spec = &node.spec;
        let sessions = forward::session_table(spec, me, incarnation);
        sessions.tick(mono_ms());
        sessions.set_cluster(&cluster.bucket_key, &cluster.shards);
        let hops = node.network.borrow().hops.clone();
        let first = tables::build(&cluster, (me, spec), &node.health.view(true), &hops, None);
        // The cluster state may still contain the incarnation (start counter) of this director's previous run.
        first.ports().set_incarnation(incarnation);
        sessions.configure(first.configured());
        node.fd_store.hand_over_sessions(&sessions, incarnation > 1);
        let heartbeats = match &node.guard {
            Some(guard) => {
                (1..=usize::from(spec.workers)).map(|n| guard.page().heartbeat(n)).collect()
            }
            None => Vec::new(),
        };
        let (identity, previous_link) = ((me, incarnation), node.fd_store.take(StoredFd::Program));
        let forwarder = Forwarder::start(
            spec,
            identity,
            sessions.clone(),
            Arc::new(first),
            heartbeats,
            previous_link,
        )
        // Nothing has used the inherited sessions yet, so they did not cause this failure. The next process may
        // therefore inherit them too.
        .inspect_err(|_| sessions.mark_clean_shutdown())
        .with_context(|| {
            let interfaces: Vec<&str> = spec.interfaces().collect();
            format!("starting the packet forwarder on {}", interfaces.join(" and "))
        })?;
        if let (_, Some(reason)) = forwarder.mode() {
            tracing::warn!(reason, "XDP runs in SKB mode, which is slower");
        }
        if let Some((guard, link)) = node.guard.as_ref().zip(forwarder.link()) {
            guard.set_xdp_link(link);
        }
        if node.forwarder.set(forwarder).is_err() {
            bail!("the packet forwarder was started twice");
        }
        node.store.attach_sink(sessions);
        Ok(())
    });
    started.await??;
    tracing::info!(
        %me,
        incarnation,
        interface = node.spec.interface,
        second = node.spec.second_interface,
        "the packet forwarder is running"
    );
    essential(node, "the forwarding table builder", fail).spawn(tables::run(node.clone()));
    essential(node, "the exchange of session counts", fail).spawn(crate::load::run(node.clone()));
    essential(node, "the persistence task", fail)
        .spawn(crate::persistence::service::run(node.clone()));
    essential(node, "the precautions task", fail).spawn(precautions::run(node.clone()));
    let (sweep_node, sweep_marker) = (node.clone(), essential(node, "the session sweep", fail));
    std::thread::Builder::new().name("hf-sweep".to_owned()).spawn(move || {
        let _essential = sweep_marker;
        sweep::run(&sweep_node);
    })?;
    let (registration_node, registration_marker) =
        (node.clone(), essential(node, "the session registration thread", fail));
    let misses = MissHandler::new(node.clone());
    std::thread::Builder::new().name("hf-young".to_owned()).spawn(move || {
        let _essential = registration_marker;
        forward::use_worker_priority();
        young::run(&registration_node, &misses);
    })?;
    Ok(())
}

/// Replicates the sessions that only this director has, so that the other directors can continue them. In a
/// single-director cluster, the next daemon continues them. While other directors are up, the function waits even if a
/// quorum is missing, because the Raft groups that store sessions may be electing leaders during a rolling restart.
async fn replicate_all(node: &Node, time_limit: Duration) {
    node.leaving.store(true, Ordering::Release);
    let Some(forwarder) = node.forwarder.get() else { return };
    if node.live_others().is_empty() && node.store.shards_with_quorum() == ShardSet::NONE {
        return;
    }
    let since_ms = mono_ms();
    let final_deadline = Instant::now() + time_limit;
    let (mut deadline, mut fewest_remaining) =
        (Instant::now() + REPLICATION_STALL_TIMEOUT, u64::MAX);
    loop {
        // Each iteration scans the whole session table.
        let table = forwarder.sessions().clone();
        let scan = tokio::task::spawn_blocking(move || table.unreplicated_before(since_ms));
        match scan.await {
            Ok(0) => break,
            Ok(left) if left < fewest_remaining && Instant::now() < final_deadline => {
                fewest_remaining = left;
                deadline = final_deadline.min(Instant::now() + REPLICATION_STALL_TIMEOUT);
            }
            Ok(left) if Instant::now() >= deadline => {
                tracing::warn!(
                    left,
                    "some sessions that exist only on this director could not be replicated"
                );
                return;
            }
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot count the unreplicated sessions");
                return;
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // In a two-director cluster only one director is a Raft voter. The entries that the voter commits exist nowhere
    // else until the other director has applied them.
    if let Err(error) = node.store.applied_everywhere(REPLICATION_STALL_TIMEOUT).await {
        tracing::warn!(%error, "the other directors may not have applied all of this director's sessions");
    }
}

/// Withdraws the routes, forwards in-flight packets, records a clean shutdown and stops the guard.
///
/// All sessions are replicated before the traffic moves to the other directors, and again afterwards, because
/// new connections keep arriving at this director until the router has processed the withdrawal.
async fn stop(node: &Arc<Node>, running: Running, clean: bool) {
    tracing::info!("stopping");
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Stopping]);
    // A failed daemon gets less time, because it may be dropping the traffic that it still attracts.
    let time_limit = if clean { MAX_REPLICATION_TIME } else { REPLICATION_STALL_TIMEOUT };
    replicate_all(node, time_limit).await;
    node.withdrawing.store(true, Ordering::Release);
    // The announcer withdraws the routes before it returns. The timeout keeps it from blocking the shutdown forever.
    if let Some(announcer) = running.announcer {
        let _ = tokio::time::timeout(WITHDRAWAL_TIMEOUT, announcer).await;
    }
    if let Some(guard) = &node.guard {
        guard.command_release();
    }
    if let Some(forwarder) = node.forwarder.get() {
        // The only director of a cluster keeps its routes. Packets therefore arrive until the daemon exits, and there
        // is no point in waiting for the last ones.
        if !node.guard.as_ref().is_some_and(|guard| guard.is_alone()) {
            tokio::time::sleep(LINGER).await;
        }
        replicate_all(node, time_limit).await;
        // After a failure, do not mark the shutdown as clean. The cause of the failure may be in the session table's
        // memory, which the next process inherits.
        if clean {
            forwarder.sessions().mark_clean_shutdown();
        }
    }
    crate::persistence::saved::save(node).await;
    node.stopping.store(true, Ordering::Release);
    // The XDP program is detached last, when the process exits.
    node.store.clone().shutdown().await;
    if let Some(heartbeat) = running.heartbeat {
        let _ = tokio::task::spawn_blocking(move || heartbeat.stop()).await;
    }
    if running.admin {
        // Remove the socket file, because a stale file would mislead clients and operators.
        let _ = std::fs::remove_file(&node.spec.admin_socket);
    }
    tracing::info!("stopped");
}
