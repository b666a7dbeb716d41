//! Tests a network in which the directors, a client and a backend share one subnet. Directors must resolve their
//! neighbours' MAC addresses on demand, and a backend may run on a director's machine.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::exchange::{Echo, Exchange};
use holdfast_tests::service::{counter_value, session_owner};
use holdfast_tests::takeover::Takeover;
use holdfast_tests::{Lab, eventually, run};

const TIMEOUT: Duration = Duration::from_secs(30);
const PORT: u16 = 9000;

fn address(lab: &Lab, pointer: &str) -> Result<IpAddr> {
    Ok(lab.text(pointer)?.parse()?)
}

/// Runs a command in a namespace.
fn run_in(lab: &Lab, netns: &str, command: &str) -> Result<String> {
    let (program, args) = command.split_once(' ').context("the command has no arguments")?;
    run(lab.command_in(netns, program).args(args.split(' ')), TIMEOUT)?.ok()
}

fn holdfast(lab: &Lab, command: &str) -> Result<String> {
    lab.holdfast(&lab.directors()?[0], &command.split(' ').collect::<Vec<_>>())?.ok()
}

/// Adds a listener with one backend. The backend has no health check, because a check would make the kernel resolve the
/// backend's MAC address before the first connection does.
fn add_service(lab: &Lab, name: &str, vip: IpAddr, backend: IpAddr) -> Result<SocketAddr> {
    holdfast(lab, &format!("group add {name} --health none"))?;
    holdfast(lab, &format!("backend add {name} b1 {}", SocketAddr::new(backend, PORT)))?;
    let options = format!("--vip {vip} --port {PORT} --group {name} --replicate-after 0");
    holdfast(lab, &format!("listener add {name} {options}"))?;
    let (router, directors) = (lab.text("/routers/0/netns")?, lab.directors()?);
    let family = if vip.is_ipv6() { "-6" } else { "-4" };
    eventually("all directors announce the VIP", TIMEOUT, || {
        let route = run_in(lab, &router, &format!("ip {family} route show {vip}"))?;
        ensure!(route.matches(" dev d").count() == directors.len(), "{route}");
        Ok(())
    })?;
    Ok(SocketAddr::new(vip, PORT))
}

/// Waits until each exchange has completed more rounds.
fn wait_for_progress(description: &str, exchanges: &[Exchange]) -> Result<()> {
    let before: Vec<u64> = exchanges.iter().map(Exchange::rounds).collect();
    eventually(description, TIMEOUT, || {
        for (exchange, before) in exchanges.iter().zip(&before) {
            ensure!(exchange.rounds() >= before + 10, "{} stalls", exchange.client);
        }
        Ok(())
    })
}

/// Waits until the fast lane has forwarded more packets.
fn wait_for_fast_lane_traffic(lab: &Lab) -> Result<()> {
    let packets = || -> Result<u64> {
        let mut sum = 0;
        for director in lab.directors()? {
            let status = lab.query(&director, &["status"])?;
            sum += status["fast_lane"]["packets"].as_u64().context("no fast lane in the status")?;
        }
        Ok(sum)
    };
    let before = packets()?;
    eventually("the fast lane forwards", TIMEOUT, || {
        ensure!(packets()? > before + 1_000, "the fast lane has forwarded too few packets");
        Ok(())
    })
}

