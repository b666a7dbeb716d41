//! Builds the topologies with several routers. The clients are behind the *spine* r1, and the directors are behind the
//! *leaves* r2, r3 and r4.
//!
//! Leaf `rN` has the address `10.70.N.2`.
//!
//! | topology | directors | backends | leaves |
//! |---|---|---|---|
//! | `two-routers` | on a LAN with r2 and r3 | at r1 | BIRD |
//! | `dual-homed` | with a link to r2 and one to r3, and their address on `lo` | at r1 | BIRD, FRR |
//! | `unnumbered` | the same, without addresses on the links | at r1 | FRR |
//! | `leaf-spine` | at r2, r3 and r4 in turn | at r3 and r4 | BIRD, FRR, BIRD |
//! | `two-sites` | at r2 and r3 in turn; the link from r3 to r1 takes 15 ms each way | at r2 | BIRD |
//!
//! Each router hashes different fields, so a flow that changes its leaf usually changes its director too. `--modes`
//! omits `dnat` and `dsr-l2`, which need the backends next to the directors. `--older-bin-dir`, `--no-cluster` and
//! `bad-links` need `one-router`.

pub mod delay;
pub mod speakers;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::Result;
use holdfast_config::PeerSpec;

use super::bridge::{self, BRIDGE};
use super::plan::{DATA_INTERFACE, DIRECTOR_AS, Machine, Plan, ROUTER_AS};
use super::{Topology, hooks, links};
use crate::command::ip_batch;
use crate::machine::LAN_INTERFACE;

/// A director's connection to a leaf.
pub struct Uplink {
    /// The leaf.
    pub leaf: Machine,
    /// The director's interface.
    interface: String,
    /// The director's addresses and the leaf's addresses, unless the link is unnumbered.
    pub addresses: Option<[[IpAddr; 2]; 2]>,
}

impl Uplink {
    /// The entry that declares the leaf as a BGP peer of the director.
    fn peer(&self) -> PeerSpec {
        PeerSpec {
            name: Some(self.leaf.name()),
            address: self.addresses.map(|[_, leaf]| leaf[0]),
            interface: self.addresses.is_none().then(|| self.interface.clone()),
            as_number: as_number(self.leaf),
            bfd: true,
            ..PeerSpec::default()
        }
    }
}

fn as_number(leaf: Machine) -> u32 {
    ROUTER_AS + u32::from(leaf.number)
}

/// An IPv4 and an IPv6 address, in the scheme of [`Machine::addr`].
fn host(network: u8, subnet: u8, host: u8) -> [IpAddr; 2] {
    let six = Ipv6Addr::new(0xfd00, network.into(), subnet.into(), 0, 0, 0, 0, host.into());
    [Ipv4Addr::new(10, network, subnet, host).into(), six.into()]
}

fn own_addresses(machine: Machine) -> [IpAddr; 2] {
    [machine.addr().into(), machine.addr6().into()]
}

fn gateways(machine: Machine) -> [IpAddr; 2] {
    [machine.gateway().into(), machine.gateway6().into()]
}

fn lan_addresses(leaf: Machine) -> [IpAddr; 2] {
    host(71, 0, leaf.number)
}

/// A director's connections to the leaves.
pub fn uplinks(topology: Topology, director: Machine) -> Vec<Uplink> {
    let uplink = |(index, leaf): (usize, Machine)| Uplink {
        leaf,
        interface: format!("data{}", if topology.is_dual_homed() { index } else { 0 }),
        addresses: match topology {
            Topology::Unnumbered => None,
            Topology::DualHomed => Some([2, 1].map(|n| host(80 + leaf.number, director.number, n))),
            Topology::TwoRouters => Some([own_addresses(director), lan_addresses(leaf)]),
            _ => Some([own_addresses(director), gateways(director)]),
        },
    };
    topology.leaves_of(director).into_iter().enumerate().map(uplink).collect()
}

