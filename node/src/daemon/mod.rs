//! Runs the daemon: assembles the features, starts their tasks and threads, and shuts them down.
//!
//! # Threads
//!
//! With a real-time priority:
//!
//! - `holdfast-guard` (a process; FIFO 5, with locked memory) holds the TUN device until a heartbeat is late.
//! - `hf-lifeline` (FIFO 3) holds the pipe whose closing reports the daemon's death.
//! - The node's `hf-control` (FIFO 2) writes heartbeats for the guard. It never locks, allocates or logs.
//! - `hf-lan` (FIFO 1) runs LAN mode.
//!
//! With nice -10:
//!
//! - `hf-worker-N` forwards packets, sends their commits, and reads the verdicts from its own socket.
//! - `hf-young` starts queries, registers sessions and probes the peers. It must keep up with the workers.
//! - `hf-peers` and `hf-messages` serve QUIC and handle messages, for which queries and heartbeats wait. `hf-peers`
//!   also answers probes and relayed commits, eight datagrams at a time, and never waits for a disk.
//! - `hf-witness-N` stores the commits of other directors, for which held packets wait. There is one for each worker,
//!   up to 16.
//!
//! With nice -5:
//!
//! - `hf-queries` runs the resolver, for which held packets wait.
//! - The store's `hf-control` and `hf-sessions` run the Raft drivers. Their priority keeps busy workers from causing
//!   elections.
//!
//! With normal priority:
//!
//! - `hf-attendant` wakes the announcer and notifies systemd on behalf of `hf-control`, because both calls can block.
//! - `hf-interface` attaches and checks interfaces.
//! - `hf-outages` tests delivery through the routers.
//! - `hf-sweep` runs the sweep.
//! - `hf-runtime` runs the announcer, health checks, the admin API and metrics.
//! - `hf-control-disk` and `hf-sessions-disk` write for the drivers, in order.
//! - A temporary `hf-snapshot` builds or loads one large snapshot. A driver holds at most four snapshots for followers
//!   and loads at most two, each in one buffer of up to 4 GiB.
//!
//! # Events
//!
//! The daemon's tasks wait for one event, `Node::changes`, and then check whether their inputs have changed. A task
//! sets a deadline only while one of its timers runs. Traffic does not raise the event, so load and persistence entries
//! are polled while sessions are being opened. Other periodic work begins at the same instant of each second.

mod assemble;
mod attachment;
pub mod container;
mod disk_watch;
mod essential;
mod forwarder;
mod founding;
mod inbox;
pub mod install;
mod peer_list;
pub mod peers;
mod probes;
mod shutdown;
pub mod tie_breaker;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::{LocalBoxFuture, OptionFuture};
use holdfast_config::NodeSpec;
use holdfast_node_api::{admin, events, metrics};
use holdfast_node_backends::{discovery, facts};
use holdfast_node_cluster::{Shutdown, confirmation, format, planned, saved};
use holdfast_node_http::proxies;
use holdfast_node_http::site_certificates::{acme, keys};
use holdfast_node_os::fd_store::FdStorage;
use holdfast_node_os::heartbeat;
use holdfast_node_routing::{announce, outages, tables};
use holdfast_node_traffic::sessions::misses::Misses;
use holdfast_node_traffic::sessions::{sweep, young};
use holdfast_node_traffic::{forward, lan, ports, precautions, quarantine};
use holdfast_state_store::Phase;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use self::assemble::{Daemon, assemble};
use self::essential::Essential;
use self::shutdown::Running;

/// Runs the daemon until it receives a stop signal or fails. `memory_dir` is the directory for the session database.
///
/// The future is boxed, so that the tasks are compiled in this crate and share its instances of generic code.
#[inline(never)]
pub fn run(
    spec: NodeSpec,
    token: Option<String>,
    fd_store: FdStorage,
    memory_dir: &'static str,
) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    Box::pin(run_tasks(spec, token, fd_store, memory_dir))
}

async fn run_tasks(
    spec: NodeSpec,
    token: Option<String>,
    fd_store: FdStorage,
    memory_dir: &'static str,
) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    ignore_sighup()?;
    let (fail, mut failures) = mpsc::channel::<anyhow::Error>(4);
    let tasks = Arc::new(Tasks { daemon: assemble(spec, fd_store, memory_dir).await?, fail });
    let (api, mut running) = (&tasks.daemon.features.api, Running::default());
    let gather = OptionFuture::from(peers::are_set().then(|| founding::follow_list(&api.node)));
    // From here on every exit goes through the orderly shutdown, even during startup or a join. Without that shutdown,
    // the next start would be treated as a start after a crash.
    let result = tokio::select! {
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        Some(error) = failures.recv() => Err(error),
        // Exit, so that the whole daemon is restarted. A failed Raft replica or worker cannot be restarted
        // individually, and the other directors would wait for it as long as this daemon appears alive.
        cause = api.node.store.failed() => Err(anyhow::Error::msg(cause)),
        removal = api.node.store.removed() => Err(removal.into()),
        cause = disk_watch::changed(&api.node) => Err(anyhow::Error::msg(cause)),
        Some(Err(error)) = gather => Err(error),
        Err(error) = tasks.serve(token, &mut running) => Err(error),
    };
    shutdown::stop(api, running, result.is_ok()).await;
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

