//! Starts and follows a run's traffic through proxies.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use super::Run;
use crate::admin;
use crate::clock::now_ms;
use crate::lab::certificate::Certificate;
use crate::lab::cluster::SETTLE_TIMEOUT;
use crate::lab::plan::Machine;
use crate::lab::{proxies, site};
use crate::scenario::web::WebTraffic;
use crate::wait::{until, until_every};
use crate::workload::web::log::ClientState;

/// The time that a client has for reconnecting after its exchange has timed out, in milliseconds.
const RECONNECT_MS: u64 = 15_000;

impl Run {
    /// Adds the HTTPS listeners and starts the web clients.
    pub async fn begin_web(&mut self) -> Result<()> {
        self.progress.detail("sending HTTPS, gRPC and WebSocket traffic through the proxies");
        let director = self.serving().next().context("no director serves")?;
        site::apply(&self.plan, director, 0).await?;
        self.wait_for_tables(director).await?;
        until("the site's backends are healthy", SETTLE_TIMEOUT, async || {
            let status = admin::status(&self.plan.admin_socket(director)).await?;
            let backends = status.cluster.context("the director is not in a cluster")?.backends;
            let unready = backends.iter().find(|backend| backend.healthy != Some(true));
            ensure!(unready.is_none(), "{unready:?}");
            Ok(())
        })
        .await?;
        proxies::wait_until_serving(&self.plan, director).await?;
        self.clients.start_web(&site::targets(&self.plan), &Certificate::of(&self.plan).ca).await?;
        if self.wait_for_web(0).await? > 0 {
            let log = self.clients.web_log().await?;
            bail!("the web traffic could not be established: {:?}", log.failures.last());
        }
        self.web_since_ms = Some(now_ms());
        Ok(())
    }

    /// Whether `upgrade-proxies` must kill the proxies, as a positive control.
    pub fn kills_proxies(&self) -> bool {
        self.settings.kill_proxies
    }

    /// Waits until every web client has completed an exchange that began after `since_ms`. Returns the number of
    /// clients that have not done so in time.
    pub(super) async fn wait_for_web(&mut self, since_ms: u64) -> Result<u64> {
        let deadline = now_ms() + self.silence_limit_ms + RECONNECT_MS;
        loop {
            let states = self.clients.web_states().await?;
            let stuck = states.iter().filter(|state| state.succeeded_ms < Some(since_ms)).count();
            if stuck == 0 || now_ms() > deadline {
                return Ok(stuck as u64);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until every client that sends requests has received a response of this generation of the site.
    pub async fn wait_for_generation(&mut self, generation: u32) -> Result<()> {
        let is_behind = |s: &&ClientState| !s.kind.is_stream() && s.generation != Some(generation);
        let (limit, every) = (Duration::from_secs(15), Duration::from_millis(20));
        until_every("the proxies apply the change", limit, every, async || {
            let behind = self.clients.web_states().await?.iter().filter(is_behind).count();
            ensure!(behind == 0, "{behind} clients receive responses of an older configuration");
            Ok(())
        })
        .await
    }

    /// Returns the traffic so far, if the run has any.
    pub(super) async fn web_traffic(&mut self) -> Result<Option<WebTraffic>> {
        let Some(since_ms) = self.web_since_ms else { return Ok(None) };
        let of_machine =
            |machine: Machine| proxies::sources(machine).map(|source| (source, machine.name()));
        let sources = self.plan.directors().flat_map(of_machine).collect();
        let mut log = self.clients.web_log().await?;
        // The first requests may have arrived before the proxies had the new listeners.
        log.failures.retain(|failure| failure.at_ms >= since_ms);
        Ok(Some(WebTraffic { log, sources, eligible_age_ms: self.eligible_age_ms() }))
    }
}
