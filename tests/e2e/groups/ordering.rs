//! Tests which backend takes over when the preferred backend is full, drained or unreachable.

use std::io::ErrorKind;

use holdfast_tests::numbered::{Clients, Connection, Server, Target, serve_udp};
use holdfast_tests::prelude::*;

use super::{NO_CHECKS, apply, backends, front, service};

/// Waits for a reset without sending anything.
pub fn ensure_reset(connection: Connection) -> Result<()> {
    let Connection::Tcp(stream) = connection else { bail!("{connection:?} is not TCP") };
    net::expect_end(&stream, ErrorKind::ConnectionReset)
}

pub fn check_first_and_deadline(lab: &Lab, cluster: &Cluster, clients: &Clients) -> Result<()> {
    let servers = Server::on_all(lab, 9000)?;
    (1..).zip(&servers).try_for_each(|(number, server)| serve_udp(lab, number, server.address))?;
    let text = service("fill", 9000, "scheduler = 'first'", NO_CHECKS)
        + &backends(lab, 9000, "max-connections = 1")
        + &service("flows", 9000, "protocol = 'udp'", NO_CHECKS)
        + &backends(lab, 9000, "backup = true\npriority = #");
    apply(cluster, &text, &[])?;
    let mut held = Vec::new();
    for number in 1..=3 {
        let (connection, chosen) = clients.open(clients.new_address(), Target::Tcp(front(9000)))?;
        ensure!(chosen == number, "connection {number} went to b{chosen}");
        cluster.wait_for_value(
            "holdfast_backend_limit_used_ratio",
            &[&format!("backend=\"b{number}\"")],
            1.0,
        )?;
        held.push(connection);
    }
    cluster.holdfast("backend drain fill b1 --deadline 500ms --wait")?;
    ensure_reset(held.remove(0))?;
    ensure!(held[0].backend()? == 2);

    let flows = clients.hold(Target::Udp(front(9000)), 9)?;
    ensure!(flows.on(1) == 9, "{:?}", flows.counts());
    cluster.holdfast("backend drain flows b1 --deadline 1h")?;
    cluster.wait_until_applied(&[])?;
    (0..3).try_for_each(|_| flows.ensure_unmoved())?;
    cluster.holdfast("backend drain flows b1 --deadline 0s --wait")?;
    for (flow, _) in &flows.0 {
        ensure!(flow.backend()? == 2, "{flow:?} has not moved to the next priority");
    }
    cluster.holdfast("backend undrain flows b1").map(drop)
}

pub fn check_srv_priorities(lab: &Lab, cluster: &Cluster, clients: &Clients) -> Result<()> {
    let (servers, target) = (Server::on_all(lab, 9001)?, Target::Tcp(front(9001)));
    let (resolver, mut records) = (lab.server(0, 53), String::new());
    for (n, server) in (1..).zip(&servers) {
        records += &format!(" --host-record=b{n}.test,{}", server.address.ip());
        records += &format!(" --srv-host=_app._tcp.test,b{n}.test,9001,{n}0,1");
    }
    let _dnsmasq = net::dnsmasq(lab.backend(), resolver.ip(), &records)?;
    let source = format!(
        "[[group.discovery]]\nname = 'app'\ntype = 'srv'\nhost = '_app._tcp.test'\nresolvers = ['{resolver}']\n"
    );
    apply(cluster, &(service("srv", 9001, "", NO_CHECKS) + &source), &[])?;
    eventually("the last target has its priority", TIMEOUT, || {
        let list = cluster.holdfast("backend list srv")?;
        ensure!(list["backends"][2]["priority"] == 1, "{list}");
        cluster.wait_until_applied(&[])
    })?;
    for (number, server) in (1..=2).zip(&servers) {
        let held = clients.hold(target, 12)?;
        ensure!(held.on(number) == 12, "{:?}", held.counts());
        cluster
            .holdfast(&format!("backend drain srv app@{} --deadline 0s --wait", server.address))?;
        held.0.into_iter().try_for_each(|(connection, _)| ensure_reset(connection))?;
    }
    ensure!(clients.hold(target, 3)?.on(3) == 3);
    ensure!(cluster.holdfast(&format!("backend drain srv app@{resolver}")).is_err());
    cluster.holdfast(&format!("backend undrain srv app@{}", servers[0].address))?;
    cluster.wait_until_applied(&[])?;
    ensure!(clients.hold(target, 3)?.on(1) == 3);
    Ok(())
}

pub fn check_retries(lab: &Lab, cluster: &Cluster, clients: &Clients) -> Result<()> {
    let _servers = Server::on_all(lab, 9002)?;
    net::filter(lab.backend(), "input", "tcp dport 9002 reject with icmpx type admin-prohibited;")?;
    net::filter(&lab.backends[1].netns, "input", "tcp dport 9002 drop;")?;
    let text = service("retry", 9002, "scheduler = 'first'", NO_CHECKS);
    apply(cluster, &(text + &backends(lab, 9002, "")), &[])?;
    let from = [(); 12].map(|()| clients.new_address());
    for connection in clients.begin(&from, Target::Tcp(front(9002)))? {
        ensure!(connection.backend()? == 3);
    }
    Ok(())
}
