//! Reads and writes `lab.json`, which describes a running lab for other programs.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::certificate::Certificate;
use super::families::SPARE_VIPS6;
use super::plan::{METRICS_PORT, Machine, Plan, SPARE_VIPS};
use super::spawn::processes;
use super::{prometheus, proxies, shared_subnet};

/// The description of a lab.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Description {
    /// The unique ID of the lab.
    pub run: String,
    /// VIPs of the lab's own listeners.
    pub vips: Vec<IpAddr>,
    /// Unused VIPs, for listeners that users add.
    pub spare_vips: Vec<IpAddr>,
    /// IPv6 VIPs of the lab's own listeners.
    pub vips6: Vec<IpAddr>,
    /// Unused IPv6 VIPs, for listeners that users add.
    pub spare_vips6: Vec<IpAddr>,
    /// The LIP pools.
    pub lip_pools: Vec<String>,
    /// The namespace of the bridge, if the lab has one. Each port has its machine's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub switch: Option<String>,
    /// The clients. On a LAN, the last one is behind the gateway.
    pub clients: Vec<MachineDescription>,
    /// The routers.
    pub routers: Vec<MachineDescription>,
    /// The backends.
    pub backends: Vec<BackendDescription>,
    /// The directors.
    pub directors: Vec<DirectorDescription>,
    /// The proxies, if the lab has any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub proxies: Vec<ProxyDescription>,
    /// The certificate that the cluster has stored, if the lab has proxies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<Certificate>,
    /// The URL of the Prometheus console pages, if the lab runs Prometheus.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consoles: Option<String>,
}

/// A client or router, which is described only by its name and namespace.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MachineDescription {
    /// The machine's name.
    pub name: String,
    /// The machine's network namespace.
    pub netns: String,
}

/// A backend.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackendDescription {
    /// The machine's name.
    pub name: String,
    /// The machine's network namespace.
    pub netns: String,
    /// The machine's address.
    pub addr: IpAddr,
    /// The machine's IPv6 address.
    pub addr6: IpAddr,
    /// The machine's addresses in the subnet that it shares with the directors, IPv4 first.
    pub lan: Vec<IpAddr>,
}

/// A director.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DirectorDescription {
    /// The machine's name.
    pub id: String,
    /// The machine's network namespace.
    pub netns: String,
    /// The machine's address.
    pub addr: IpAddr,
    /// The machine's IPv6 address.
    pub addr6: IpAddr,
    /// The path of the director's admin socket.
    pub admin_socket: String,
    /// The URL of the director's metrics.
    pub metrics: String,
    /// The machine's processes.
    pub pids: Pids,
}

/// A proxy on a director's machine.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProxyDescription {
    /// The name of both the proxy and its machine.
    pub name: String,
    /// The machine's network namespace.
    pub netns: String,
    /// The address to which directors send connections.
    pub address: SocketAddr,
    /// The URL of the proxy's metrics.
    pub metrics: String,
    /// The proxy's state directory. Its file `pid` holds the PID of the current process.
    pub state_dir: PathBuf,
    /// The file that receives the proxy's output.
    pub log: PathBuf,
}

impl ProxyDescription {
    /// The PID of the process that accepts the proxy's connections.
    pub fn pid(&self) -> Result<u32> {
        Ok(std::fs::read_to_string(self.state_dir.join("pid"))?.trim().parse()?)
    }
}

/// The PIDs of a director's processes. The PID is `None` (null in JSON) if the process is not running.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Pids {
    /// `holdfastd`.
    pub daemon: Option<u32>,
    /// `holdfast-guard`.
    pub guard: Option<u32>,
    /// `bird`.
    pub bird: Option<u32>,
}

/// Looks up the current PIDs of a director's processes.
pub async fn pids(plan: &Plan, machine: Machine) -> Result<Pids> {
    let processes = processes(&plan.netns(machine)).await?;
    let find = |name: &str| processes.iter().find(|p| p.name == name).map(|p| p.pid);
    Ok(Pids { daemon: find("holdfastd"), guard: find("holdfast-guard"), bird: find("bird") })
}

/// The URL of a director's metrics.
pub fn metrics_url(machine: Machine) -> String {
    format!("http://{}:{METRICS_PORT}/metrics", machine.addr())
}

/// Describes a lab as it is now.
pub async fn describe(plan: &Plan) -> Result<Description> {
    let (vips6, vips): (Vec<_>, Vec<_>) = plan.vips().into_iter().partition(IpAddr::is_ipv6);
    let mut directors = Vec::new();
    for machine in plan.directors() {
        directors.push(DirectorDescription {
            id: machine.name(),
            netns: plan.netns(machine),
            addr: machine.addr().into(),
            addr6: machine.addr6().into(),
            admin_socket: plan.admin_socket(machine).display().to_string(),
            metrics: metrics_url(machine),
            pids: pids(plan, machine).await?,
        });
    }
    let proxy = |machine: Machine| ProxyDescription {
        name: machine.name(),
        netns: plan.netns(machine),
        address: proxies::address(machine),
        metrics: format!("http://{}/metrics", proxies::status_address(machine)),
        state_dir: proxies::state_dir(plan, machine),
        log: proxies::log(plan, machine),
    };
    Ok(Description {
        run: plan.run.clone(),
        vips,
        spare_vips: plan.topology.vips(SPARE_VIPS),
        vips6,
        spare_vips6: plan.topology.vips(SPARE_VIPS6),
        lip_pools: plan.lip_pools().into_iter().map(String::from).collect(),
        switch: plan.topology.has_bridge().then(|| plan.switch()),
        clients: plan
            .clients()
            .map(|c| MachineDescription { name: c.name(), netns: plan.netns(c) })
            .collect(),
        routers: plan
            .routers()
            .map(|r| MachineDescription { name: r.name(), netns: plan.netns(r) })
            .collect(),
        backends: plan
            .backends()
            .map(|b| BackendDescription {
                name: b.name(),
                netns: plan.netns(b),
                addr: b.addr().into(),
                addr6: b.addr6().into(),
                lan: shared_subnet::addresses(b).to_vec(),
            })
            .collect(),
        directors,
        proxies: plan.directors().filter(|_| plan.proxies).map(proxy).collect(),
        certificate: plan.proxies.then(|| Certificate::of(plan)),
        consoles: prometheus::consoles(plan),
    })
}

/// Writes the description. Under sudo, the file is owned by the invoking user.
pub fn write(description: &Description, file: &Path) -> Result<()> {
    let text = serde_json::to_string_pretty(description)? + "\n";
    crate::files::write_as_sudo_user(file, &text)
}

/// Reads a description.
pub fn read(file: &Path) -> Result<Description> {
    let text = std::fs::read_to_string(file)
        .with_context(|| format!("reading the lab's description {}", file.display()))?;
    serde_json::from_str(&text)
        .with_context(|| format!("{} is not the description of a lab", file.display()))
}
