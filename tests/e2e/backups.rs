//! Tests backup backends, slow start, and listeners without a healthy backend, with three directors.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use holdfast_tests::numbered::{Clients, Server, Target, paced};
use holdfast_tests::prelude::*;

const VIP: &str = "203.0.113.100";
const FAILBACK_DELAY: Duration = Duration::from_secs(3);
/// The longest time during which some directors may use the backup backends and others the primary backends.
const MAX_OVERLAP: Duration = Duration::from_millis(500);

fn ensure_served_by(clients: &Clients, target: Target, backends: &[u8]) -> Result<()> {
    let counts = clients.sample(target, 40)?;
    ensure!(counts.keys().eq(backends), "expected the backends {backends:?}, got {counts:?}");
    Ok(())
}

fn check_primary_backup(lab: &Lab, cluster: &Cluster, clients: &Clients) -> Result<()> {
    let (primary, backup) = (Server::start(lab, 1, 9000)?, Server::start(lab, 2, 9000)?);
    let pair = format!(
        "[[group]]\nname = \"pair\"\nkind = \"primary-backup\"\n\
         health = {{ type = \"tcp\", interval = \"300ms\", timeout = \"250ms\", rise = 1 }}\n\
         [[group.backend]]\nname = \"b1\"\naddress = \"{}\"\n\
         [[group.backend]]\nname = \"b2\"\naddress = \"{}\"\nbackup = true\n",
        primary.address, backup.address
    );
    cluster.extend_configuration(&pair)?;
    cluster.holdfast(&format!("listener add pair --vip {VIP} --port 80 --group pair"))?;
    cluster.wait_until_served()?;
    let target = Target::Tcp(lab.front(80));
    ensure_served_by(clients, target, &[1])?;

    drop(primary);
    cluster.wait_until_applied(&["pair/b1"])?;
    let held = clients.hold(target, 40)?;
    ensure!(held.on(2) == 40, "{:?}", held.counts());
    let primary = Server::start(lab, 1, 9000)?;
    cluster.wait_until_applied(&[])?;
    ensure_served_by(clients, target, &[1])?;
    held.ensure_unmoved()?;

    drop((primary, backup));
    check_no_backend(lab, cluster, clients)?;
    for command in ["listener remove pair", "listener remove pair-udp", "group remove pair"] {
        cluster.holdfast(&format!("{command} --force test"))?;
    }
    Ok(())
}

/// Both servers of the group `pair` must have stopped.
fn check_no_backend(lab: &Lab, cluster: &Cluster, clients: &Clients) -> Result<()> {
    cluster.holdfast(&format!(
        "listener add pair-udp --vip {VIP} --port 80 --protocol udp --group pair"
    ))?;
    for (action, timeout, expected) in [
        ("drop", Duration::from_millis(500), ErrorKind::WouldBlock),
        ("reject", TIMEOUT, ErrorKind::ConnectionRefused),
    ] {
        cluster.holdfast(&format!("listener set pair --no-backend {action}"))?;
        cluster.holdfast(&format!("listener set pair-udp --no-backend {action}"))?;
        cluster.wait_until_applied(&["pair/b1", "pair/b2"])?;
        for target in [Target::Tcp(lab.front(80)), Target::Udp(lab.front(80))] {
            let error = match clients.begin(&[clients.new_address()], target) {
                Ok(connections) => connections[0].backend_within(timeout).err(),
                Err(error) => Some(error.downcast()?),
            };
            ensure!(
                error.as_ref().map(|error| error.kind()) == Some(expected),
                "{action}, {target:?}: {error:?}"
            );
        }
    }
    Ok(())
}

/// With round robin, a backend that has the fraction `r` of its weight gets the share `r / (1 + r)`.
fn check_slow_start(lab: &Lab, cluster: &Cluster, clients: &Clients) -> Result<()> {
    const RATIO: &str = "holdfast_backend_slow_start_ratio";
    let (old, new) = (Server::start(lab, 1, 9001)?, Server::start(lab, 2, 9001)?);
    lab.add_group("slow", FAST_CHECKS, &[old.address])?;
    lab.add_listener("slow", lab.front(81), "--scheduler round-robin")?;
    cluster.wait_until_applied(&[])?;
    // With this duration, the new backend stays at a tenth of its weight however slowly the test runs.
    cluster.holdfast("group set slow --slow-start 1h")?;
    cluster.holdfast(&format!("backend add slow b2 {}", new.address))?;
    let (target, label) = (Target::Tcp(lab.front(81)), ["backend=\"b2\""]);
    let share_at = |ratio| -> Result<usize> {
        cluster.wait_for_value(RATIO, &label, ratio)?;
        cluster.wait_until_applied(&[])?;
        Ok(clients.sample(target, 110)?.get(&2).copied().unwrap_or(0))
    };
    let early = share_at(0.1)?;
    cluster.holdfast("group set slow --slow-start 3s")?;
    let late = share_at(1.0)?;
    ensure!(
        early.abs_diff(10) <= 3 && late.abs_diff(55) <= 3,
        "{early} at first, {late} at the end"
    );
    cluster.holdfast("listener remove slow --force test")?;
    cluster.holdfast("group remove slow --force test").map(drop)
}

