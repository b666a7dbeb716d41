//! Operates the cluster of a lab: changes its configuration, reads its metrics, and kills and restarts its directors.

use std::net::IpAddr;
use std::time::Duration;

use holdfast_chaos::{Steadiness, check_protection};

use crate::prelude::*;

/// The time limit for any condition in the cluster.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Options of `group add` with which a stopped or started server is noticed within about a second.
pub const FAST_CHECKS: &str = "--interval 300ms --timeout 250ms --fall 3 --rise 1";

/// The metrics of a director or a proxy, in the exposition format.
pub struct Metrics(String);

impl Metrics {
    /// Fetches metrics from a namespace.
    pub fn fetch(netns: &str, url: &str) -> Result<Metrics> {
        let address = url.trim_start_matches("http://").trim_end_matches("/metrics").parse()?;
        Ok(Metrics(http::get(net::connect(netns, address, TIMEOUT)?, "/metrics")?.body))
    }

    /// The sum of the series that have this name and all these labels, such as `group="web"`. Fails if there is none.
    pub fn sum(&self, name: &str, labels: &[&str]) -> Result<f64> {
        let matches = |series: &str| {
            series.split('{').next() == Some(name) && labels.iter().all(|l| series.contains(l))
        };
        let samples = self.0.lines().filter_map(|line| line.rsplit_once(' '));
        let values = samples.filter(|(series, _)| matches(series)).map(|(_, value)| value.parse());
        let values: Vec<f64> = values.collect::<Result<_, _>>()?;
        values
            .into_iter()
            .reduce(|a, b| a + b)
            .with_context(|| format!("no series {name} {labels:?}"))
    }
}

/// The directors of a lab.
pub struct Cluster<'a> {
    lab: &'a Lab,
    live: Vec<Director>,
    restarted: Vec<Background>,
}

