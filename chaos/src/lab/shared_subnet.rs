//! Creates a subnet that a lab's directors share with its backends. Listeners that forward by rewriting only MAC
//! addresses need such a subnet.
//!
//! In a lab without a bridge, each machine has only a link to the router. The router then acts as a switch for frames
//! between directors and backends, including ARP and neighbour discovery.
//!
//! The subnet serves `dsr-l2`. A backend's address in it is the field `lan` in `lab.json`.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::Result;

use super::plan::{DATA_INTERFACE, Machine, MachineKind, Plan};
use crate::command::{ip_batch, run_in};

/// A machine's addresses in the shared subnet.
pub fn addresses(machine: Machine) -> [IpAddr; 2] {
    let host =
        if machine.kind == MachineKind::Backend { 100 + machine.number } else { machine.number };
    [
        Ipv4Addr::new(10, 74, 0, host).into(),
        Ipv6Addr::new(0xfd00, 74, 0, 0, 0, 0, 0, host.into()).into(),
    ]
}

/// Connects the existing directors and backends to the subnet.
pub async fn create(plan: &Plan) -> Result<()> {
    for backend in plan.backends() {
        let mut commands = String::new();
        for address in addresses(backend) {
            // Use a host prefix, so that the backend's traffic to directors still goes through the router.
            // Connections that the backend opens must keep using its primary address as their source. With IPv6, that
            // requires marking the added address as deprecated.
            let (prefix_len, lifetime) =
                if address.is_ipv4() { (32, "") } else { (128, " preferred_lft 0") };
            writeln!(commands, "addr add {address}/{prefix_len} dev {DATA_INTERFACE}{lifetime}")?;
        }
        ip_batch(Some(&plan.netns(backend)), &commands).await?;
    }
    for director in plan.directors() {
        join(plan, director).await?;
    }
    Ok(())
}

/// Connects a director to the subnet. Call this before starting its daemon, which reads its subnets at startup.
pub async fn join(plan: &Plan, director: Machine) -> Result<()> {
    // These topologies need no setup. On a LAN, the machines' own subnet already contains the backends' additional
    // addresses, and a topology with several routers has no shared subnet.
    if plan.topology.is_lan() || plan.topology.is_fabric() {
        return Ok(());
    }
    let mut routes = String::new();
    for address in addresses(director) {
        writeln!(routes, "route add {address} dev {}", director.name())?;
    }
    ip_batch(Some(&plan.router()), &routes).await?;
    if !plan.topology.has_bridge() {
        run_in(&plan.router(), &["nft", &switching_rules(plan, director)]).await?;
    }
    Ok(())
}

/// The router's rules that pass frames between a director and the backends.
fn switching_rules(plan: &Plan, director: Machine) -> String {
    let chain = |machine: Machine| {
        let name = machine.name();
        format!(
            "add chain netdev lan {name} {{ type filter hook ingress device \"{name}\" priority 0; }}\n"
        )
    };
    let rule = |from: Machine, frames: String, to: Machine| {
        format!("add rule netdev lan {} {frames} fwd to \"{}\"\n", from.name(), to.name())
    };
    let mut rules = format!("add table netdev lan\n{}", chain(director));
    for backend in plan.backends() {
        rules += &chain(backend);
        rules += &rule(backend, format!("ether daddr {}", director.mac()), director);
        rules += &rule(director, format!("ether daddr {}", backend.mac()), backend);
        for address in addresses(backend) {
            let request = match address {
                IpAddr::V4(ip) => format!("arp daddr ip {ip}"),
                // Neighbour solicitations go to the address's solicited-node multicast group.
                IpAddr::V6(ip) => format!("ip6 daddr ff02::1:ff00:{:x}", ip.segments()[7]),
            };
            rules += &rule(director, request, backend);
        }
    }
    rules
}

#[cfg(test)]
mod tests {
    use super::super::plan::{backend, director};
    use super::*;

    #[test]
    fn addresses_are_unique() {
        let machines = (1..=32).map(backend).chain((1..=16).map(director));
        let mut all: Vec<IpAddr> = machines.flat_map(addresses).collect();
        let count = all.len();
        all.sort();
        all.dedup();
        assert_eq!(all.len(), count);
    }
}
