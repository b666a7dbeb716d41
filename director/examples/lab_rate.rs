//! Compares the CPU cost of forwarding a packet with Holdfast, with the kernel's NAT, and with two minimal forwarders.
//! The forwarders are measured one after another on the same veth pair.
//!
//! ```text
//! lab_rate [--flows N[,N...]] [--rounds N] [--seconds N]      (as root)
//! ```
//!
//! A packet socket sends 64-byte UDP packets from N clients. An XDP program, the sink, counts and drops the packets
//! that return. The two minimal forwarders only swap the MAC addresses. One is an XDP program, and the other is a
//! worker thread that uses AF_XDP rings. Holdfast and the kernel translate both addresses and ports.
//!
//! One CPU runs the sender and the sink. A second CPU runs the forwarder and all the kernel work that the forwarder
//! causes. The second CPU's time is the figure to compare. The packet rate describes the whole path from sender to
//! sink, and is limited by the sender.

mod support;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use holdfast_director::director::{Director, DirectorConfig};
use holdfast_director::tables::{ForwardingTables, NextHop, NextHops};
use holdfast_director::worker::{Pool, PoolConfig};
use holdfast_schema::config::XdpMode;
use holdfast_schema::flow::Addr;
use holdfast_schema::session::ForwardingMode;
use support::cluster::{ME, cluster};
use support::cpu;
use support::link::{DIRECTOR_MAC, Link, PEER_MAC, privileged, wait_for};
use support::reflector::Reflector;
use support::traffic::{self, Flow, Traffic};

const VIP: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 10);
const PORT: u16 = 53;
/// The forwarder's CPU. The sender and the sink run on `SENDER_CPU`.
const FORWARDER_CPU: usize = 1;
const SENDER_CPU: usize = 0;
/// The number of packets sent between two reads of the clock.
const PACKETS_PER_CLOCK_READ: u64 = 100_000;
/// The number of local IP addresses (LIPs) that NAT uses as source addresses, and also the number of backends. Together
/// they provide enough ports for a million flows that are all new at once.
const ADDRESS_PAIRS: u8 = 16;

struct Arguments {
    flows: Vec<usize>,
    rounds: usize,
    seconds: u64,
}

fn arguments() -> Result<Arguments> {
    let mut parsed = Arguments { flows: vec![1_000, 100_000], rounds: 5, seconds: 2 };
    let mut args = std::env::args().skip(1);
    while let Some(option) = args.next() {
        let value = args.next().with_context(|| format!("{option} needs a value"))?;
        let bad = || format!("{option}: `{value}` is not a number");
        match option.as_str() {
            "--flows" => {
                let numbers = value.split(',').map(|n| n.parse().with_context(bad));
                parsed.flows = numbers.collect::<Result<_>>()?;
            }
            "--rounds" => parsed.rounds = value.parse().with_context(bad)?,
            "--seconds" => parsed.seconds = value.parse().with_context(bad)?,
            _ => bail!("unknown option {option}; known: --flows, --rounds, --seconds"),
        }
    }
    ensure!(parsed.flows.iter().all(|n| (1..=1_000_000).contains(n)), "--flows: 1 to 1000000");
    ensure!(parsed.rounds > 0 && parsed.seconds > 0, "--rounds and --seconds: at least 1");
    Ok(parsed)
}

fn client(n: usize) -> (Ipv4Addr, u16) {
    let base = u32::from(Ipv4Addr::new(10, 0, 0, 1));
    (Ipv4Addr::from(base + (n >> 14) as u32), 1024 + (n & 0x3fff) as u16)
}

fn forwarding_tables(mode: ForwardingMode) -> Arc<ForwardingTables> {
    let lips: Vec<IpAddr> =
        (1..=ADDRESS_PAIRS).map(|n| Ipv4Addr::new(198, 51, 100, n).into()).collect();
    let backends: Vec<SocketAddr> =
        (1..=ADDRESS_PAIRS).map(|n| ([198, 18, 0, n], 5353).into()).collect();
    let mut cluster = cluster((VIP, PORT).into(), &lips, &backends);
    cluster.listeners.values_mut().for_each(|listener| listener.spec.mode = mode);
    let hop = Some(NextHop { src_mac: DIRECTOR_MAC, dst_mac: PEER_MAC, mtu: 1_500 });
    // In `dsr-l2` mode, the backends must be on the local link, so each backend gets a host route.
    let hosts = backends.iter().map(|backend| format!("{}/32", backend.ip()));
    let prefixes = hosts.chain(["0.0.0.0/0".to_owned()]);
    let hops = prefixes.map(|prefix| (prefix.parse().expect("valid prefix"), hop)).collect();
    let hops = Arc::new(NextHops::new(hops));
    Arc::new(ForwardingTables::build(&cluster, ME, &|_| true, hops, None))
}

