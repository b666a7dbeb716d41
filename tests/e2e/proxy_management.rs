//! Tests how directors enrol, configure, drain and remove proxies.

use std::io::{ErrorKind, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::time::Instant;

use holdfast_tests::prelude::*;
use holdfast_tests::proxies::HTTP_PORT;

/// Enough connections for every director and every proxy to receive some.
const CONNECTIONS: usize = 30;
const PRECONDITION: i32 = 6;
const TIMED_OUT: i32 = 7;

/// Requests, each with its headers.
const GET: (&str, &str) = ("GET /", "");
const UPGRADE: (&str, &str) = (
    "GET /ws",
    "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
     Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n",
);

/// An HTTP listener whose only group belongs to a rule, and whose backend has no port of its own.
struct Site {
    client: String,
    front: SocketAddr,
}

impl Site {
    fn create(lab: &Lab, cluster: &Cluster<'_>) -> Result<Site> {
        let (vip, backend) = (lab.spare_vips[0], lab.backends[0].addr);
        cluster.extend_configuration(&format!(
            "\n[[listener]]\nname = 'site'\nvip = '{vip}'\nport = 80\nprotocol = 'http'\n\
             backend-port = {HTTP_PORT}\n[[listener.rule]]\npath-prefix = '/'\ngroup = 'site'\n\
             [[group]]\nname = 'site'\nhealth = {{ type = 'http', rise = 1 }}\n\
             backend = [{{ name = 'b1', address = '{backend}' }}]\n"
        ))?;
        cluster.wait_until_routed(vip)?;
        Ok(Site { client: lab.client().to_owned(), front: lab.front(80) })
    }

    /// Opens connections, sends a request on each, and checks the status of the responses.
    fn open(&self, (line, headers): (&str, &str), status: u16) -> Result<Vec<TcpStream>> {
        let open = |_| {
            let stream = net::connect(&self.client, self.front, TIMEOUT)?;
            let response = http::exchange(&stream, line, headers, "")?;
            ensure!(response.status == status, "{response:?}");
            Ok(stream)
        };
        (0..CONNECTIONS).map(open).collect()
    }

    /// Waits until the site responds, and then until the proxies report no connections. Otherwise a later check could
    /// count the connections that this function has opened.
    fn wait_until_served(&self, cluster: &Cluster) -> Result<()> {
        eventually("the site is served", TIMEOUT, || self.open(GET, 200).map(drop))?;
        connections(cluster, 0).map(drop)
    }
}

/// The number of idle WebSockets that the other side has closed or reset.
fn ended(sockets: &[TcpStream]) -> Result<u64> {
    let mut ended = 0;
    for socket in sockets {
        socket.set_nonblocking(true)?;
        ended +=
            u64::from(!socket.peek(&mut [0]).is_err_and(|e| e.kind() == ErrorKind::WouldBlock));
    }
    Ok(ended)
}

fn listed(director: &Director) -> Result<Vec<Value>> {
    let list = director.holdfast("proxy list")?;
    list["proxies"].as_array().cloned().context("the response has no proxies")
}

/// Waits until every running director shows the proxies in these states.
fn wait_for_states(cluster: &Cluster<'_>, expected: &[&str]) -> Result<()> {
    eventually(&format!("the proxies are {expected:?}"), TIMEOUT, || {
        for director in cluster.live() {
            let proxies = listed(director)?;
            let states = proxies.iter().map(|proxy| &proxy["state"]);
            ensure!(states.eq(expected.iter().copied()), "{}: {proxies:?}", director.id);
        }
        Ok(())
    })
}

/// Waits until the proxies report `total` connections, and returns each proxy's count.
fn connections(cluster: &Cluster<'_>, total: usize) -> Result<Vec<u64>> {
    eventually("the proxies report the connections", TIMEOUT, || {
        let proxies = listed(&cluster.live()[0])?;
        let counts: Vec<u64> = proxies.iter().filter_map(|p| p["connections"].as_u64()).collect();
        ensure!(counts.iter().sum::<u64>() == total as u64, "{counts:?}");
        // Check each count against the open sockets, because outdated counts could also add up to `total`.
        for (director, count) in cluster.live().iter().zip(&counts) {
            let open = run_in(&director.netns, "ss -Htn state established sport = :7080")?;
            ensure!(open.lines().count() as u64 == *count, "{counts:?}, but open are: {open}");
        }
        Ok(counts)
    })
}

fn site_status(cluster: &Cluster<'_>) -> Result<Value> {
    let status = cluster.holdfast("status")?;
    let mut listeners = status["cluster"]["listeners"].as_array().into_iter().flatten();
    listeners.find(|listener| listener["name"] == "site").cloned().context("no listener `site`")
}

#[test]
fn drains_include_the_proxies_and_their_requests() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &["--proxies"])?;
    let cluster = Cluster::of(&lab);
    let (d3, site) = (&cluster.live()[2], Site::create(&lab, &cluster)?);
    wait_for_states(&cluster, &["serving"; 3])?;
    site.wait_until_served(&cluster)?;
    assert_eq!(site_status(&cluster)?["proxied"], "http");
    assert!(!cluster.holdfast("backend list")?.to_string().contains("@proxies"));
    cluster.wait_for_value("holdfast_listener_backends", &["listener=\"site\""], 1.0)?;
    cluster.wait_for_value("holdfast_listener_info", &["protocol=\"http\""], 1.0)?;
    cluster.wait_for_value("holdfast_feed_behind", &[], 0.0)?;

    // Directors have no session with the backend, so only the proxies' reports keep the drain waiting.
    let sockets = site.open(UPGRADE, 101)?;
    let early = d3.attempt("backend drain site b1 --wait --timeout 5s --force test")?;
    early.expect(TIMED_OUT, &format!("({CONNECTIONS} open)"))?;
    assert_eq!(cluster.holdfast("session count --backend site/b1")?["total"], CONNECTIONS);
    site.open(GET, 503)?;
    drop(sockets);
    cluster.holdfast("backend drain site b1 --wait")?;
    cluster.holdfast("backend undrain site b1")?;
    site.wait_until_served(&cluster)?;

    let sockets = site.open(UPGRADE, 101)?;
    let before = connections(&cluster, CONNECTIONS)?;
    assert!(before[0] > 0, "{before:?}");
    d3.attempt("proxy remove d1")?.expect(PRECONDITION, "live sessions")?;
    d3.holdfast("node drain d1 --proxy-deadline 12s")?;
    assert_eq!(ended(&sockets)?, before[0], "exactly the connections of d1's proxy have ended");
    drop(sockets);

    // With one proxy left, director d3 can serve its clients only through the proxy on its own machine.
    cluster.holdfast("proxy drain d2")?;
    wait_for_states(&cluster, &["drained", "drained", "serving"])?;
    let sockets = site.open(UPGRADE, 101)?;
    assert_eq!(connections(&cluster, CONNECTIONS)?, [0, 0, CONNECTIONS as u64]);
    drop(sockets);
    for command in ["proxy drain d3", "node drain d3", "proxy remove d3"] {
        d3.attempt(command)?.expect(PRECONDITION, "last serving proxy")?;
    }
    cluster.holdfast("node undrain d1")?;
    cluster.holdfast("node undrain d2")?;
    wait_for_states(&cluster, &["serving", "drained", "serving"])?;
    cluster.holdfast("proxy remove d2")?;
    wait_for_states(&cluster, &["serving"; 2])?;
    site.open(GET, 200)?;
    lab.down()
}

