//! Tests that `holdfast status` reports network faults as outages within 15 s, and that it reports no outage in a
//! healthy cluster.

use std::collections::BTreeSet;
use std::fs;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_tests::exchange::{Echo, Exchange};
use holdfast_tests::reply_routes::route_replies_via_directors;
use holdfast_tests::service::{counter_value, listen_with};
use holdfast_tests::{Director, Lab, eventually, in_netns, run};
use serde_json::Value;

/// The time within which an outage has to be reported.
const REPORT_DEADLINE: Duration = Duration::from_secs(15);
const TIMEOUT: Duration = Duration::from_secs(60);

const LIP_POOL: &str = "198.51.100.0/26";
const DNAT_PORT: u16 = 9001;

/// Repeats an action in a namespace until the returned sender is dropped.
fn repeat(netns: &str, pause_ms: u64, action: impl Fn() + Send + 'static) -> Sender<()> {
    let ((running, stop), netns) = (channel(), netns.to_owned());
    std::thread::spawn(move || {
        in_netns(&netns, move || {
            let pause = Duration::from_millis(pause_ms);
            while stop.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                action();
            }
            Ok(())
        })
    });
    running
}

/// Sends a datagram from a new port.
fn send_datagram(to: SocketAddr) {
    UdpSocket::bind("0.0.0.0:0").and_then(|socket| socket.send_to(b"log line", to)).ok();
}

struct Network {
    lab: Lab,
    directors: Vec<Director>,
    router: String,
    backend: String,
    /// The directory of the router's routing daemon (BIRD), and the text of that daemon's correct configuration.
    bird: (PathBuf, String),
}

impl Network {
    fn run(&self, netns: &str, command: &str) -> Result<()> {
        let (program, arguments) =
            command.split_once(' ').context("the command has no arguments")?;
        run(self.lab.command_in(netns, program).args(arguments.split(' ')), TIMEOUT)?.ok().map(drop)
    }

    /// Replaces the test's nftables rule on a netfilter hook of a machine. An empty `rule` removes the previous rule.
    fn filter(&self, netns: &str, hook: &str, rule: &str) -> Result<()> {
        let rules = format!(
            "add table inet fault\ndelete table inet fault\n\
             table inet fault {{\nchain rules {{\ntype filter hook {hook} priority 0\n{rule}\n}}\n}}"
        );
        run(self.lab.command_in(netns, "nft").arg(rules), TIMEOUT)?.ok().map(drop)
    }

    /// Reconfigures the router's BIRD, starting from its correct configuration. Each entry of `mistakes` is a piece of
    /// correct text and the wrong text that replaces it.
    fn configure_router(&self, mistakes: &[(&str, &str)]) -> Result<()> {
        let (dir, mut text) = self.bird.clone();
        for (right, wrong) in mistakes {
            ensure!(text.contains(right), "the router's configuration has no {right:?}");
            text = text.replace(right, wrong);
        }
        fs::write(dir.join("bird.conf"), text)?;
        let mut birdc = Command::new("birdc");
        let reply =
            run(birdc.arg("-s").arg(dir.join("bird.ctl")).arg("configure"), TIMEOUT)?.ok()?;
        ensure!(reply.contains("Reconfig"), "{reply}");
        Ok(())
    }

    fn set_mtu(&self, directors: &[Director], mtu: u16) -> Result<()> {
        directors.iter().try_for_each(|director| {
            let interface = self.lab.interface(&director.netns)?;
            self.run(&director.netns, &format!("ip link set {interface} mtu {mtu}"))
        })
    }

    fn outages(&self, director: &Director) -> Result<Vec<Value>> {
        let status = self.lab.query(director, &["status"])?;
        status["cluster"]["outages"].as_array().cloned().context("the status has no outages")
    }

    fn metric(&self, director: &Director, series: &str) -> Result<u64> {
        counter_value(&self.lab, &self.router, &director.metrics, series)
    }

