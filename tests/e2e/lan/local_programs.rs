//! Tests clients and backends on the directors' machines, with the reverse-path filter of each distribution, and in
//! containers.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use holdfast_chaos::containers::{self, PUBLISHED_PORT};
use holdfast_chaos::{Plan, director};
use holdfast_tests::prelude::*;

use super::{lab, wait_for_holders};

fn move_vip(distribution: &str) -> Result<()> {
    let lab = lab(&["--sysctls", distribution, "--hooks=mixed"])?;
    let front = lab.front(9000);
    let mut servers = Vec::new();
    for director in &lab.directors {
        let address = SocketAddr::new(director.addr, 9000);
        Echo::start(&director.netns, address)?;
        servers.push(address);
    }
    lab.add_group("local", "", &servers)?;
    lab.add_listener("local", front, "--scheduler round-robin")?;
    Cluster::of(&lab).wait_until_applied(&[])?;
    let mut connections = Vec::new();
    for holder in ["d1", "d2", "d1"] {
        lab.holdfast(&format!("listener set local --preferred-holder {holder} --return-after 0s"))?;
        wait_for_holders(&lab, &[&front.ip().to_string()], &[holder])?;
        for client in [lab.client(), &lab.directors[0].netns, &lab.directors[1].netns] {
            for _ in &servers {
                connections.push(net::connect_echo(client, front, TIMEOUT)?);
            }
        }
        for stream in &connections {
            net::echo(stream, b'!')
                .with_context(|| format!("{distribution}, {holder}: {stream:?}"))?;
        }
    }
    Ok(())
}

#[test]
fn local_connections_survive_moves_of_the_vip() -> Result<()> {
    ["debian", "ubuntu", "rhel"].into_iter().try_for_each(move_vip)
}

/// d1 uses tc, and d2 native XDP.
#[test]
fn containers_behind_firewalls_survive_moves_of_the_vip() -> Result<()> {
    let lab = lab(&["--sysctls=rhel", "--hooks=mixed"])?;
    let (plan, runtime) = (Plan::load(&lab.run)?, tokio::runtime::Runtime::new()?);
    let containers = [1, 2].map(|number| containers::netns(&plan, director(number)));
    for (number, netns) in (1..).zip(&containers) {
        runtime.block_on(containers::create(&plan, director(number)))?;
        Echo::start(netns, (Ipv6Addr::UNSPECIFIED, PUBLISHED_PORT).into())?;
    }
    let published =
        |ip: fn(u8) -> IpAddr| [1, 2].map(|number| SocketAddr::new(ip(number), PUBLISHED_PORT));
    let front = lab.front(PUBLISHED_PORT);
    let front6 = lab
        .families(PUBLISHED_PORT)
        .map(|(_, front, _)| front)
        .into_iter()
        .find(SocketAddr::is_ipv6)
        .context("no IPv6 VIP")?;
    let services = [
        ("four", front, published(|n| director(n).addr().into())),
        ("six", front6, published(|n| director(n).addr6().into())),
    ];
    for (name, front, servers) in &services {
        lab.add_group(name, "", servers)?;
        lab.add_listener(name, *front, "--scheduler round-robin")?;
    }
    Cluster::of(&lab).wait_until_applied(&[])?;
    let mut connections = Vec::new();
    for holder in ["d1", "d2", "d1"] {
        for (name, front, _) in &services {
            lab.holdfast(&format!(
                "listener set {name} --preferred-holder {holder} --return-after 0s"
            ))?;
            wait_for_holders(&lab, &[&front.ip().to_string()], &[holder])?;
            for client in [lab.client(), &containers[0], &containers[1]].repeat(2) {
                connections.push(net::connect_echo(client, *front, TIMEOUT)?);
            }
        }
        for stream in &connections {
            net::echo(stream, b'!').with_context(|| format!("{holder}: {stream:?}"))?;
        }
    }
    Ok(())
}

#[test]
fn backend_behind_the_kernel_is_healthy_only_if_clients_reach_it() -> Result<()> {
    let lab = Lab::serving(1, 1, 1, &["--lan"])?;
    let (plan, d1, front) = (Plan::load(&lab.run)?, &lab.directors[0], lab.front(9000));
    tokio::runtime::Runtime::new()?.block_on(containers::create(&plan, director(1)))?;
    let server = "172.17.0.2:9000".parse()?;
    Echo::start(&containers::netns(&plan, director(1)), server)?;
    lab.add_group("own", FAST_CHECKS, &[server])?;
    lab.add_listener("own", front, "")?;
    wait_for_text(&["let the firewall of the director's machine pass"], TIMEOUT, || {
        d1.text("backend list")
    })?;
    run_in(&d1.netns, "nft insert rule inet tenant forward tcp dport 9000 accept")?;
    lab.exchange(front)?.finish()?;
    run_in(&d1.netns, "sysctl -qw net.ipv4.ip_forward=0")?;
    wait_for_text(&["set net.ipv4.ip_forward=1"], TIMEOUT, || d1.text("backend list"))?;
    lab.down()
}

#[test]
fn director_whose_kernel_stops_clients_yields_and_refuses_the_drain() -> Result<()> {
    let lab = lab(&[])?;
    let (front, [d1, d2]) = (lab.front(9000), [&lab.directors[0], &lab.directors[1]]);
    let (plan, runtime) = (Plan::load(&lab.run)?, tokio::runtime::Runtime::new()?);
    // Each machine has its own container at this address.
    let contained = "172.17.0.2:9000".parse()?;
    for number in [1, 2] {
        runtime.block_on(containers::create(&plan, director(number)))?;
        Echo::start(&containers::netns(&plan, director(number)), contained)?;
    }
    run_in(&d2.netns, "nft insert rule inet tenant forward tcp dport 9000 accept")?;
    let local = SocketAddr::new(d2.addr, 9001);
    Echo::start(&d2.netns, local)?;
    lab.add_group("local", FAST_CHECKS, &[local])?;
    lab.add_listener("local", lab.front(9001), "")?;
    run_in(&d1.netns, "nft insert rule inet tenant forward tcp dport 9000 accept")?;
    lab.add_group("own", FAST_CHECKS, &[contained])?;
    lab.add_listener("own", front, "--preferred-holder d1 --return-after 0s")?;
    let vip = front.ip().to_string();
    wait_for_holders(&lab, &[&vip], &["d1"])?;
    lab.exchange(front)?.finish()?;

    run_in(&d1.netns, "nft insert rule inet tenant forward tcp dport 9000 drop")?;
    wait_for_holders(&lab, &[&vip], &["d2"])?;
    lab.exchange(front)?.finish()?;
    wait_for_text(
        &["d1: connections through this director cannot reach backend own/"],
        TIMEOUT,
        || d2.text("status"),
    )?;
    let refusal = d1.attempt("node drain d2")?.stderr;
    assert!(refusal.contains("cannot reach all backends"), "{refusal}");

    // Only d2's kernel drops these packets, but d1's check must notice that too.
    let rule = format!("ip saddr != {{ {}, {} }} tcp dport 9001 drop", d1.addr, d2.addr);
    run_in(&d2.netns, &format!("nft 'insert rule inet tenant input {rule}'"))?;
    wait_for_text(&["UNHEALTHY", "port 9001"], TIMEOUT, || d1.text("backend list"))?;
    lab.down()
}