#[test]
fn failed_proxy_resets_its_clients_and_feed_outlasts_the_quorum() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &["--proxies"])?;
    let mut cluster = Cluster::of(&lab);
    let site = Site::create(&lab, &cluster)?;
    wait_for_states(&cluster, &["serving"; 3])?;
    site.wait_until_served(&cluster)?;

    // A stopped process closes no connection, just as a dead machine does not.
    let sockets = site.open(UPGRADE, 101)?;
    let on_victim = connections(&cluster, CONNECTIONS)?[1];
    assert!(on_victim > 0);
    let victim = lab.proxies[1].pid()?;
    signal(victim, "STOP")?;
    let stopped = Instant::now();
    wait_for_states(&cluster, &["serving", "unhealthy", "serving"])?;
    site.open(GET, 200)?;
    eventually("the victim's clients are reset", TIMEOUT, || {
        ensure!(ended(&sockets)? == on_victim, "{} of {on_victim}", ended(&sockets)?);
        Ok(())
    })?;
    println!("the clients were reset after {:?}", stopped.elapsed());
    signal(victim, "CONT")?;

    // The restarted director presents a certificate of the new CA, and is the only source of the configuration.
    cluster.holdfast("cluster rotate-ca --force test")?;
    let d1 = cluster.kill("d1")?;
    cluster.restart(d1)?;
    wait_for_states(&cluster, &["serving"; 3])?;
    cluster.kill("d2")?;
    cluster.kill("d3")?;
    eventually("the last director has sent every proxy the configuration", TIMEOUT, || {
        let sent = cluster.total("holdfast_feed_events_total", &["event=\"config_sent\""])?;
        ensure!(sent >= 3.0, "{sent}");
        Ok(())
    })?;
    wait_for_states(&cluster, &["serving"; 3])?;
    cluster.wait_until_routed(site.front.ip())?;
    site.open(GET, 200)?;
    lab.down()
}

