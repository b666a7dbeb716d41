//! Tests how directors enrol, configure, drain and remove proxies.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use holdfast_tests::cluster::{Cluster, TIMEOUT};
use holdfast_tests::proxies::{self, HTTP_PORT};
use holdfast_tests::{Background, Director, Lab, binary, eventually, in_netns, run, web};
use serde_json::{Value, json};

/// Enough connections for every director and every proxy to receive some.
const CONNECTIONS: usize = 30;
const PRECONDITION: i32 = 6;
const TIMED_OUT: i32 = 7;

const GET: &str = "GET / HTTP/1.1\r\nHost: lab.test\r\n\r\n";
const UPGRADE: &str = "GET /ws HTTP/1.1\r\nHost: lab.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                       Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";

/// An HTTP listener whose only group belongs to a rule, and whose backend has no port of its own.
struct Site {
    client: String,
    front: SocketAddr,
}

impl Site {
    fn create(lab: &Lab, cluster: &Cluster<'_>) -> Result<Site> {
        let (vip, backend) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
        cluster.extend_configuration(&format!(
            "\n[[listener]]\nname = 'site'\nvip = '{vip}'\nport = 80\nprotocol = 'http'\n\
             backend-port = {HTTP_PORT}\n[[listener.rule]]\npath-prefix = '/'\ngroup = 'site'\n\
             [[group]]\nname = 'site'\nhealth = {{ type = 'http', rise = 1 }}\n\
             backend = [{{ name = 'b1', address = '{backend}' }}]\n"
        ))?;
        cluster.wait_until_routed(&vip)?;
        Ok(Site { client: lab.text("/clients/0/netns")?, front: (vip + ":80").parse()? })
    }

