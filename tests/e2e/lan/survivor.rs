//! Tests a LAN without a gateway, on which the director without a vote ends up alone.

use std::collections::BTreeSet;
use std::net::IpAddr;

use holdfast_tests::prelude::*;

use super::{lab, sh, wait_for_holders};

/// Makes twenty requests from the client on the LAN, and returns the source addresses that the backends saw.
fn sources(lab: &Lab, vip: IpAddr) -> Result<BTreeSet<String>> {
    let client = lab.client();
    let urls = format!("http://{vip}/[1-20]");
    let options = "--noproxy * --fail-early -fsSI -m 2 -H Connection:close";
    let heads = sh(&format!("ip netns exec {client} curl {options} {urls}"))?.to_lowercase();
    let peers = heads.lines().filter_map(|line| line.strip_prefix("x-peer: "));
    Ok(peers.map(|peer| peer.trim().trim_start_matches("::ffff:").to_owned()).collect())
}

#[test]
fn learner_serves_alone_without_gateway() -> Result<()> {
    // Only a lab with proxies runs the backends' service that reports the source address.
    let lab = lab(&["--proxies", "--sysctls=debian"])?;
    let mut cluster = Cluster::of(&lab);
    for director in cluster.live() {
        sh(&format!("ip -n {} route del default", director.netns))?;
        sh(&format!("ip -n {} -6 route del default", director.netns))?;
    }
    let (vip, backend) = (lab.spare_vips[0], lab.backend());
    let (v4, v6) = (lab.backends[0].addr, lab.backends[1].addr6);
    cluster.extend_configuration(&format!(
        "\n[[listener]]\nname = \"site\"\nvip = \"{vip}\"\nport = 80\ngroup = \"site\"\n[[group]]\nname = \"site\"\n\
         [[group.backend]]\nname = \"b1\"\naddress = \"{v4}:8081\"\n\
         [[group.backend]]\nname = \"b2\"\naddress = \"[{v6}]:8081\"\n"
    ))?;
    let served = |what: &str| eventually(what, TIMEOUT, || sources(&lab, vip));
    let used = served("the listener serves")?;

    // The second backend uses IPv6, so it can take an IPv4 LIP without any effect on its own connections.
    let lip = used.iter().find(|lip| lip.starts_with("10.")).context("no IPv4 LIP was used")?;
    let host = &lab.backends[1].netns;
    sh(&format!("ip -n {host} address add {lip}/32 dev data0"))?;
    cluster.wait_for_value(
        "holdfast_lan_address_conflict",
        &[&format!("address=\"{lip}\"")],
        1.0,
    )?;
    eventually("the LIP gets no new sessions", TIMEOUT, || {
        for _ in 0..3 {
            let used = sources(&lab, vip)?;
            ensure!(!used.contains(lip) && used.iter().any(|l| l.starts_with("10.")), "{used:?}");
        }
        Ok(())
    })?;
    sh(&format!("ip -n {host} address del {lip}/32 dev data0"))?;

    ensure!(cluster.leader()? == "d1", "d1 is not the voter");
    cluster.kill("d1")?;
    wait_for_holders(&lab, &[], &["d2"])?;
    // The backend still answers ARP, so only its health check can take it out of service.
    net::filter(backend, "input", "tcp dport 8081 reject with tcp reset")?;
    served("the survivor avoids the failed backend")?;

    let survivor = cluster.kill("d2")?;
    wait_for_holders(&lab, &[&vip.to_string()], &["-"])?;
    let daemon = survivor.start(None)?;
    wait_for_holders(&lab, &[&vip.to_string()], &["d2"])?;
    served("the restarted survivor serves")?;
    drop((daemon, cluster));
    lab.down()
}