impl<'a> Cluster<'a> {
    /// Takes charge of a lab whose directors are all running.
    pub fn of(lab: &'a Lab) -> Cluster<'a> {
        Cluster { lab, live: lab.directors.clone(), restarted: Vec::new() }
    }

    /// The directors that are running.
    pub fn live(&self) -> &[Director] {
        &self.live
    }

    /// Runs [`Director::holdfast`] on a running director.
    pub fn holdfast(&self, line: &str) -> Result<Value> {
        self.live[0].holdfast(line)
    }

    /// A running director's view of the cluster.
    pub fn status(&self) -> Result<holdfast_admin::ClusterStatus> {
        self.live[0].cluster()
    }

    /// Appends `text` to the cluster file, and applies the result.
    pub fn extend_configuration(&self, text: &str) -> Result<()> {
        self.edit_configuration(|file| file + text)
    }

    /// Applies an edited cluster file.
    pub fn edit_configuration(&self, edit: impl FnOnce(String) -> String) -> Result<()> {
        let file = self.lab.write("edited.toml", edit(self.live[0].text("config show")?))?;
        self.holdfast(&format!("apply {file}")).map(drop)
    }

    /// The value of [`Metrics::sum`] on each running director.
    pub fn values(&self, name: &str, labels: &[&str]) -> Result<Vec<f64>> {
        self.live.iter().map(|director| director.metric(name, labels)).collect()
    }

    /// The sum of [`Cluster::values`].
    pub fn total(&self, name: &str, labels: &[&str]) -> Result<f64> {
        Ok(self.values(name, labels)?.iter().sum())
    }

    /// The number of packets that the running directors have dropped for this reason.
    pub fn drops(&self, reason: &str) -> Result<f64> {
        self.total("holdfast_dropped_packets_total", &[&format!("reason=\"{reason}\"")])
    }

    /// Waits until a metric has this value on every running director.
    pub fn wait_for_value(&self, name: &str, labels: &[&str], expected: f64) -> Result<()> {
        eventually(&format!("{name} {labels:?} is {expected}"), TIMEOUT, || {
            let values = self.values(name, labels)?;
            ensure!(values.iter().all(|value| (value - expected).abs() < 1e-9), "{values:?}");
            Ok(())
        })
    }

    /// Waits until exactly the backends `unhealthy`, given as `GROUP/NAME`, are unhealthy, and all running directors
    /// forward by the latest configuration and health states.
    pub fn wait_until_applied(&self, unhealthy: &[&str]) -> Result<()> {
        eventually("all directors have the latest tables", TIMEOUT, || {
            let (status, mut hashes) = (self.status()?, Vec::new());
            for backend in &status.backends {
                let name = format!("{}/{}", backend.group, backend.name);
                ensure!(backend.healthy == Some(!unhealthy.contains(&&*name)), "{backend:?}");
            }
            for director in &self.live {
                let metrics = Metrics::fetch(&director.netns, &director.metrics)?;
                let revision = metrics.sum("holdfast_config_revision", &[])?;
                ensure!(revision == status.revision as f64, "revision {revision}");
                hashes.push(metrics.sum("holdfast_table_hash", &[])?);
            }
            ensure!(hashes.iter().all(|hash| *hash == hashes[0]), "the tables differ");
            Ok(())
        })
    }

    /// Waits until the router sends the packets for a VIP to exactly the running directors.
    pub fn wait_until_routed(&self, vip: IpAddr) -> Result<()> {
        eventually("the router uses all running directors", TIMEOUT, || {
            let route =
                run_in(self.lab.router(), &format!("ip {} route show {vip}", net::family(vip)))?;
            ensure!(route.matches(" dev d").count() == self.live.len(), "{route}");
            self.live.iter().try_for_each(|d| ensure_contains(&route, &[&format!("dev {}", d.id)]))
        })
    }

    /// Waits until all backends are healthy, and all running directors serve the first spare VIP.
    pub fn wait_until_served(&self) -> Result<()> {
        self.wait_until_applied(&[])?;
        self.wait_until_routed(self.lab.spare_vips[0])
    }

    /// Waits until every session of a listener is replicated.
    pub fn wait_until_replicated(&self, listener: &str) -> Result<()> {
        // Check both the session list and the gauge. The list may be truncated, and the gauge may not count new
        // sessions yet.
        until(&format!("the sessions of {listener} are replicated"), TIMEOUT, || {
            let sessions = self.live[0].sessions("--state established")?;
            Ok(sessions.iter().all(|session| session.replicated || session.listener != listener))
        })?;
        let label = format!("listener=\"{listener}\"");
        self.wait_for_value("holdfast_listener_sessions_unreplicated", &[&label], 0.0)
    }

    /// Waits until all running directors protect new connections, and another fault would not count as flapping. An
    /// isolation alone can take 64 s.
    pub fn wait_until_protected(&self) -> Result<()> {
        let mut steadiness = Steadiness::default();
        eventually("new connections are protected", 2 * TIMEOUT, || {
            steadiness.observe(self.live.iter().try_for_each(|d| check_protection(&d.node(&d.id)?)))
        })
    }

    /// Switches the cluster to the newest format, as soon as all directors support it.
    pub fn switch_format(&self) -> Result<()> {
        eventually("the format switches", TIMEOUT, || {
            self.holdfast("cluster switch-format")?;
            let format = self.status()?.format.context("the status has no format")?;
            ensure!(format.in_use == format.newest, "{format:?}");
            Ok(())
        })
    }

    /// The name of the director that leads the cluster.
    pub fn leader(&self) -> Result<String> {
        eventually("the cluster has a leader", TIMEOUT, || {
            let is_live = |name: &String| self.live.iter().any(|director| director.id == *name);
            self.status()?.leader.filter(is_live).context("no running director leads")
        })
    }

    /// Kills a director's daemon with SIGKILL.
    pub fn kill(&mut self, name: &str) -> Result<Director> {
        let victim = self.remove(name)?;
        victim.kill().map(|()| victim)
    }

    /// Stops a director's daemon with SIGTERM, and waits until it has exited.
    pub fn stop(&mut self, name: &str) -> Result<Director> {
        let director = self.remove(name)?;
        director.stop().map(|()| director)
    }

    /// Stops counting a director as running.
    pub fn remove(&mut self, name: &str) -> Result<Director> {
        self.lab.settle()?;
        let index = self.live.iter().position(|director| director.id == name);
        Ok(self.live.remove(index.with_context(|| format!("{name} is not running"))?))
    }

    /// Starts the daemon of a killed or stopped director, and waits until the cluster serves. See [`Lab::settle`].
    pub fn restart(&mut self, director: Director) -> Result<()> {
        self.restart_all([director])
    }

    /// Like [`Cluster::restart`], for directors that need each other for a majority.
    pub fn restart_all(&mut self, directors: impl IntoIterator<Item = Director>) -> Result<()> {
        for mut director in directors {
            let daemon = director.start(None)?;
            director.daemon = daemon.pid();
            self.restarted.push(daemon);
            self.live.push(director);
        }
        self.lab.is_settling.store(true, std::sync::atomic::Ordering::Relaxed);
        self.live.iter().rev().try_for_each(Director::wait_until_serving)
    }
}
