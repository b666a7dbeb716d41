//! Tests the forwarding modes and the methods of passing the client's address to backends. The tests use real kernels
//! and programs, and most of them kill the director that forwards the connections.

use std::fs;
use std::io::{ErrorKind, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use holdfast_tests::download::{Download, random_file};
use holdfast_tests::prelude::*;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Listener options that replicate sessions immediately.
const REPLICATE_IMMEDIATELY: &str = "--replicate-after 0";
/// Gives the backends both address families and a strict reverse-path filter. Every forwarding mode must work with that
/// filter.
const LAB_OPTIONS: [&str; 2] = ["--families=both", "--sysctls=rhel"];

const PORT: u16 = 9000;

/// The environment variable that makes this test program run as a server.
const SERVE_ENV_VAR: &str = "HOLDFAST_TEST_SERVE";

/// Connections of the first client to the first backend, which all pass through one director. Both ends verify
/// checksums, and the client's link loses 1 % of the packets.
struct Flows<'a> {
    lab: &'a Lab,
    failover: Failover<'a>,
    /// The name, the protocol and the address of each listener that has no connection yet.
    listeners: Vec<(String, &'static str, SocketAddr)>,
    /// The exchanges, each with the name that its listener and its group share.
    exchanges: Vec<(String, Exchange)>,
    downloads: Vec<Download>,
    file: Vec<u8>,
}

impl<'a> Flows<'a> {
    fn new(lab: &'a Lab) -> Result<Flows<'a>> {
        // Turn off checksum offload, because the receiver on a veth device never verifies an offloaded checksum.
        run_in(lab.router(), "ethtool -K c1 tx off && ethtool -K b1 tx off")?;
        let lose = "meta l4proto { tcp, udp } numgen inc mod 100 == 99 drop";
        net::filter(lab.router(), "prerouting", &format!("iifname c1 {lose}"))?;
        net::filter(lab.client(), "prerouting", lose)?;
        let (failover, file) = (Failover::new(lab), random_file(lab, 32)?);
        let (listeners, exchanges, downloads) = Default::default();
        Ok(Flows { lab, failover, listeners, exchanges, downloads, file })
    }

    /// Adds a TCP and a UDP listener for an echo server.
    fn exchange(&mut self, name: &str, at: SocketAddr, to: SocketAddr, mode: &str) -> Result<()> {
        for protocol in ["tcp", "udp"] {
            let name = format!("{name}-{protocol}");
            let options = format!("{REPLICATE_IMMEDIATELY} --protocol {protocol} --mode {mode}");
            self.lab.listen(&name, at, to, &options)?;
            self.listeners.push((name, protocol, at));
        }
        Ok(())
    }

    /// Adds a listener for an [`nginx`].
    fn download(
        &mut self,
        name: &str,
        at: SocketAddr,
        to: SocketAddr,
        options: &str,
    ) -> Result<()> {
        self.lab.listen(name, at, to, &format!("{REPLICATE_IMMEDIATELY} {options}"))?;
        self.listeners.push((name.to_owned(), "http", at));
        Ok(())
    }

    /// Opens a connection through each new listener.
    fn open(&mut self) -> Result<()> {
        for (name, protocol, at) in self.listeners.drain(..) {
            if protocol == "http" {
                let start = || Download::start(self.lab.client(), at).map(|new| (new.client, new));
                self.downloads.push(self.failover.open(&name, start)?);
            } else {
                let start = || Exchange::over(protocol, self.lab.client(), at);
                self.exchanges.push((name.clone(), self.failover.exchange(&name, start)?));
            }
        }
        Ok(())
    }

    /// Kills the director. Checks that all connections survive, and that nginx logs the downloading clients.
    fn survive(mut self) -> Result<()> {
        self.open()?;
        // Drain the backends, so that no new session can be opened. A UDP flow then continues only if its session
        // survives.
        for (group, _) in &self.exchanges {
            self.lab.holdfast(&format!("backend drain {group} b1 --force test"))?;
        }
        let killed = self.failover.kill()?;
        killed.finish(self.exchanges)?;
        for netns in [self.lab.client(), self.lab.backend()] {
            for name in ["TcpInCsumErrors", "UdpInCsumErrors", "Udp6InCsumErrors"] {
                ensure!(net::kernel_counter(netns, name)? == 0, "{netns} has {name}");
            }
        }
        self.downloads.into_iter().try_for_each(|download| {
            let entry = format!("{} {} /large", download.client.ip(), download.client.port());
            killed.wait_until_moved(download.client)?;
            download.finish(&self.file)?;
            let log = self.lab.dir().join("access.log");
            wait_for_text(&[&entry], TIMEOUT, || Ok(fs::read_to_string(&log)?))
        })
    }
}

/// Starts a web server for both address families, which logs its clients' addresses.
fn nginx(lab: &Lab, agent: &Agent, port: u16, is_proxied: bool) -> Result<Background> {
    let (option, format) = if is_proxied { ("proxy_protocol", "proxied") } else { ("", "direct") };
    let listen = format!("[::]:{port} ipv6only=off {option}");
    let log = format!("access_log {}/access.log {format};", lab.dir().display());
    web::nginx_with_command(lab, agent.command("nginx"), lab.dir(), &listen, &log)
}

#[test]
fn proxy_headers_and_toa_pass_client_addresses_across_failover() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &LAB_OPTIONS)?;
    let (agent, mut flows, mut servers) = (Agent::start(&lab, &[])?, Flows::new(&lab)?, Vec::new());
    for (index, (name, front, server)) in lab.families(PORT).into_iter().enumerate() {
        if index < 2 {
            Echo::start(lab.backend(), server)?;
        }
        flows.exchange(name, front, server, "full-nat")?;
    }
    for (method, port) in ["proxy-v1", "proxy-v2", "toa"].into_iter().zip(81..) {
        servers.push(nginx(&lab, &agent, 8000 + port, method != "toa")?);
        for (name, front, server) in lab.families(port) {
            let (name, server) = (format!("{method}-{name}"), (server.ip(), 8000 + port).into());
            flows.download(&name, front, server, &format!("--client-address {method}"))?;
        }
    }
    flows.survive()?;
    drop((servers, agent));
    lab.down()
}

