//! Tests the faults that a backend can have although it answers the directors' addresses, or although it causes no error.

use std::net::SocketAddr;

use holdfast_tests::prelude::*;

const SCHEDULE: &str = "interval = '200ms', rise = 1, fall = 2";
const ASKING: &str = "type = 'udp', send = 'ping', expect = 'ping'";

/// The ports of a server that never replies.
const SILENT_PORTS: [u16; 3] = [514, 2055, 4739];

fn service(name: &str, front: SocketAddr, servers: [SocketAddr; 2], check: &str) -> String {
    let protocol = if check.contains("udp") { "udp" } else { "tcp" };
    let [first, second] = servers;
    format!(
        "\n[[listener]]\nname = '{name}'\nvip = '{}'\nport = {}\nprotocol = '{protocol}'\ngroup = '{name}'\n\
         [[group]]\nname = '{name}'\nhealth = [{{ {check}, {SCHEDULE} }}, {{ type = 'icmp' }}]\n\
         backend = [{{ name = 'b1', address = '{first}' }}, {{ name = 'b2', address = '{second}' }}]\n",
        front.ip(),
        front.port()
    )
}

#[test]
fn backend_that_ignores_lips_is_unhealthy() -> Result<()> {
    let lab = Lab::serving(2, 2, 1, &["--families=both"])?;
    let cluster = Cluster::of(&lab);
    let four = [lab.echo(0, 9000)?, lab.echo(1, 9000)?];
    let six = [0, 1].map(|index| SocketAddr::from((lab.backends[index].addr6, 9000)));
    for (backend, address) in lab.backends.iter().zip(six) {
        Echo::start(&backend.netns, address)?;
    }
    let ignored = [lab.echo(0, 9001)?, lab.echo(1, 9001)?];
    // The router delivers all replies over IPv4 to the first director.
    let [pool, pool6] = [&lab.lip_pools[0], &lab.lip_pools[1]];
    let route = format!("ip route add default via {} table 201", lab.directors[0].addr);
    run_in(lab.router(), &format!("{route}; ip rule add to {pool} table 201"))?;
    let rules =
        format!("ip saddr {pool} th dport 9000-9001 drop; ip6 saddr {pool6} th dport 9000 drop");
    net::filter(lab.backend(), "input", &rules)?;
    net::filter(&lab.backends[1].netns, "input", &format!("ip saddr {pool} th dport 9001 drop"))?;
    let services = [
        service("asked", lab.front(9000), four, ASKING),
        service("asked6", (lab.spare_vips6[0], 9000).into(), six, ASKING),
        service("stream", lab.front(9000), four, "type = 'tcp'"),
        service("ignored", lab.front(9001), ignored, ASKING),
    ];
    cluster.extend_configuration(&services.concat())?;
    cluster.wait_until_applied(&["asked/b1", "asked6/b1", "stream/b1"])?;
    for director in &lab.directors {
        wait_for_text(&["but not its LIP"], TIMEOUT, || director.text("backend list asked"))?;
    }
    net::filter(lab.backend(), "input", &format!("ip saddr {pool} th dport 9001 drop"))?;
    cluster.wait_until_applied(&[])?;
    lab.down()
}

#[test]
#[ignore = "make test-all: waits for the next check from a LIP"]
fn survivor_notices_a_backend_that_ignores_lips() -> Result<()> {
    let lab = Lab::serving(2, 2, 1, &[])?;
    let mut cluster = Cluster::of(&lab);
    let servers = [lab.echo(0, 9000)?, lab.echo(1, 9000)?];
    cluster.extend_configuration(&service("asked", lab.front(9000), servers, ASKING))?;
    cluster.wait_until_applied(&[])?;
    let killed = cluster.kill("d2")?;
    net::filter(
        lab.backend(),
        "input",
        &format!("ip saddr {} udp dport 9000 drop", lab.lip_pools[0]),
    )?;
    wait_for_text(&["UNHEALTHY", "but not its LIP"], TIMEOUT, || {
        lab.directors[0].text("backend list asked")
    })?;
    cluster.restart(killed)?;
    lab.down()
}

#[test]
#[ignore = "make test-all: waits for rate limits and for address resolution"]
fn silent_check_notices_closed_ports_and_absent_hosts() -> Result<()> {
    let lab = Lab::serving(1, 2, 1, &[])?;
    let cluster = Cluster::of(&lab);
    let bind = |index: usize| {
        let bind = |port| Ok(std::net::UdpSocket::bind(lab.server(index, port))?);
        in_netns(&lab.backends[index].netns, || {
            SILENT_PORTS.into_iter().map(bind).collect::<Result<Vec<_>>>()
        })
    };
    let (first, _second) = (bind(0)?, bind(1)?);
    let no_pings = "icmp type echo-request drop";
    net::filter(&lab.backends[1].netns, "input", no_pings)?;
    let services = SILENT_PORTS.map(|port| {
        let servers = [0, 1].map(|index| lab.server(index, port));
        service(&format!("p{port}"), lab.front(port), servers, "type = 'udp'")
            .replace(", { type = 'icmp' }", "")
    });
    cluster.extend_configuration(&services.concat())?;
    cluster.wait_until_applied(&[])?;

    drop(first);
    cluster.wait_until_applied(&["p514/b1", "p2055/b1", "p4739/b1"])?;
    let _first = bind(0)?;
    cluster.wait_until_applied(&[])?;

    // No router reports this fault. The other ports still refuse TCP, which shows that their host is running.
    net::filter(lab.backend(), "input", "th dport 514 drop; icmp type echo-request drop")?;
    wait_for_text(&["UNHEALTHY", "no longer answers pings"], TIMEOUT, || {
        lab.directors[0].text("backend list p514")
    })?;
    cluster.wait_until_applied(&["p514/b1"])?;
    net::filter(lab.backend(), "input", "")?;
    cluster.wait_until_applied(&[])?;

    // The second host has never answered a ping, so only the router's errors show that it is gone.
    let address = lab.backends[1].addr;
    run_in(
        &lab.backends[1].netns,
        "nft 'table arp off { chain rules { type filter hook input priority 0; drop; }; }'",
    )?;
    run_in(lab.router(), &format!("ip neigh flush {address}"))?;
    wait_for_text(&["UNHEALTHY", "No route to host"], TIMEOUT, || {
        lab.directors[0].text("backend list p514")
    })?;
    lab.down()
}
