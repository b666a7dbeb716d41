//! Tests the schedulers with three directors, in the forwarding modes and for TCP and UDP.

use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use holdfast_tests::numbered::{Clients, Held, Server, Target, paced, serve_udp, tally};
use holdfast_tests::prelude::*;

/// The mode, VIP and port of the listeners. The lab's backends hold the VIP of `dsr-l2`.
const MODES: [(&str, &str, u16); 3] = [
    ("full-nat", "203.0.113.100", 9000),
    ("dnat", "203.0.113.101", 9001),
    ("dsr-l2", "203.0.113.13", 9002),
];

/// Each director rotates by itself, so each can be one connection away from a backend's exact share.
const ROTATION_ERROR: usize = 3;

/// At most one in this many connections of a sample may get its backend from the fallback hash instead of the
/// scheduler. A sample with more fallbacks is taken again. It would need so wide a tolerance that the test could pass
/// even if the weights were ignored.
const CONNECTIONS_PER_FALLBACK: usize = 10;

/// A listener and its group, which has the same name.
struct Service {
    name: String,
    target: Target,
    /// The addresses of the backends `b1` to `b3`.
    backends: Vec<SocketAddr>,
}

/// Starts the servers, and adds a listener for each mode and protocol. Its group has only the backend `b1`.
fn add_services(lab: &Lab, cluster: &Cluster) -> Result<(Vec<Service>, Vec<Server>)> {
    let (mut services, mut servers) = (Vec::new(), Vec::new());
    for (mode, vip, port) in MODES {
        let (front, mut backends) = (SocketAddr::new(vip.parse::<IpAddr>()?, port), Vec::new());
        for number in 1..=3 {
            let server = Server::start(lab, number, port)?;
            if mode == "dsr-l2" {
                serve_udp(lab, number, front)?;
                let checked = SocketAddr::new(lab.backends[usize::from(number - 1)].lan[0], port);
                serve_udp(lab, number, checked)?;
                backends.push(checked);
            } else {
                serve_udp(lab, number, server.address)?;
                backends.push(server.address);
            }
            servers.push(server);
        }
        for (protocol, target) in [("tcp", Target::Tcp(front)), ("udp", Target::Udp(front))] {
            if mode == "dnat" {
                let replies = format!("from 10.73.0.0/16 ipproto {protocol} sport {port}");
                run_in(lab.router(), &format!("ip rule add priority 101 {replies} table 100"))?;
            }
            let name = format!("{protocol}-{mode}");
            let options =
                format!("--protocol {protocol} --mode {mode} --scheduler least-connections");
            lab.listen(&name, front, backends[0], &options)?;
            services.push(Service { name, target, backends: backends.clone() });
        }
    }
    cluster.wait_until_applied(&[])?;
    MODES.iter().try_for_each(|(_, vip, _)| cluster.wait_until_routed(vip.parse::<IpAddr>()?))?;
    // Wait until planned changes have ended. During a planned change, some forwarding modes bypass the scheduler and
    // choose backends by hashing.
    lab.settle()?;
    Ok((services, servers))
}

/// Runs a command for each service, with the service's name in place of `NAME`.
fn change_all(cluster: &Cluster, services: &[Service], command: &str) -> Result<()> {
    for service in services {
        cluster.holdfast(&command.replace("NAME", &service.name))?;
    }
    cluster.wait_until_applied(&[])
}

/// Opens connections with `open`. Also returns how many of them were assigned a backend by hashing. Directors fall back
/// to hashing when a query times out, which happens on a busy machine.
fn with_fallbacks<T>(cluster: &Cluster, open: impl FnOnce() -> Result<T>) -> Result<(T, usize)> {
    let counted = || cluster.total("holdfast_core_events_total", &["event=\"placed_unqueried\""]);
    let before = counted()?;
    let opened = open()?;
    Ok((opened, (counted()? - before) as usize))
}

/// Whether each backend got its share of the connections that the scheduler placed. `fallbacks` counts the connections
/// that bypassed the scheduler, which may have gone to any backend.
fn has_shares(counts: [usize; 3], fallbacks: usize, shares: [usize; 3]) -> bool {
    let total: usize = shares.iter().sum();
    let least = shares.map(|share| share * (total - fallbacks) / total);
    counts.iter().zip(least).all(|(count, least)| count + ROTATION_ERROR >= least)
}

