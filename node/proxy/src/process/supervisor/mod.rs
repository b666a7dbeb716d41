//! Connects the feed, the signals and the server for the lifetime of the process. [`exit`] handles shutdown.

mod exit;
mod signals;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use exit::Exit;
use holdfast_proxy::Server;
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::proxy::{DrainOrder, ProxyReport, ProxyState, Siblings};
use sd_notify::NotifyState;
use signals::Order;
pub use signals::Signals;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::feed::{Effect, Feed};
use super::files;
use super::generation::Generation;
use super::identity::Identity;
use super::saved::{Saver, StateFile};
use super::sockets::Sockets;
use super::status::{Pages, StatusPort};
use super::upgrade::{Predecessor, Successor};

/// The file that contains the ID of the process that accepts connections.
const PID_FILE: &str = "pid";

/// The longest time between two readings of the server's load.
const TICK: Duration = Duration::from_millis(250);

/// The time between two checks for changed password files and error pages.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a new process waits to reach the directors before it lets the old process drain. If a director knew only
/// the draining process, it would stop sending new connections to this proxy.
const INTRODUCTION_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number and length of the problems in a report. These limits keep the report within the directors'
/// maximum message size.
const MAX_PROBLEMS: usize = 16;
const MAX_PROBLEM_CHARS: usize = 500;

/// The inputs of [`Supervisor::start`].
pub struct Parts {
    pub state_dir: PathBuf,
    pub drain_timeout: Duration,
    pub identity: Identity,
    pub file: StateFile,
    pub feed: Feed,
    pub server: Server,
    pub sockets: Sockets,
}

/// The state of the running process.
pub struct Supervisor {
    state_dir: PathBuf,
    drain_timeout: Duration,
    identity: Identity,
    file: Arc<StateFile>,
    feed: Feed,
    server: Server,
    /// Identifies this process to the directors.
    instance: u64,
    state: watch::Sender<ProxyState>,
    /// The parts of the configuration that the server could not apply.
    problems: Vec<String>,
    files_checked: Instant,
    /// The cluster's order to drain this proxy, if the server is carrying one out.
    drain: Option<DrainOrder>,
    /// The load of the other processes that the server counts.
    siblings: Siblings,
    stopping: bool,
    /// When the server closes the last connections of this process.
    deadline: Option<Instant>,
    // This field and the following fields become `None` during shutdown.
    sockets: Option<Sockets>,
    status_port: Option<StatusPort>,
    saver: Option<Saver>,
}

fn notify(states: &[NotifyState]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}

impl Supervisor {
    pub fn start(parts: Parts) -> Result<Supervisor> {
        let Parts { state_dir, drain_timeout, identity, file, feed, server, sockets } = parts;
        let mut supervisor = Supervisor {
            state_dir,
            drain_timeout,
            identity,
            file: Arc::new(file),
            feed,
            server,
            instance: rand::random(),
            state: watch::Sender::default(),
            problems: Vec::new(),
            files_checked: Instant::now(),
            drain: None,
            siblings: Siblings::default(),
            stopping: false,
            deadline: None,
            sockets: None,
            status_port: None,
            saver: None,
        };
        supervisor.apply();
        supervisor.publish();
        let metrics = supervisor.server.metrics().clone();
        let pages = Pages { state: supervisor.state.subscribe(), metrics: metrics.clone() };
        supervisor.status_port = Some(StatusPort::start(sockets.status.try_clone()?, pages)?);
        supervisor.sockets = Some(sockets);
        let state = supervisor.feed.view().state.clone();
        supervisor.saver = Some(Saver::start(supervisor.file.clone(), state, metrics));
        Ok(supervisor)
    }

    pub async fn run(
        mut self,
        mut signals: Signals,
        predecessor: Option<Predecessor>,
    ) -> Result<()> {
        let deadline = Instant::now() + INTRODUCTION_TIMEOUT;
        while predecessor.is_some() && !self.feed.has_tried_all() && Instant::now() < deadline {
            let effect = self.next_effect().await;
            if effect == Effect::Removed {
                return self.exit(Exit::Removed, &mut signals).await;
            }
        }
        let pid = format!("{}\n", std::process::id());
        match predecessor {
            Some(predecessor) => predecessor.release(),
            // Report readiness without waiting for the cluster, so that an absent director cannot delay booting.
            None => notify(&[NotifyState::Ready]),
        }
        if let Err(error) = files::replace(&self.state_dir.join(PID_FILE), pid.as_bytes()) {
            tracing::warn!("{error:#}");
        }
        let generation = Generation::begin(&self.state_dir);
        let exit = self.serve(&mut signals, generation).await;
        self.exit(exit, &mut signals).await
    }

