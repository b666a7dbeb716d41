//! Tests the order of backends, drain deadlines, retries, `single-active` and QUIC with real clients.

mod databases;
mod defaults;
mod ordering;
mod quic;
mod restarts;
mod single_active;

use std::net::SocketAddr;

use holdfast_tests::prelude::*;

const VIP: [u8; 4] = [203, 0, 113, 100];
const FAST_CHECKS: &str = "interval = '200ms', timeout = '200ms', rise = 1, fall = 5";
const NO_CHECKS: &str = "health = { type = 'none' }";

fn front(port: u16) -> SocketAddr {
    (VIP, port).into()
}

/// The TOML for a listener and its group. `listener` and `group` hold their additional keys.
fn service(name: &str, port: u16, listener: &str, group: &str) -> String {
    let vip = front(port).ip();
    format!(
        "[[listener]]\nname = '{name}'\nvip = '{vip}'\nport = {port}\ngroup = '{name}'\n{listener}\n[[group]]\nname = '{name}'\n{group}\n"
    )
}

/// The TOML for the backends `b1` to `b3`. Each backend's number replaces `#` in `keys`.
fn backends(lab: &Lab, port: u16, keys: &str) -> String {
    let table = |number: usize| {
        let (address, keys) =
            (lab.server(number - 1, port), keys.replace('#', &number.to_string()));
        format!("[[group.backend]]\nname = 'b{number}'\naddress = '{address}'\n{keys}\n")
    };
    (1..=3).map(table).collect()
}

fn apply(cluster: &Cluster, text: &str, unhealthy: &[&str]) -> Result<()> {
    cluster.extend_configuration(text)?;
    cluster.wait_until_applied(unhealthy)?;
    cluster.wait_until_routed(VIP.into())
}

#[test]
fn groups_order_drain_retry_and_route_quic() -> Result<()> {
    let lab = Lab::serving(3, 3, 1, &[])?;
    let mut cluster = Cluster::of(&lab);
    let clients = holdfast_tests::numbered::Clients::new(&lab)?;
    ordering::check_first_and_deadline(&lab, &cluster, &clients)?;
    ordering::check_srv_priorities(&lab, &cluster, &clients)?;
    ordering::check_retries(&lab, &cluster, &clients)?;
    lab.settle()?;
    quic::check_migration(&lab, &mut cluster, &clients)?;
    lab.down()
}
