//! Starts one forwarder at a time on a veth pair, and measures its CPU time.

mod syns;

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_director::director::{Director, DirectorConfig};
use holdfast_director::worker::{Pool, PoolConfig};
use holdfast_schema::config::XdpMode;
use holdfast_test_support::link::{Link, wait_for};

use crate::setups::{self, ADDRESS_PAIRS, BACKEND_PORT, Family, Forwarder, Holdfast, PORT};
use crate::support::cluster::ME;
use crate::support::cpu;
use crate::support::reflector::Reflector;
use crate::support::traffic::{self, Flow, Traffic};

/// The CPU of the sender and the sink.
const SENDER_CPU: usize = 0;

/// The number of packets sent between two reads of the clock.
const PACKETS_PER_CLOCK_READ: u64 = 10_000;

/// One measurement.
#[derive(Clone, Copy)]
pub struct Rate {
    /// The forwarder's CPU time per packet, in ns.
    pub cpu_ns: f64,
    /// The share of the packets that Holdfast's XDP program forwarded.
    pub fast_lane_share: f64,
}

pub struct Bench {
    /// The number of clients.
    pub flows: usize,
    link: Link,
    traffic: Traffic,
    time: Duration,
    forwarder_cpu: usize,
}

impl Bench {
    /// Creates a veth link. Each end receives on its own kernel thread, so that the CPU time of the two ends can be
    /// measured separately.
    pub fn new(time: Duration) -> Result<Bench> {
        let forwarder_cpu = usize::from(std::thread::available_parallelism()?.get() > 1);
        cpu::bind(0, SENDER_CPU);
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
        // IPVS's direct routing needs the backends on the local link.
        link.director.ip("route add 198.18.0.0/24 dev d0");
        for backend in Family::V4.backends() {
            link.director.ip(&format!(
                "neigh replace {backend} lladdr 02:00:00:00:00:70 dev d0 nud permanent"
            ));
        }
        let traffic = traffic::start_on(&link)?;
        Ok(Bench { flows: 1, link, traffic, time, forwarder_cpu })
    }

    /// Whether IPVS can be configured.
    pub fn has_ipvs(&self) -> bool {
        let listed = self.link.director.run(|| Command::new("ipvsadm").arg("-Ln").output());
        listed.is_ok_and(|output| output.status.success())
    }

    /// Measures a forwarder with clients of one address family.
    pub fn measure(&mut self, forwarder: Forwarder, client: Family) -> Result<Rate> {
        let flows: Vec<Flow> = (0..self.flows).map(|n| (client.client(n), client.vip())).collect();
        self.traffic.set_flows(&flows)?;
        match forwarder {
            Forwarder::BareXdp => {
                let _program = traffic::reflect(&self.link)?;
                self.warm_up_and_measure(|| 0)
            }
            Forwarder::BareWorker => self.bare_worker(),
            Forwarder::Nat => self.nat(),
            Forwarder::Ipvs { direct } => self.ipvs(direct),
            Forwarder::Holdfast(holdfast) => self.holdfast(holdfast, client, &flows),
        }
    }

    fn nat(&mut self) -> Result<Rate> {
        let vip = Family::V4.vip().ip();
        let rules = format!(
            "table ip nat {{\n\
             chain to {{ type nat hook prerouting priority -100; \
               ip daddr {vip} udp dport {PORT} dnat to 198.18.0.1-198.18.0.{ADDRESS_PAIRS}:{BACKEND_PORT}; }}\n\
             chain from {{ type nat hook postrouting priority 100; ip daddr 198.18.0.0/24 masquerade; }}\n\
             }}"
        );
        self.nft(&rules)?;
        let rate = self.warm_up_and_measure(|| 0);
        self.nft("delete table ip nat")?;
        rate
    }

    fn nft(&self, rules: &str) -> Result<()> {
        let status = self.link.director.run(|| Command::new("nft").arg(rules).status())?;
        ensure!(status.success(), "nft {rules}");
        Ok(())
    }

    fn ipvs(&mut self, direct: bool) -> Result<Rate> {
        let vip = Family::V4.vip();
        let director = &self.link.director;
        director.ip(&format!("address add {}/32 dev d0", vip.ip()));
        // IPVS keeps the connections of a deleted service, and would reuse them with their old forwarding method. This
        // setting makes it schedule their packets again.
        director.command("sysctl", "-qw net.ipv4.vs.expire_nodest_conn=1");
        director.command("ipvsadm", &format!("-A -u {vip} -s rr"));
        let (port, method) = if direct { (PORT, "-g") } else { (BACKEND_PORT, "-m") };
        for backend in Family::V4.backends() {
            director.command("ipvsadm", &format!("-a -u {vip} -r {backend}:{port} {method}"));
        }
        let rate = self.warm_up_and_measure(|| 0);
        self.link.director.command("ipvsadm", "-C");
        self.link.director.ip(&format!("address del {}/32 dev d0", vip.ip()));
        rate
    }