    /// Opens connections, sends a request on each, and checks the status of the responses.
    fn open(&self, request: &str, status: u16) -> Result<Vec<TcpStream>> {
        let open = |_| {
            let mut stream = TcpStream::connect_timeout(&self.front, TIMEOUT)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.write_all(request.as_bytes())?;
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                let mut byte = [0];
                stream.read_exact(&mut byte)?;
                head.extend(byte);
            }
            let head = String::from_utf8_lossy(&head);
            ensure!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
            Ok(stream)
        };
        in_netns(&self.client, || (0..CONNECTIONS).map(open).collect())
    }

    fn wait_until_served(&self) -> Result<()> {
        eventually("the site is served", TIMEOUT, || self.open(GET, 200).map(drop))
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

fn listed(lab: &Lab, director: &Director) -> Result<Vec<Value>> {
    let list = lab.query(director, &["proxy", "list"])?;
    list["proxies"].as_array().cloned().context("the response has no proxies")
}

/// Waits until every running director shows the proxies in these states.
fn wait_for_states(lab: &Lab, cluster: &Cluster<'_>, expected: &[&str]) -> Result<()> {
    eventually(&format!("the proxies are {expected:?}"), TIMEOUT, || {
        for director in cluster.live() {
            let proxies = listed(lab, director)?;
            let states = proxies.iter().map(|proxy| &proxy["state"]);
            ensure!(states.eq(expected.iter().copied()), "{}: {proxies:?}", director.id);
        }
        Ok(())
    })
}

/// Waits until the proxies report [`CONNECTIONS`] connections, and returns the number of each proxy.
fn connections(lab: &Lab, cluster: &Cluster<'_>) -> Result<Vec<u64>> {
    eventually("the proxies report the connections", TIMEOUT, || {
        let proxies = listed(lab, &cluster.live()[0])?;
        let counts: Vec<u64> = proxies.iter().filter_map(|p| p["connections"].as_u64()).collect();
        ensure!(counts.iter().sum::<u64>() == CONNECTIONS as u64, "{counts:?}");
        Ok(counts)
    })
}

/// Runs a command that must fail with this exit code, and returns its message.
fn refused(lab: &Lab, director: &Director, command: &str, code: i32) -> Result<String> {
    let output = lab.holdfast(director, &Vec::from_iter(command.split_whitespace()))?;
    ensure!(output.code == code, "{output:?}");
    Ok(output.stdout + &output.stderr)
}

fn site_status(cluster: &Cluster<'_>) -> Result<Value> {
    let status = cluster.holdfast("status")?;
    let mut listeners = status["cluster"]["listeners"].as_array().into_iter().flatten();
    listeners.find(|listener| listener["name"] == "site").cloned().context("no listener `site`")
}

#[test]
fn drains_include_the_proxies_and_their_requests() -> Result<()> {
    let lab = Lab::up_with(3, 1, 1, &["--proxies"])?;
    let cluster = Cluster::of(&lab)?;
    let (d3, site) = (&cluster.live()[2], Site::create(&lab, &cluster)?);
    wait_for_states(&lab, &cluster, &["serving"; 3])?;
    site.wait_until_served()?;
    assert_eq!(site_status(&cluster)?["proxied"], "http");
    assert!(!cluster.holdfast("backend list")?.to_string().contains("@proxies"));
    cluster.wait_for_value("holdfast_listener_backends", &["listener=\"site\""], 1.0)?;
    cluster.wait_for_value("holdfast_listener_info", &["protocol=\"http\""], 1.0)?;
    cluster.wait_for_value("holdfast_feed_behind", &[], 0.0)?;

    // Directors have no session with the backend, so only the proxies' reports keep the drain waiting.
    let sockets = site.open(UPGRADE, 101)?;
    let message = refused(&lab, d3, "backend drain site b1 --wait --timeout 5s", TIMED_OUT)?;
    assert!(message.contains(&format!("({CONNECTIONS} open)")), "{message}");
    assert_eq!(cluster.holdfast("session count --backend site/b1")?["total"], CONNECTIONS);
    site.open(GET, 503)?;
    drop(sockets);
    cluster.holdfast("backend drain site b1 --wait")?;
    cluster.holdfast("backend undrain site b1")?;
    let undrained = Instant::now();
    site.wait_until_served()?;
    println!("the proxies served the backend again after {:?}", undrained.elapsed());

    let sockets = site.open(UPGRADE, 101)?;
    let before = connections(&lab, &cluster)?;
    assert!(before[0] > 0, "{before:?}");
    assert!(refused(&lab, d3, "proxy remove d1", PRECONDITION)?.contains("live sessions"));
    lab.query(d3, &["node", "drain", "d1", "--proxy-deadline", "12s"])?;
    assert_eq!(ended(&sockets)?, before[0], "exactly the connections of d1's proxy have ended");
    drop(sockets);

    // With one proxy left, director d3 can serve its clients only through the proxy on its own machine.
    cluster.holdfast("proxy drain d2")?;
    wait_for_states(&lab, &cluster, &["drained", "drained", "serving"])?;
    let sockets = site.open(UPGRADE, 101)?;
    assert_eq!(connections(&lab, &cluster)?, [0, 0, CONNECTIONS as u64]);
    drop(sockets);
    for command in ["proxy drain d3", "node drain d3", "proxy remove d3"] {
        assert!(refused(&lab, d3, command, PRECONDITION)?.contains("last serving proxy"));
    }
    cluster.holdfast("node undrain d1")?;
    cluster.holdfast("node undrain d2")?;
    wait_for_states(&lab, &cluster, &["serving", "drained", "serving"])?;
    cluster.holdfast("proxy remove d2")?;
    wait_for_states(&lab, &cluster, &["serving"; 2])?;
    site.open(GET, 200)?;
    lab.down()
}

#[test]
fn failed_proxy_resets_its_clients_and_feed_outlasts_the_quorum() -> Result<()> {
    let lab = Lab::up_with(3, 1, 1, &["--proxies"])?;
    let mut cluster = Cluster::of(&lab)?;
    let site = Site::create(&lab, &cluster)?;
    wait_for_states(&lab, &cluster, &["serving"; 3])?;
    site.wait_until_served()?;

    // A stopped process closes no connection, just as a dead machine does not.
    let sockets = site.open(UPGRADE, 101)?;
    let on_victim = connections(&lab, &cluster)?[1];
    assert!(on_victim > 0);
    let victim = proxies::of(&lab)?[1].pid()?.to_string();
    let signal = |name: &str| run(Command::new("kill").args([name, &victim]), TIMEOUT)?.ok();
    signal("-STOP")?;
    let stopped = Instant::now();
    wait_for_states(&lab, &cluster, &["serving", "unhealthy", "serving"])?;
    site.open(GET, 200)?;
    eventually("the victim's clients are reset", TIMEOUT, || {
        ensure!(ended(&sockets)? == on_victim, "{} of {on_victim}", ended(&sockets)?);
        Ok(())
    })?;
    println!("the clients were reset after {:?}", stopped.elapsed());
    signal("-CONT")?;

    // The restarted director presents a certificate of the new CA, and is the only source of the configuration.
    cluster.holdfast("cluster rotate-ca")?;
    let d1 = cluster.kill("d1")?;
    cluster.restart(d1)?;
    wait_for_states(&lab, &cluster, &["serving"; 3])?;
    cluster.kill("d2")?;
    cluster.kill("d3")?;
    eventually("the last director has sent every proxy the configuration", TIMEOUT, || {
        let sent = cluster.total("holdfast_feed_events_total", &["event=\"config_sent\""])?;
        ensure!(sent >= 3.0, "{sent}");
        Ok(())
    })?;
    wait_for_states(&lab, &cluster, &["serving"; 3])?;
    cluster.wait_until_routed(&site.front.ip().to_string())?;
    site.open(GET, 200)?;
    lab.down()
}

#[test]
fn ipv6_proxy_enrols_once_and_serves_until_removed() -> Result<()> {
    let lab = Lab::up_with(1, 1, 1, &["--families", "both"])?;
    let cluster = Cluster::of(&lab)?;
    // The lab's backends have their own web service only with `--proxies`.
    let (backend, port) = (lab.text("/backends/0/netns")?, HTTP_PORT.to_string());
    let _server = web::nginx(&lab, &backend, lab.dir(), &port, "return 200;")?;
    let (director, site) = (&cluster.live()[0], Site::create(&lab, &cluster)?);
    let problem = site_status(&cluster)?["problem"].to_string();
    assert!(problem.contains("holdfast proxy add"), "{problem}");
    let endpoint: SocketAddr =
        serde_json::from_value(cluster.holdfast("node list")?["nodes"][0]["address"].clone())?;
    let connect = || in_netns(&director.netns, || Ok(TcpStream::connect(endpoint)?));
    assert!(connect().is_err(), "a cluster without proxies has no endpoint for them");

    std::fs::set_permissions(lab.dir(), std::fs::Permissions::from_mode(0o711))?;
    let proxy = |state: &str, arguments: &[&str]| {
        let mut command = lab.command_in(&director.netns, binary("holdfast-proxy"));
        command
            .args(arguments)
            .args(["--user", "nobody", "--state-dir"])
            .arg(lab.dir().join(state));
        command
    };
    let address = lab.text("/directors/0/addr6")?;
    let token = cluster.holdfast("proxy add p1")?["token"].as_str().context("no token")?.to_owned();
    wait_for_states(&lab, &cluster, &["enrolling"])?;
    eventually("the endpoint listens", TIMEOUT, connect)?.write_all(GET.as_bytes())?;
    cluster.wait_for_value("holdfast_feed_events_total", &["event=\"failed\""], 1.0)?;
    let enrol = |state| {
        run(&mut proxy(state, &["enrol", "--token", &token, "--address", &address]), TIMEOUT)
    };
    enrol("first")?.ok()?;
    let second = enrol("second")?;
    assert!(second.code != 0 && second.stderr.contains("used already"), "{second:?}");

    let _running = Background::start(&mut proxy("first", &["run", "--threads", "1"]))?;
    wait_for_states(&lab, &cluster, &["serving"])?;
    site.wait_until_served()?;
    let listed = listed(&lab, director)?.remove(0);
    assert_eq!(listed["address"], json!(format!("[{address}]:7080")));
    assert_eq!(listed["director"], json!(director.id));

    cluster.holdfast("proxy remove p1 --force retired")?;
    eventually("the endpoint is closed", TIMEOUT, || {
        ensure!(connect().is_err(), "it still accepts connections");
        Ok(())
    })?;
    assert_eq!(site_status(&cluster)?["problem"].to_string(), problem);
    lab.down()
}
