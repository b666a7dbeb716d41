//! Shuts the process down gracefully. The process stays connected to the configuration feed until its last client
//! connection has closed. Backend health thus stays current, and the cluster can count the remaining connections.
//!
//! A removed proxy deletes its key and configuration, and exits. An offline proxy does so when it next reaches a
//! director. The cluster's last proxy never learns of a removal that it has missed, because the directors then stop
//! listening for proxies.

use std::time::Duration;

use anyhow::{Result, bail};
use sd_notify::NotifyState;
use tokio::time::{Instant, timeout_at};

use super::{Order, PID_FILE, Signals, Supervisor, notify};
use crate::process::feed::Effect;
use crate::process::generation::Generation;
use crate::process::identity::{self, Identity};
use crate::process::saved::StateFile;
use crate::process::{NotEnrolled, files, sockets};

/// The time that the directors get to stop sending new connections.
const DIRECTORS_DELAY: Duration = Duration::from_millis(500);

/// The time that clients get to complete a handshake before the traffic port is closed.
const HANDSHAKE_DELAY: Duration = Duration::from_millis(500);

/// The reason for an exit.
pub enum Exit {
    /// The operator has stopped the proxy.
    Stopped,
    /// The process with this ID has taken over the sockets.
    Replaced(u32, Generation),
    /// The cluster has removed the proxy.
    Removed,
}

impl Supervisor {
    pub(super) async fn exit(mut self, exit: Exit, signals: &mut Signals) -> Result<()> {
        let mut result = Ok(());
        match &exit {
            Exit::Stopped => {
                notify(&[NotifyState::Stopping]);
                self.begin_stop();
                self.empty_accept_queue().await;
                self.close_traffic_port();
            }
            Exit::Replaced(pid, generation) => {
                tracing::info!(pid, "the new process serves; draining");
                notify(&[NotifyState::MainPid(*pid), NotifyState::Ready, NotifyState::Status("")]);
                self.close_traffic_port();
                // Only the new process may answer health checks and write the state from now on.
                self.close_status_port().await;
                self.stopping = true;
                self.server.begin_drain(Duration::MAX);
                self.publish();
                self.stop_saving().await;
                self.outlive_connections(generation, signals).await;
                self.begin_stop();
            }
            Exit::Removed => {
                tracing::warn!("the cluster no longer accepts this proxy's key; stopping");
                notify(&[NotifyState::Stopping]);
                self.close_traffic_port();
                self.begin_stop();
                self.stop_saving().await;
                result = self.forget_cluster().await;
            }
        }
        self.wait_for_clients().await;
        self.stop_saving().await;
        self.close_status_port().await;
        if !matches!(exit, Exit::Replaced(..)) {
            self.remove_pid_file();
        }
        result
    }

    fn begin_stop(&mut self) {
        self.stopping = true;
        self.deadline = Some(Instant::now() + self.drain_timeout);
        self.server.begin_drain(self.drain_timeout);
        self.publish();
    }

    /// Serves the connections of a replaced process until they have ended, or until the process must stop.
    async fn outlive_connections(&mut self, generation: &Generation, signals: &mut Signals) {
        while self.server.load().connections > 0 {
            if generation.is_too_old() {
                return tracing::warn!(
                    "too many old processes have connections; stopping the oldest"
                );
            }
            tokio::select! {
                order = signals.next() => if let Order::Stop = order { return },
                effect = self.next_effect() => if effect == Effect::Removed { return },
            }
        }
    }

    async fn follow_feed_for(&mut self, time: Duration) {
        let deadline = Instant::now() + time;
        while timeout_at(deadline, self.next_effect()).await.is_ok() && Instant::now() < deadline {}
    }

    async fn empty_accept_queue(&mut self) {
        self.follow_feed_for(DIRECTORS_DELAY).await;
        if let Some(open) = &self.sockets
            && let Err(error) = sockets::refuse_new_connections(&open.traffic)
        {
            tracing::warn!(%error, "connections that open at this moment may be reset");
        }
        self.follow_feed_for(HANDSHAKE_DELAY).await;
    }

    fn close_traffic_port(&mut self) {
        self.server.stop_accepting();
        self.sockets = None;
    }

    async fn close_status_port(&mut self) {
        if let Some(port) = self.status_port.take() {
            port.close().await;
        }
    }

    async fn stop_saving(&mut self) {
        if let Some(saver) = self.saver.take() {
            saver.finish().await;
        }
    }

    /// Waits until all client connections have closed. The server itself closes them at the drain deadline, so `limit`
    /// is reached only if a server thread has stalled.
    async fn wait_for_clients(&mut self) {
        let limit = self.deadline.unwrap_or_else(Instant::now) + Duration::from_secs(2);
        while self.server.load().connections > 0 && Instant::now() < limit {
            self.next_effect().await;
        }
    }

    /// Deletes the key and the configuration, and returns the error with which the process ends.
    async fn forget_cluster(&self) -> Result<()> {
        let state_dir = self.state_dir.clone();
        let _lock = tokio::task::spawn_blocking(move || identity::lock(&state_dir)).await?;
        let stored = Identity::read(&self.state_dir).ok();
        if stored.as_ref().is_some_and(|stored| stored.key != self.identity.key) {
            bail!("the proxy was enrolled again; start it again to use the new key");
        }
        Generation::forget(&self.state_dir);
        let mut removed = StateFile::remove(&self.state_dir);
        // Without a stored identity, no lock keeps an enrolment from writing one at this moment.
        if stored.is_some() {
            removed = removed.and(Identity::remove(&self.state_dir));
        }
        if let Err(error) = removed {
            tracing::error!("{error:#}");
        }
        Err(NotEnrolled(format!("the cluster has removed the proxy {}", self.identity.name)).into())
    }

    /// Removes the PID file, unless it belongs to another process that was started during this process's drain.
    fn remove_pid_file(&self) {
        let path = self.state_dir.join(PID_FILE);
        let own = format!("{}\n", std::process::id()).into_bytes();
        if files::read(&path).is_ok_and(|content| content == Some(own)) {
            let _ = files::remove(&path);
        }
    }
}