#[test]
fn even_split_fails_the_weights_even_with_fallbacks() {
    let shares = [30, 60, 30];
    for fallbacks in 0..=120 / CONNECTIONS_PER_FALLBACK {
        let third = (120 - fallbacks) / 3;
        assert!(!has_shares([third, 120 - 2 * third, third], fallbacks, shares), "{fallbacks}");
    }
    assert!(has_shares([39, 54, 27], 12, shares));
}

fn ensure_shares(
    (cluster, clients): (&Cluster, &Clients),
    description: &str,
    target: Target,
    shares: [usize; 3],
) -> Result<()> {
    let (total, deadline) = (shares.iter().sum(), Instant::now() + TIMEOUT);
    loop {
        let (counts, fallbacks) = with_fallbacks(cluster, || clients.sample(target, total))?;
        let counts = [1, 2, 3].map(|backend| counts.get(&backend).copied().unwrap_or(0));
        let sample = format!("{description}: {counts:?}, {fallbacks} placed by a hash");
        println!("{sample}");
        if fallbacks <= total / CONNECTIONS_PER_FALLBACK {
            ensure!(has_shares(counts, fallbacks, shares), "{sample}, expected {shares:?}");
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "no sample was conclusive; {sample}");
    }
}

/// Returns the connections that it has opened.
fn check_new_backends_fill_up_first(
    cluster: &Cluster,
    clients: &Clients,
    services: &[Service],
) -> Result<Held> {
    let mut held = Held::default();
    for Service { name, target, backends } in services {
        let first = clients.hold(*target, 30)?;
        // With direct server return, a UDP flow expires after 30 s unless it sends a second datagram.
        first.ensure_unmoved()?;
        held.0.extend(first.0);
        cluster.holdfast(&format!("backend add {name} b2 {}", backends[1]))?;
        cluster.holdfast(&format!("backend add {name} b3 {}", backends[2]))?;
    }
    cluster.wait_until_applied(&[])?;
    for Service { name, target, .. } in services {
        let (next, fallbacks) = with_fallbacks(cluster, || clients.hold(*target, 30))?;
        ensure!(fallbacks <= 15, "{name}: {fallbacks} of 30 connections were placed by a hash");
        println!("least connections, {name}, after 30 on b1: {:?}", next.counts());
        ensure!(
            next.on(1) <= fallbacks && next.on(2).min(next.on(3)) > 0,
            "{name}: {:?}",
            next.counts()
        );
        next.ensure_unmoved()?;
        held.0.extend(next.0);
    }
    Ok(held)
}

fn check_round_robin(cluster: &Cluster, clients: &Clients, services: &[Service]) -> Result<()> {
    change_all(cluster, services, "listener set NAME --scheduler round-robin")?;
    for Service { name, target, .. } in services {
        let share = if matches!(target, Target::Tcp(_)) { 300 } else { 100 };
        ensure_shares((cluster, clients), &format!("round robin, {name}"), *target, [share; 3])?;
    }
    change_all(cluster, services, "backend set NAME b2 --weight 200")?;
    for Service { name, target, .. } in services {
        ensure_shares(
            (cluster, clients),
            &format!("weights 1:2:1, {name}"),
            *target,
            [30, 60, 30],
        )?;
    }
    Ok(())
}

fn check_source_hash(cluster: &Cluster, clients: &Clients, services: &[Service]) -> Result<()> {
    change_all(cluster, services, "listener set NAME --scheduler source-hash")?;
    for Service { name, target, .. } in services {
        let mut chosen = Vec::new();
        for _ in 0..30 {
            let connections = clients.begin(&[clients.new_address(); 4], *target)?;
            let backends =
                tally(connections.iter().map(|c| c.backend()).collect::<Result<Vec<_>, _>>()?);
            ensure!(backends.len() == 1, "{name}: one client reached {backends:?}");
            chosen.extend(backends.into_keys());
        }
        let counts = tally(chosen);
        println!("source hash, {name}, clients: {counts:?}");
        ensure!(counts.len() > 1, "{name}: all clients reached one backend");
    }
    Ok(())
}

#[test]
fn schedulers_distribute_in_every_mode_and_move_no_session() -> Result<()> {
    let lab = Lab::serving(3, 3, 1, &["--modes", "--sysctls=rhel"])?;
    let (cluster, clients) = (Cluster::of(&lab), Clients::new(&lab)?);
    let (services, _servers) = add_services(&lab, &cluster)?;
    let held = check_new_backends_fill_up_first(&cluster, &clients, &services)?;
    check_round_robin(&cluster, &clients, &services)?;
    held.ensure_unmoved()?;
    check_source_hash(&cluster, &clients, &services)?;
    change_all(&cluster, &services, "backend set NAME b1 --weight 0")?;
    held.ensure_unmoved()?;
    lab.down()
}

