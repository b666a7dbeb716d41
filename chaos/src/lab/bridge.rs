//! Builds the topology of `--bridge`, in which directors, clients and backends share one bridge and one subnet.
//!
//! The bridge has a namespace of its own. The router keeps one interface for each machine, all of them on that
//! bridge, so that the name of an interface still shows which director a route leads to.
//!
//! Traffic between directors bypasses the router, so the faults `one-way`, `cut-off`, `bad-links` and `blocked-links`
//! are not available.

use anyhow::{Context, Result};

use super::lan;
use super::plan::{Machine, MachineKind, Plan};
use crate::command::{ip_batch, run, run_in};

/// Prefix lengths (IPv4, IPv6) of the shared subnet, which contains the addresses of all machines.
pub const PREFIX_LENGTHS: (u8, u8) = (12, 28);

/// The name of the bridge.
pub const BRIDGE: &str = "lan";

/// Creates the bridge.
pub async fn create_switch(plan: &Plan) -> Result<()> {
    let switch = plan.switch();
    run(&["ip", "netns", "add", &switch]).await?;
    // Disable IPv6, so that the bridge's namespace sends no packets of its own.
    run_in(&switch, &["sysctl", "-qw", "net.ipv6.conf.default.disable_ipv6=1"]).await?;
    // Keep bridged frames out of the IP stack even if the host has loaded `br_netfilter`, because the bridge simulates
    // a plain switch.
    let [v4, v6] = ["ip", "ip6"].map(|name| format!("net.bridge.bridge-nf-call-{name}tables=0"));
    run_in(&switch, &["sysctl", "-qwe", &v4, &v6]).await?;
    let create =
        format!("link add name {BRIDGE} type bridge mcast_snooping 0\nlink set {BRIDGE} up\n");
    ip_batch(Some(&switch), &create).await.context(
        "creating a bridge: use a kernel with CONFIG_BRIDGE, or load the module `bridge`",
    )?;
    Ok(())
}

/// Creates the bridge that connects all machines, and configures the router to work on that bridge.
pub async fn create(plan: &Plan) -> Result<()> {
    create_switch(plan).await?;
    if plan.topology.is_lan() {
        return lan::connect_gateway(plan).await;
    }
    // Without these settings, each router interface would answer ARP requests for the addresses of all other
    // interfaces.
    let arp =
        ["sysctl", "-qw", "net.ipv4.conf.all.arp_ignore=1", "net.ipv4.conf.all.arp_announce=2"];
    run_in(&plan.router(), &arp).await.map(|_| ())
}

/// Attaches two links to the bridge: the machine's existing link, and a new link to the router for that machine.
pub async fn connect(plan: &Plan, machine: Machine) -> Result<()> {
    let (name, router, mtu) = (machine.name(), plan.router(), plan.mtu);
    let commands = format!(
        "link add name r-{name} type veth peer name {name} netns {router}\n\
         link set r-{name} master {BRIDGE} mtu {mtu} up\nlink set {name} master {BRIDGE} mtu {mtu} up\n"
    );
    ip_batch(Some(&plan.switch()), &commands).await.map(|_| ())
}

/// Returns the routes that make traffic between clients and backends pass through the router. The router must see that
/// traffic, because it diverts the backends' replies to the directors in the forwarding mode `dnat`.
pub fn routes(machine: Machine) -> String {
    let [four, six] = match machine.kind {
        MachineKind::Director | MachineKind::Router => return String::new(),
        MachineKind::Client => MachineKind::Backend.prefixes(),
        MachineKind::Backend => MachineKind::Client.prefixes(),
    };
    format!(
        "route add {four} via {}\nroute add {six} via {}\n",
        machine.gateway(),
        machine.gateway6()
    )
}

#[cfg(test)]
mod tests {
    use holdfast_schema::prefix::Prefix;

    use super::super::plan::{backend, client, director};
    use super::super::shared_subnet;
    use super::*;

    #[test]
    fn all_machines_are_in_one_subnet() {
        let four = Prefix::containing(director(1).addr().into(), PREFIX_LENGTHS.0);
        let six = Prefix::containing(director(1).addr6().into(), PREFIX_LENGTHS.1);
        for machine in [director(16), client(32), backend(32)] {
            let [own_four, own_six] = machine.kind.prefixes();
            assert!(
                own_four.contains(machine.addr().into())
                    && own_six.contains(machine.addr6().into())
            );
            assert!(four.contains(machine.addr().into()) && six.contains(machine.addr6().into()));
        }
        let [lan_four, lan_six] = shared_subnet::addresses(backend(1));
        assert!(four.contains(lan_four) && six.contains(lan_six));
    }
}
