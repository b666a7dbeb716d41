//! Defines a lab's configuration (its plan), and derives the names, addresses and paths of its machines from the plan.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use super::families::Families;
use super::hooks::Hooks;
use super::modes;
use super::second_lan;
use super::sysctls::Sysctls;
use super::topology::Topology;
pub use crate::machine::{
    DATA_INTERFACE, Machine, MachineKind, PEER_PORT, backend, client, director, router,
};
use crate::router::paths::Router;

/// The parent of each lab's directory, `hf-RUN`.
pub const RUN_PARENT_DIR: &str = "/tmp";
/// The name of the file in a lab's directory that stores the plan.
pub const PLAN_FILE: &str = "holdfast-lab.json";
/// VIPs of the lab's own listeners.
pub const VIPS: [Ipv4Addr; 2] = [Ipv4Addr::new(203, 0, 113, 10), Ipv4Addr::new(203, 0, 113, 11)];
/// The prefix that contains all IPv4 VIPs of a routed lab.
pub const VIP_PREFIX: &str = "203.0.113.0/24";
/// Unused VIPs, for listeners that users add.
pub const SPARE_VIPS: [Ipv4Addr; 4] = [
    Ipv4Addr::new(203, 0, 113, 100),
    Ipv4Addr::new(203, 0, 113, 101),
    Ipv4Addr::new(203, 0, 113, 102),
    Ipv4Addr::new(203, 0, 113, 103),
];
/// The address pool from which directors get their LIPs.
pub const LIP_POOL: &str = "198.51.100.0/26";
/// Port of the directors' metrics.
pub const METRICS_PORT: u16 = 9600;
/// The port on which directors serve the admin API over TLS.
pub const ADMIN_PORT: u16 = 7402;

/// The port on which directors serve the cluster's addresses and VIPs to backends.
pub const BACKENDS_PORT: u16 = 7443;
/// The AS of the directors.
pub const DIRECTOR_AS: u32 = 65100;
/// The router's AS.
pub const ROUTER_AS: u32 = 65000;

/// The configuration of a lab.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Default))]
pub struct Plan {
    /// Unique id of the run: five letters and digits.
    pub run: String,
    /// The numbers of the existing directors.
    pub directors: Vec<u8>,
    /// The number of backends.
    pub backends: u8,
    /// The number of clients, without the one behind the gateway of a LAN.
    pub clients: u8,
    /// The directors' `guard-timeout` setting, in milliseconds. `None` keeps the default.
    pub guard_timeout_ms: Option<u32>,
    /// The directors' `max-sessions` setting. `None` selects a small table.
    pub max_sessions: Option<u32>,
    /// The network settings of the directors, clients and backends.
    pub sysctls: Sysctls,
    /// The directors' hooks.
    pub hooks: Hooks,
    /// Disables the directors' fast lane.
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
    /// The directory that contains `holdfastd`, `holdfast-guard` and `holdfast`.
    pub bin_dir: PathBuf,
    /// The directory of an older release's binaries. If it is set, the directors initially run that release.
    pub older_bin_dir: Option<PathBuf>,
    /// The directors that run the older release.
    pub older: BTreeSet<u8>,
    /// Whether the wall clock of each daemon can be set.
    pub clocks: bool,
    /// The number of the director, if any, whose data directory is a separate disk that a test can fill or freeze.
    pub own_disk: Option<u8>,
    /// Whether the backends and the LIPs of a LAN are behind a second data interface.
    pub second_interface: bool,
    /// Whether the directors' machines have [containers](super::containers), clients and backends.
    pub has_tenants: bool,
    /// The PID and start time (clock ticks since boot) of the process that created the lab.
    pub owner: (u32, u64),
    /// Whether the lab is fully set up and is meant to outlive the process that created it.
    #[serde(rename = "standing")]
    pub persistent: bool,
    /// Whether creating the lab turned /run/netns into a mount point. If so, removing the lab unmounts it.
    pub made_netns_mount: bool,
}