#[test]
fn ipv6_proxy_enrols_once_and_serves_until_removed() -> Result<()> {
    let lab = Lab::serving(1, 1, 1, &["--families=both"])?;
    let cluster = Cluster::of(&lab);
    // The lab's backends have their own web service only with `--proxies`.
    let (backend, port) = (lab.backend(), HTTP_PORT.to_string());
    let _server = web::nginx(&lab, backend, lab.dir(), &port, "return 200;")?;
    let (director, site) = (&cluster.live()[0], Site::create(&lab, &cluster)?);
    let problem = site_status(&cluster)?["problem"].to_string();
    assert!(problem.contains("holdfast proxy add"), "{problem}");
    let endpoint = director.node("d1")?.address;
    let connect = || net::connect(&director.netns, endpoint, TIMEOUT);
    assert!(connect().is_err(), "a cluster without proxies has no endpoint for them");

    std::fs::set_permissions(lab.dir(), std::fs::Permissions::from_mode(0o711))?;
    let proxy = |state: &str, arguments: &[&str]| {
        let mut command = command_in(&director.netns, binary("holdfast-proxy"));
        command
            .args(arguments)
            .args(["--user", "nobody", "--state-dir"])
            .arg(lab.dir().join(state));
        command
    };
    let address = director.addr6.to_string();
    let token = director.token("proxy add p1")?;
    wait_for_states(&cluster, &["enrolling"])?;
    eventually("the endpoint listens", TIMEOUT, connect)?.write_all(b"GET / HTTP/1.1\r\n\r\n")?;
    cluster.wait_for_value("holdfast_feed_events_total", &["event=\"failed\""], 1.0)?;
    let enrol = |state| {
        run(&mut proxy(state, &["enrol", "--token", &token, "--address", &address]), TIMEOUT)
    };
    enrol("first")?.ok()?;
    let second = enrol("second")?;
    assert!(second.code != 0 && second.stderr.contains("used already"), "{second:?}");

    let _running = Background::start(&mut proxy("first", &["run", "--threads", "1"]))?;
    wait_for_states(&cluster, &["serving"])?;
    site.wait_until_served(&cluster)?;
    let listed = listed(director)?.remove(0);
    assert_eq!(listed["address"], json!(format!("[{address}]:7080")));
    assert_eq!(listed["director"], json!(director.id));

    cluster.holdfast("proxy remove p1 --force retired")?;
    until("the endpoint is closed", TIMEOUT, || Ok(connect().is_err()))?;
    assert_eq!(site_status(&cluster)?["problem"].to_string(), problem);
    lab.down()
}
