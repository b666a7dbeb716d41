//! Tests every forwarding mode with jumbo frames, on paths whose MTU shrinks in the middle of a transfer.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use holdfast_tests::prelude::*;

const TIMEOUT: Duration = Duration::from_secs(40);

/// The forwarding modes, each with the port of its listener.
const MODES: [(&str, u16); 4] =
    [("full-nat", 9000), ("dnat", DNAT_PORT), ("dsr-l2", 9002), ("dsr-tunnel", 9003)];
const DNAT_PORT: u16 = 9001;

struct Service {
    name: String,
    mode: &'static str,
    vip: SocketAddr,
    backend: SocketAddr,
}

/// Lists one service for each forwarding mode and address family.
fn services(lab: &Lab) -> Vec<Service> {
    let (mut all, b1) = (Vec::new(), &lab.backends[0]);
    for (suffix, vips, routed, near) in
        [("", &lab.spare_vips, b1.addr, b1.lan[0]), ("6", &lab.spare_vips6, b1.addr6, b1.lan[1])]
    {
        for (vip, (mode, port)) in vips.iter().zip(MODES) {
            let (name, ip) =
                (format!("{mode}{suffix}"), if mode == "dsr-l2" { near } else { routed });
            all.push(Service { name, mode, vip: (*vip, port).into(), backend: (ip, port).into() });
        }
    }
    all
}

/// A machine's route to an address, including any learned path MTU.
fn route(netns: &str, to: IpAddr) -> Result<Value> {
    Ok(run_in(netns, &format!("ip -j route get {to}"))?.parse::<Value>()?[0].take())
}

/// Sets the MTU of a machine's route to an address.
fn set_route_mtu(netns: &str, to: IpAddr, mtu: u64) -> Result<()> {
    let route = route(netns, to)?;
    let mut ip = command_in(netns, "ip");
    ip.args(["route", "replace", &to.to_string(), "mtu", "lock", &mtu.to_string()]);
    ip.args(["dev", route["dev"].as_str().context("the route has no interface")?]);
    ip.args(route["gateway"].as_str().iter().flat_map(|gateway| ["via", gateway]));
    stdout_of(&mut ip).map(|_| ())
}

fn wait_for_progress(service: &Service, exchange: &Exchange) -> Result<()> {
    wait_for_rounds([exchange], 3).with_context(|| service.name.clone())
}

#[test]
fn transfers_in_every_mode_survive_shrinking_mtu_and_failover() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &["--families=both", "--mtu", "9000", "--sysctls=rhel"])?;
    let (client, backend) = (lab.client(), lab.backend());
    let (router, services) = (lab.router(), services(&lab));
    route_replies_via_directors(&lab, DNAT_PORT)?;
    let direct = || services.iter().filter(|service| service.mode.starts_with("dsr"));
    let facts = direct().map(|Service { vip, mode, .. }| Agent::service(*vip, "tcp", mode));
    let agent = Agent::start(&lab, &facts.collect::<Vec<_>>())?;
    for address in services.iter().map(|s| s.backend).chain(direct().map(|s| s.vip)) {
        Echo::start(backend, address)?;
    }
    for Service { name, mode, vip, backend } in &services {
        lab.listen(name, *vip, *backend, &format!("--mode {mode} --replicate-after 0"))?;
    }
    let mut failover = Failover::new(&lab);
    let mut transfers = Vec::new();
    for service in &services {
        let exchange = failover.exchange(&service.name, || Exchange::tcp(client, service.vip))?;
        wait_for_progress(service, &exchange)?;
        transfers.push((service, exchange));
    }
    // Each MTU below is smaller than the previous one, because the client learns an MTU only if its packets exceed it.
    let client_learns = |service: &Service, exchange, mtu| {
        eventually(&format!("the client of {} learns MTU {mtu}", service.name), TIMEOUT, || {
            let route = route(client, service.vip.ip())?;
            ensure!(
                route["metrics"][0]["mtu"].as_u64().is_some_and(|learned| learned <= mtu),
                "{route}"
            );
            Ok(())
        })?;
        wait_for_progress(service, exchange)
    };

    // Directors must pass a router's ICMP errors on to the client. Skip `dsr-l2`, which has no router on the path to
    // the backend.
    for (service, exchange) in transfers.iter().filter(|(service, _)| service.mode != "dsr-l2") {
        set_route_mtu(router, service.backend.ip(), 6_000)?;
        client_learns(service, exchange, 6_000)?;
    }
    // A director must also send such an ICMP error itself when its own route to the backend has a smaller MTU.
    for (service, exchange) in &transfers {
        for director in &lab.directors {
            set_route_mtu(&director.netns, service.backend.ip(), 4_000)?;
        }
        client_learns(service, exchange, 4_000)?;
    }
    // After a failover, the new director must tell the backend that the path to the client has a smaller MTU.
    let killed = failover.kill()?;
    for (service, exchange) in transfers {
        set_route_mtu(router, exchange.client.ip(), 1_400)?;
        killed.finish([(&service.name, exchange)])?;
    }
    drop(agent);
    lab.down()
}