/// A `max-connections` that is never reached. With a limit, the metrics show the count that the scheduler uses.
const LIMIT: u32 = 1_000;

fn wait_until_counted(cluster: &Cluster, held: &Held) -> Result<()> {
    (1..=4).try_for_each(|backend| {
        let (label, ratio) =
            (format!("backend=\"b{backend}\""), held.on(backend) as f64 / f64::from(LIMIT));
        cluster.wait_for_value("holdfast_backend_limit_used_ratio", &[&label], ratio)
    })
}

#[test]
fn least_connections_counts_whole_cluster_across_director_crash() -> Result<()> {
    let lab = Lab::serving(3, 4, 1, &[])?;
    let (mut cluster, clients) = (Cluster::of(&lab), Clients::new(&lab)?);
    let (target, servers) = (Target::Tcp(lab.front(80)), Server::on_all(&lab, 9000)?);
    let add = |n: usize| {
        format!("backend add least b{n} {} --max-connections {LIMIT}", servers[n - 1].address)
    };
    let open_paced = |count| {
        paced(count, 20)
            .map(|_| clients.open(clients.new_address(), target))
            .collect::<Result<_>>()
            .map(Held)
    };
    cluster.holdfast("group add least")?;
    (1..=3).try_for_each(|number| cluster.holdfast(&add(number)).map(drop))?;
    lab.add_listener("least", lab.front(80), "--scheduler least-connections")?;
    cluster.wait_until_served()?;

    let mut held = clients.hold(target, 300)?;
    cluster.holdfast(&add(4))?;
    cluster.wait_until_applied(&[])?;
    // Wait until planned changes have ended, so that no new session can be replicated early. The test checks that the
    // scheduler counts young sessions too.
    lab.settle()?;
    let next = open_paced(100)?;
    ensure!(next.on(4) >= 90, "{:?}", next.counts());
    held.0.extend(next.0);

    cluster.wait_until_replicated("least")?;
    wait_until_counted(&cluster, &held)?;
    cluster.kill("d3")?;
    wait_until_counted(&cluster, &held)?;
    held.ensure_unmoved()?;
    held.0.retain(|(_, backend)| *backend != 2);
    wait_until_counted(&cluster, &held)?;
    let next = open_paced(30)?;
    println!("least connections: after a crash, the emptied backend got {} of 30", next.on(2));
    ensure!(next.on(2) == 30, "{:?}", next.counts());
    lab.down()
}

#[test]
fn udp_replies_spread_one_sockets_queries() -> Result<()> {
    let lab = Lab::serving(2, 2, 1, &[])?;
    let (cluster, front) = (Cluster::of(&lab), lab.front(9_000));
    let servers = Server::on_all(&lab, 9_000)?;
    (1..).zip(&servers).try_for_each(|(number, server)| serve_udp(&lab, number, server.address))?;
    lab.listen("dns", front, servers[0].address, "--protocol udp --scheduler round-robin")?;
    lab.holdfast(&format!("backend add dns b2 {}", servers[1].address))?;
    cluster.wait_until_applied(&[])?;
    cluster.wait_until_routed(front.ip())?;
    for replies in [1, 0] {
        cluster.holdfast(&format!("listener set dns --udp-replies {replies}"))?;
        cluster.wait_until_applied(&[])?;
        lab.settle()?;
        let socket = in_netns(lab.client(), || Ok(std::net::UdpSocket::bind("0.0.0.0:0")?))?;
        socket.connect(front)?;
        socket.set_read_timeout(Some(std::time::Duration::from_secs(5)))?;
        // Like glibc, the client sends two queries at once. It needs more flows than its port class has ports.
        let mut answers = [[0]; 10_000];
        for pair in answers.chunks_mut(2) {
            pair.iter().try_for_each(|query| socket.send(query).map(drop))?;
            pair.iter_mut().try_for_each(|answer| socket.recv(answer).map(drop))?;
        }
        let counts = tally(answers.concat());
        ensure!(counts.values().all(|count| *count < 7_000), "{replies} replies: {counts:?}");
    }
    lab.down()
}