    fn expect_no_outage(&self) -> Result<()> {
        self.directors.iter().try_for_each(|director| {
            let outages = self.outages(director)?;
            ensure!(outages.is_empty(), "{} reports {outages:?}", director.id);
            Ok(())
        })
    }

    /// Waits until every director reports the expected outages and no outage of another kind. Each entry of `expected`
    /// is a kind of outage and a text that its report must contain.
    fn expect(&self, expected: &[(&str, &str)]) -> Result<()> {
        let (started, kinds) = (Instant::now(), BTreeSet::from_iter(expected.iter().map(|e| e.0)));
        eventually(&format!("{kinds:?} is reported"), REPORT_DEADLINE, || {
            self.directors.iter().try_for_each(|director| {
                let outages = self.outages(director)?;
                let has = |(kind, text): &(&str, &str)| {
                    outages.iter().any(|o| o["kind"] == *kind && o.to_string().contains(text))
                };
                let found: BTreeSet<_> =
                    outages.iter().filter_map(|o| o["kind"].as_str()).collect();
                ensure!(found == kinds && expected.iter().all(has), "{outages:#?}");
                Ok(())
            })
        })?;
        let check = self.lab.holdfast(&self.directors[0], &["status", "--check-services"])?;
        println!("{kinds:?} after {:.1?}: {}", started.elapsed(), check.stderr);
        ensure!(check.code == 5, "--check-services exits with {}", check.code);
        for (kind, text) in expected {
            ensure!(check.stderr.contains(text), "no {text:?} in {}", check.stderr);
            let series = format!("holdfast_outages{{kind=\"{kind}\"}}");
            let each = self.directors.iter().map(|director| self.metric(director, &series));
            ensure!(each.sum::<Result<u64>>()? > 0, "{series} is 0");
        }
        Ok(())
    }

    fn wait_for_recovery(&self) -> Result<()> {
        eventually("the outages end", TIMEOUT, || {
            self.expect_no_outage()?;
            self.lab.holdfast(&self.directors[0], &["status", "--check-services"])?.ok().map(drop)
        })
    }

    /// Runs a drain or undrain to completion, and checks that no director reports an outage during it.
    fn run_planned_change(&self, verb: &str) -> Result<()> {
        let director = &self.directors[1];
        std::thread::scope(|scope| {
            let change = scope.spawn(|| {
                self.lab.holdfast(director, &["node", verb, &director.id])?.ok()?;
                self.lab.wait_until_settled(director, TIMEOUT).map(drop)
            });
            let watched = eventually(verb, 2 * TIMEOUT, || {
                let outage = self.expect_no_outage();
                ensure!(outage.is_err() || change.is_finished(), "the change is in progress");
                Ok(outage)
            });
            change.join().expect("the thread panicked")?;
            watched?.context(format!("during the {verb}"))
        })
    }
}

