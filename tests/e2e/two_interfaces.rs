//! Tests a director that has one interface towards its clients and a second interface towards its backend.

use holdfast_tests::prelude::*;

#[test]
fn director_forwards_between_two_interfaces() -> Result<()> {
    let lab = Lab::serving(1, 1, 1, &["--sysctls=rhel"])?;
    let (director, client, backend) = (&lab.directors[0], lab.client(), lab.backend());
    let link = format!("ip link add inside type veth peer name inside netns {backend}");
    run_in(&director.netns, &link)?;
    for (netns, address) in [(&*director.netns, "10.80.0.1/24"), (backend, "10.80.0.2/24")] {
        run_in(netns, &format!("ip address add {address} dev inside; ip link set inside up"))?;
    }
    run_in(backend, "ip route add 198.51.100.0/26 via 10.80.0.1")?;

    director.stop()?;
    director.add_node_keys("second-interface = 'inside'\nextra-interfaces = ['late']")?;
    let rules = stdout_of(director.daemon_command(None).arg("--install-rules"))?;
    ensure_contains(rules, &["and inside and late lookup"])?;
    let first = director.start(None)?;
    director.wait_until_announced()?;

    let (to, server) = (lab.front(7007), "10.80.0.2:7007".parse()?);
    Echo::start(backend, server)?;
    for protocol in ["tcp", "udp"] {
        let options = format!("--protocol {protocol} --replicate-after 0");
        lab.listen(&format!("inside-{protocol}"), to, server, &options)?;
    }
    let exchanges = [lab.exchange(to)?, Exchange::datagrams(client, to, 1_400)?];
    wait_for_rounds(&exchanges, 50)?;
    let sent = run_in(backend, "cat /sys/class/net/inside/statistics/tx_packets")?;
    ensure!(sent.trim().parse::<u64>()? > 100, "only {sent} replies used the second interface");

    // While the configured interface `late` is missing, the director serves, but announces its routes at a lower
    // preference.
    let route = || run_in(&director.netns, &format!("ip route show table 4242 {}", to.ip()));
    ensure_contains(route()?, &["metric 300"])?;
    run_in(&director.netns, "ip link add late up link inside type macvlan")?;
    wait_for_text(&["metric 100"], TIMEOUT, route)?;

    first.stop()?;
    let second = director.start(None)?;
    director.wait_until_announced()?;
    wait_for_rounds(&exchanges, 50).context("with the next daemon")?;
    exchanges.into_iter().try_for_each(Exchange::finish)?;
    drop(second);
    lab.down()
}
