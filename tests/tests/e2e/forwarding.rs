//! Tests the forwarding modes and the methods of passing the client's address to backends. The tests use real kernels
//! and programs, and most of them kill the director that forwards the connections.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_tests::agent::Agent;
use holdfast_tests::download::{Download, random_file};
use holdfast_tests::exchange::{Echo, Exchange};
use holdfast_tests::reply_routes::route_replies_via_directors;
use holdfast_tests::service::listen_with;
use holdfast_tests::takeover::Takeover;
use holdfast_tests::{Background, Lab, eventually, in_netns, web};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Listener options that replicate sessions immediately, so that even a new session survives the failure of its
/// director.
const REPLICATE_IMMEDIATELY: [&str; 2] = ["--replicate-after", "0"];

const PORT: u16 = 9000;

/// The environment variable that makes this test program run as a server.
const SERVE_ENV_VAR: &str = "HOLDFAST_TEST_SERVE";

/// Drains each group's only backend, so that no new session can be created. A flow can then continue only if its
/// existing session survives.
fn drain_backends<'a>(lab: &Lab, groups: impl Iterator<Item = &'a str>) -> Result<()> {
    let director = &lab.directors()?[0];
    for group in groups {
        lab.holdfast(director, &["backend", "drain", group, "b1"])?.ok()?;
    }
    Ok(())
}

/// The file in which nginx logs its clients' addresses.
fn access_log(lab: &Lab) -> PathBuf {
    lab.dir().join("access.log")
}

/// Waits until nginx has logged a download by each of these clients.
fn wait_until_logged(log: &Path, clients: &[SocketAddr]) -> Result<()> {
    eventually("nginx logs its clients", TIMEOUT, || {
        let text = fs::read_to_string(log)?;
        for client in clients {
            let expected = format!("{} {} /large", client.ip(), client.port());
            ensure!(text.contains(&expected), "no {expected} in {text}");
        }
        Ok(())
    })
}

fn address(lab: &Lab, pointer: &str) -> Result<IpAddr> {
    Ok(lab.text(pointer)?.parse()?)
}

/// Makes clients of each address family download a file from a backend of each family, and kills the director that
/// forwards the downloads. Checks that nginx logs the clients' addresses. `method` is the listeners' `client-address`
/// setting.
fn check_client_addresses(lab: &Lab, port: u16, file: &Path, method: &str) -> Result<()> {
    let client = lab.text("/clients/0/netns")?;
    let mut services = Vec::new();
    for (name, vip, server) in [
        ("four-four", "/spare_vips/0", "/backends/0/addr"),
        ("six-four", "/spare_vips6/0", "/backends/0/addr"),
        ("four-six", "/spare_vips/1", "/backends/0/addr6"),
        ("six-six", "/spare_vips6/1", "/backends/0/addr6"),
    ] {
        let vip = address(lab, vip)?;
        let server = SocketAddr::new(address(lab, server)?, port);
        let options = [&REPLICATE_IMMEDIATELY[..], &["--client-address", method]].concat();
        listen_with(lab, name, &vip.to_string(), "80", &server.to_string(), &options)?;
        services.push((name, (vip, 80).into()));
    }
    let mut takeover = Takeover::new(lab);
    let mut downloads = Vec::new();
    for (name, service) in services {
        downloads.push(takeover.open(name, || {
            let download = Download::start(&client, service)?;
            Ok((download.client, download))
        })?);
    }
    let killed = takeover.kill()?;
    let clients: Vec<SocketAddr> = downloads.iter().map(|d| d.client).collect();
    for download in downloads {
        killed.wait_until_moved(download.client)?;
        download.finish(file)?;
    }
    wait_until_logged(&access_log(lab), &clients)
}

#[test]
fn proxy_v1_passes_ipv4_and_ipv6_client_addresses() -> Result<()> {
    check_proxy_protocol("proxy-v1")
}

#[test]
fn proxy_v2_passes_ipv4_and_ipv6_client_addresses() -> Result<()> {
    check_proxy_protocol("proxy-v2")
}

