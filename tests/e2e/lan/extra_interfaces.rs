//! Tests directors with further LANs, whose interfaces appear and disappear while the daemons run.

use std::net::SocketAddr;

use super::*;

const PORT: u16 = 9000;

/// Connects a machine to LAN number `lan`. A machine uses the same MAC address on LANs 1 and 2.
fn connect(lab: &Lab, lan: u8, netns: &str, host: u8) -> Result<()> {
    let mac = format!("02:99:00:00:0{}:0{host}", lan / 3);
    on_switch(
        lab,
        &format!(
            "link add x{lan}-{host} up master x{lan} type veth peer name x{lan} address {mac} netns {netns}"
        ),
    )?;
    run_in(
        netns,
        &format!("ip address add 10.99.{lan}.{host}/24 dev x{lan}; ip link set x{lan} up"),
    )
    .map(drop)
}

#[test]
fn vips_follow_interfaces_that_come_and_go() -> Result<()> {
    let lab = lab(&["--sysctls=rhel"])?;
    let (mut cluster, server) = (Cluster::of(&lab), lab.echo(0, PORT)?);
    for name in ["d1", "d2"] {
        let director = cluster.stop(name)?;
        director.add_node_keys("extra-interfaces = ['x1', 'x2', 'x3']\nworkers = 2")?;
        stdout_of(director.daemon_command(None).arg("--install-rules"))?;
        cluster.restart(director)?;
    }
    let (d1, d2) = (&lab.directors[0], &lab.directors[1]);
    wait_for_text(&["interface x3 does not exist"], TIMEOUT, || d1.warnings())?;
    lab.listen("first", lab.front(PORT), server, "")?;
    let mut exchanges = vec![lab.exchange(lab.front(PORT))?];
    for lan in 1..=3 {
        on_switch(&lab, &format!("link add x{lan} up type bridge"))?;
        for (netns, host) in [&d1.netns, &d2.netns, lab.client()].into_iter().zip(1..) {
            connect(&lab, lan, netns, host)?;
        }
        let (name, front) = (format!("x{lan}"), SocketAddr::from(([10, 99, lan, 100], PORT)));
        lab.add_group(&name, "", &[server])?;
        eventually("the subnet is known", TIMEOUT, || lab.add_listener(&name, front, ""))?;
        exchanges.push(lab.exchange(front)?);
    }
    ensure_contains(d1.text("status")?, &["hook data0, x1, x2, x3: tc (this hook is the default"])?;

    for (director, host, other) in [(d1, 1, "d2"), (d2, 2, "d1")] {
        wait_for_holders(&lab, &[], &["d1", "d2"])?;
        run_in(&director.netns, "ip link delete x2")?;
        wait_for_holders(&lab, &[], &[other])?;
        wait_for_text(&["interface x2 does not exist"], TIMEOUT, || d1.warnings())?;
        wait_for_text(&[&format!("10.99.2.100 VIP held {other}")], TIMEOUT, || {
            director.text("status")
        })?;
        wait_for_rounds(&exchanges, 20)?;
        lab.add_group(other, "", &[server]).context("a change while a director lacks a subnet")?;
        connect(&lab, 2, &director.netns, host)?;
    }
    exchanges.into_iter().try_for_each(Exchange::finish)?;
    until("no warning remains", TIMEOUT, || {
        Ok(d1.cluster()?.outages.unwrap_or_default().is_empty())
    })?;
    drop(cluster);
    lab.down()
}
