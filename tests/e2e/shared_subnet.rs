//! Tests a network in which the directors, a client and a backend share one subnet. Directors must resolve their
//! neighbours' MAC addresses on demand, and a backend may run on a director's machine.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use holdfast_tests::prelude::*;

const TIMEOUT: Duration = Duration::from_secs(30);
const PORT: u16 = 9000;

/// Adds a listener with one backend. The backend has no health check, because a check would make the kernel resolve the
/// backend's MAC address before the first connection does.
fn add_service(lab: &Lab, name: &str, vip: IpAddr, backend: IpAddr) -> Result<SocketAddr> {
    lab.add_group(name, "--health none", &[(backend, PORT).into()])?;
    lab.add_listener(name, (vip, PORT).into(), "--replicate-after 0")?;
    Cluster::of(lab).wait_until_routed(vip)?;
    Ok(SocketAddr::new(vip, PORT))
}

/// Waits until the fast lane has forwarded more packets.
fn wait_for_fast_lane_traffic(lab: &Lab) -> Result<()> {
    let of = |d: &Director| Ok(d.status()?.fast_lane.context("there is no fast lane")?.packets);
    let packets = || lab.directors.iter().map(of).sum::<Result<u64>>();
    let before = packets()?;
    until("the fast lane forwards", TIMEOUT, || Ok(packets()? > before + 1_000))
}

#[test]
fn shared_subnet_connections_survive_mac_changes_and_director_crash() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &["--bridge", "--families=both", "--sysctls=rhel"])?;
    let (client, backend) = (lab.client(), lab.backend());
    let (router, directors) = (lab.router(), &lab.directors);
    let wildcard = SocketAddr::from((Ipv6Addr::UNSPECIFIED, PORT));

    // No director has resolved the client's MAC address yet. The client's first connections must still lose no packet.
    Echo::start(backend, wildcard)?;
    let services = [
        add_service(&lab, "near4", lab.spare_vips[0], lab.backends[0].lan[0])?,
        add_service(&lab, "near6", lab.spare_vips6[0], lab.backends[0].lan[1])?,
    ];
    let neighbours = run_in(&directors[0].netns, "ip neigh show to 10.72.0.0/16")?;
    ensure!(neighbours.is_empty(), "the client's MAC address is already resolved: {neighbours}");
    let mut failover = Failover::new(&lab);
    let mut exchanges = Vec::new();
    for service in &services {
        exchanges.push(failover.exchange("TCP", || Exchange::tcp(client, *service))?);
    }
    ensure!(Cluster::of(&lab).drops("no_route")? == 0.0, "packets lacked a next hop");

    // From here on the router drops packets to the client, so directors must deliver them directly.
    net::filter(router, "forward", "oifname c1 drop")?;
    wait_for_rounds(&exchanges, 10).context("the client is not served directly")?;
    wait_for_fast_lane_traffic(&lab)?;

    // Change the MAC addresses of the client and the backend. Neither machine announces its new address.
    run_in(client, "ip link set data0 address 02:00:00:00:00:c1")?;
    run_in(backend, "ip link set data0 address 02:00:00:00:00:b1")?;
    wait_for_rounds(&exchanges, 10).context("directors do not follow the new MAC addresses")?;
    wait_for_fast_lane_traffic(&lab)?;

    // Find the director that will be killed, and start a backend on each of the two other directors (the survivors).
    // After the kill, a director may then forward a connection to a backend on its own machine.
    let victim = lab.replicated_owner(exchanges[0].client)?;
    let survivors = Vec::from_iter(directors.iter().filter(|director| director.id != victim.id));
    let families = |d: &Director| [(&lab.spare_vips, d.addr), (&lab.spare_vips6, d.addr6)];
    for (index, survivor) in (1..).zip(&survivors) {
        Echo::start(&survivor.netns, wildcard)?;
        for (vips, address) in families(survivor) {
            let name = format!("local{index}{}", net::family(address));
            let service = add_service(&lab, &name, vips[index], address)?;
            exchanges.push(failover.exchange("TCP", || Exchange::tcp(client, service))?);
        }
    }
    for mode in ["dsr-l2", "dsr-tunnel"] {
        let vip = lab.spare_vips[3];
        let options = format!("--vip {vip} --port {PORT} --group local1-4 --mode {mode}");
        let expected = format!("is on the machine of director {}", survivors[0].id);
        ensure_refused(lab.holdfast(&format!("listener add direct {options}")), &expected)?;
    }

    let killed = failover.kill()?;
    for exchange in &exchanges {
        killed.wait_until_moved(exchange.client)?;
    }
    // Route all connections through each survivor in turn, including the connections to the backend on its own machine.
    for survivor in survivors {
        for (vips, via) in families(survivor) {
            for vip in &vips[..3] {
                run_in(router, &format!("ip route replace {vip} via {via} metric 1"))?;
            }
        }
        wait_for_rounds(&exchanges, 10).with_context(|| format!("through {}", survivor.id))?;
    }
    exchanges.into_iter().try_for_each(Exchange::finish)?;
    lab.down()
}
