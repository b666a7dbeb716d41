//! Selects how a lab's machines are connected, and places the VIPs and LIPs accordingly.
//!
//! The stalls in `docs/concepts/performance.md` were measured with the profile `lab` on two shared cores. Full NAT ran
//! with IPv4 and IPv6, and `dsr-tunnel` with IPv4. Router failures, uplink failures and planned changes lost no
//! established connection, and a lost director caused the same stall as with one router. BFD needs 300 ms to detect
//! silence. The figures for `two-sites` include a round trip of 60 ms through a distant director.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::families::LIP_POOL6;
use super::plan::{LIP_POOL, Machine, MachineKind, director, router};

/// How a lab's machines are connected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Topology {
    /// Each machine has its own link to one BGP router
    #[default]
    #[value(name = "one-router")]
    Routed,
    /// All machines share one bridge and subnet with a BGP router.
    #[value(skip)]
    Bridge,
    /// All machines share one bridge and subnet, which also contains the VIPs and LIPs. The gateway has no BGP.
    #[value(skip)]
    Lan,
    /// The directors share a LAN with two routers
    TwoRouters,
    /// Each director has a link to each of two routers
    DualHomed,
    /// The same with unnumbered links
    Unnumbered,
    /// The directors are in three racks, two of which also have the backends
    LeafSpine,
    /// Every second director is at a site that is 30 ms from the clients and backends
    TwoSites,
}

impl Topology {
    /// Whether all machines share a bridge.
    pub fn has_bridge(self) -> bool {
        matches!(self, Topology::Bridge | Topology::Lan)
    }

    /// Whether the lab has [several routers](super::fabric).
    pub fn is_fabric(self) -> bool {
        self != Topology::Routed && !self.has_bridge()
    }

    /// Whether each director has two uplinks.
    pub fn is_dual_homed(self) -> bool {
        matches!(self, Topology::DualHomed | Topology::Unnumbered)
    }

    /// Whether the directors are divided into racks or sites, each with its own leaf router.
    pub fn has_racks(self) -> bool {
        matches!(self, Topology::LeafSpine | Topology::TwoSites)
    }

    /// The routers between the spine and the directors.
    pub fn leaves(self) -> impl Iterator<Item = Machine> + Clone {
        let count = if self == Topology::LeafSpine { 3 } else { 2 * u8::from(self.is_fabric()) };
        (2..2 + count).map(router)
    }

    /// The leaves to which a machine is connected.
    pub fn leaves_of(self, machine: Machine) -> Vec<Machine> {
        let turn = usize::from(machine.number) - 1;
        match (machine.kind, self.has_racks()) {
            (MachineKind::Director, false) => self.leaves().collect(),
            (MachineKind::Director, true) => Vec::from_iter(self.leaves().cycle().nth(turn)),
            (MachineKind::Backend, true) => Vec::from_iter(
                self.leaves()
                    .filter(|leaf| Some(*leaf) != self.expendable_rack())
                    .cycle()
                    .nth(turn),
            ),
            _ => Vec::new(),
        }
    }

    /// The leaf router of the rack or site that the step `lose-rack` takes down. That rack contains two of the first
    /// four directors, but no backend.
    pub fn expendable_rack(self) -> Option<Machine> {
        self.leaves_of(director(4)).pop().filter(|_| self.has_racks())
    }

    /// Whether a leaf runs FRR instead of BIRD.
    pub fn runs_frr(self, leaf: Machine) -> bool {
        self == Topology::Unnumbered
            || matches!(self, Topology::DualHomed | Topology::LeafSpine) && leaf.number == 3
    }

    /// Whether directors answer ARP for their addresses instead of announcing routes.
    pub fn is_lan(self) -> bool {
        self == Topology::Lan
    }

    /// Returns the address that one of the lab's VIPs has in this topology. On a LAN, the VIP keeps its host part and
    /// moves into the machines' subnet.
    pub fn vip(self, routed: impl Into<IpAddr>) -> IpAddr {
        match routed.into() {
            vip if !self.is_lan() => vip,
            IpAddr::V4(vip) => Ipv4Addr::new(10, 75, 0, vip.octets()[3]).into(),
            IpAddr::V6(vip) => Ipv6Addr::new(0xfd00, 75, 0, 0, 0, 0, 0, vip.segments()[7]).into(),
        }
    }

    /// Applies [`Topology::vip`] to several VIPs.
    pub fn vips(self, routed: impl IntoIterator<Item = impl Into<IpAddr>>) -> Vec<IpAddr> {
        routed.into_iter().map(|vip| self.vip(vip)).collect()
    }

    /// The IPv4 and the IPv6 pool of LIPs.
    pub fn lip_pools(self) -> [&'static str; 2] {
        if self.is_lan() { ["10.76.0.0/26", "fd00:4c::/122"] } else { [LIP_POOL, LIP_POOL6] }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::prefix::Prefix;

    use super::super::bridge::PREFIX_LENGTHS;
    use super::super::families::Families;
    use super::super::plan::director;
    use super::*;

    #[test]
    fn only_lan_has_vips_and_lips_in_machines_subnet() {
        let subnets = [
            Prefix::containing(director(1).addr().into(), PREFIX_LENGTHS.0),
            Prefix::containing(director(1).addr6().into(), PREFIX_LENGTHS.1),
        ];
        for topology in [Topology::Bridge, Topology::Lan] {
            let lips =
                topology.lip_pools().map(|pool| pool.split('/').next().unwrap().parse().unwrap());
            for address in topology.vips(Families::Both.vips()).into_iter().chain(lips) {
                let on_link = subnets.iter().any(|subnet| subnet.contains(address));
                assert_eq!(on_link, topology.is_lan(), "{address}");
            }
        }
    }
}