fn check_proxy_protocol(version: &str) -> Result<()> {
    let lab = Lab::up_with(3, 1, 1, &["--families", "both"])?;
    let backend = lab.text("/backends/0/netns")?;
    let (file, log) = (random_file(&lab)?, access_log(&lab));
    let directives = format!("access_log {} proxied;", log.display());
    let www = file.parent().context("the path has no parent")?;
    let listen = "[::]:8081 ipv6only=off proxy_protocol";
    let _nginx = web::nginx(&lab, &backend, www, listen, &directives)?;

    check_client_addresses(&lab, 8081, &file, version)?;
    lab.down()
}

#[test]
fn dnat_preserves_client_address_and_survives_takeover() -> Result<()> {
    let lab = Lab::up_with(3, 1, 1, &["--families", "both"])?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (backend_v4, backend_v6) = (lab.text("/backends/0/addr")?, lab.text("/backends/0/addr6")?);
    route_replies_via_directors(&lab, &[&backend_v4, &backend_v6], PORT)?;

    let mut takeover = Takeover::new(&lab);
    let mut exchanges = Vec::new();
    for (family, server, vip) in
        [("four", backend_v4, "/spare_vips/0"), ("six", backend_v6, "/spare_vips6/0")]
    {
        let server = SocketAddr::new(server.parse()?, PORT);
        let vip = SocketAddr::new(address(&lab, vip)?, PORT);
        let echo = Echo::start(&backend, server)?;
        for protocol in ["tcp", "udp"] {
            let name = format!("{family}-{protocol}");
            let options =
                [&REPLICATE_IMMEDIATELY[..], &["--mode", "dnat", "--protocol", protocol]].concat();
            let port = PORT.to_string();
            listen_with(&lab, &name, &vip.ip().to_string(), &port, &server.to_string(), &options)?;
            let exchange = takeover.exchange(&name, || match protocol {
                "tcp" => Exchange::tcp(&client, vip),
                _ => Exchange::udp(&client, vip),
            })?;
            ensure!(echo.has_seen(exchange.client), "{name}: the backend saw {:?}", echo.clients());
            exchanges.push((name, exchange));
        }
    }
    drain_backends(&lab, exchanges.iter().map(|(name, _)| name.as_str()))?;
    let killed = takeover.kill()?;
    for (name, exchange) in exchanges {
        killed.finish(&name, exchange)?;
    }
    lab.down()
}

/// The mode `dnat` keeps the client's address as the source of forwarded packets. A router between the directors and
/// the backend therefore addresses its "packet too big" errors to the client.
#[test]
fn clients_learn_path_mtu_to_dnat_backend() -> Result<()> {
    const REDUCED_MTU: &str = "1400";
    let lab = Lab::up_with(2, 1, 1, &["--families", "both"])?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (backend_v4, backend_v6) = (lab.text("/backends/0/addr")?, lab.text("/backends/0/addr6")?);
    route_replies_via_directors(&lab, &[&backend_v4, &backend_v6], PORT)?;
    let router = lab.text("/routers/0/netns")?;
    for (name, server, vip) in
        [("four", backend_v4, "/spare_vips/0"), ("six", backend_v6, "/spare_vips6/0")]
    {
        let family = if name == "six" { "-6" } else { "-4" };
        let route_args = ["route", "replace", &server, "dev", "b1", "mtu", "lock", REDUCED_MTU];
        let narrowed = lab.command_in(&router, "ip").arg(family).args(route_args).status()?;
        ensure!(narrowed.success(), "cannot lower the MTU of the route to {server}");
        let (server, vip) = (SocketAddr::new(server.parse()?, PORT), address(&lab, vip)?);
        let _echo = Echo::start(&backend, server)?;
        let options = ["--mode", "dnat"];
        let port = PORT.to_string();
        listen_with(&lab, name, &vip.to_string(), &port, &server.to_string(), &options)?;
        let exchange = eventually("a connection is answered", TIMEOUT, || {
            Exchange::tcp(&client, (vip, PORT).into())
        })?;
        eventually("whole blocks arrive", TIMEOUT, || {
            ensure!(exchange.rounds() > 3, "{name}: {} rounds", exchange.rounds());
            Ok(())
        })?;
        exchange.finish()?;
    }
    lab.down()
}