#[test]
fn network_faults_are_reported_with_cause_and_remedy() -> Result<()> {
    let lab = Lab::up_with(3, 1, 1, &["--families", "both"])?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, server) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let socket_address = |ip: &str, port| anyhow::Ok(SocketAddr::new(ip.parse()?, port));
    route_replies_via_directors(&lab, &[&server], DNAT_PORT)?;
    let mut clients = Vec::new();
    for (name, mode, port) in [("nat", "full-nat", 9000), ("plain", "dnat", DNAT_PORT)] {
        let (front, back) = (socket_address(&vip, port)?, socket_address(&server, port)?);
        Echo::start(&backend, back)?;
        listen_with(&lab, name, &vip, &port.to_string(), &back.to_string(), &["--mode", mode])?;
        eventually("the listener is served", TIMEOUT, || Exchange::tcp(&client, front)?.finish())?;
        let connect = move || drop(TcpStream::connect_timeout(&front, Duration::from_millis(300)));
        clients.push(repeat(&client, 100, connect));
    }
    // Add a UDP service that never replies. Its health check uses TCP.
    let (front, back) = (socket_address(&vip, 514)?, socket_address(&server, 514)?);
    let (_sink, checks) =
        in_netns(&backend, || Ok((UdpSocket::bind(back)?, std::net::TcpListener::bind(back)?)))?;
    // Accept the connections of the health checks. Unaccepted connections would fill the backlog and fail later checks.
    std::thread::spawn(move || checks.incoming().for_each(drop));
    listen_with(&lab, "syslog", &vip, "514", &back.to_string(), &["--protocol", "udp"])?;
    clients.push(repeat(&client, 200, move || send_datagram(front)));

    let (directors, router) = (lab.directors()?, lab.text("/routers/0/netns")?);
    let dir = Path::new(&directors[0].admin_socket).ancestors().nth(2);
    let dir = dir.context("cannot find the lab's folder")?.join("r1");
    let bird = (dir.clone(), fs::read_to_string(dir.join("bird.conf"))?);
    let net = Network { lab, directors, router, backend, bird };

    // A drain is refused until the other directors announce the new VIP.
    net.lab.wait_until_settled(&net.directors[1], TIMEOUT)?;
    net.run_planned_change("drain")?;
    net.run_planned_change("undrain")?;
    check_unrouted_lips_and_mtu_mismatch(&net)?;
    check_bfd_down_lost_replies_and_small_mtus(&net)?;
    check_rejected_routes(&net, &vip)?;
    check_wrong_as_number(&net)?;
    let closed = socket_address(&vip, 9)?;
    // Send up to 5,000 packets a second in a single flow, so that one director receives all of them.
    let socket = in_netns(&client, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    let flood = repeat(&client, 10, move || {
        for _ in 0..50 {
            socket.send_to(b"flood", closed).ok();
        }
    });
    check_flood_with_icmp_filtered(&net)?;
    drop(flood);
    net.wait_for_recovery()?;
    check_services_without_leader(&net)?;
    drop(clients);
    net.lab.down()
}

fn check_unrouted_lips_and_mtu_mismatch(net: &Network) -> Result<()> {
    net.filter(&net.router, "forward", &format!("ip daddr {LIP_POOL} drop"))?;
    net.set_mtu(&net.directors[1..2], 1400)?;
    net.expect(&[
        ("lip_undelivered", "d1: the routers do not deliver LIP 198.51.100."),
        ("listener_unanswered", "listener nat get no answer from nat/b1"),
        ("mtu", "directors differ in MTU (1400 on d2; 1500 on d1, d3)"),
    ])?;
    let unanswered = |listener: &str| {
        let series = format!("holdfast_listener_unanswered{{listener=\"{listener}\"}}");
        net.metric(&net.directors[0], &series)
    };
    ensure!([unanswered("nat")?, unanswered("plain")?, unanswered("syslog")?] == [1, 0, 0]);
    net.filter(&net.router, "forward", "")?;
    net.set_mtu(&net.directors, 1500)?;
    net.wait_for_recovery()
}

/// Injects faults that two other mechanisms cannot detect: the health checks, and the test packets that directors send
/// to their VIPs and LIPs.
fn check_bfd_down_lost_replies_and_small_mtus(net: &Network) -> Result<()> {
    net.configure_router(&[("bfd on;", "bfd off;")])?;
    net.expect(&[("bfd_down", "d1: BFD to 10.71.1.1 is configured but not up")])?;
    ensure!(net.metric(&net.directors[0], "holdfast_bfd_sessions{state=\"down\"}")? == 1);

    net.filter(&net.backend, "input", &format!("ip saddr {LIP_POOL} drop"))?;
    let to_clients = format!("ip daddr 10.72.0.0/16 tcp sport {DNAT_PORT} drop");
    net.filter(&net.router, "forward", &to_clients)?;
    net.set_mtu(&net.directors, 1400)?;
    net.run(&net.router, "sysctl -qw net.ipv4.conf.d3.rp_filter=1")?;
    net.configure_router(&[])?;
    net.expect(&[
        ("listener_unanswered", "nat/b1, which is still counted as healthy"),
        ("listener_unanswered", "firewalls accept the LIP pool"),
        ("listener_unanswered", "listener plain get no answer from plain/b1"),
        ("mtu", "d1, d2, d3: data0 has MTU 1400, but the router sends it packets of 1500 bytes"),
        ("source_filter", "d3: the router on data0 drops packets whose source is another"),
    ])?;
    net.run(&net.router, "sysctl -qw net.ipv4.conf.d3.rp_filter=0")?;
    net.set_mtu(&net.directors, 1500)?;
    net.filter(&net.router, "forward", "")?;
    net.filter(&net.backend, "input", "")?;
    net.wait_for_recovery()
}