/// How a packet is forwarded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Setup {
    Nat,
    /// An XDP program that only sends each frame back.
    Program,
    /// A worker thread that only sends each frame back, through its AF_XDP rings.
    Bare,
    Holdfast,
    /// Holdfast with forwarding in the XDP program (the fast lane) disabled, so that a worker thread forwards every
    /// packet.
    Worker,
    /// Holdfast in a mode other than full NAT.
    Mode(ForwardingMode),
}

const SETUPS: [(Setup, &str); 8] = [
    (Setup::Nat, "kernel NAT"),
    (Setup::Program, "bare XDP"),
    (Setup::Bare, "bare AF_XDP"),
    (Setup::Holdfast, "Holdfast"),
    (Setup::Worker, "worker only"),
    (Setup::Mode(ForwardingMode::Dnat), "dnat"),
    (Setup::Mode(ForwardingMode::DsrL2), "dsr-l2"),
    (Setup::Mode(ForwardingMode::DsrTunnel), "dsr-tunnel"),
];

/// One measurement.
#[derive(Clone, Copy)]
struct Rate {
    /// The rate of returning packets, in millions per second.
    mpps: f64,
    /// The forwarder's CPU time per packet, in ns.
    cpu_ns: f64,
}

struct Bench {
    link: Link,
    traffic: Traffic,
    flows: Vec<Flow>,
}

impl Bench {
    /// Creates a veth link. Each end receives on its own kernel thread, so that the CPU time of the two ends can be
    /// measured separately.
    fn new() -> Result<Bench> {
        let link = Link::new(1);
        for (end, interface) in [(&link.director, "d0"), (&link.peer, "p0")] {
            // veth receives through NAPI only with GRO or an XDP program.
            end.command("ethtool", &format!("-K {interface} gro on"));
            let threaded =
                format!("mount -t sysfs none /sys && echo 1 > /sys/class/net/{interface}/threaded");
            end.run(|| -> Result<()> {
                let status =
                    Command::new("unshare").args(["-m", "sh", "-c", &threaded]).status()?;
                ensure!(status.success(), "cannot enable threaded NAPI on {interface}");
                Ok(())
            })?;
        }
        link.director.run(|| -> Result<()> {
            for (setting, value) in
                [("ip_forward", "1"), ("conf/all/rp_filter", "0"), ("conf/d0/rp_filter", "0")]
            {
                std::fs::write(format!("/proc/sys/net/ipv4/{setting}"), value).context(setting)?;
            }
            Ok(())
        })?;
        link.director.ip("neigh replace 192.0.2.2 lladdr 02:00:00:00:00:70 dev d0 nud permanent");
        link.director.ip("route add default via 192.0.2.2");
        let traffic = traffic::start_on(&link)?;
        Ok(Bench { link, traffic, flows: Vec::new() })
    }

    /// Sets the number of clients whose traffic is sent.
    fn set_flows(&mut self, flows: usize) -> Result<()> {
        self.flows = (0..flows).map(|n| (client(n), (VIP, PORT))).collect();
        self.traffic.set_flows(&self.flows)
    }

    fn measure(&mut self, setup: Setup, seconds: u64) -> Result<Rate> {
        match setup {
            Setup::Nat => self.nat(seconds),
            Setup::Program => {
                let _program = traffic::reflect(&self.link)?;
                self.warm_up_and_measure(seconds)
            }
            Setup::Bare => self.bare(seconds),
            Setup::Holdfast => self.holdfast(seconds, true, ForwardingMode::FullNat),
            Setup::Worker => self.holdfast(seconds, false, ForwardingMode::FullNat),
            Setup::Mode(mode) => self.holdfast(seconds, true, mode),
        }
    }

    fn nat(&mut self, seconds: u64) -> Result<Rate> {
        let rules = format!(
            "table ip nat {{\n\
             chain to {{ type nat hook prerouting priority -100; \
               ip daddr {VIP} udp dport {PORT} dnat to 198.18.0.1-198.18.0.{ADDRESS_PAIRS}:5353; }}\n\
             chain from {{ type nat hook postrouting priority 100; ip daddr 198.18.0.0/24 masquerade; }}\n\
             }}"
        );
        self.nft(&rules)?;
        let rate = self.warm_up_and_measure(seconds);
        self.nft("delete table ip nat")?;
        rate
    }

    fn nft(&self, rules: &str) -> Result<()> {
        let status = self.link.director.run(|| Command::new("nft").arg(rules).status())?;
        ensure!(status.success(), "nft {rules}");
        Ok(())
    }

    fn bare(&mut self, seconds: u64) -> Result<Rate> {
        let pool = self.link.director.run(|| {
            let config = PoolConfig { mode: XdpMode::Native, ..PoolConfig::new("d0") };
            let tables = forwarding_tables(ForwardingMode::FullNat);
            Pool::start(&config, tables.vips(), tables.lips(), |_, _| Reflector)
        })?;
        let rate = self.warm_up_and_measure(seconds);
        pool.stop();
        rate
    }