/// Starts the tasks and threads.
struct Tasks {
    daemon: Daemon,
    /// Stops the daemon with an error.
    fail: mpsc::Sender<anyhow::Error>,
}

impl Tasks {
    /// Creates the marker that an essential task or thread holds. If the holder ends before the shutdown has begun, the
    /// daemon fails.
    fn essential(&self, name: &'static str) -> Essential {
        let node = self.daemon.features.api.node.clone();
        Essential::new(name, move || node.has_begun(Shutdown::HandingOver), self.fail.clone())
    }

    /// Starts all services and joins the cluster if a token is given. Returns only on an error.
    async fn serve(
        self: &Arc<Self>,
        token: Option<String>,
        running: &mut Running,
    ) -> anyhow::Result<()> {
        let api = &self.daemon.features.api;
        let node = &api.node;
        self.start_servers(running).await?;
        self.essential("the diagnosis")
            .spawn(holdfast_node_api::admin::findings::local::run(api.clone()));
        self.essential("the summary broadcaster").spawn(api.summary.clone().run());
        // Start the features now if possible, so that their errors make the start fail.
        let is_gated = format::gate_problem(node, &api.format_hold).is_some();
        if !is_gated {
            self.start_features()?;
        }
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
        let (tasks, marker) = (self.clone(), self.essential("the announcer"));
        running.announcer = Some(tokio::spawn(async move {
            let _essential = marker;
            if let Err(error) = tasks.run_after_gate(is_gated).await {
                // The receiver lives as long as the daemon.
                let _ = tasks.fail.send(error).await;
            }
        }));
        std::future::pending().await
    }

    /// Waits until the cluster's format can be served, and then serves it.
    async fn run_after_gate(&self, starts_features: bool) -> anyhow::Result<()> {
        let api = &self.daemon.features.api;
        let report = |problem: &str| {
            tracing::warn!("this director forwards nothing: {problem}");
            api.announcer.report_waiting(problem);
        };
        tokio::select! {
            () = format::pass_gate(&api.node, &api.format_hold, report) => {}
            _ = api.node.wait_until(Duration::MAX, || api.node.has_begun(Shutdown::Withdrawing)) => return Ok(()),
        }
        if starts_features {
            api.announcer.report_waiting("just started");
            self.start_features()?;
        }
        self.forward_and_announce().await
    }

    /// Starts the heartbeat, and the servers for operators and backends.
    async fn start_servers(&self, running: &mut Running) -> anyhow::Result<()> {
        let api = &self.daemon.features.api;
        let spec = &api.node.spec;
        let page = api.announcer.guard.as_ref().map(|g| g.page());
        let (beating, attending) = (api.announcer.clone(), api.announcer.clone());
        running.heartbeat = Some(heartbeat::start(
            page,
            heartbeat::interval(spec.guard_timeout_ms),
            move |now_ns, stall_ms| beating.supervise(now_ns, stall_ms),
            move || attending.attend(),
        )?);
        let socket = &spec.admin_socket;
        let listener = admin::server::bind(socket)
            .with_context(|| format!("admin socket {}", socket.display()))?;
        running.admin = true;
        tokio::spawn(admin::server::run(listener, api.clone()));
        if let Some(address) = spec.admin_address {
            let listener = tokio::net::TcpListener::bind(address)
                .await
                .with_context(|| format!("admin address {address}"))?;
            tokio::spawn(admin::tls::run(listener, api.clone()));
        }
        if let Some(address) = spec.metrics_address {
            let listener = tokio::net::TcpListener::bind(address)
                .await
                .with_context(|| format!("metrics address {address}"))?;
            let (node, api) = (api.node.clone(), api.clone());
            let was_ready = Arc::new(false.into());
            let probe = move |path: &str| probes::page(&node, &was_ready, path);
            let scrape =
                move || Ok(metrics::collect::text(&api, &admin::status::build_status(&api)));
            tokio::spawn(holdfast_common::server::serve_metrics(listener, scrape, probe));
        }
        if let Some(address) = spec.backends_address {
            let listener = facts::bind(address)
                .await
                .with_context(|| format!("backends' address {address}"))?;
            tokio::spawn(facts::run(listener, api.node.clone()));
        }
        Ok(())
    }