#[test]
fn connections_to_dead_backend_are_reset_after_configured_delay() -> Result<()> {
    let lab = Lab::up(2, 2, 1)?;
    let (client, router) = (lab.text("/clients/0/netns")?, lab.text("/routers/0/netns")?);
    let vip = SocketAddr::new(address(&lab, "/spare_vips/0")?, PORT);
    let director = &lab.directors()?[0];
    let holdfast = |args: &str| -> Result<String> {
        let args: Vec<&str> = args.split(' ').collect();
        lab.holdfast(director, &args)?.ok()
    };
    // A backend is declared dead a second or two after it last answers a health check. Its clients' connections are
    // reset four seconds later.
    holdfast("group add two --interval 500ms --timeout 400ms --fall 3 --rise 1")?;
    for (name, number) in [("b1", 0), ("b2", 1)] {
        let server = SocketAddr::new(address(&lab, &format!("/backends/{number}/addr"))?, PORT);
        Echo::start(&lab.text(&format!("/backends/{number}/netns"))?, server)?;
        holdfast(&format!("backend add two {name} {server}"))?;
    }
    let (ip, port) = (vip.ip(), vip.port());
    holdfast(&format!(
        "listener add two --vip {ip} --port {port} --group two --reset-dead-after 4s"
    ))?;

    let connect = || -> Result<(TcpStream, String)> {
        eventually("a connection is answered", TIMEOUT, || {
            let mut stream = in_netns(&client, || {
                Ok(TcpStream::connect_timeout(&vip, Duration::from_secs(2))?)
            })?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.write_all(b"?")?;
            stream.read_exact(&mut [0])?;
            let from = stream.local_addr()?.to_string();
            let shown = lab.query(director, &["session", "list", "--client", &from])?;
            let backend =
                shown["sessions"][0]["backend"].as_str().context("the session has no backend")?;
            Ok((stream, backend.to_owned()))
        })
    };
    let (mut idle, dead) = connect()?;
    let (mut busy, _) = eventually("a second connection uses the same backend", TIMEOUT, || {
        let (stream, backend) = connect()?;
        ensure!(backend == dead, "{backend}");
        Ok((stream, backend))
    })?;
    // Take down the router's end of the backend's link, so that the backend's own kernel sends no resets.
    let link = dead.rsplit('/').next().context("the backend has no name")?;
    let started = Instant::now();
    lab.command_in(&router, "ip").args(["link", "set", link, "down"]).status()?;
    busy.write_all(b"!")?;
    let result = busy.read(&mut [0]).map_err(|error| error.kind());
    let took = started.elapsed();
    ensure!(result == Err(ErrorKind::ConnectionReset), "after {took:?}: {result:?}");
    ensure!(took > Duration::from_secs(4), "the reset came too early, after {took:?}");
    // The reset is sent in reply to a retransmission, and the client retransmits at growing intervals, so allow extra
    // time.
    ensure!(took < Duration::from_secs(15), "the reset came too late, after {took:?}");
    // An idle client is reset too.
    let result = idle.read(&mut [0]).map_err(|error| error.kind());
    ensure!(
        result == Err(ErrorKind::ConnectionReset),
        "the idle connection was not reset: {result:?}"
    );
    let (_, next) = connect()?;
    ensure!(next != dead, "a new connection went to the dead backend");
    lab.down()
}

#[test]
fn toa_shows_client_address_to_unmodified_server() -> Result<()> {
    let lab = Lab::up_with(3, 1, 1, &["--families", "both"])?;
    let backend = lab.text("/backends/0/netns")?;
    let (file, log) = (random_file(&lab)?, access_log(&lab));
    let agent = Agent::start(&lab, &backend, &[])?;
    let directives = format!("access_log {} direct;", log.display());
    let www = file.parent().context("the path has no parent")?;
    let listen = "[::]:8081 ipv6only=off";
    let _nginx = web::nginx_with_command(&lab, agent.command("nginx"), www, listen, &directives)?;

    check_client_addresses(&lab, 8081, &file, "toa")?;
    lab.down()
}

