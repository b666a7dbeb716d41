//! Creates a lab. The directors run the real Holdfast binaries and form a cluster.
//!
//! Each machine is one namespace with one veth pair. The router uses ECMP, and BFD at 100 ms x 3. Removing a lab kills
//! all processes on its machines, including shells. The lab differs from a real installation in these ways:
//!
//! - The router uses `fib_multipath_hash_policy` 3 with `fib_multipath_hash_fields=0x37` (see `links.rs`).
//! - The links keep their offloads, so no receiver verifies a checksum. The directors use tc, the default hook for
//!   virtual links. `--hooks native` selects native XDP, and makes the far ends of the directors' links finish
//!   checksums. The demo and the fault matrix mix both hooks.
//! - Duplicate address detection and router discovery are off, and clients have a wider range of ports.
//! - `max-sessions` is 65536, because the daemons share one machine's memory.

pub mod backends;
pub mod bird;
pub mod bridge;
pub mod certificate;
pub mod clocks;
pub mod cluster;
pub mod console;
pub mod containers;
pub mod describe;
pub mod disks;
pub mod dnat_return;
pub mod down;
pub mod fabric;
pub mod families;
pub mod fd_store;
pub mod flood;
pub mod forward;
pub mod holders;
mod hooks;
pub mod keepalived;
pub mod lan;
pub mod leftovers;
pub mod links;
pub mod modes;
pub mod options;
pub mod plan;
pub mod prometheus;
pub mod protection;
pub mod proxies;
pub mod second_lan;
pub mod shared_subnet;
pub mod shell;
pub mod site;
pub mod spawn;
pub mod sysctls;
pub mod topology;

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};

pub use families::Families;
pub use hooks::Hooks;
pub use plan::Plan;
pub use sysctls::Sysctls;
pub use topology::Topology;

/// The requested configuration of a lab.
#[derive(Clone, Debug)]
pub struct LabSpec {
    /// The number of directors.
    pub directors: u8,
    /// The number of backends.
    pub backends: u8,
    /// The number of clients.
    pub clients: u8,
    /// The directors' `guard-timeout` setting, in milliseconds. `None` keeps the default.
    pub guard_timeout_ms: Option<u32>,
    /// The directors' `max-sessions` setting. `None` selects a small table.
    pub max_sessions: Option<u32>,
    /// The network settings of the directors, clients and backends.
    pub sysctls: Sysctls,
    /// The directors' hooks.
    pub hooks: Hooks,
    /// Disables the fast lane.
    pub no_fast_lane: bool,
    /// The address families that the lab serves.
    pub families: Families,
    /// Whether the lab has listeners for every forwarding mode.
    pub modes: bool,
    /// Whether each director's machine also runs a proxy.
    pub proxies: bool,
    /// How the machines are connected.
    pub topology: Topology,
    /// MTU of all links.
    pub mtu: u16,
    /// The `replicate-after` setting of the lab's listeners.
    pub replicate_after: String,
    /// The cluster's `session-copies` setting. `None` keeps the default.
    pub session_copies: Option<String>,
    /// The directory of the Holdfast binaries.
    pub bin_dir: PathBuf,
    /// The directory of an older release's binaries, if the directors should start with that release.
    pub older_bin_dir: Option<PathBuf>,
    /// Whether to form a cluster from the directors.
    pub cluster: bool,
    /// Whether the wall clock of each daemon can be set.
    pub clocks: bool,
    /// The number of the director, if any, whose data directory is a separate disk that a test can fill or freeze.
    pub own_disk: Option<u8>,
}

