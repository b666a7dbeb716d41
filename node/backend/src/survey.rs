//! Collects the state of this machine for [`crate::judge`].

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use caps::{CapSet, Capability};

use crate::config::{Config, Interfaces};
use crate::judge::{Survey, Way};
use crate::machine::{Direction, Link, Machine, SETTINGS, setting};
use crate::maps::{IS_DIRECTOR, IS_VIP};
use crate::wanted::Wanted;
use crate::{sys, tcx};

const NEEDED: [Capability; 3] =
    [Capability::CAP_BPF, Capability::CAP_NET_ADMIN, Capability::CAP_PERFMON];

/// The root of the cgroup v2 hierarchy: as configured, or where it is mounted.
pub fn cgroup(config: &Config) -> Option<PathBuf> {
    // Every folder of such a hierarchy has this file.
    let is_one = |path: &PathBuf| path.join("cgroup.procs").exists();
    if let Some(path) = &config.cgroup {
        return Some(path.clone()).filter(|path| is_one(path) && is_unified(path));
    }
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let mut found = mounts.lines().filter_map(|line| {
        let mut words = line.split(' ').skip(1);
        let (path, kind) = (words.next()?, words.next()?);
        (kind == "cgroup2").then(|| PathBuf::from(path))
    });
    found.find(is_one)
}

/// Whether this is a cgroup v2. Version 1 hierarchies have no `cgroup.controllers`.
fn is_unified(path: &Path) -> bool {
    path.join("cgroup.controllers").exists()
}

/// The addresses under which this machine can be a backend.
pub async fn own_addresses(config: &Config, machine: &Machine) -> anyhow::Result<BTreeSet<IpAddr>> {
    Ok(machine.addresses().await?.into_keys().chain(config.addresses.iter().copied()).collect())
}

/// Collects all state that the checks need.
pub async fn survey(config: &Config, wanted: &Wanted, machine: &Machine) -> anyhow::Result<Survey> {
    let links = machine.links().await?;
    let mut arrive = BTreeSet::new();
    for director in wanted.that_are(IS_DIRECTOR) {
        arrive.extend(machine.way_to(director).await?);
    }
    let leave = machine.ways_out().await?;
    let mut absent = Vec::new();
    let chosen: Vec<&Link> = match &config.interfaces {
        Interfaces::Auto => {
            let mut all: BTreeSet<u32> = arrive.union(&leave).copied().collect();
            all.extend(&wanted.kept_interfaces);
            let addresses = machine.addresses().await?;
            all.extend(wanted.direct_addresses.iter().filter_map(|address| addresses.get(address)));
            let wired = links.iter().filter(|link| link.ethernet);
            wired.filter(|link| all.contains(&link.index)).collect()
        }
        Interfaces::Named(names) => {
            let there = |name: &&String| links.iter().any(|link| link.name == **name);
            absent.extend(names.iter().filter(|name| !there(name)).cloned());
            links.iter().filter(|link| names.contains(&link.name)).collect()
        }
    };
    let held = machine.held().await?;
    let tcx = config.tcx && tcx::is_supported();
    let ingress_qdiscs = if tcx { BTreeSet::new() } else { machine.ingress_qdiscs().await? };
    let mut ways = Vec::new();
    for link in chosen {
        let mut way = way(link, arrive.contains(&link.index), leave.contains(&link.index))?;
        way.ingress_qdisc = ingress_qdiscs.contains(&link.index);
        for direction in [Direction::In, Direction::Out] {
            if wanted.needs_program(config, direction) && !way.ingress_qdisc {
                let earlier = earlier_programs(config, machine, link, direction, tcx).await?;
                way.earlier.extend(earlier.into_iter().map(|program| (direction, program)));
            }
        }
        ways.push(way);
    }
    Ok(Survey {
        capabilities: missing_capabilities(),
        cgroup: cgroup(config).is_some(),
        tcx,
        ways,
        absent,
        dnat_sources: wanted
            .dnat_addresses
            .keys()
            .filter_map(|listener| Some((*listener, source_for(*listener)?)))
            .collect(),
        not_held: wanted
            .that_are(IS_VIP)
            .filter(|vip| !held.contains(vip))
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

/// Describes the programs that run before ours, or would once ours is attached.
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
        return Ok(tcx::describe(&link.name, direction, &ids));
    }
    let filters = machine.filters(link.index, direction).await?;
    // `run` will attach before all others. A filter of an earlier release counts until then.
    if use_tcx && !filters.ours {
        return Ok(Vec::new());
    }
    let mut found = tcx::describe(&link.name, direction, &ids);
    found.extend(
        filters.earlier.iter().map(|priority| format!("a tc filter with priority {priority}")),
    );
    Ok(found)
}

fn missing_capabilities() -> Vec<String> {
    let has = |cap: &Capability| caps::has_cap(None, CapSet::Effective, *cap).unwrap_or(false);
    NEEDED.iter().filter(|cap| !has(cap)).map(ToString::to_string).collect()
}

/// The effective value of a setting: the kernel uses the larger of the interface's value and that of `all`.
fn effective(interface: &str, name: &str) -> anyhow::Result<u32> {
    Ok(setting("all", name)?.max(setting(interface, name)?))
}

fn way(link: &Link, from_directors: bool, to_clients: bool) -> anyhow::Result<Way> {
    let mut arp = [0; 2];
    for (value, (name, _)) in arp.iter_mut().zip(SETTINGS) {
        *value = effective(&link.name, name)?;
    }
    Ok(Way {
        link: link.clone(),
        rp_filter: effective(&link.name, "rp_filter")?,
        arp,
        // Some virtual interfaces report no features.
        features: sys::features(&link.name).unwrap_or_default(),
        from_directors,
        to_clients,
        ..Way::default()
    })
}
