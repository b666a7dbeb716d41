//! Tests which backend serves after another one is full, drained or unreachable.

use std::io::{ErrorKind, Read};

use anyhow::{Result, bail, ensure};
use holdfast_tests::cluster::{Cluster, TIMEOUT};
use holdfast_tests::numbered::{Clients, Connection, Server, Target, serve_udp};
use holdfast_tests::{Background, Lab, eventually};

use super::{NO_CHECKS, apply, backend, backends, filter, front, service};

pub fn servers(lab: &Lab, port: u16) -> Result<Vec<Server>> {
    (1..=3).map(|number| Server::start(lab, number, port)).collect()
}

/// Waits for a reset without sending anything.
pub fn ensure_reset(connection: Connection) -> Result<()> {
    let Connection::Tcp(mut stream) = connection else { bail!("{connection:?} is not TCP") };
    let result = stream.read(&mut [0]).map_err(|error| error.kind());
    ensure!(result == Err(ErrorKind::ConnectionReset), "{result:?}");
    Ok(())
}

pub fn check_first_and_deadline(lab: &Lab, cluster: &Cluster, clients: &Clients) -> Result<()> {
    let _servers = servers(lab, 9000)?;
    (1..=3).try_for_each(|number| serve_udp(lab, number, backend(lab, number, 9000)?.1))?;
    let text = service("fill", 9000, "scheduler = 'first'", NO_CHECKS)
        + &backends(lab, 9000, "max-connections = 1")?
        + &service("flows", 9000, "protocol = 'udp'", NO_CHECKS)
        + &backends(lab, 9000, "backup = true\npriority = #")?;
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
    let (servers, target) = (servers(lab, 9001)?, Target::Tcp(front(9001)));
    let (netns, resolver) = backend(lab, 1, 53)?;
    let mut dnsmasq = lab.command_in(&netns, "dnsmasq");
    dnsmasq.args(
        "--keep-in-foreground --conf-file=/dev/null --pid-file --no-resolv --no-hosts".split(' '),
    );
    dnsmasq.args("--user=root --group=root --log-facility=- --local=/test/".split(' '));
    for (n, server) in (1..).zip(&servers) {
        dnsmasq.arg(format!("--host-record=b{n}.test,{}", server.address.ip()));
        dnsmasq.arg(format!("--srv-host=_app._tcp.test,b{n}.test,9001,{n}0,1"));
    }
    let _dnsmasq = Background::start(&mut dnsmasq)?;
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
    let _servers = servers(lab, 9002)?;
    filter(lab, &backend(lab, 1, 0)?.0, "tcp dport 9002 reject with icmpx type admin-prohibited;")?;
    filter(lab, &backend(lab, 2, 0)?.0, "tcp dport 9002 drop;")?;
    let text = service("retry", 9002, "scheduler = 'first'\nretries = 2", NO_CHECKS);
    apply(cluster, &(text + &backends(lab, 9002, "")?), &[])?;
    let from = [(); 12].map(|()| clients.new_address());
    for connection in clients.begin(&from, Target::Tcp(front(9002)))? {
        ensure!(connection.backend()? == 3);
    }
    Ok(())
}