#[test]
fn shared_subnet_connections_survive_mac_changes_and_director_crash() -> Result<()> {
    let lab = Lab::up_with(3, 1, 1, &["--bridge", "--families", "both"])?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (router, directors) = (lab.text("/routers/0/netns")?, lab.directors()?);
    let wildcard = SocketAddr::from((Ipv6Addr::UNSPECIFIED, PORT));

    // No director has resolved the client's MAC address yet. The client's first connections must still lose no packet.
    Echo::start(&backend, wildcard)?;
    let mut services = Vec::new();
    for (name, vip, server) in [
        ("near4", "/spare_vips/0", "/backends/0/lan/0"),
        ("near6", "/spare_vips6/0", "/backends/0/lan/1"),
    ] {
        services.push(add_service(&lab, name, address(&lab, vip)?, address(&lab, server)?)?);
    }
    let neighbours = run_in(&lab, &directors[0].netns, "ip neigh show to 10.72.0.0/16")?;
    ensure!(neighbours.is_empty(), "the client's MAC address is already resolved: {neighbours}");
    let mut takeover = Takeover::new(&lab);
    let mut exchanges = Vec::new();
    for service in &services {
        exchanges.push(takeover.exchange("TCP", || Exchange::tcp(&client, *service))?);
    }
    for director in &directors {
        let reason = "holdfast_dropped_packets_total{reason=\"no_route\"}";
        let dropped = counter_value(&lab, &router, &director.metrics, reason)?;
        ensure!(dropped == 0, "{} dropped {dropped} packets without a next hop", director.id);
    }

    // From here on the router drops packets to the client, so directors must deliver them directly.
    let chain = "chain forward { type filter hook forward priority 0; oifname c1 drop; }";
    run_in(&lab, &router, &format!("nft table inet direct {{ {chain}; }}"))?;
    wait_for_progress("the client is served directly", &exchanges)?;
    wait_for_fast_lane_traffic(&lab)?;

    // Change the MAC addresses of the client and the backend. Neither machine announces its new address.
    run_in(&lab, &client, "ip link set data0 address 02:00:00:00:00:c1")?;
    run_in(&lab, &backend, "ip link set data0 address 02:00:00:00:00:b1")?;
    wait_for_progress("directors follow the new MAC addresses", &exchanges)?;
    wait_for_fast_lane_traffic(&lab)?;

    // Find the director that will be killed, and start a backend on each of the two other directors (the survivors).
    // After the kill, a director may then forward a connection to a backend on its own machine.
    let victim = eventually("the session is replicated", TIMEOUT, || {
        session_owner(&lab, &exchanges[0].client.to_string())
    })?;
    let survivors: Vec<usize> = (0..3).filter(|n| directors[*n].id != victim.id).collect();
    for (vip_index, number) in (1..).zip(&survivors) {
        Echo::start(&directors[*number].netns, wildcard)?;
        for (vips, key) in [("spare_vips", "addr"), ("spare_vips6", "addr6")] {
            let director_address = address(&lab, &format!("/directors/{number}/{key}"))?;
            let vip = address(&lab, &format!("/{vips}/{vip_index}"))?;
            let service =
                add_service(&lab, &format!("local{vip_index}-{key}"), vip, director_address)?;
            exchanges.push(takeover.exchange("TCP", || Exchange::tcp(&client, service))?);
        }
    }
    for mode in ["dsr-l2", "dsr-tunnel"] {
        let vip = lab.text("/spare_vips/3")?;
        let options = format!("--vip {vip} --port {PORT} --group local1-addr --mode {mode}");
        let refusal = holdfast(&lab, &format!("listener add direct {options}")).err();
        let refusal = format!("{:#}", refusal.with_context(|| format!("{mode} was accepted"))?);
        let expected = format!("is on the machine of director {}", directors[survivors[0]].id);
        ensure!(refusal.contains(&expected), "{refusal}");
    }

    let killed = takeover.kill()?;
    for exchange in &exchanges {
        killed.wait_until_moved(exchange.client)?;
    }
    // Route all connections through each survivor in turn, including the connections to the backend on its own machine.
    for number in &survivors {
        for (key, vips) in [("addr", "spare_vips"), ("addr6", "spare_vips6")] {
            let via = lab.text(&format!("/directors/{number}/{key}"))?;
            for vip_index in 0..3 {
                let vip = lab.text(&format!("/{vips}/{vip_index}"))?;
                run_in(&lab, &router, &format!("ip route replace {vip} via {via} metric 1"))?;
            }
        }
        wait_for_progress(
            &format!("{} carries all connections", directors[*number].id),
            &exchanges,
        )?;
    }
    exchanges.into_iter().try_for_each(Exchange::finish)?;
    lab.down()
}