    /// Starts the features that run whether or not this director belongs to a cluster.
    fn start_features(&self) -> anyhow::Result<()> {
        let Daemon { features, readiness, netlink, routing } = &self.daemon;
        let (api, node) = (&features.api, || features.api.node.clone());
        let health = api.health.clone().run(api.forwarder.clone(), api.proxies.reports.clone());
        self.essential("the health checker").spawn(health);
        self.essential("the planned-change monitor").spawn(planned::run(node()));
        self.essential("the roster").spawn(admin::roster::run(api.clone()));
        self.essential("the LIP quarantine task")
            .spawn(quarantine::run(node(), api.sessions.clone()));
        self.essential("the task for departed backends")
            .spawn(discovery::departed::run(features.discovery.clone()));
        self.essential("the discovery task").spawn(discovery::run(features.discovery.clone()));
        self.essential("the endpoint for proxies").spawn(proxies::run(api.proxies.clone()));
        self.essential("the confirmation timer")
            .spawn(confirmation::run(node(), api.confirmation.clone()));
        self.essential("the format monitor").spawn(format::run(node(), api.format_hold.clone()));
        self.essential("the exchange of storage keys").spawn(keys::run(node()));
        self.essential("the ACME client").spawn(acme::run(node(), api.proxies.clone()));
        if let Some((lan, guard)) = api.lan.clone().zip(api.announcer.guard.as_ref()) {
            let sockets = lan::responder::Sockets::open(api.node.spec.peer_address)
                .context("opening packet sockets for LAN mode")?;
            self.essential("the LAN task").spawn(lan::service::run(lan.clone()));
            let (page, forwarder) = (guard.page(), api.forwarder.clone());
            let respond = move || lan::responder::run(&lan, page, &forwarder, &sockets);
            self.essential("the LAN thread").spawn_thread("hf-lan", respond)?;
        }
        tokio::spawn(saved::run(node()));
        tokio::spawn(events::run(api.clone()));
        tokio::spawn(readiness.clone().watch_rules(netlink.clone(), routing.clone()));
        let outages = api.outages.clone();
        let thread = std::thread::Builder::new().name("hf-outages".to_owned());
        thread.spawn(move || outages::watch::run(&outages))?;
        Ok(())
    }

    /// Starts the packet forwarder and the features that need it, then runs the announcer.
    async fn forward_and_announce(&self) -> anyhow::Result<()> {
        let Daemon { features, readiness, .. } = &self.daemon;
        let (api, node) = (&features.api, || features.api.node.clone());
        let ledger = forwarder::start(api).await?;
        self.essential("the ledger of local ports").spawn(ports::run(
            node(),
            api.forwarder.clone(),
            ledger,
        ));
        let tables = tables::run(
            node(),
            api.forwarder.clone(),
            api.health.clone(),
            api.single_active.clone(),
            api.lan.clone(),
        );
        self.essential("the leases for active backends")
            .spawn(api.single_active.clone().run(api.forwarder.clone()));
        self.essential("the forwarding table builder").spawn(tables);
        self.essential("the countdown of drains")
            .spawn(tables::drains::run(node(), api.forwarder.clone()));
        self.essential("the exchange of session counts").spawn(features.load.clone().run(node()));
        self.essential("the persistence task").spawn(api.persistence.clone().run());
        self.essential("the SYN cookie task")
            .spawn(api.syn_cookies.clone().run(api.forwarder.clone()));
        self.essential("the ledger of SYN cookies")
            .spawn(api.syn_cookies.clone().maintain_ledger());
        self.essential("the precautions task")
            .spawn(precautions::run(node(), api.forwarder.clone()));
        let (sessions, runtime) = (api.sessions.clone(), tokio::runtime::Handle::current());
        self.essential("the session sweep")
            .spawn_thread("hf-sweep", move || sweep::run(&sessions, &runtime))?;
        let sessions = api.sessions.clone();
        let (misses, queue) =
            Misses::new(sessions.clone(), api.persistence.clone(), api.syn_cookies.clone());
        let resolver = misses.clone().run(queue);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        self.essential("the resolver").spawn_thread("hf-queries", move || {
            // Raise this thread's priority, because held packets wait for it. Keep it below the workers' priority, so
            // that the workers' rings do not overflow.
            forward::use_control_priority();
            runtime.block_on(resolver);
        })?;
        self.essential("the session registration thread").spawn_thread("hf-young", move || {
            forward::use_worker_priority();
            young::run(&sessions, &misses);
        })?;
        let (forwarder, fail) = (api.forwarder.clone(), self.fail.clone());
        tokio::spawn(async move {
            let cause = forwarder.get()?.failed().await;
            fail.send(anyhow::anyhow!("a worker terminated: {cause}")).await.ok()
        });
        announce::shell::run(api.announcer.clone(), readiness.clone(), api.sessions.clone()).await
    }
}
