//! Compares the CPU time for answering a forged SYN: Holdfast, the kernel's SYNPROXY and a bare XDP program.
//!
//! The manual's figures are from three rounds with 100,000 sources.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Result, ensure};
use etherparse::PacketBuilder;
use etherparse::TcpOptionElement::{
    MaximumSegmentSize, Noop, SelectiveAcknowledgementPermitted, Timestamp, WindowScale,
};
use holdfast_director::director::{Director, DirectorConfig};
use holdfast_director::syn_cookie::CookieKeys;
use holdfast_director::tables::{ForwardingTables, NextHop, NextHops};
use holdfast_schema::config::{SynCookies, XdpMode};
use holdfast_test_support::link::{DIRECTOR_MAC, PEER_MAC};
use holdfast_test_support::rounds::{Rounds, Summary, print_row};

use super::{Bench, Rate};
use crate::setups::{BACKEND_PORT, Family, PORT};
use crate::support::cluster::{ME, cluster};
use crate::support::traffic;

/// Builds the SYN of client `n`, with the options that Linux sends.
fn syn(n: usize) -> Result<Vec<u8>> {
    let client = Family::V4.client(n);
    let (IpAddr::V4(from), IpAddr::V4(to)) = (client.ip(), Family::V4.vip().ip()) else {
        unreachable!("the family is IPv4")
    };
    let options = [
        MaximumSegmentSize(1_460),
        SelectiveAcknowledgementPermitted,
        Timestamp(1, 0),
        Noop,
        WindowScale(7),
    ];
    let ip = PacketBuilder::ethernet2(PEER_MAC, DIRECTOR_MAC).ipv4(from.octets(), to.octets(), 64);
    let mut frame = Vec::new();
    ip.tcp(client.port(), PORT, n as u32, 64_240)
        .syn()
        .options(&options)?
        .write(&mut frame, &[])?;
    Ok(frame)
}

fn tables() -> Result<Arc<ForwardingTables>> {
    let backends = Vec::from_iter(Family::V4.backends().map(|ip| (ip, BACKEND_PORT).into()));
    let mut cluster = cluster(Family::V4.vip(), &[[198, 51, 100, 1].into()], &backends);
    let listener =
        cluster.listeners.get_mut("listener-tcp").expect("the cluster has a TCP listener");
    listener.spec.options.syn_cookies = SynCookies::Always;
    let hop = NextHop { src_mac: holdfast_director::port::alias(0), dst_mac: PEER_MAC, mtu: 1_500 };
    let hops = Arc::new(NextHops::new([("0.0.0.0/0".parse()?, Some(hop))].into()));
    Ok(Arc::new(ForwardingTables::build(&cluster, ME, &|_| true, hops, None)))
}

impl Bench {
    /// Measures the three forwarders in a rotating order, and prints the results.
    pub fn compare_syns(&mut self, rounds: Rounds) -> Result<()> {
        type Measure = fn(&mut Bench) -> Result<Rate>;
        self.traffic.set_frames((0..self.flows).map(syn).collect::<Result<_>>()?);
        let mut forwarders: Vec<(&str, &str, Measure)> = vec![
            ("Holdfast", "", Bench::cookies),
            ("a bare XDP program", "1.3", Bench::reflected_syns),
        ];
        match self.with_synproxy(|_| Ok(())) {
            Ok(()) => forwarders.push(("SYNPROXY", "under 1", Bench::synproxy)),
            Err(_) => println!("SYNPROXY is not measured, because nft or the kernel lacks it"),
        }
        let mut ns = vec![Vec::new(); forwarders.len()];
        let ratios = |a: &[f64], b: &[f64]| Summary::of(a.iter().zip(b).map(|(a, b)| a / b));
        while rounds.continues(ns[0].len(), || ratios(&ns[0], &ns[1]).is_narrow()) {
            for index in (0..ns.len()).cycle().skip(ns[0].len()).take(ns.len()) {
                ns[index].push(forwarders[index].2(self)?.cpu_ns);
            }
        }
        for ((name, target, _), times) in forwarders.into_iter().zip(&ns) {
            println!("{name}: {:.0} ns per SYN", Summary::of(times.clone()));
            if !target.is_empty() {
                let what =
                    format!("CPU time for a forged SYN against {name}, {} flows", self.flows);
                print_row(&what, target, ratios(&ns[0], times), 2);
            }
        }
        Ok(())
    }

    fn reflected_syns(&mut self) -> Result<Rate> {
        let _program = traffic::reflect(&self.link)?;
        self.warm_up_and_measure(|| 0)
    }

    fn cookies(&mut self) -> Result<Rate> {
        let config = DirectorConfig { mode: XdpMode::Native, ..DirectorConfig::new("d0", ME, 1) };
        let tables = tables()?;
        let director = self.link.director.run(|| Director::start(config, tables))?;
        let keys = CookieKeys { keys: [[1, 2], [3, 4]], issues_second: false };
        director.sessions().cookie_keys.set(&keys);
        // Report a heavy flood on every listener, because the XDP program issues cookies only during such a flood.
        director.tables().listeners().iter().for_each(|l| _ = l.flood.count_begun(10_000));
        director.review_floods(1);
        let rate = self.warm_up_and_measure(|| 0)?;
        ensure!(director.sessions().sessions() == 0, "invalid measurement: SYNs opened sessions");
        director.stop();
        Ok(rate)
    }

    fn synproxy(&mut self) -> Result<Rate> {
        self.with_synproxy(|bench| bench.warm_up_and_measure(|| 0))
    }

    /// Runs `work` with SYNPROXY rules installed. The rules drop any SYN that SYNPROXY does not answer, so that only
    /// its SYN-ACKs reach the sink.
    fn with_synproxy<T>(&mut self, work: impl FnOnce(&mut Bench) -> Result<T>) -> Result<T> {
        self.nft(&format!(
            "table ip cookies {{\n\
             chain early {{ type filter hook prerouting priority raw; tcp dport {PORT} tcp flags syn notrack; }}\n\
             chain answer {{ type filter hook forward priority 0; policy drop; \
               tcp dport {PORT} ct state invalid,untracked synproxy mss 1460 wscale 7 timestamp sack-perm; }}\n\
             }}"
        ))?;
        let result = work(self);
        self.nft("delete table ip cookies")?;
        result
    }
}