/// Connects until only primary backends answer. Checks that the backup backend `b3` served for the whole delay after
/// `recovered`, and that all directors then switched together.
fn watch_failback(
    description: &str,
    clients: &Clients,
    target: Target,
    recovered: Instant,
) -> Result<()> {
    let (mut first_primary, mut last_backup) = (None, recovered);
    for _ in paced(100 * TIMEOUT.as_secs() as u32, 100) {
        let began = Instant::now();
        if clients.backend_of(clients.new_address(), target)? == 3 {
            last_backup = began;
            continue;
        }
        let first_primary = *first_primary.get_or_insert_with(Instant::now);
        if first_primary.elapsed() > 2 * MAX_OVERLAP {
            let (delay, overlap) =
                (first_primary - recovered, last_backup.saturating_duration_since(first_primary));
            println!(
                "failback, {description}: after {delay:?}; the directors disagreed for {overlap:?}"
            );
            ensure!(
                delay >= FAILBACK_DELAY && overlap <= MAX_OVERLAP,
                "after {delay:?}, overlap {overlap:?}"
            );
            return ensure_served_by(clients, target, &[1, 2]);
        }
    }
    bail!("{description}: the group has not failed back")
}

/// The listener names no group, and the backends have no port.
fn check_default_group_fails_back(
    lab: &Lab,
    cluster: &mut Cluster,
    clients: &Clients,
) -> Result<()> {
    const PORT: u16 = 9002;
    let mut servers =
        [3, 2, 1].into_iter().map(|n| Server::start(lab, n, PORT)).collect::<Result<Vec<_>>>()?;
    let delay = FAILBACK_DELAY.as_secs();
    cluster.holdfast(&format!("group add default --health-port {PORT} {FAST_CHECKS}"))?;
    for (number, server) in [3, 2, 1].into_iter().zip(&servers) {
        cluster.holdfast(&format!(
            "backend add default b{number} {} --backup {}",
            server.address.ip(),
            number == 3
        ))?;
    }
    cluster.holdfast(&format!("listener add sorry --vip {VIP} --port {PORT}"))?;
    cluster.wait_until_applied(&[])?;
    cluster.holdfast(&format!("group set default --min-healthy 2 --failback-delay {delay}s"))?;
    cluster.wait_until_applied(&[])?;
    let target = Target::Tcp(lab.front(PORT));
    ensure_served_by(clients, target, &[1, 2])?;

    for (description, kills_leader) in
        [("all directors up", false), ("leader killed during the delay", true)]
    {
        servers.pop();
        cluster.wait_until_applied(&["default/b1"])?;
        cluster.wait_for_value("holdfast_group_on_backup", &["group=\"default\""], 1.0)?;
        ensure_served_by(clients, target, &[3])?;
        let (leader, recovered) = (cluster.leader()?, Instant::now());
        servers.push(Server::start(lab, 1, PORT)?);
        if kills_leader {
            cluster.wait_for_value("holdfast_backend_healthy", &["group=\"default\""], 3.0)?;
            cluster.kill(&leader)?;
        }
        watch_failback(description, clients, target, recovered)?;
        cluster.wait_for_value("holdfast_group_on_backup", &["group=\"default\""], 0.0)?;
    }
    Ok(())
}

#[test]
fn directors_switch_backends_together_across_leader_crash() -> Result<()> {
    let lab = Lab::serving(3, 3, 1, &[])?;
    let (mut cluster, clients) = (Cluster::of(&lab), Clients::new(&lab)?);
    check_primary_backup(&lab, &cluster, &clients)?;
    check_slow_start(&lab, &cluster, &clients)?;
    lab.settle()?;
    check_default_group_fails_back(&lab, &mut cluster, &clients)?;
    lab.down()
}