#[test]
fn dnat_preserves_client_address_and_survives_failover() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &LAB_OPTIONS)?;
    route_replies_via_directors(&lab, PORT)?;
    let mut flows = Flows::new(&lab)?;
    for &(name, front, server) in &lab.families(PORT)[..2] {
        let echo = Echo::start(lab.backend(), server)?;
        flows.exchange(name, front, server, "dnat")?;
        flows.open()?;
        for (name, exchange) in flows.exchanges.iter().rev().take(2) {
            ensure!(echo.has_seen(exchange.client), "{name}: the backend saw {:?}", echo.clients());
        }
        clients_learn_path_mtu_to_dnat_backend(&lab, front, server.ip()).context(name)?;
    }
    flows.survive()?;
    lab.down()
}

/// The mode `dnat` keeps the client's address as the source of forwarded packets. A router between the directors and
/// the backend therefore addresses its "packet too big" errors to the client.
fn clients_learn_path_mtu_to_dnat_backend(lab: &Lab, front: SocketAddr, to: IpAddr) -> Result<()> {
    run_in(lab.router(), &format!("ip route replace {to} dev b1 mtu lock 1400"))?;
    let exchange = lab.exchange(front)?;
    wait_for_rounds([&exchange], 3)?;
    exchange.finish()
}

