//! Tests `no-backend = "withdraw"` with two directors and a router.

use std::net::{IpAddr, SocketAddr};

use holdfast_admin::FindingKind;
use holdfast_tests::numbered::Server;
use holdfast_tests::prelude::*;

const PORT: u16 = 9000;

fn is_routed(lab: &Lab, vip: IpAddr) -> Result<bool> {
    let route = run_in(lab.router(), &format!("ip {} route show {vip}", net::family(vip)))?;
    Ok(route.contains(" dev d"))
}

#[test]
fn vip_without_backends_is_withdrawn_and_returns() -> Result<()> {
    let lab = Lab::serving(2, 1, 1, &["--families=both"])?;
    let cluster = Cluster::of(&lab);
    let server = Server::start(&lab, 1, PORT)?;
    let [four, six, kept] = [lab.spare_vips[0], lab.spare_vips6[0], lab.spare_vips[1]];
    lab.add_group("site", FAST_CHECKS, &[server.address])?;
    for (name, vip, action) in
        [("four", four, "withdraw"), ("six", six, "withdraw"), ("kept", kept, "drop")]
    {
        let front = format!("--vip {vip} --port {PORT} --group site");
        lab.holdfast(&format!("listener add {name} {front} --no-backend {action}"))?;
        cluster.wait_until_routed(vip)?;
    }

    drop(server);
    until("the VIPs are withdrawn", TIMEOUT, || {
        Ok(!is_routed(&lab, four)? && !is_routed(&lab, six)?)
    })?;
    ensure!(is_routed(&lab, kept)?, "a VIP without the key was withdrawn");
    let director = &lab.directors[0];
    let verdict = "no backend of group site is healthy; `no-backend` has withdrawn the VIP";
    wait_for_text(&[verdict], TIMEOUT, || director.text("status"))?;
    let flow = format!("{} {}", lab.client_address(0)?, SocketAddr::new(four, PORT));
    ensure_contains(director.text(&format!("explain {flow}"))?, &["have withdrawn the VIP"])?;

    // The VIPs stay withdrawn for longer than the directors need to report lost probes.
    let _server = Server::start(&lab, 1, PORT)?;
    let mut findings = Vec::new();
    until("the VIPs return", TIMEOUT, || {
        findings.extend(director.status()?.findings);
        Ok(is_routed(&lab, four)? && is_routed(&lab, six)?)
    })?;
    findings.retain(|finding| finding.kind == FindingKind::VipUndelivered);
    ensure!(findings.is_empty(), "{}", findings[0]);
    eventually("the VIP is served", TIMEOUT, || {
        net::connect(lab.client(), lab.front(PORT), TIMEOUT)
    })?;
    lab.down()
}
