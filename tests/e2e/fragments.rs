//! Tests fragmented UDP datagrams between real kernels. The router sends the first fragment of each datagram to one
//! director and the remaining fragments to another director.

use std::net::IpAddr;
use std::time::Duration;

use holdfast_tests::prelude::*;

const TIMEOUT: Duration = Duration::from_secs(20);
const PORT: u16 = 9000;
const DATAGRAM_BYTES: usize = 4_000;

/// Makes the router send the first fragment of each datagram for `vip` to one director, and later fragments to the
/// other.
fn split_fragments(router: &str, vip: IpAddr) -> Result<()> {
    let (family, ip, later) = match vip {
        IpAddr::V4(_) => ("-4", "ip", "ip frag-off & 0x1fff != 0"),
        IpAddr::V6(_) => ("-6", "ip6", "frag frag-off != 0"),
    };
    let run_ip = |args: &str| run_in(router, &format!("ip {family} {args}"));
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
    let rules =
        format!("{ip} daddr {vip} meta mark set 1; {ip} daddr {vip} {later} meta mark set 2");
    net::filter(router, "prerouting", &rules)
}

#[test]
fn fragments_split_across_directors_are_forwarded() -> Result<()> {
    let lab = Lab::up_with(2, 1, 1, &["--families=both"])?;
    for &(name, front, server) in &lab.families(PORT)[..2] {
        Echo::start(lab.backend(), server)?;
        lab.listen(name, front, server, "--protocol udp")?;
        split_fragments(lab.router(), front.ip())?;
        let exchange = Exchange::datagrams(lab.client(), front, DATAGRAM_BYTES)?;
        wait_for_rounds([&exchange], 100).and(exchange.finish()).context(name)?;
    }
    let cluster = Cluster::of(&lab);
    eventually("the fragments are counted", TIMEOUT, || {
        let each = cluster.values("holdfast_core_events_total", &["\"fragments_forwarded\""])?;
        ensure!(each.iter().all(|count| *count >= 200.0), "forwarded fragments: {each:?}");
        let found = cluster.total("holdfast_misses_total", &["result=\"found\""])?;
        ensure!(found >= 200.0, "only {found} packets found their session on another director");
        Ok(())
    })?;
    lab.down()
}