impl Plan {
    /// Checks that the numbers of directors, backends and clients are within their limits.
    pub fn check(&self) -> Result<()> {
        ensure!(
            (1..=16).contains(&self.directors.len()),
            "--directors must be 1 to 16: each director needs two of the 64 LIPs, and ECMP is limited to 16 paths"
        );
        ensure!((1..=32).contains(&self.backends), "--backends must be 1 to 32");
        ensure!((1..=32).contains(&self.clients), "--clients must be 1 to 32");
        Ok(())
    }

    /// The directors' `guard-timeout` in milliseconds, whether it is set or has the default.
    pub fn guard_timeout_ms(&self) -> u32 {
        self.guard_timeout_ms.unwrap_or_else(|| {
            let file =
                "kind = 'node'\nid = 'd1'\npeer-address = '10.71.1.2:7400'\ninterface = 'data0'";
            let node = holdfast_config::parse_node(file, "node.toml");
            node.expect("the file has all required keys").guard_timeout_ms
        })
    }

    /// The run's directory, which holds its logs, sockets and data directories.
    pub fn dir(&self) -> PathBuf {
        run_dir(&self.run)
    }

    /// A file in the directory of a machine.
    pub fn file(&self, machine: &str, name: &str) -> PathBuf {
        self.dir().join(machine).join(name)
    }

    /// The first router's namespace.
    pub fn router(&self) -> String {
        self.netns(router(1))
    }

    /// The namespace that holds the bridge or the link between two sites. If the lab has neither, returns the first
    /// router's namespace.
    pub fn switch(&self) -> String {
        match self.topology {
            Topology::Bridge | Topology::Lan | Topology::TwoRouters | Topology::TwoSites => {
                format!("hf-{}-s1", self.run)
            }
            _ => self.router(),
        }
    }

    /// The routers.
    pub fn routers(&self) -> impl Iterator<Item = Machine> + use<> {
        std::iter::once(router(1)).chain(self.topology.leaves())
    }

    /// The routers as the measurements of paths and routes see them.
    pub fn observed_router(&self) -> Router {
        let names = self.routers().map(Machine::name).collect();
        Router { prefix: format!("hf-{}-", self.run), names, is_gateway: self.topology.is_lan() }
    }

    /// A machine's namespace.
    pub fn netns(&self, machine: Machine) -> String {
        format!("hf-{}-{}", self.run, machine.name())
    }

    /// The path of the Holdfast binary `name`.
    pub fn binary(&self, name: &str) -> PathBuf {
        self.bin_dir.join(name)
    }

    /// The path of the daemon binary that a director runs.
    pub fn daemon(&self, machine: Machine) -> PathBuf {
        let older = self.older_bin_dir.as_ref().filter(|_| self.older.contains(&machine.number));
        older.unwrap_or(&self.bin_dir).join("holdfastd")
    }

    /// A director's admin socket.
    pub fn admin_socket(&self, machine: Machine) -> PathBuf {
        self.file(&machine.name(), "admin.sock")
    }

    /// The socket to which a director's daemon sends the file descriptors that must survive a daemon restart.
    pub fn notify_socket(&self, machine: Machine) -> PathBuf {
        self.file(&machine.name(), "notify.sock")
    }

    /// The VIPs of the lab's own listeners.
    pub fn vips(&self) -> Vec<IpAddr> {
        let others =
            modes::variants(self.topology).filter(|_| self.modes).map(|variant| variant.vip.into());
        self.topology.vips(self.families.vips().into_iter().chain(others))
    }

    /// See `Families::vip_rotation`.
    pub fn vip_rotation(&self, index: usize) -> Vec<IpAddr> {
        self.topology.vips(self.families.vip_rotation(index))
    }

