//! Tests every forwarding mode with jumbo frames, on paths whose MTU shrinks in the middle of a transfer.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::agent::Agent;
use holdfast_tests::exchange::{Echo, Exchange};
use holdfast_tests::reply_routes::route_replies_via_directors;
use holdfast_tests::service::listen_with;
use holdfast_tests::takeover::Takeover;
use holdfast_tests::{Lab, eventually, run};
use serde_json::{Value, json};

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
fn services(lab: &Lab) -> Result<Vec<Service>> {
    let mut all = Vec::new();
    for (lan, suffix) in ["", "6"].into_iter().enumerate() {
        for (n, (mode, port)) in MODES.into_iter().enumerate() {
            let socket_address =
                |pointer: String| anyhow::Ok(SocketAddr::new(lab.text(&pointer)?.parse()?, port));
            let backend = match mode {
                "dsr-l2" => socket_address(format!("/backends/0/lan/{lan}"))?,
                _ => socket_address(format!("/backends/0/addr{suffix}"))?,
            };
            let vip = socket_address(format!("/spare_vips{suffix}/{n}"))?;
            all.push(Service { name: format!("{mode}{suffix}"), mode, vip, backend });
        }
    }
    Ok(all)
}

/// A machine's route to an address, including any learned path MTU.
fn route(lab: &Lab, netns: &str, to: IpAddr) -> Result<Value> {
    let mut ip = lab.command_in(netns, "ip");
    let text = run(ip.args(["-j", "route", "get", &to.to_string()]), TIMEOUT)?.ok()?;
    Ok(serde_json::from_str::<Value>(&text)?[0].take())
}

/// Sets the MTU of a machine's route to an address.
fn set_route_mtu(lab: &Lab, netns: &str, to: IpAddr, mtu: u64) -> Result<()> {
    let route = route(lab, netns, to)?;
    let mut ip = lab.command_in(netns, "ip");
    ip.args(["route", "replace", &to.to_string(), "mtu", "lock", &mtu.to_string()]);
    ip.args(["dev", route["dev"].as_str().context("the route has no interface")?]);
    ip.args(route["gateway"].as_str().iter().flat_map(|gateway| ["via", gateway]));
    run(&mut ip, TIMEOUT)?.ok().map(|_| ())
}

fn wait_for_progress(service: &Service, exchange: &Exchange) -> Result<()> {
    let before = exchange.rounds();
    eventually(&format!("{} continues", service.name), TIMEOUT, || {
        ensure!(exchange.rounds() > before + 3, "the exchange has stalled");
        Ok(())
    })
}

#[test]
fn transfers_in_every_mode_survive_shrinking_mtu_and_takeover() -> Result<()> {
    let lab = Lab::up_with(3, 1, 1, &["--families", "both", "--mtu", "9000"])?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (router, services) = (lab.text("/routers/0/netns")?, services(&lab)?);
    let (backend_v4, backend_v6) = (lab.text("/backends/0/addr")?, lab.text("/backends/0/addr6")?);
    route_replies_via_directors(&lab, &[&backend_v4, &backend_v6], DNAT_PORT)?;
    let direct = || services.iter().filter(|service| service.mode.starts_with("dsr"));
    let facts = direct().map(|Service { vip, mode, .. }| {
        json!({ "address": vip.ip(), "protocol": "tcp", "port": vip.port(), "mode": mode })
    });
    let agent = Agent::start(&lab, &backend, &facts.collect::<Vec<_>>())?;
    for address in services.iter().map(|s| s.backend).chain(direct().map(|s| s.vip)) {
        Echo::start(&backend, address)?;
    }
    for Service { name, mode, vip, backend } in &services {
        let (ip, port) = (vip.ip().to_string(), vip.port().to_string());
        let options = ["--mode", mode, "--replicate-after", "0"];
        listen_with(&lab, name, &ip, &port, &backend.to_string(), &options)?;
    }
    let mut takeover = Takeover::new(&lab);
    let mut transfers = Vec::new();
    for service in &services {
        let exchange = takeover.exchange(&service.name, || Exchange::tcp(&client, service.vip))?;
        wait_for_progress(service, &exchange)?;
        transfers.push((service, exchange));
    }
    // Each MTU below is smaller than the previous one, because the client learns an MTU only if its packets exceed it.
    let client_learns = |service: &Service, exchange, mtu| {
        eventually(&format!("the client of {} learns MTU {mtu}", service.name), TIMEOUT, || {
            let route = route(&lab, &client, service.vip.ip())?;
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
        set_route_mtu(&lab, &router, service.backend.ip(), 6_000)?;
        client_learns(service, exchange, 6_000)?;
    }
    // A director must also send such an ICMP error itself when its own route to the backend has a smaller MTU.
    for (service, exchange) in &transfers {
        for director in lab.directors()? {
            set_route_mtu(&lab, &director.netns, service.backend.ip(), 4_000)?;
        }
        client_learns(service, exchange, 4_000)?;
    }
    // After a takeover, the new director must tell the backend that the path to the client has a smaller MTU.
    let killed = takeover.kill()?;
    for (service, exchange) in transfers {
        set_route_mtu(&lab, &router, exchange.client.ip(), 1_400)?;
        killed.finish(&service.name, exchange)?;
    }
    drop(agent);
    lab.down()
}
