//! Tests session persistence with three directors. The listeners use round robin, so that a client without a
//! persistence entry would soon reach another backend.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use holdfast_tests::numbered::{Clients, Server, Target, serve_udp, tally};
use holdfast_tests::prelude::*;

const VIP: [u8; 4] = [203, 0, 113, 100];
const PERSISTENT: &str = "--vip 203.0.113.100 --scheduler round-robin --persistence";

/// The backend of each client.
type Assignment = BTreeMap<IpAddr, u8>;

fn tcp(port: u16) -> Target {
    Target::Tcp(SocketAddr::from((VIP, port)))
}

/// Starts four servers on a port, and adds a group with the first three.
fn add_group(lab: &Lab, name: &str, port: u16, options: &str) -> Result<Vec<Server>> {
    let servers = Server::on_all(lab, port)?;
    lab.add_group(name, options, &[0, 1, 2].map(|index| servers[index].address)).map(|()| servers)
}

/// Makes one short connection from each address, four at a time.
fn visit<'a>(
    clients: &Clients,
    from: impl IntoIterator<Item = &'a IpAddr>,
    to: Target,
) -> Result<Assignment> {
    let mut assignment = Assignment::new();
    for addresses in Vec::from_iter(from.into_iter().copied()).chunks(4) {
        for (address, connection) in addresses.iter().zip(clients.begin(addresses, to)?) {
            assignment.insert(
                *address,
                connection.backend().with_context(|| format!("from {address} to {to:?}"))?,
            );
        }
    }
    Ok(assignment)
}

fn visit_new(clients: &Clients, count: usize, to: Target) -> Result<Assignment> {
    visit(clients, &Vec::from_iter((0..count).map(|_| clients.new_address())), to)
}

fn ensure_kept(description: &str, clients: &Clients, first: &Assignment, to: Target) -> Result<()> {
    let now = visit(clients, first.keys(), to)?;
    let moved = first.iter().filter(|(client, backend)| now[*client] != **backend).count();
    ensure!(moved == 0, "{description}: {moved} clients changed their backend");
    Ok(())
}

#[test]
fn clients_keep_backend_while_each_director_crashes() -> Result<()> {
    let lab = Lab::serving(3, 4, 1, &[])?;
    let (mut cluster, clients) = (Cluster::of(&lab), Clients::new(&lab)?);
    let vip = IpAddr::from(VIP);
    let servers = add_group(&lab, "web", 9000, "")?;
    cluster.holdfast(&format!("listener add web --port 80 --group web {PERSISTENT} 1h"))?;
    cluster.wait_until_served()?;
    let first = visit_new(&clients, 1_000, tcp(80))?;
    println!("persistence, first connections: {:?}", tally(first.values().copied()));

    cluster.holdfast(&format!("backend add web b4 {}", servers[3].address))?;
    cluster.holdfast("backend set web b1 --weight 10")?;
    cluster.wait_until_applied(&[])?;
    ensure_kept("backend added", &clients, &first, tcp(80))?;
    ensure!(clients.sample(tcp(80), 40)?.contains_key(&4), "the new backend gets no new clients");
    for name in ["d1", "d2", "d3"] {
        let victim = cluster.kill(name)?;
        ensure_kept(&format!("{name} killed"), &clients, &first, tcp(80))?;
        // The director can learn these clients only from the other directors.
        let missed = visit_new(&clients, 60, tcp(80))?;
        cluster.restart(victim)?;
        cluster.wait_until_routed(vip)?;
        ensure_kept(&format!("new while {name} was down"), &clients, &missed, tcp(80))?;
    }
    ensure_kept("all directors restarted", &clients, &first, tcp(80))?;
    drop(cluster);
    lab.down()
}

fn check_simultaneous_first_connections(cluster: &Cluster, clients: &Clients) -> Result<()> {
    const CLIENTS: usize = 100;
    /// The number of clients whose directors are looked up.
    const TRACED: usize = 10;
    let (mut split, mut spread) = (0, 0);
    for number in 0..CLIENTS {
        let client = clients.new_address();
        let connections = clients.begin(&[client; 6], tcp(80))?;
        let backends =
            tally(connections.iter().map(|c| c.backend()).collect::<Result<Vec<_>, _>>()?);
        split += usize::from(backends.len() > 1);
        if number < TRACED {
            let sessions = cluster.live()[0].sessions(&format!("--client {client}"))?;
            let directors = BTreeSet::from_iter(sessions.iter().map(|session| &session.director));
            spread += usize::from(directors.len() > 1);
        }
    }
    println!("six first connections: {split} of {CLIENTS} clients reached several backends");
    ensure!(spread > TRACED / 2, "only {spread} of {TRACED} clients used several directors");
    ensure!(split == 0, "{split} clients reached several backends");
    Ok(())
}

fn check_prefix(clients: &Clients) -> Result<()> {
    let mut chosen = BTreeSet::new();
    for subnet in 0..12 {
        let hosts = Vec::from_iter((200..208).map(|host| IpAddr::from([10, 80, subnet, host])));
        let backends = tally(visit(clients, &hosts, tcp(81))?.into_values());
        ensure!(backends.len() == 1, "the clients of one /24 reached {backends:?}");
        chosen.extend(backends.into_keys());
    }
    ensure!(chosen.len() > 1, "all prefixes reached one backend");
    Ok(())
}