    async fn serve(&mut self, signals: &mut Signals, generation: Generation) -> Exit {
        let mut successor: Option<Successor> = None;
        let exit = loop {
            let started = async {
                match &mut successor {
                    Some(successor) => successor.started().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                started = started => match started {
                    Ok(pid) => return Exit::Replaced(pid, generation),
                    Err(error) => {
                        successor = None;
                        self.upgrade_failed(&error);
                    }
                },
                order = signals.next() => match order {
                    Order::Stop => break Exit::Stopped,
                    Order::Upgrade if successor.is_some() => tracing::warn!("an upgrade is already in progress"),
                    Order::Upgrade => successor = self.upgrade().inspect_err(|error| self.upgrade_failed(error)).ok(),
                },
                effect = self.next_effect() => if effect == Effect::Removed {
                    break Exit::Removed;
                },
            }
        };
        if let Some(successor) = successor {
            successor.stop();
        }
        exit
    }

    fn upgrade(&self) -> Result<Successor> {
        tracing::info!("upgrading in place");
        notify(&[NotifyState::Reloading]);
        let sockets = self.sockets.as_ref().expect("the sockets are open until the exit");
        Successor::spawn(sockets, self.file.encrypt(&self.feed.view().state)?)
    }

    fn upgrade_failed(&self, error: &anyhow::Error) {
        let message = format!("the upgrade failed, and the old process keeps serving: {error:#}");
        tracing::error!("{message}");
        self.server.metrics().upgrade_failed();
        notify(&[NotifyState::Ready, NotifyState::Status(&message.replace('\n', " "))]);
    }

    /// Acts on the feed's next event, or returns after a tick. Cancelling the future loses no event.
    async fn next_effect(&mut self) -> Effect {
        let effect = tokio::select! {
            effect = self.feed.next() => effect,
            () = sleep(TICK) => Effect::None,
        };
        match effect {
            Effect::Config => self.apply(),
            Effect::Reconnect => self.server.metrics().configuration_ignored(),
            Effect::None | Effect::Membership | Effect::Removed => {}
        }
        if let (Effect::Config | Effect::Membership, Some(saver)) = (effect, &self.saver) {
            saver.save(self.feed.view().state.clone());
        }
        if self.files_checked.elapsed() >= FILE_CHECK_INTERVAL {
            self.check_files();
        }
        self.follow_drain_order();
        let siblings = self.feed.view().siblings();
        if siblings != self.siblings {
            self.server.set_siblings(&siblings);
            self.siblings = siblings;
        }
        self.publish();
        effect
    }

    fn apply(&mut self) {
        let Some((_, config)) = &self.feed.view().state.config else { return };
        self.server.apply(config.clone());
        tracing::debug!(revision = config.revision, "applied a configuration");
        self.check_files();
    }

    fn check_files(&mut self) {
        self.files_checked = Instant::now();
        let problems = self.server.reload_files();
        let shorten = |problem: &String| problem.chars().take(MAX_PROBLEM_CHARS).collect();
        self.problems = problems.iter().take(MAX_PROBLEMS).map(shorten).collect();
    }

    fn follow_drain_order(&mut self) {
        let order = self.feed.view().drain();
        if order == self.drain || self.deadline.is_some() {
            return;
        }
        self.drain = order;
        match order {
            Some(DrainOrder { timeout_ms: DrainOrder::NO_DEADLINE }) => {
                tracing::info!("draining on the cluster's order");
                self.server.begin_drain(Duration::MAX);
                self.server.close_streams();
            }
            Some(DrainOrder { timeout_ms }) => {
                tracing::info!(timeout_ms, "draining on the cluster's order");
                self.server.begin_drain(Duration::from_millis(timeout_ms.into()));
            }
            None => {
                tracing::info!("the cluster has ended the drain");
                self.server.cancel_drain();
                if self.stopping {
                    self.server.begin_drain(Duration::MAX);
                }
            }
        }
    }

    /// Passes the current state to the directors, the status port and the metrics.
    fn publish(&mut self) {
        let (view, load) = (self.feed.view(), self.server.load());
        let state = match (&view.state.config, self.drain) {
            _ if self.stopping => ProxyState::Stopping,
            (None, _) => ProxyState::Starting,
            (_, Some(_)) if load.connections == 0 => ProxyState::Drained,
            (_, Some(_)) => ProxyState::Draining,
            (_, None) => ProxyState::Serving,
        };
        if self.state.send_replace(state) != state {
            tracing::info!(?state, connections = load.connections, "the state has changed");
        }
        self.server.metrics().set_feed_directors(view.responding());
        self.server.metrics().set_feed_connected(view.source().is_some());
        self.server.metrics().set_draining(self.stopping || self.drain.is_some());
        let report = ProxyReport {
            instance: self.instance,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            key_level: KEY_LEVEL,
            wants_config: false,
            position: view.position(),
            revision: view.state.config.as_ref().map_or(0, |(_, config)| config.revision),
            state,
            connections: load.connections as u64,
            transfers: load.requests.saturating_sub(load.streams) as u64,
            streams: load.streams as u64,
            closed_by_drain: load.closed_by_drain,
            requests: load.backends.into_iter().map(|(id, count)| (id, count.into())).collect(),
            errors: self.problems.clone(),
            dropped_log_lines: self.server.metrics().dropped_log_lines(),
            unusable: self.server.unusable_backends(),
            failed_password_files: self
                .server
                .failed_password_files()
                .into_iter()
                .take(MAX_PROBLEMS)
                .collect(),
        };
        self.feed.report(report);
    }
}