    /// The LIP pools.
    pub fn lip_pools(&self) -> Vec<&'static str> {
        if self.second_interface {
            return vec![second_lan::LIP_POOL];
        }
        let count = if self.families == Families::Ipv4 { 1 } else { 2 };
        self.topology.lip_pools()[..count].to_vec()
    }

    /// The address at which the directors reach a backend.
    pub fn backend_address(&self, machine: Machine) -> IpAddr {
        if self.second_interface {
            second_lan::address(machine).into()
        } else {
            self.families.backend_address(machine)
        }
    }

    /// The existing directors.
    pub fn directors(&self) -> impl Iterator<Item = Machine> + '_ {
        self.directors.iter().map(|n| director(*n))
    }

    /// The clients.
    pub fn clients(&self) -> impl Iterator<Item = Machine> + use<> {
        (1..=self.clients).map(client).chain(self.remote_client())
    }

    /// The client behind the gateway, which only a LAN has.
    pub fn remote_client(&self) -> Option<Machine> {
        self.topology.is_lan().then(|| client(self.clients + 1))
    }

    /// The namespaces that hold the far ends of a machine's links. Each end has the machine's name.
    pub fn far_ends(&self, machine: Machine) -> Vec<String> {
        match &self.topology.leaves_of(machine)[..] {
            [] if !self.topology.has_bridge() || self.remote_client() == Some(machine) => {
                vec![self.router()]
            }
            leaves if leaves.is_empty() || self.topology == Topology::TwoRouters => {
                vec![self.switch()]
            }
            leaves => leaves.iter().map(|leaf| self.netns(*leaf)).collect(),
        }
    }

    /// The first of [`Plan::far_ends`].
    pub fn far_end(&self, machine: Machine) -> String {
        self.far_ends(machine).remove(0)
    }

    /// The backends.
    pub fn backends(&self) -> impl Iterator<Item = Machine> + use<> {
        (1..=self.backends).map(backend)
    }

    /// Writes the plan into the directory of the run.
    pub fn save(&self) -> Result<()> {
        let text = serde_json::to_string_pretty(self)?;
        std::fs::write(self.dir().join(PLAN_FILE), text)?;
        Ok(())
    }

    /// Reads the plan of a run.
    pub fn load(run: &str) -> Result<Plan> {
        let text = std::fs::read_to_string(run_dir(run).join(PLAN_FILE))?;
        Ok(serde_json::from_str(&text)?)
    }
}

/// The directory of a run.
pub fn run_dir(run: &str) -> PathBuf {
    Path::new(RUN_PARENT_DIR).join(format!("hf-{run}"))
}

/// A new run id.
pub fn new_run_id() -> String {
    const DIGITS: &[u8] = b"abcdefghijklmnopqrstuvwxyz0123456789";
    // The leading x distinguishes the lab's namespaces from those of other programs.
    std::iter::once('x')
        .chain((0..4).map(|_| char::from(DIGITS[rand::random_range(0..DIGITS.len())])))
        .collect()
}

/// Extracts the run ID from a namespace name. Returns `None` if the namespace does not belong to a lab.
pub fn run_id_from_netns(name: &str) -> Option<&str> {
    let (run, machine) = name.strip_prefix("hf-")?.split_once('-')?;
    let machine_ok = machine.starts_with(['r', 's', 'd', 'c', 'b', 't'])
        && machine.len() > 1
        && machine[1..].bytes().all(|b| b.is_ascii_digit());
    let run_ok = run.len() == 5
        && run.starts_with('x')
        && run.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    (run_ok && machine_ok).then_some(run)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_id_is_parsed_from_namespace_name() {
        let run = new_run_id();
        assert_eq!(run_id_from_netns(&format!("hf-{run}-r1")), Some(run.as_str()));
        assert_eq!(run_id_from_netns("hf-xdp12-d13"), Some("xdp12"));
        for other in ["hf-xdp12", "hf-xdp12-tap", "hf-abcde-d1", "xdp12-d1", "hf-xdp12-d"] {
            assert_eq!(run_id_from_netns(other), None, "{other}");
        }
    }

    #[test]
    fn machines_have_distinct_addresses() {
        let machines = [director(1), director(2), client(1), backend(1)];
        let mut addrs: Vec<_> = machines.iter().flat_map(|s| [s.addr(), s.gateway()]).collect();
        addrs.sort();
        addrs.dedup();
        assert_eq!(addrs.len(), 8);
        assert_eq!(client(3).addr6().to_string(), "fd00:48:3::2");
        assert_eq!(director(3).name(), "d3");
    }
}
