//! Tests that `holdfast status` reports network faults as outages within 15 s, and that it reports no outage in a
//! healthy cluster.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use holdfast_tests::prelude::*;

/// The time within which an outage has to be reported.
const REPORT_DEADLINE: Duration = Duration::from_secs(15);

const LIP_POOL: &str = "198.51.100.0/26";
const DNAT_PORT: u16 = 9001;

/// Repeats an action in a namespace until the returned sender is dropped.
fn repeat(netns: &str, pause_ms: u64, mut action: impl FnMut() + Send + 'static) -> Sender<()> {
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

struct Network<'a> {
    lab: &'a Lab,
    directors: &'a [Director],
    /// The correct configuration of the router's routing daemon (BIRD).
    bird: String,
}

fn outages(director: &Director) -> Result<Vec<holdfast_admin::Outage>> {
    director.cluster()?.outages.context("the status has no outages")
}

impl Network<'_> {
    /// Reconfigures the router's BIRD, starting from its correct configuration. Each entry of `mistakes` is a piece of
    /// correct text and the wrong text that replaces it.
    fn configure_router(&self, mistakes: &[(&str, &str)]) -> Result<()> {
        let mut text = self.bird.clone();
        for (right, wrong) in mistakes {
            ensure!(text.contains(right), "the router's configuration has no {right:?}");
            text = text.replace(right, wrong);
        }
        self.lab.configure_router(|_| text).map(drop)
    }

    fn set_mtu(&self, directors: &[Director], mtu: u16) -> Result<()> {
        let command = format!("ip link set {} mtu {mtu}", holdfast_chaos::DATA_INTERFACE);
        directors.iter().try_for_each(|director| run_in(&director.netns, &command).map(drop))
    }

    fn expect_no_outage(&self) -> Result<()> {
        self.directors.iter().try_for_each(|director| {
            let outages = outages(director)?;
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
                let outages = outages(director)?;
                let has = |(kind, text): &(&str, &str)| {
                    outages.iter().any(|o| o.kind == *kind && o.to_string().contains(text))
                };
                let found: BTreeSet<_> = outages.iter().map(|o| o.kind.as_str()).collect();
                ensure!(found == kinds && expected.iter().all(has), "{outages:#?}");
                Ok(())
            })
        })?;
        let check = self.directors[0].attempt("status --check-services")?;
        println!("{kinds:?} after {:.1?}: {}", started.elapsed(), check.stderr);
        ensure!(check.code == 5, "--check-services exits with {}", check.code);
        for (kind, text) in expected {
            ensure!(check.stderr.contains(text), "no {text:?} in {}", check.stderr);
            let count =
                Cluster::of(self.lab).total("holdfast_outages", &[&format!("\"{kind}\"")])?;
            ensure!(count > 0.0, "the metrics show no outage {kind}");
        }
        Ok(())
    }

    fn wait_for_recovery(&self) -> Result<()> {
        eventually("the outages end", TIMEOUT, || {
            self.expect_no_outage()?;
            self.directors[0].holdfast("status --check-services").map(drop)
        })
    }

    /// Runs a drain or undrain to completion, and checks that no director reports an outage during it.
    fn run_planned_change(&self, verb: &str) -> Result<()> {
        let director = &self.directors[1];
        std::thread::scope(|scope| {
            let change = scope.spawn(|| {
                director.holdfast(&format!("node {verb} {}", director.id))?;
                director.wait_until_settled(TIMEOUT)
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

/// Invariant: `status` reports network faults within 15 s, and reports none during a drain or undrain.
#[test]
fn network_faults_are_reported_with_cause_and_remedy() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &["--families=both"])?;
    let (client, vip) = (lab.client(), lab.spare_vips[0]);
    route_replies_via_directors(&lab, DNAT_PORT)?;
    let mut clients = Vec::new();
    for (name, mode, port) in [("nat", "full-nat", 9000), ("plain", "dnat", DNAT_PORT)] {
        let front = lab.front(port);
        lab.listen(name, front, lab.echo(0, port)?, &format!("--mode {mode}"))?;
        lab.exchange(front)?.finish()?;
        let connect = move || drop(TcpStream::connect_timeout(&front, Duration::from_millis(300)));
        clients.push(repeat(client, 100, connect));
    }
    // Add a UDP service that never replies. Its health check uses TCP.
    let (front, back) = (lab.front(514), lab.server(0, 514));
    let _sink = in_netns(lab.backend(), || Ok(UdpSocket::bind(back)?))?;
    net::serve(lab.backend(), back, drop)?;
    lab.listen("syslog", front, back, "--protocol udp")?;
    clients.push(repeat(client, 200, move || send_datagram(front)));

    let bird = lab.configure_router(str::to_owned)?;
    let net = Network { lab: &lab, directors: &lab.directors, bird };

    // A drain is refused until the other directors announce the new VIP.
    net.directors[1].wait_until_settled(TIMEOUT)?;
    net.run_planned_change("drain")?;
    net.run_planned_change("undrain")?;
    check_unrouted_lips_and_mtu_mismatch(&net)?;
    check_bfd_down_lost_replies_and_small_mtus(&net)?;
    check_rejected_routes(&net, vip)?;
    check_wrong_as_number(&net)?;
    let closed = lab.front(9);
    // Send 5,000 packets a second in a single flow, so that one director receives all of them. A sender that was
    // delayed catches up.
    let socket = in_netns(client, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    let mut last = Instant::now();
    let flood = repeat(client, 10, move || {
        let pause = std::mem::replace(&mut last, Instant::now()).elapsed();
        for _ in 0..5 * pause.as_millis() {
            socket.send_to(b"flood", closed).ok();
        }
    });
    check_flood_with_icmp_filtered(&net)?;
    drop(flood);
    net.wait_for_recovery()?;
    check_services_without_leader(&net)?;
    drop(clients);
    lab.down()
}

fn check_unrouted_lips_and_mtu_mismatch(net: &Network) -> Result<()> {
    net::filter(net.lab.router(), "forward", &format!("ip daddr {LIP_POOL} drop"))?;
    net.set_mtu(&net.directors[1..2], 1400)?;
    net.expect(&[
        ("lip_undelivered", "d1: the routers do not deliver LIP 198.51.100."),
        ("listener_unanswered", "unanswered at nat/b1"),
        ("mtu", "directors differ in MTU (1400 on d2; 1500 on d1, d3)"),
    ])?;
    let unanswered = |listener: &str| {
        net.directors[0].metric("holdfast_listener_unanswered", &[&format!("\"{listener}\"")])
    };
    ensure!([unanswered("nat")?, unanswered("plain")?, unanswered("syslog")?] == [1.0, 0.0, 0.0]);
    net::filter(net.lab.router(), "forward", "")?;
    net.set_mtu(net.directors, 1500)?;
    net.wait_for_recovery()
}

/// Injects faults that two other mechanisms cannot detect: the health checks, and the test packets that directors send
/// to their VIPs and LIPs.
fn check_bfd_down_lost_replies_and_small_mtus(net: &Network) -> Result<()> {
    net.configure_router(&[("bfd on;", "bfd off;")])?;
    net.expect(&[("bfd_down", "d1: BFD to 10.71.1.1 is configured but not up")])?;
    ensure!(net.directors[0].metric("holdfast_bfd_sessions", &["state=\"down\""])? == 1.0);

    net::filter(net.lab.backend(), "input", &format!("ip saddr {LIP_POOL} drop"))?;
    let to_clients = format!("ip daddr 10.72.0.0/16 tcp sport {DNAT_PORT} drop");
    net::filter(net.lab.router(), "forward", &to_clients)?;
    net.set_mtu(net.directors, 1400)?;
    run_in(net.lab.router(), "sysctl -qw net.ipv4.conf.d3.rp_filter=1")?;
    net.configure_router(&[])?;
    net.expect(&[
        ("listener_unanswered", "unanswered at nat/b1"),
        ("listener_unanswered", "firewalls accept the LIP pool"),
        ("listener_unanswered", "at plain/b1"),
        ("mtu", "d1, d2, d3: data0 has MTU 1400, but the router sends it packets of 1500 bytes"),
        ("source_filter", "d3: the router on data0 drops packets whose source is another"),
    ])?;
    run_in(net.lab.router(), "sysctl -qw net.ipv4.conf.d3.rp_filter=0")?;
    net.set_mtu(net.directors, 1500)?;
    net::filter(net.lab.router(), "forward", "")?;
    net::filter(net.lab.backend(), "input", "")?;
    net.wait_for_recovery()
}

/// Makes the router's import policy reject all routes. BGP stays up, and the directors still announce the routes.
fn check_rejected_routes(net: &Network, vip: IpAddr) -> Result<()> {
    net.configure_router(&[("import filter from_directors;", "import none;")])?;
    until("the router has no route", TIMEOUT, || {
        Ok(run_in(net.lab.router(), &format!("ip route get {vip}")).is_err())
    })?;
    // Connections that began just before the routes disappeared may be reported as unanswered, so allow other kinds of
    // outage too.
    let undelivered = "d1, d2, d3: the routers do not deliver VIP 203.0.113.10, ";
    let texts = [undelivered, "2001:db8:2::", "inbound policy"];
    wait_for_text(&texts, REPORT_DEADLINE, || Ok(json!(outages(&net.directors[0])?)))?;
    ensure!(net.directors[0].attempt("status --check-services")?.code == 5);
    ensure!(net.directors[0].metric("holdfast_outages", &["\"vip_undelivered\""])? == 1.0);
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
    net::filter(net.lab.router(), "forward", "meta l4proto { icmp, icmpv6 } drop")?;
    let text = |family| format!("d1, d2, d3: delivery of {family} VIPs and LIPs is not verified");
    wait_for_text(&[&text("IPv4"), &text("IPv6")], REPORT_DEADLINE, || {
        net.directors[0].warnings()
    })?;
    net.expect(&[("flood", "most packets are dropped as `no_listener`")])?;
    let leading = concurrently(net.directors, |director| Ok(director.status()?.leading_drop))?;
    ensure!(leading.iter().flatten().any(|drop| drop.reason == "no_listener"), "{leading:?}");
    net::filter(net.lab.router(), "forward", "")
}

/// Checks that the last running director still serves, although the cluster has lost its majority.
fn check_services_without_leader(net: &Network) -> Result<()> {
    net.directors[1..].iter().try_for_each(Director::kill)?;
    let survivor = &net.directors[0];
    eventually("the service check passes without a leader", TIMEOUT, || {
        let status = survivor.holdfast("status --check-services")?;
        ensure!(status["cluster"]["leader"].is_null(), "there is a leader");
        ensure!(survivor.metric("holdfast_member_up", &["director=\"d2\""])? == 0.0, "d2 is up");
        Ok(())
    })
}