/// This function is an echo server and not a test. Other tests start it by its name, in the cgroup of
/// `holdfast-backend`.
#[test]
#[ignore = "a server for another test, which starts it"]
fn serve() -> Result<()> {
    if std::env::var_os(SERVE_ENV_VAR).is_some() {
        let _echo = Echo::bind((Ipv6Addr::UNSPECIFIED, PORT).into())?;
        println!("ready");
        loop {
            std::thread::park();
        }
    }
    Ok(())
}

/// Tests direct server return with TCP, UDP and a real web server. Each entry of `cases` consists of a VIP, a backend
/// address and an optional kind of tunnel. Both addresses are given as JSON pointers into the lab's description.
fn check_direct_return(cases: &[(&str, &str, Option<&str>)]) -> Result<()> {
    let lab = Lab::up_with(3, 1, 1, &["--families", "both"])?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let mode = |tunnel: Option<&str>| if tunnel.is_some() { "dsr-tunnel" } else { "dsr-l2" };
    let mut services = Vec::new();
    for (vip, _, tunnel) in cases {
        for (protocol, port) in [("tcp", PORT), ("udp", PORT), ("tcp", 80)] {
            let (vip, mode) = (address(&lab, vip)?, mode(*tunnel));
            services
                .push(json!({ "address": vip, "protocol": protocol, "port": port, "mode": mode }));
        }
    }
    let agent = Agent::start(&lab, &backend, &services)?;
    let mut server = agent.command(std::env::current_exe()?);
    server
        .args(["--exact", "forwarding::serve", "--ignored", "--nocapture"])
        .env(SERVE_ENV_VAR, "1");
    let mut server = Background::start(&mut server)?;
    server.wait_for_line(TIMEOUT, |line| line.contains("ready").then_some(()))?;
    let (file, log) = (random_file(&lab)?, access_log(&lab));
    let directives = format!("access_log {} direct;", log.display());
    let www = file.parent().context("the path has no parent")?;
    let nginx = web::nginx_with_command(
        &lab,
        agent.command("nginx"),
        www,
        "[::]:80 ipv6only=off",
        &directives,
    )?;

    let mut takeover = Takeover::new(&lab);
    let (mut exchanges, mut downloads) = (Vec::new(), Vec::new());
    for (protocol, port) in [("tcp", PORT), ("udp", PORT), ("tcp", 80)] {
        let case_count = if port == 80 { 2 } else { cases.len() };
        for (vip, server, tunnel) in cases.iter().take(case_count) {
            let to = SocketAddr::new(address(&lab, vip)?, port);
            let server = SocketAddr::new(address(&lab, server)?, port).to_string();
            let name = format!("{}-{protocol}-{port}", vip.replace(['/', '_'], "-"));
            let mut options =
                [&REPLICATE_IMMEDIATELY[..], &["--protocol", protocol, "--mode", mode(*tunnel)]]
                    .concat();
            options.extend(tunnel.iter().flat_map(|tunnel| ["--tunnel", tunnel]));
            let name = name.trim_start_matches('-').to_owned();
            let (ip, port) = (to.ip().to_string(), to.port().to_string());
            listen_with(&lab, &name, &ip, &port, &server, &options)?;
            match (protocol, to.port()) {
                ("tcp", 80) => downloads.push(takeover.open(&name, || {
                    let download = Download::start(&client, to)?;
                    Ok((download.client, download))
                })?),
                ("tcp", _) => {
                    let exchange = takeover.exchange(&name, || Exchange::tcp(&client, to))?;
                    exchanges.push((name, exchange));
                }
                _ => {
                    let exchange = takeover.exchange(&name, || Exchange::udp(&client, to))?;
                    exchanges.push((name, exchange));
                }
            }
        }
    }
    drain_backends(&lab, exchanges.iter().map(|(name, _)| name.as_str()))?;
    let killed = takeover.kill()?;
    for (name, exchange) in exchanges {
        killed.finish(&name, exchange)?;
    }
    let clients: Vec<SocketAddr> = downloads.iter().map(|d| d.client).collect();
    for download in downloads {
        killed.wait_until_moved(download.client)?;
        download.finish(&file)?;
    }
    wait_until_logged(&log, &clients)?;
    drop((server, nginx, agent));
    lab.down()
}