impl LabSpec {
    /// Validates the request and creates a plan with a new run ID.
    pub fn plan(self) -> Result<Plan> {
        ensure!(
            !self.topology.is_fabric() || self.cluster && self.older_bin_dir.is_none(),
            "several routers are configured by a cluster of this release: leave out --no-cluster and --older-bin-dir"
        );
        let cluster = ["holdfastd", "holdfast-guard", "holdfast"].iter().filter(|_| self.cluster);
        let agent = [&modes::PROGRAM].into_iter().filter(|_| self.modes);
        let proxy = [&proxies::PROGRAM].into_iter().filter(|_| self.proxies);
        for binary in cluster.chain(agent).chain(proxy) {
            if !self.bin_dir.join(binary).is_file() {
                bail!(
                    "{binary} is not in {}: build it (`make build`) or specify its directory with --bin-dir",
                    self.bin_dir.display()
                );
            }
        }
        if let Some(older) = &self.older_bin_dir {
            for binary in ["holdfastd", "holdfast-guard"] {
                ensure!(
                    older.join(binary).is_file(),
                    "{binary} is not in {}, which --older-bin-dir names",
                    older.display()
                );
            }
        }
        let pid = std::process::id();
        let directors = 1..=self.directors;
        let older_bin_dir = self.older_bin_dir.map(|older| older.canonicalize()).transpose()?;
        let plan = Plan {
            run: plan::new_run_id(),
            older: directors.clone().filter(|_| older_bin_dir.is_some()).collect(),
            older_bin_dir,
            directors: directors.collect(),
            backends: self.backends,
            clients: self.clients,
            guard_timeout_ms: self.guard_timeout_ms,
            max_sessions: self.max_sessions,
            sysctls: self.sysctls,
            hooks: self.hooks,
            no_fast_lane: self.no_fast_lane,
            families: self.families,
            modes: self.modes,
            proxies: self.proxies,
            topology: self.topology,
            mtu: self.mtu,
            replicate_after: self.replicate_after,
            session_copies: self.session_copies,
            bin_dir: self
                .bin_dir
                .canonicalize()
                .context("resolving the directory of the binaries")?,
            clocks: self.clocks,
            own_disk: self.own_disk,
            second_interface: false,
            has_tenants: false,
            owner: (pid, spawn::start_time(pid).unwrap_or(0)),
            persistent: false,
            made_netns_mount: !down::netns_is_mounted(),
        };
        plan.check()?;
        Ok(plan)
    }
}

/// Sets up everything except the cluster: namespaces, links, BIRD and the servers on the backends.
pub async fn create_infrastructure(plan: &Plan, progress: &dyn Fn(&str)) -> Result<()> {
    std::fs::create_dir(plan.dir())
        .with_context(|| format!("creating the directory {}", plan.dir().display()))?;
    plan.save()?;
    progress("namespaces and links");
    links::create_router(plan, &plan.router(), links::HashFields::All as u8).await?;
    if plan.topology.is_fabric() {
        fabric::create(plan).await?;
    }
    if plan.topology.has_bridge() {
        bridge::create(plan).await?;
    }
    if plan.clocks {
        clocks::build_library(plan).await?;
        for machine in plan.directors() {
            clocks::set(plan, machine, 0)?;
        }
    }
    if let Some(number) = plan.own_disk {
        disks::attach(plan, plan::director(number)).await?;
    }
    for machine in plan.directors().chain(plan.clients()).chain(plan.backends()) {
        links::attach(plan, machine).await?;
    }
    for director in plan.directors().filter(|_| plan.has_tenants) {
        containers::create(plan, director).await?;
    }
    shared_subnet::create(plan).await?;
    if plan.second_interface {
        second_lan::create(plan).await?;
    }
    if !plan.topology.is_lan() {
        progress("BIRD on the router and the directors");
        bird::start_router(plan).await?;
        for machine in plan.directors() {
            bird::start_director(plan, machine).await?;
        }
    }
    if plan.modes {
        progress("VIPs and tunnels on the backends");
        for machine in plan.backends() {
            modes::prepare(plan, machine).await?;
        }
    }
    progress("servers on the backends");
    backends::start(plan).await
}

/// Sets up a complete lab, and waits until all directors are up and the cluster has no change in progress.
pub async fn create(plan: &Plan, progress: &dyn Fn(&str)) -> Result<()> {
    create_serving(plan, progress).await?;
    cluster::settle(plan, progress).await
}

/// Like [`create`], but does not wait for the directors to finish joining.
pub async fn create_serving(plan: &Plan, progress: &dyn Fn(&str)) -> Result<()> {
    create_infrastructure(plan, progress).await?;
    cluster::form_serving(plan, progress).await?;
    if plan.proxies {
        progress("proxies and their certificate");
        proxies::create(plan).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_program_is_named() {
        let spec = LabSpec {
            directors: 3,
            backends: 3,
            clients: 1,
            guard_timeout_ms: None,
            sysctls: Sysctls::Ubuntu,
            hooks: Hooks::Tc,
            max_sessions: None,
            no_fast_lane: false,
            families: Families::Ipv4,
            modes: true,
            proxies: false,
            topology: Topology::Routed,
            mtu: 1500,
            replicate_after: "3s".into(),
            session_copies: None,
            bin_dir: "/".into(),
            older_bin_dir: None,
            cluster: false,
            clocks: false,
            own_disk: None,
        };
        let error = spec.plan().unwrap_err().to_string();
        assert!(error.contains("holdfast-backend is not in /"), "{error}");
    }
}