#[test]
fn connections_to_dead_backend_are_reset_after_configured_delay() -> Result<()> {
    let lab = Lab::serving(2, 2, 1, &[])?;
    // A backend is declared dead a second or two after it last answers a health check. Its clients' connections are
    // reset four seconds later.
    let checks = "--interval 500ms --timeout 400ms --fall 3 --rise 1";
    lab.add_group("two", checks, &[lab.echo(0, PORT)?, lab.echo(1, PORT)?])?;
    lab.add_listener("two", lab.front(PORT), "--reset-dead-after 4s")?;
    let connect = || -> Result<(TcpStream, String)> {
        eventually("a connection is answered", TIMEOUT, || {
            let stream = net::connect_echo(lab.client(), lab.front(PORT), TIMEOUT)?;
            let session = lab.directors[0].session(stream.local_addr()?)?;
            Ok((stream, session.backend))
        })
    };
    let (idle, dead) = connect()?;
    let (mut busy, _) = eventually("a second connection uses the same backend", TIMEOUT, || {
        let (stream, backend) = connect()?;
        ensure!(backend == dead, "{backend}");
        Ok((stream, backend))
    })?;
    // Take down the router's end of the backend's link, so that the backend's own kernel sends no resets.
    let link = dead.rsplit('/').next().context("the backend has no name")?;
    let started = Instant::now();
    run_in(lab.router(), &format!("ip link set {link} down"))?;
    busy.write_all(b"!")?;
    net::expect_end(&busy, ErrorKind::ConnectionReset).context("the busy client")?;
    let took = started.elapsed();
    ensure!(took > Duration::from_secs(4), "the reset came too early, after {took:?}");
    // The reset is sent in reply to a retransmission, and the client retransmits at growing intervals, so allow extra
    // time.
    ensure!(took < Duration::from_secs(15), "the reset came too late, after {took:?}");
    net::expect_end(&idle, ErrorKind::ConnectionReset).context("the idle client")?;
    let (_, next) = connect()?;
    ensure!(next != dead, "a new connection went to the dead backend");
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

/// Starts [`serve`].
fn start_echo(agent: &Agent) -> Result<Background> {
    let mut server = agent.command(std::env::current_exe()?);
    server.args(words("--exact forwarding::serve --ignored --nocapture")).env(SERVE_ENV_VAR, "1");
    let mut server = Background::start(&mut server)?;
    server.wait_for_text(TIMEOUT, "ready").map(|()| server)
}

#[test]
fn direct_return_survives_failover_with_and_without_tunnels() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &LAB_OPTIONS)?;
    let (four, six, b1) = (&lab.spare_vips, &lab.spare_vips6, &lab.backends[0]);
    // The first four cases also have a download. In the last two, the VIP and the backend differ in address family.
    let cases = [
        ("203.0.113.104".parse()?, b1.lan[0], "dsr-l2", ""),
        ("2001:db8:1::104".parse()?, b1.lan[1], "dsr-l2", ""),
        (four[0], b1.addr, "dsr-tunnel", "--tunnel ipip"),
        (four[1], b1.addr, "dsr-tunnel", "--tunnel gre"),
        (four[2], b1.addr, "dsr-tunnel", "--tunnel gue"),
        (six[0], b1.addr6, "dsr-tunnel", "--tunnel ipip"),
        (six[1], b1.addr6, "dsr-tunnel", "--tunnel gre"),
        (six[2], b1.addr6, "dsr-tunnel", "--tunnel gue"),
        (four[3], b1.addr6, "dsr-tunnel", "--tunnel ipip"),
        (six[3], b1.addr, "dsr-tunnel", "--tunnel ipip"),
    ];
    let services = cases.map(|(vip, _, mode, _)| {
        let ports = [("tcp", PORT), ("udp", PORT), ("tcp", 80)];
        ports.map(|(protocol, port)| Agent::service(SocketAddr::new(vip, port), protocol, mode))
    });
    let (agent, mut flows) = (Agent::start(&lab, &services.concat())?, Flows::new(&lab)?);
    let servers = [start_echo(&agent)?, nginx(&lab, &agent, 80, false)?];
    // Iterate in reverse, so that the downloads begin last and are still in progress at the failover.
    for (index, (vip, to, mode, tunnel)) in cases.into_iter().enumerate().rev() {
        let (name, mode) = (format!("case{index}"), format!("{mode} {tunnel}"));
        flows.exchange(&name, (vip, PORT).into(), (to, PORT).into(), &mode)?;
        if index < 4 {
            flows.download(&name, (vip, 80).into(), (to, 80).into(), &format!("--mode {mode}"))?;
        }
    }
    flows.survive()?;
    drop((servers, agent));
    lab.down()
}

/// A backend without the agent runs the service and passes its ordinary health check, but does not accept packets for
/// the VIP.
#[test]
fn dsr_backend_without_agent_gets_no_connections() -> Result<()> {
    let lab = Lab::serving(2, 2, 1, &[])?;
    let agent = Agent::start(&lab, &[Agent::service(lab.front(PORT), "tcp", "dsr-tunnel")])?;
    let server = start_echo(&agent)?;
    let backends = [lab.server(0, PORT), lab.echo(1, PORT)?];
    lab.add_group("two", "--interval 500ms --timeout 400ms", &backends)?;
    lab.add_listener("two", lab.front(PORT), "--mode dsr-tunnel")?;
    Cluster::of(&lab).wait_until_applied(&["two/b2"])?;
    ensure_contains(&lab.holdfast("backend list two")?["backends"][1], &["does not answer for"])?;
    for _ in 0..8 {
        Exchange::tcp(lab.client(), lab.front(PORT))?.finish()?;
    }
    drop((server, agent));
    lab.down()
}
