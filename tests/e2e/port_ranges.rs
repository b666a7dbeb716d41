//! Tests listeners with a list of ports, a range and all ports, whose backends have no port of their own.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use holdfast_tests::prelude::*;

/// The ports of the backend's echo servers.
const SERVED: [u16; 4] = [9_000, 9_001, 9_100, 65_000];

#[test]
fn port_ranges_reach_portless_backends_and_survive_director_crash() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &["--families=both", "--sysctls=debian"])?;
    let (client, four, six) = (lab.client(), &lab.spare_vips, &lab.spare_vips6);
    let backends = [lab.backends[0].addr, lab.backends[0].addr6];
    route_replies_via_directors(&lab, "9000-65000")?;
    let mut servers = BTreeMap::new();
    for (group, address) in ["four", "six"].into_iter().zip(&backends) {
        for port in SERVED {
            let address = SocketAddr::new(*address, port);
            servers.insert((group, port), Echo::start(lab.backend(), address)?);
        }
        lab.holdfast(&format!("group add {group} --health-port 9000"))?;
        lab.holdfast(&format!("backend add {group} b1 {address}"))?;
    }

    // Each case has a VIP, a group, the listener's options, and pairs of a client's port and the backend's port.
    let cases = [
        (four[0], "four", "--ports 9000,9100", &[(9_000, 9_000), (9_100, 9_100)][..]),
        (four[1], "four", "--ports all --protocol udp", &[(65_000, 65_000)]),
        (four[2], "four", "--ports 9001-9100 --mode dnat", &[(9_001, 9_001), (9_100, 9_100)]),
        (four[2], "four", "--port 9050 --backend-port 9000 --mode dnat", &[(9_050, 9_000)]),
        (
            four[3],
            "four",
            "--ports 1-99 --backend-port 9001 --protocol udp --mode dnat",
            &[(7, 9_001)],
        ),
        (six[0], "six", "--ports all --mode dnat", &[(65_000, 65_000)]),
        (six[1], "six", "--ports 8000-9001", &[(9_001, 9_001)]),
    ];
    let (mut failover, mut exchanges) = (Failover::new(&lab), Vec::new());
    for (index, (vip, group, options, ports)) in cases.into_iter().enumerate() {
        lab.holdfast(&format!(
            "listener add l{index} --vip {vip} --group {group} --replicate-after 0 {options}"
        ))?;
        for (port, backend_port) in ports {
            let (name, to) = (format!("port {port} of `{options}`"), SocketAddr::new(vip, *port));
            let exchange = failover.exchange(&name, || {
                if options.contains("udp") {
                    Exchange::udp(client, to)
                } else {
                    Exchange::tcp(client, to)
                }
            })?;
            // With full NAT, the server sees one of the directors' local IPs instead of the client.
            let server = &servers[&(group, *backend_port)];
            let is_local_ip = |from: &SocketAddr| {
                ["198.51.100.", "2001:db8:2:"]
                    .iter()
                    .any(|pool| from.ip().to_string().starts_with(pool))
            };
            let reached = if options.contains("dnat") {
                server.has_seen(exchange.client)
            } else {
                server.clients().iter().any(is_local_ip)
            };
            ensure!(reached, "{name} did not reach port {backend_port}: {:?}", server.clients());
            exchanges.push((name, exchange));
        }
    }
    let outside = net::connect(client, lab.front(9_001), Duration::from_millis(500));
    ensure!(outside.is_err(), "a port outside the list was forwarded");

    failover.kill()?.finish(exchanges)?;
    lab.down()
}