/// Returns the keys that a topology adds to a node file: the top-level keys, and the keys of the `[announce]` table.
pub fn node_keys(topology: Topology, director: Machine) -> (String, String) {
    let uplinks = uplinks(topology, director);
    let top = match &uplinks[..] {
        [] => return Default::default(),
        [only] => format!("failure-domain = \"{}\"\n", only.leaf.name()),
        [_, second] if topology.is_dual_homed() => {
            format!("second-interface = \"{}\"\n", second.interface)
        }
        _ => String::new(),
    };
    let peers: String = uplinks.iter().map(|uplink| uplink.peer().table()).collect();
    (top, format!("local-as = {DIRECTOR_AS}\n{peers}"))
}

/// Creates the leaves, and connects them to the spine.
pub async fn create(plan: &Plan) -> Result<()> {
    let (spine, switch) = (plan.router(), plan.switch());
    if switch != spine {
        bridge::create_switch(plan).await?;
    }
    // Each leaf hashes a different set of header fields. With equal hashes, a flow would reach the same director
    // through every leaf.
    for (leaf, fields) in plan.topology.leaves().zip([0x35, 0x36, 0x34]) {
        let (netns, name) = (plan.netns(leaf), leaf.name());
        links::create_router(plan, &netns, fields).await?;
        let ends = [(netns.as_str(), DATA_INTERFACE), (&spine, &name)];
        if plan.topology == Topology::TwoSites && plan.topology.expendable_rack() == Some(leaf) {
            delay::connect(plan, ends).await?
        } else {
            cable(plan, ends).await?
        }
        assign(ends[0], own_addresses(leaf), [24, 64]).await?;
        assign(ends[1], gateways(leaf), [24, 64]).await?;
        if plan.topology == Topology::TwoRouters {
            join_lan(plan, leaf, LAN_INTERFACE, lan_addresses(leaf)).await?;
        }
    }
    Ok(())
}

/// Connects a director to its leaves. It gets no routes, because it learns them by BGP.
pub async fn connect(plan: &Plan, director: Machine) -> Result<()> {
    let (netns, name) = (plan.netns(director), director.name());
    ip_batch(Some(&netns), "link set lo up\n").await?;
    if plan.topology == Topology::TwoRouters {
        join_lan(plan, director, DATA_INTERFACE, own_addresses(director)).await?;
        return hooks::prepare_port(plan, director, &name).await;
    }
    if plan.topology.is_dual_homed() {
        assign((&netns, "lo"), own_addresses(director), [32, 128]).await?;
    }
    for uplink in uplinks(plan.topology, director) {
        let leaf = plan.netns(uplink.leaf);
        let ends = [(netns.as_str(), uplink.interface.as_str()), (&leaf, &name)];
        cable(plan, ends).await?;
        for (end, addresses) in ends.into_iter().zip(uplink.addresses.into_iter().flatten()) {
            assign(end, addresses, [24, 64]).await?;
        }
    }
    hooks::prepare_port(plan, director, &name).await
}

/// A namespace and one of its interfaces.
type End<'a> = (&'a str, &'a str);

async fn cable(plan: &Plan, ends: [End<'_>; 2]) -> Result<()> {
    let [near, far] = ends.map(|(netns, name)| format!("name {name} netns {netns}"));
    ip_batch(None, &format!("link add {near} type veth peer {far}\n")).await?;
    for (netns, name) in ends {
        ip_batch(Some(netns), &format!("link set dev {name} mtu {} up\n", plan.mtu)).await?;
    }
    Ok(())
}

async fn assign((netns, name): End<'_>, addresses: [IpAddr; 2], lengths: [u8; 2]) -> Result<()> {
    let lines =
        addresses.iter().zip(lengths).map(|(ip, n)| format!("addr add {ip}/{n} dev {name}\n"));
    ip_batch(Some(netns), &String::from_iter(lines)).await.map(drop)
}

async fn join_lan(
    plan: &Plan,
    machine: Machine,
    interface: &str,
    addresses: [IpAddr; 2],
) -> Result<()> {
    let (netns, switch, port) = (plan.netns(machine), plan.switch(), machine.name());
    cable(plan, [(&netns, interface), (&switch, &port)]).await?;
    ip_batch(Some(&switch), &format!("link set {port} master {BRIDGE}\n")).await?;
    assign((&netns, interface), addresses, [16, 32]).await
}