    fn holdfast(&mut self, seconds: u64, fast_lane: bool, mode: ForwardingMode) -> Result<Rate> {
        let capacity = (self.flows.len() * 2).max(4_096) as u32;
        let config = DirectorConfig {
            mode: XdpMode::Native,
            fast_lane,
            max_half_open: capacity,
            max_sessions: capacity,
            ..DirectorConfig::new("d0", ME, 1)
        };
        let director =
            self.link.director.run(|| Director::start(config, forwarding_tables(mode)))?;
        if !mode.is_direct() {
            self.establish_sessions(&director)?;
        }
        let rate = self.warm_up_and_measure(seconds)?;
        let (counters, sessions) = (director.counters()?.packets, director.sessions());
        ensure!(
            sessions.sessions() as usize == self.flows.len()
                && counters.dropped_packets() * 100 < counters.forwarded_packets(),
            "invalid measurement (wrong session count or too many drops): {} sessions, {counters:?}",
            sessions.sessions()
        );
        let in_fast_lane = director.fast_lane().0.to_backend_packets * 3;
        ensure!(
            !fast_lane || mode.is_direct() || in_fast_lane > counters.forwarded_packets(),
            "too few packets used the fast lane: {counters:?}"
        );
        director.stop();
        Ok(rate)
    }

    /// Opens a session for each flow, and establishes it with a reply from its backend.
    fn establish_sessions(&mut self, director: &Director) -> Result<()> {
        self.traffic.send(self.flows.len() as u64)?;
        let mut answers: Vec<Flow> = Vec::new();
        director.sessions().for_each(0, |session, _| {
            let end = |addr: Addr, port| addr.v4_octets().map(|ip| (Ipv4Addr::from(ip), port));
            let reply = &session.reply;
            let ends = end(reply.src, reply.src_port).zip(end(reply.dst, reply.dst_port));
            answers.extend(ends);
        });
        self.traffic.set_flows(&answers)?;
        self.traffic.send(answers.len() as u64)?;
        self.traffic.set_flows(&self.flows)?;
        // The XDP program takes over the forwarding of a flow (the fast lane) after the flow's second packet.
        for _ in 0..3 {
            self.traffic.send(self.flows.len() as u64)?;
        }
        Ok(())
    }

    /// Sends two packets of each flow so that the forwarder knows all flows, and then measures the rate.
    fn warm_up_and_measure(&mut self, seconds: u64) -> Result<Rate> {
        wait_for("the link's NAPI thread starts", || !cpu::napi_threads("d0").is_empty());
        let mut forwarder = cpu::napi_threads("d0");
        forwarder.extend(cpu::threads("hf-worker-"));
        forwarder.iter().for_each(|thread| cpu::bind(*thread, FORWARDER_CPU));
        cpu::napi_threads("p0").iter().for_each(|thread| cpu::bind(*thread, SENDER_CPU));
        for _ in 0..2 {
            self.traffic.send(self.flows.len() as u64)?;
        }
        let (start, before, spent) =
            (Instant::now(), self.traffic.arrived()?, cpu::spent_ns(&forwarder));
        let (mut sent, mut lost) = (0, 0);
        while start.elapsed() < Duration::from_secs(seconds) {
            lost += self.traffic.send(PACKETS_PER_CLOCK_READ)?;
            sent += PACKETS_PER_CLOCK_READ;
        }
        let arrived = (self.traffic.arrived()? - before) as f64;
        ensure!(lost * 20 < sent, "{lost} of {sent} packets were lost");
        Ok(Rate {
            mpps: arrived / start.elapsed().as_secs_f64() / 1e6,
            cpu_ns: (cpu::spent_ns(&forwarder) - spent) as f64 / arrived,
        })
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let (low, high) = ((values.len() - 1) / 2, values.len() / 2);
    f64::midpoint(values[low], values[high])
}

fn main() -> Result<()> {
    let arguments = arguments()?;
    if !privileged() {
        return Ok(());
    }
    cpu::bind(0, SENDER_CPU);
    let mut bench = Bench::new()?;
    for &flows in &arguments.flows {
        bench.set_flows(flows)?;
        let mut rounds = Vec::new();
        for _ in 0..arguments.rounds {
            let rates = SETUPS.map(|(setup, name)| {
                bench.measure(setup, arguments.seconds).with_context(|| name.to_owned())
            });
            rounds.push(rates.into_iter().collect::<Result<Vec<Rate>>>()?);
        }
        println!("{flows} flows  CPU ns per packet   of kernel NAT     Mpps");
        for (at, (_, name)) in SETUPS.iter().enumerate() {
            let median_of =
                |metric: &dyn Fn(&Vec<Rate>) -> f64| median(rounds.iter().map(metric).collect());
            println!(
                "{name:<12} {:>18.0} {:>15.2} {:>8.3}",
                median_of(&|round| round[at].cpu_ns),
                median_of(&|round| round[at].cpu_ns / round[0].cpu_ns),
                median_of(&|round| round[at].mpps)
            );
        }
    }
    Ok(())
}
