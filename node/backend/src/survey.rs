//! Collects the state of this machine that [`crate::validate`] checks.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use caps::{CapSet, Capability};

use crate::config::{Config, Interfaces};
use crate::desired::DesiredState;
use crate::machine::{ARP_SETTINGS, Direction, Link, Machine, setting};
use crate::maps::{IS_DIRECTOR, IS_VIP};
use crate::validate::{Interface, Survey};
use crate::{sys, tcx};

const REQUIRED_CAPABILITIES: [Capability; 3] =
    [Capability::CAP_BPF, Capability::CAP_NET_ADMIN, Capability::CAP_PERFMON];

/// Returns the root of the cgroup v2 hierarchy: the configured path, or else the mount point of cgroup v2.
pub fn cgroup(config: &Config) -> Option<PathBuf> {
    // Every directory of a cgroup hierarchy has this file.
    let is_cgroup = |path: &PathBuf| path.join("cgroup.procs").exists();
    if let Some(path) = &config.cgroup {
        return Some(path.clone()).filter(|path| is_cgroup(path) && is_unified(path));
    }
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let mut found = mounts.lines().filter_map(|line| {
        let mut words = line.split(' ').skip(1);
        let (path, kind) = (words.next()?, words.next()?);
        (kind == "cgroup2").then(|| PathBuf::from(path))
    });
    found.find(is_cgroup)
}

/// Whether `path` is in a cgroup v2 hierarchy. Version 1 hierarchies have no `cgroup.controllers` file.
fn is_unified(path: &Path) -> bool {
    path.join("cgroup.controllers").exists()
}

/// Returns the addresses that can identify this machine in a backend group: the addresses on its interfaces and the
/// configured extra addresses.
pub async fn own_addresses(config: &Config, machine: &Machine) -> anyhow::Result<BTreeSet<IpAddr>> {
    Ok(machine.addresses().await?.into_keys().chain(config.addresses.iter().copied()).collect())
}

/// Collects all state that the checks need.
pub async fn survey(
    config: &Config,
    desired: &DesiredState,
    machine: &Machine,
) -> anyhow::Result<Survey> {
    let links = machine.links().await?;
    let mut ingress = BTreeSet::new();
    for director in desired.with_role(IS_DIRECTOR) {
        ingress.extend(machine.interface_to(director).await?);
    }
    let egress = machine.default_interfaces().await?;
    let mut missing = Vec::new();
    let chosen: Vec<&Link> = match &config.interfaces {
        Interfaces::Auto => {
            let mut all: BTreeSet<u32> = ingress.union(&egress).copied().collect();
            all.extend(&desired.kept_interfaces);
            let addresses = machine.addresses().await?;
            all.extend(
                desired.direct_addresses.iter().filter_map(|address| addresses.get(address)),
            );
            let ethernet = links.iter().filter(|link| link.ethernet);
            ethernet.filter(|link| all.contains(&link.index)).collect()
        }
        Interfaces::Named(names) => {
            let exists = |name: &&String| links.iter().any(|link| link.name == **name);
            missing.extend(names.iter().filter(|name| !exists(name)).cloned());
            links.iter().filter(|link| names.contains(&link.name)).collect()
        }
    };
    let on_loopback = machine.loopback_addresses().await?;
    let tcx = config.tcx && tcx::is_supported();
    let ingress_qdiscs = if tcx { BTreeSet::new() } else { machine.ingress_qdiscs().await? };
    let mut interfaces = Vec::new();
    for link in chosen {
        let mut interface =
            inspect_interface(link, ingress.contains(&link.index), egress.contains(&link.index))?;
        interface.ingress_qdisc = ingress_qdiscs.contains(&link.index);
        for direction in [Direction::In, Direction::Out] {
            if desired.needs_program(config, direction) && !interface.ingress_qdisc {
                let earlier = earlier_programs(config, machine, link, direction, tcx).await?;
                interface
                    .earlier_programs
                    .extend(earlier.into_iter().map(|program| (direction, program)));
            }
        }
        interfaces.push(interface);
    }
    Ok(Survey {
        missing_capabilities: missing_capabilities(),
        cgroup: cgroup(config).is_some(),
        tcx,
        interfaces,
        missing_interfaces: missing,
        dnat_sources: desired
            .dnat_addresses
            .keys()
            .filter_map(|listener| Some((*listener, source_for(*listener)?)))
            .collect(),
        missing_vips: desired
            .with_role(IS_VIP)
            .filter(|vip| !on_loopback.contains(vip))
            .map(|vip| vip.to_string())
            .collect(),
    })
}

/// The source address that the kernel chooses for a destination. Connecting a UDP socket sends nothing.
fn source_for(destination: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if destination.is_ipv4() { [0u8; 4].into() } else { [0u8; 16].into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(destination).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Describes the tc and tcx programs that run before our BPF program. If our program is not attached yet, describes
/// the programs that would run before it.
async fn earlier_programs(
    config: &Config,
    machine: &Machine,
    link: &Link,
    direction: Direction,
    use_tcx: bool,
) -> anyhow::Result<Vec<String>> {
    let mut ids = tcx::programs(link.index, direction)?;
    if let Some(ours) = tcx::position(&config.pins, link.index, direction)? {
        ids.truncate(ours);
        return Ok(tcx::describe(link.index, direction, &ids));
    }
    let filters = machine.filters(link.index, direction).await?;
    // The `run` command will attach our program with tcx ahead of all other programs, so no program will run earlier.
    // However, an earlier software release may have attached our program as a tc filter. Until that filter is replaced,
    // the programs ahead of the filter are reported.
    if use_tcx && !filters.has_our_filter {
        return Ok(Vec::new());
    }
    let mut found = tcx::describe(link.index, direction, &ids);
    found.extend(
        filters
            .earlier_priorities
            .iter()
            .map(|priority| format!("a tc filter with priority {priority}")),
    );
    Ok(found)
}

fn missing_capabilities() -> Vec<String> {
    let has = |cap: &Capability| caps::has_cap(None, CapSet::Effective, *cap).unwrap_or(false);
    REQUIRED_CAPABILITIES.iter().filter(|cap| !has(cap)).map(ToString::to_string).collect()
}

/// Returns the effective value of a kernel setting: the larger of the interface's value and the value under `conf/all`.
fn effective(interface: &str, name: &str) -> anyhow::Result<u32> {
    Ok(setting("all", name)?.max(setting(interface, name)?))
}

fn inspect_interface(
    link: &Link,
    from_directors: bool,
    to_clients: bool,
) -> anyhow::Result<Interface> {
    let mut arp = [0; 2];
    for (value, (name, _)) in arp.iter_mut().zip(ARP_SETTINGS) {
        *value = effective(&link.name, name)?;
    }
    Ok(Interface {
        link: link.clone(),
        rp_filter: effective(&link.name, "rp_filter")?,
        arp,
        // Some virtual interfaces report no features.
        features: sys::features(&link.name).unwrap_or_default(),
        from_directors,
        to_clients,
        ..Interface::default()
    })
}