#[test]
fn connections_through_every_tunnel_type_survive_takeover() -> Result<()> {
    // The last VIP of each family has a backend of the other family.
    check_direct_return(&[
        ("/spare_vips/0", "/backends/0/addr", Some("ipip")),
        ("/spare_vips/1", "/backends/0/addr", Some("gre")),
        ("/spare_vips/2", "/backends/0/addr", Some("gue")),
        ("/spare_vips/3", "/backends/0/addr6", Some("ipip")),
        ("/spare_vips6/0", "/backends/0/addr6", Some("ipip")),
        ("/spare_vips6/1", "/backends/0/addr6", Some("gre")),
        ("/spare_vips6/2", "/backends/0/addr6", Some("gue")),
        ("/spare_vips6/3", "/backends/0/addr", Some("ipip")),
    ])
}

/// A backend without the agent runs the service and passes its ordinary health check, but does not accept packets for
/// the VIP.
#[test]
fn dsr_backend_without_agent_gets_no_connections() -> Result<()> {
    let lab = Lab::up(2, 2, 1)?;
    let (client, vip) = (lab.text("/clients/0/netns")?, address(&lab, "/spare_vips/0")?);
    let port = PORT.to_string();
    let service = json!({ "address": vip, "protocol": "tcp", "port": PORT, "mode": "dsr-tunnel" });
    let agent = Agent::start(&lab, &lab.text("/backends/0/netns")?, &[service])?;
    let mut server = agent.command(std::env::current_exe()?);
    server
        .args(["--exact", "forwarding::serve", "--ignored", "--nocapture"])
        .env(SERVE_ENV_VAR, "1");
    let mut server = Background::start(&mut server)?;
    server.wait_for_line(TIMEOUT, |line| line.contains("ready").then_some(()))?;
    let other = SocketAddr::new(address(&lab, "/backends/1/addr")?, PORT);
    let _bare = Echo::start(&lab.text("/backends/1/netns")?, other)?;

    let director = &lab.directors()?[0];
    let holdfast = |args: &[&str]| lab.holdfast(director, args)?.ok();
    holdfast(&["group", "add", "two", "--interval", "500ms", "--timeout", "400ms"])?;
    for (name, pointer) in [("b1", "/backends/0/addr"), ("b2", "/backends/1/addr")] {
        let server = SocketAddr::new(address(&lab, pointer)?, PORT).to_string();
        holdfast(&["backend", "add", "two", name, &server])?;
    }
    let ip = vip.to_string();
    let listener = ["listener", "add", "two", "--vip", &ip, "--port", &port, "--group", "two"];
    holdfast(&[&listener[..], &["--mode", "dsr-tunnel"]].concat())?;
    // The deadline is long enough to include ten seconds in which the cluster does not change.
    eventually("the backend without an agent is unhealthy", Duration::from_secs(60), || {
        let status = lab.query(director, &["status"])?;
        let backends =
            status["cluster"]["backends"].as_array().context("the status has no backends")?;
        let find_backend =
            |name: &str| backends.iter().find(|b| b["group"] == "two" && b["name"] == name);
        let (one, two) = (
            find_backend("b1").context("b1 is not listed")?,
            find_backend("b2").context("b2 is not listed")?,
        );
        ensure!(one["healthy"] == true && two["healthy"] == false, "{one} {two}");
        ensure!(two.to_string().contains("does not answer for"), "{two}");
        Ok(())
    })?;
    for _ in 0..8 {
        Exchange::tcp(&client, (vip, PORT).into())?.finish()?;
    }
    drop((server, agent));
    lab.down()
}

#[test]
fn dsr_l2_connections_survive_takeover() -> Result<()> {
    check_direct_return(&[
        ("/spare_vips/0", "/backends/0/lan/0", None),
        ("/spare_vips6/0", "/backends/0/lan/1", None),
    ])
}
