//! Tests which backends serve after directors have crashed or restarted.

use std::time::{Duration, Instant};

use holdfast_tests::numbered::{Clients, Server, Target};
use holdfast_tests::prelude::*;

use super::ordering::ensure_reset;
use super::{FAST_CHECKS, NO_CHECKS, apply, backends, front, service};

fn backend_of(clients: &Clients, port: u16) -> Result<u8> {
    eventually("the listener serves", TIMEOUT, || {
        clients.backend_of(clients.new_address(), Target::Tcp(front(port)))
    })
}

fn wait_for_backend(clients: &Clients, port: u16, number: u8) -> Result<()> {
    until(&format!("b{number} serves port {port}"), TIMEOUT, || {
        Ok(clients.backend_of(clients.new_address(), Target::Tcp(front(port)))? == number)
    })
}

#[test]
fn choices_survive_a_crash_of_the_only_director() -> Result<()> {
    let lab = Lab::serving(1, 3, 1, &[])?;
    let (mut cluster, clients, _servers) =
        (Cluster::of(&lab), Clients::new(&lab)?, Server::on_all(&lab, 9000)?);
    let groups = [
        ("tiers", 9000, "failback-delay = '1h'", "priority = #"),
        ("ranked", 9001, "single-active = true\nfailback-delay = '1h'", "priority = #"),
        ("equal", 9002, "single-active = true", ""),
    ];
    for (name, port, group, keys) in groups {
        apply(&cluster, &(service(name, port, "", group) + &backends(&lab, 9000, keys)), &[])?;
        cluster.holdfast(&format!("backend drain {name} b1"))?;
        wait_for_backend(&clients, port, 2)?;
        cluster.holdfast(&format!("backend undrain {name} b1"))?;
    }
    let director = cluster.kill("d1")?;
    cluster.restart(director)?;
    let serving = groups.map(|(name, port, ..)| (name, backend_of(&clients, port).ok()));
    ensure!(serving.iter().all(|(_, number)| *number == Some(2)), "{serving:?}");
    lab.down()
}

#[test]
fn restart_neither_skips_nor_restarts_a_drain_deadline() -> Result<()> {
    const DEADLINE: Duration = Duration::from_secs(20);
    let lab = Lab::serving(1, 3, 1, &[])?;
    let (mut cluster, clients, _servers) =
        (Cluster::of(&lab), Clients::new(&lab)?, Server::on_all(&lab, 9000)?);
    let open = |name, port| {
        apply(
            &cluster,
            &(service(name, port, "scheduler = 'first'", NO_CHECKS) + &backends(&lab, 9000, "")),
            &[],
        )?;
        anyhow::Ok(clients.open(clients.new_address(), Target::Tcp(front(port)))?.0)
    };
    let (early, late) = (open("early", 9000)?, open("late", 9001)?);
    let drained = Instant::now();
    cluster.holdfast(&format!("backend drain late b1 --deadline {}s", DEADLINE.as_secs()))?;
    cluster.holdfast("backend drain early b1 --deadline 12s --wait")?;
    ensure_reset(early)?;
    let director = cluster.kill("d1")?;
    let restarted = Instant::now();
    let client = std::thread::spawn(move || {
        eventually("the connection is reset", TIMEOUT, || {
            ensure!(
                late.backend()
                    .is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionReset)
            );
            Ok(Instant::now())
        })
    });
    cluster.restart(director)?;
    let reset = client.join().expect("the client has panicked")?;
    ensure!(reset - drained >= DEADLINE, "the deadline was skipped");
    ensure!(reset - restarted < DEADLINE, "the countdown began again");
    lab.down()
}

#[test]
fn dead_backend_leaves_service_without_a_leader() -> Result<()> {
    let lab = Lab::serving(2, 3, 1, &[])?;
    let (mut cluster, clients, _servers) =
        (Cluster::of(&lab), Clients::new(&lab)?, Server::on_all(&lab, 9000)?);
    let health = format!("health = {{ type = 'tcp', {FAST_CHECKS} }}");
    apply(
        &cluster,
        &(service("app", 9000, "", &health) + &backends(&lab, 9000, "priority = #")),
        &[],
    )?;
    cluster.kill(&cluster.leader()?)?;
    net::filter(lab.backend(), "input", "tcp dport 9000 reject with tcp reset;")?;
    wait_for_backend(&clients, 9000, 2)?;
    net::filter(lab.backend(), "input", "")?;
    wait_for_backend(&clients, 9000, 1)?;
    lab.down()
}