/// The entries that `holdfast persistence list` shows on each director must be `expected`.
fn wait_until_listed(cluster: &Cluster, filter: &str, expected: &Assignment) -> Result<()> {
    let command = format!("persistence list {filter}");
    eventually(&command, TIMEOUT, || {
        for director in cluster.live() {
            let (list, mut listed) = (director.holdfast(&command)?, Assignment::new());
            for entry in list["entries"].as_array().context("the list has no entries")? {
                let client = entry["client"].as_str().and_then(|prefix| prefix.split('/').next());
                let backend = entry["backend"].as_str().and_then(|name| name.split_once("/b"));
                let (client, (_, number)) =
                    client.zip(backend).with_context(|| entry.to_string())?;
                listed.insert(client.parse()?, number.parse()?);
            }
            ensure!(listed == *expected, "{} lists {listed:?}, not {expected:?}", director.id);
        }
        Ok(())
    })
}

fn check_list_and_clear(cluster: &Cluster, clients: &Clients) -> Result<()> {
    let mut entries = visit_new(clients, 30, tcp(82))?;
    wait_until_listed(cluster, "--table cleared", &entries)?;
    let (client, backend) = entries.pop_first().context("there is no client")?;
    wait_until_listed(cluster, &format!("--client {client}"), &[(client, backend)].into())?;
    // Weight 0 keeps a backend's clients, so the client can move only because its entry was cleared.
    cluster.holdfast(&format!("backend set web b{backend} --weight 0"))?;
    cluster.wait_until_applied(&[])?;
    ensure!(clients.backend_of(client, tcp(82))? == backend, "weight 0 has released a client");
    let cleared = cluster.holdfast(&format!("persistence clear --client {client}"))?;
    ensure!(cleared["cleared"] == 1 && cleared["missing"] == serde_json::json!([]), "{cleared}");
    wait_until_listed(cluster, "--table cleared", &entries)?;
    ensure!(
        clients.backend_of(client, tcp(82))? != backend,
        "the cleared client has kept its backend"
    );
    cluster.holdfast(&format!("backend set web b{backend} --weight 100"))?;

    cluster.holdfast("persistence clear --table cleared")?;
    wait_until_listed(cluster, "--table cleared", &Assignment::new())?;
    ensure!(
        cluster.holdfast("persistence list --table site")?["total"] != 0,
        "another table was cleared too"
    );
    let unknown = cluster.live()[0].attempt("persistence clear --table missing")?;
    ensure!(unknown.code == 1 && unknown.stderr.contains("site"), "{unknown:?}");
    cluster.wait_until_applied(&[])
}

/// An entry outlasts its timeout while its client has a connection, and expires afterwards.
fn check_timeout(cluster: &Cluster, clients: &Clients) -> Result<()> {
    let (staying, leaving) = (clients.new_address(), clients.new_address());
    let (connection, backend) = clients.open(staying, tcp(83))?;
    clients.backend_of(leaving, tcp(83))?;
    wait_until_listed(cluster, "--table brief", &[(staying, backend)].into())?;
    drop(connection);
    wait_until_listed(cluster, "--table brief", &Assignment::new())
}

/// Checks that exactly the clients of the backend `gone` move, and returns the new assignment.
fn ensure_released(clients: &Clients, before: &Assignment, gone: u8) -> Result<Assignment> {
    let now = visit(clients, before.keys(), tcp(80))?;
    let released = before.values().filter(|backend| **backend == gone).count();
    println!("persistence: b{gone} released {released} of {} clients", before.len());
    ensure!(released > 0, "b{gone} had no clients");
    for (client, backend) in before {
        ensure!(
            (now[client] != *backend) == (*backend == gone),
            "{client}: b{backend}, then b{}",
            now[client]
        );
    }
    Ok(now)
}

#[test]
fn entries_are_shared_listed_cleared_and_released() -> Result<()> {
    let lab = Lab::serving(3, 4, 1, &[])?;
    let (cluster, clients) = (Cluster::of(&lab), Clients::new(&lab)?);
    let mut servers = add_group(&lab, "web", 9000, FAST_CHECKS)?;
    let secure = add_group(&lab, "secure", 9443, "")?;
    (1..).zip(&secure).try_for_each(|(number, server)| serve_udp(&lab, number, server.address))?;
    for (name, options) in [
        ("http", "1h --port 80 --group web --persistence-table site"),
        ("https", "1h --port 443 --group secure --persistence-table site"),
        ("quic", "1h --port 443 --group secure --persistence-table site --protocol udp"),
        ("subnets", "1h --port 81 --group web --persistence-prefix 24"),
        ("cleared", "1h --port 82 --group web"),
        ("brief", "2s --port 83 --group web"),
    ] {
        cluster.holdfast(&format!("listener add {name} {PERSISTENT} {options}"))?;
    }
    cluster.wait_until_served()?;

    let first = visit_new(&clients, 90, tcp(80))?;
    ensure_kept("another listener of the table", &clients, &first, tcp(443))?;
    ensure_kept("a UDP listener of the table", &clients, &first, Target::Udp((VIP, 443).into()))?;
    check_prefix(&clients)?;
    check_list_and_clear(&cluster, &clients)?;
    check_timeout(&cluster, &clients)?;
    lab.settle()?;
    check_simultaneous_first_connections(&cluster, &clients)?;

    drop(servers.remove(0));
    cluster.wait_until_applied(&["web/b1"])?;
    let second = ensure_released(&clients, &first, 1)?;
    servers.push(Server::start(&lab, 1, 9000)?);
    cluster.wait_until_applied(&[])?;
    ensure_kept("the old backend recovered", &clients, &second, tcp(80))?;
    cluster.holdfast("backend remove web b2 --force test")?;
    cluster.wait_until_applied(&[])?;
    let third = ensure_released(&clients, &second, 2)?;
    ensure_kept("after the removal", &clients, &third, tcp(80))?;
    lab.down()
}