/// Makes the router's import policy reject all routes. BGP stays up, and the directors still announce the routes.
fn check_rejected_routes(net: &Network, vip: &str) -> Result<()> {
    net.configure_router(&[("import filter from_directors;", "import none;")])?;
    eventually("the router has no route", TIMEOUT, || {
        ensure!(
            net.run(&net.router, &format!("ip route get {vip}")).is_err(),
            "the route still exists"
        );
        Ok(())
    })?;
    // Connections that began just before the routes disappeared may be reported as unanswered, so allow other kinds of
    // outage too.
    eventually("VIPs and LIPs are reported", REPORT_DEADLINE, || {
        let outages = Value::from(net.outages(&net.directors[0])?).to_string();
        for text in [
            "d1, d2, d3: the routers do not deliver VIP 203.0.113.10, ",
            "2001:db8:2::",
            "inbound policy",
        ] {
            ensure!(outages.contains(text), "no {text:?} in {outages}");
        }
        Ok(())
    })?;
    ensure!(net.lab.holdfast(&net.directors[0], &["status", "--check-services"])?.code == 5);
    ensure!(net.metric(&net.directors[0], "holdfast_outages{kind=\"vip_undelivered\"}")? == 1);
    net.configure_router(&[])?;
    net.wait_for_recovery()
}

fn check_wrong_as_number(net: &Network) -> Result<()> {
    net.configure_router(&[("10.71.3.2 as 65100", "10.71.3.2 as 65199")])?;
    net.expect(&[
        ("bgp_down", "d3: BGP session router1 is down"),
        ("bgp_down", "Received: Bad peer AS"),
    ])?;
    net.configure_router(&[])?;
    net.wait_for_recovery()
}

fn check_flood_with_icmp_filtered(net: &Network) -> Result<()> {
    net.filter(&net.router, "forward", "meta l4proto { icmp, icmpv6 } drop")?;
    eventually("the filter is noticed", REPORT_DEADLINE, || {
        let warnings = net.lab.query(&net.directors[0], &["status"])?["warnings"].to_string();
        let expected =
            |family| format!("d1, d2, d3: delivery of {family} VIPs and LIPs is not verified");
        ensure!(["IPv4", "IPv6"].iter().all(|f| warnings.contains(&expected(f))), "{warnings}");
        Ok(())
    })?;
    net.expect(&[("flood", "most packets are dropped as `no_listener`")])?;
    let leading = |director| Ok(net.lab.query(director, &["status"])?["leading_drop"].clone());
    let leading = net.directors.iter().map(leading).collect::<Result<Vec<Value>>>()?;
    ensure!(leading.iter().any(|drop| drop["reason"] == "no_listener"), "{leading:?}");
    net.filter(&net.router, "forward", "")
}

/// Checks that the last running director still serves, although the cluster has lost its majority.
fn check_services_without_leader(net: &Network) -> Result<()> {
    for director in &net.directors[1..] {
        run(Command::new("kill").args(["-9", &director.daemon.to_string()]), TIMEOUT)?.ok()?;
    }
    let survivor = &net.directors[0];
    eventually("the service check passes without a leader", TIMEOUT, || {
        let status = net.lab.query(survivor, &["status", "--check-services"])?;
        ensure!(status["cluster"]["leader"].is_null(), "there is a leader");
        ensure!(net.metric(survivor, "holdfast_member_up{director=\"d2\"}")? == 0, "d2 is up");
        Ok(())
    })
}
