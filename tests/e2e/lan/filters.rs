//! Tests a LAN whose switch filters the directors' frames, as hypervisors do.

use holdfast_tests::prelude::*;

use super::{lab, wait_for_holders, wait_until_steady};

/// Replaces the rules of the switch.
fn filter(lab: &Lab, rules: &str) -> Result<()> {
    let chain = format!("chain rules {{\ntype filter hook forward priority 0\n{rules}\n}}");
    let script =
        format!("nft 'add table bridge t; flush table bridge t; table bridge t {{\n{chain}\n}}'");
    run_in(lab.switch.as_ref().context("the lab has no bridge")?, &script).map(drop)
}

#[test]
fn blocked_director_yields_and_heartbeats_pass_as_udp() -> Result<()> {
    let lab = lab(&[])?;
    let (cluster, [d1, d2]) = (Cluster::of(&lab), [&lab.directors[0], &lab.directors[1]]);
    let holders = wait_until_steady(&lab, &cluster)?;
    let moves = cluster.total("holdfast_route_changes_total", &[])?;
    filter(
        &lab,
        "ether type != { ip, ip6, arp } drop; icmp type echo-reply drop; icmpv6 type echo-request drop",
    )?;
    let received = || d1.metric("holdfast_lan_events_total", &["heartbeat_received"]);
    let before = received()?;
    until("heartbeats arrive for ten seconds", TIMEOUT, || Ok(received()? >= before + 400.0))?;
    assert!(!d1.text("status")?.contains("cannot serve"), "a filter for ICMP blocks no client");
    assert_eq!(wait_for_holders(&lab, &[], &["d1", "d2"])?, holders);
    assert_eq!(cluster.total("holdfast_route_changes_total", &[])?, moves);

    filter(
        &lab,
        &format!(
            "iifname d2 ip saddr != {} drop; iifname d2 ip6 saddr {{ fd00:75::/64, fd00:4c::/64 }} drop",
            d2.addr
        ),
    )?;
    wait_for_holders(&lab, &[], &["d1"])?;
    wait_for_text(&["cannot serve", "port security"], TIMEOUT, || d1.text("status"))?;
    wait_for_text(&["does not answer probes"], TIMEOUT, || {
        Ok(d1.attempt("node drain d1")?.stderr)
    })?;
    filter(&lab, "")?;
    wait_for_holders(&lab, &[], &["d1", "d2"])?;
    drop(cluster);
    lab.down()
}

#[test]
fn stateful_filter_is_reported() -> Result<()> {
    let lab = lab(&[])?;
    let (cluster, d1) = (Cluster::of(&lab), &lab.directors[0]);
    cluster.wait_until_protected()?;
    // The bridge drops what connection tracking would: the echo replies between the directors' own addresses answer no
    // request, unlike those of the VIPs and LIPs.
    let own = format!("{{ {}, {} }}", d1.addr, lab.directors[1].addr);
    filter(&lab, &format!("ip saddr {own} icmp type echo-reply drop"))?;
    wait_for_text(&["some unprotected", "stateful filter", "Proxmox"], TIMEOUT, || {
        d1.text("status")
    })?;
    cluster.wait_for_value("holdfast_unprotected", &["stateful_filter"], 1.0)?;
    filter(&lab, "")?;
    cluster.wait_for_value("holdfast_unprotected", &["stateful_filter"], 0.0)?;
    drop(cluster);
    lab.down()
}

#[test]
fn gateway_that_ignores_gratuitous_arp_follows_a_failover() -> Result<()> {
    let lab = lab(&[])?;
    let mut cluster = Cluster::of(&lab);
    let holders = wait_until_steady(&lab, &cluster)?;
    let (vip, holder) =
        holders.iter().find(|(ip, _)| ip.starts_with("10.75.")).context("no VIP")?;
    let entry = || run_in(lab.router(), &format!("ip neigh show {vip}"));
    let mac = || entry()?.split_whitespace().nth(4).map(str::to_owned).context("no entry");
    run_in(lab.router(), &format!("bash -c 'echo >/dev/udp/{vip}/9'"))?;
    let before = eventually("the gateway resolves the VIP", TIMEOUT, mac)?;
    run_in(
        lab.router(),
        "set +f; for f in /proc/sys/net/ipv4/conf/*/drop_gratuitous_arp; do echo 1 >$f; done",
    )?;
    cluster.kill(holder)?;
    // No traffic uses the entry, so the gateway itself never asks again.
    until("the gateway has the survivor's MAC address", TIMEOUT, || Ok(mac()? != before))?;
    drop(cluster);
    lab.down()
}
