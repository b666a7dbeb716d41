//! Builds the topology of `--lan`: one bridge with the directors, backends, on-link clients and a gateway. The gateway
//! has default settings, no BGP and no routes to VIPs. One more client is behind it.
//!
//! The bridge has the subnets `10.64.0.0/12` and `fd00:40::/28`, and the spare VIPs are `10.75.0.100` to `10.75.0.103`.
//! In the bridge's namespace (`switch` in `lab.json`), `ip link set d2 master split` moves a machine to a second
//! segment, and `master lan` moves it back.

use std::net::{Ipv4Addr, Ipv6Addr};

use anyhow::Result;

use super::bridge::{BRIDGE, PREFIX_LENGTHS};
use super::links::sysctl;
use super::plan::{DATA_INTERFACE, Machine, Plan};
use crate::command::ip_batch;
use crate::machine::GATEWAY_INTERFACE;

/// The gateway's addresses on the LAN.
pub const GATEWAY: (Ipv4Addr, Ipv6Addr) =
    (Ipv4Addr::new(10, 64, 0, 1), Ipv6Addr::new(0xfd00, 64, 0, 0, 0, 0, 0, 1));
/// The bridge port of the gateway.
pub const GATEWAY_PORT: &str = "r1";
/// The second bridge, to which a partition moves machines.
const SPLIT_BRIDGE: &str = "split";

/// Connects the gateway to the bridge.
pub async fn connect_gateway(plan: &Plan) -> Result<()> {
    let (router, mtu) = (plan.router(), plan.mtu);
    let ((four, six), (length, length6)) = (GATEWAY, PREFIX_LENGTHS);
    sysctl(&router, ["net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1"].iter()).await?;
    let ports = format!(
        "link add name {GATEWAY_PORT} type veth peer name {GATEWAY_INTERFACE} netns {router}\n\
         link set {GATEWAY_PORT} master {BRIDGE} mtu {mtu} up\n\
         link add name {SPLIT_BRIDGE} type bridge mcast_snooping 0\nlink set {SPLIT_BRIDGE} up\n"
    );
    ip_batch(Some(&plan.switch()), &ports).await?;
    let addresses = format!(
        "link set lo up\naddr add {four}/{length} dev {GATEWAY_INTERFACE}\n\
         addr add {six}/{length6} dev {GATEWAY_INTERFACE}\nlink set {GATEWAY_INTERFACE} mtu {mtu} up\n"
    );
    ip_batch(Some(&router), &addresses).await.map(drop)
}

/// Connects a machine to the bridge, or to the gateway if it is the remote client.
pub async fn attach(plan: &Plan, machine: Machine) -> Result<()> {
    let (name, mtu, data) = (machine.name(), plan.mtu, DATA_INTERFACE);
    let (length, length6) = PREFIX_LENGTHS;
    let (addresses, gateways) = if plan.remote_client() == Some(machine) {
        let far_end = format!(
            "addr add 192.0.2.1/24 dev {name}\naddr add 2001:db8:3::1/64 dev {name}\nlink set {name} mtu {mtu} up\n"
        );
        ip_batch(Some(&plan.router()), &far_end).await?;
        (
            ["192.0.2.2/24", "2001:db8:3::2/64"].map(String::from),
            ["192.0.2.1", "2001:db8:3::1"].map(String::from),
        )
    } else {
        let far_end = format!("link set {name} master {BRIDGE} mtu {mtu} up\n");
        ip_batch(Some(&plan.switch()), &far_end).await?;
        (
            [format!("{}/{length}", machine.addr()), format!("{}/{length6}", machine.addr6())],
            [GATEWAY.0.to_string(), GATEWAY.1.to_string()],
        )
    };
    let mut commands = format!("link set lo up\nlink set {data} mtu {mtu} up\n");
    for (address, gateway) in addresses.iter().zip(gateways) {
        commands += &format!("addr add {address} dev {data}\nroute add default via {gateway}\n");
    }
    ip_batch(Some(&plan.netns(machine)), &commands).await.map(drop)
}

/// Moves a machine to a segment of its own. Its link keeps its carrier.
pub async fn split_off(plan: &Plan, machine: Machine) -> Result<()> {
    move_port(plan, machine, SPLIT_BRIDGE).await
}

/// Undoes [`split_off`].
pub async fn rejoin(plan: &Plan, machine: Machine) -> Result<()> {
    move_port(plan, machine, BRIDGE).await
}

async fn move_port(plan: &Plan, machine: Machine, bridge: &str) -> Result<()> {
    let command = format!("link set {} master {bridge}\n", machine.name());
    ip_batch(Some(&plan.switch()), &command).await.map(drop)
}
