//! Tests fragmented UDP datagrams between real kernels. The router sends the first fragment of each datagram to one
//! director and the remaining fragments to another director.

use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::exchange::{Echo, Exchange};
use holdfast_tests::service::{counter_value, listen_with};
use holdfast_tests::{Lab, eventually, run};

const TIMEOUT: Duration = Duration::from_secs(20);
const PORT: u16 = 9000;
const DATAGRAM_BYTES: usize = 4_000;

/// Makes the router send the first fragment of each datagram for `vip` to one director, and later fragments to the
/// other.
fn split_fragments(lab: &Lab, router: &str, vip: IpAddr) -> Result<()> {
    let (family, ip, later) = match vip {
        IpAddr::V4(_) => ("-4", "ip", "ip frag-off & 0x1fff != 0"),
        IpAddr::V6(_) => ("-6", "ip6", "frag frag-off != 0"),
    };
    let run_ip = |args: &str| -> Result<String> {
        run(Command::new("ip").args(["-n", router, family]).args(args.split(' ')), TIMEOUT)?.ok()
    };
    let next_hops = eventually("the VIP has a route through each director", TIMEOUT, || {
        let shown = run_ip(&format!("route show {vip}"))?;
        let words: Vec<&str> = shown.split_whitespace().collect();
        let next_hops = words.windows(4).filter(|words| words[0] == "via" && words[2] == "dev");
        let next_hops: Vec<String> = next_hops.map(|words| words.join(" ")).collect();
        ensure!(next_hops.len() == 2, "{shown}");
        Ok(next_hops)
    })?;
    for (mark, next_hop) in (1..).zip(&next_hops) {
        run_ip(&format!("route add default {next_hop} table 20{mark}"))?;
        run_ip(&format!("rule add priority 10{mark} fwmark {mark} lookup 20{mark}"))?;
    }
    let rules = format!(
        "add table {ip} fragments; \
         add chain {ip} fragments arriving {{ type filter hook prerouting priority -150; }}; \
         add rule {ip} fragments arriving {ip} daddr {vip} meta mark set 1; \
         add rule {ip} fragments arriving {ip} daddr {vip} {later} meta mark set 2"
    );
    run(lab.command_in(router, "nft").arg(rules), TIMEOUT)?.ok().map(|_| ())
}

#[test]
fn fragments_split_across_directors_are_forwarded() -> Result<()> {
    let lab = Lab::up_with(2, 1, 1, &["--families", "both"])?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let router = lab.text("/routers/0/netns")?;
    let address = |pointer: &str| -> Result<IpAddr> { Ok(lab.text(pointer)?.parse()?) };
    for (name, vip, server) in [
        ("four", "/spare_vips/0", "/backends/0/addr"),
        ("six", "/spare_vips6/0", "/backends/0/addr6"),
    ] {
        let (vip, server) = (address(vip)?, SocketAddr::new(address(server)?, PORT));
        Echo::start(&backend, server)?;
        let (ip, port) = (vip.to_string(), PORT.to_string());
        listen_with(&lab, name, &ip, &port, &server.to_string(), &["--protocol", "udp"])?;
        split_fragments(&lab, &router, vip)?;
        let exchange = Exchange::datagrams(&client, (vip, PORT).into(), DATAGRAM_BYTES)?;
        eventually("datagrams come back whole", TIMEOUT, || {
            ensure!(exchange.rounds() >= 100, "only {} rounds have completed", exchange.rounds());
            Ok(())
        })?;
        exchange.finish().with_context(|| name.to_owned())?;
    }
    let mut found = 0;
    for director in lab.directors()? {
        let count = |series: &str| counter_value(&lab, &router, &director.metrics, series);
        let forwarded = count("holdfast_core_events_total{event=\"fragments_forwarded\"}")?;
        ensure!(forwarded >= 200, "{} has forwarded {forwarded} fragments", director.id);
        found += count("holdfast_misses_total{result=\"found\"}")?;
    }
    ensure!(
        found >= 200,
        "directors found the session on another director for only {found} packets"
    );
    lab.down()
}