    fn bare_worker(&mut self) -> Result<Rate> {
        let pool = self.link.director.run(|| {
            let config = PoolConfig { mode: XdpMode::Native, ..PoolConfig::new("d0") };
            let tables = setups::plain_tables();
            Pool::start(&config, tables.vips(), tables.lips(), |_, _| Reflector)
        })?;
        let rate = self.warm_up_and_measure(|| 0);
        pool.stop();
        rate
    }

    fn holdfast(&mut self, holdfast: Holdfast, client: Family, flows: &[Flow]) -> Result<Rate> {
        let capacity = (self.flows * 2).max(4_096) as u32;
        let config = DirectorConfig {
            mode: XdpMode::Native,
            fast_lane: holdfast.fast_lane,
            max_half_open: capacity,
            max_sessions: capacity,
            ..DirectorConfig::new("d0", ME, 1)
        };
        let director =
            self.link.director.run(|| Director::start(config, holdfast.tables(client)))?;
        // The second packet of each flow makes up for a lost first packet.
        self.traffic.send(2 * self.flows as u64)?;
        if !holdfast.mode.is_direct() {
            self.send_replies(&director)?;
            self.traffic.set_flows(flows)?;
        }
        // The XDP program takes over the forwarding of a flow (the fast lane) after the flow's second packet.
        self.traffic.send(3 * self.flows as u64)?;
        // Opening the sessions at full speed can overload the worker, which then drops first packets.
        let before = director.counters()?.packets;
        let rate = self.warm_up_and_measure(|| director.fast_lane().0.to_backend_packets)?;
        let counters = director.counters()?.packets;
        let sessions = director.sessions().sessions();
        let dropped = counters.dropped_packets() - before.dropped_packets();
        let forwarded = counters.forwarded_packets() - before.forwarded_packets();
        ensure!(
            sessions as usize == self.flows && dropped * 100 < forwarded,
            "invalid measurement (wrong session count or too many drops): {sessions} sessions, {counters:?}"
        );
        director.stop();
        Ok(rate)
    }

    /// Establishes each session with a reply from its backend.
    fn send_replies(&mut self, director: &Director) -> Result<()> {
        let mut replies: Vec<Flow> = Vec::new();
        director.sessions().inspection().for_each(0, |session, _| {
            let reply = &session.reply;
            replies.push((
                (reply.src.to_ip(), reply.src_port).into(),
                (reply.dst.to_ip(), reply.dst_port).into(),
            ));
        });
        self.traffic.set_flows(&replies)?;
        self.traffic.send(replies.len() as u64).map(drop)
    }

    /// Sends two packets of each flow so that the forwarder knows all flows, and then measures. `in_fast_lane` returns
    /// the number of packets that Holdfast's XDP program has forwarded.
    fn warm_up_and_measure(&mut self, in_fast_lane: impl Fn() -> u64) -> Result<Rate> {
        wait_for("the link's NAPI thread starts", || !cpu::napi_threads("d0").is_empty());
        let mut forwarder = cpu::napi_threads("d0");
        forwarder.extend(cpu::threads("hf-worker-"));
        for thread in forwarder.iter() {
            cpu::bind(*thread, self.forwarder_cpu);
        }
        for thread in cpu::napi_threads("p0").iter() {
            cpu::bind(*thread, SENDER_CPU);
        }
        self.traffic.send(2 * self.flows as u64)?;
        let before = self.traffic.arrived()?;
        let fast_before = in_fast_lane();
        let start = Instant::now();
        let spent = cpu::spent_ns(&forwarder);
        let mut sent = 0;
        let mut lost = 0;
        while sent == 0 || start.elapsed() < self.time {
            lost += self.traffic.send(PACKETS_PER_CLOCK_READ)?;
            sent += PACKETS_PER_CLOCK_READ;
        }
        let arrived = (self.traffic.arrived()? - before) as f64;
        ensure!(lost * 20 < sent, "{lost} of {sent} packets were lost");
        Ok(Rate {
            cpu_ns: (cpu::spent_ns(&forwarder) - spent) as f64 / arrived,
            fast_lane_share: (in_fast_lane() - fast_before) as f64 / arrived,
        })
    }
}
