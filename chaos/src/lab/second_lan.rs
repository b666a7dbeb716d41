//! Adds a second bridge to a LAN, on which the directors reach the backends through a second data interface.

use std::net::Ipv4Addr;

use anyhow::Result;

use super::plan::{Machine, Plan};
use crate::command::ip_batch;

/// The name of the second interface on directors and backends.
pub const INTERFACE: &str = "data1";
/// The prefix length of the second subnet.
pub const PREFIX_LENGTH: u8 = 16;
/// The pool of LIPs in the second subnet.
pub const LIP_POOL: &str = "10.96.0.0/26";
const BRIDGE: &str = "back";

/// A machine's address in the second subnet.
pub fn address(machine: Machine) -> Ipv4Addr {
    Ipv4Addr::new(10, 96, machine.addr().octets()[1], machine.number)
}

/// The MAC address of a machine's second interface.
pub fn mac(machine: Machine) -> String {
    machine.mac().replacen("0a", "0b", 1)
}

/// The bridge port of a machine's second interface.
pub fn port(machine: Machine) -> String {
    format!("{}-back", machine.name())
}

/// Creates the bridge, and connects the directors and the backends.
pub async fn create(plan: &Plan) -> Result<()> {
    let switch = plan.switch();
    let bridge = format!("link add name {BRIDGE} up type bridge mcast_snooping 0\n");
    ip_batch(Some(&switch), &bridge).await?;
    for machine in plan.directors().chain(plan.backends()) {
        let (netns, port, mac, ip) =
            (plan.netns(machine), port(machine), mac(machine), address(machine));
        let link = format!(
            "link add name {port} master {BRIDGE} up type veth peer name {INTERFACE} address {mac} netns {netns}\n"
        );
        ip_batch(Some(&switch), &link).await?;
        super::hooks::prepare_port(plan, machine, &port).await?;
        let up =
            format!("addr add {ip}/{PREFIX_LENGTH} dev {INTERFACE}\nlink set {INTERFACE} up\n");
        ip_batch(Some(&netns), &up).await?;
    }
    Ok(())
}
