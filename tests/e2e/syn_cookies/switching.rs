//! Tests when a listener with the default `syn-cookies = "auto"` issues cookies.

use std::net::SocketAddr;

use holdfast_tests::prelude::*;

use super::testbed::{IPV4, Testbed, accept, converse};
use super::transfer::exchange_blocks;

/// The flood's SYNs per second. The rate at each of the two directors is about four times the threshold for issuing
/// cookies.
pub const RATE: u32 = 4_000;

#[test]
fn auto_issues_cookies_only_during_a_flood() -> Result<()> {
    let lab = Lab::up(2, 1, 1)?;
    let bed = Testbed::new(&lab);
    let (flooded, calm) = (bed.add(IPV4, "")?, bed.add(IPV4, "")?);
    check_flood_limits(&lab, flooded.vip)?;
    let (listener, calm_listener) = (bed.listen(&flooded)?, bed.listen(&calm)?);
    let connect = || anyhow::Ok((bed.connect(&flooded)?, accept(&listener)?));
    let label = format!("listener=\"{}\"", flooded.name);
    let wait_for_gauge = |value| bed.cluster.wait_for_value("holdfast_syn_flood", &[&label], value);
    let sent = || anyhow::Ok(bed.cookies(&flooded.name, "sent")?.iter().sum::<f64>());
    let before = connect()?;

    let flood = Background::start(&mut lab.syn_flood(flooded.vip, RATE, 60))?;
    wait_for_gauge(1.0)?;
    let rule = format!("tcp dport {} tcp flags syn counter", flooded.vip.port());
    let (syns, sent_before) = (Filter::add(bed.backend, &rule)?, sent()?);
    until("the flood is answered with cookies", TIMEOUT, || Ok(sent()? > sent_before + 1_000.0))?;
    ensure!(syns.packets()? == 0, "forged SYNs reach the backend");
    let during = connect()?;
    converse(&before.0, &before.1)?;
    converse(&bed.connect(&calm)?, &accept(&calm_listener)?)?;
    drop((flood, syns));

    wait_for_gauge(0.0)?;
    for (client, server) in [connect()?, before, during] {
        exchange_blocks(&client, &server)?;
    }
    let accepted = bed.cookies(&flooded.name, "accepted")?;
    ensure!(accepted.iter().sum::<f64>() == 1.0, "one connection needed a cookie: {accepted:?}");
    ensure!(bed.cookies(&calm.name, "sent")? == [0.0; 2], "another listener issued cookies");
    drop(bed);
    lab.down()
}

fn check_flood_limits(lab: &Lab, vip: SocketAddr) -> Result<()> {
    let backend = lab.server(0, vip.port());
    for (to, rate, seconds, error) in
        [(backend, 1, 1, "not a VIP"), (vip, 0, 1, "--rate must"), (vip, 1, 121, "--seconds must")]
    {
        let output = run(&mut lab.syn_flood(to, rate, seconds), TIMEOUT)?;
        ensure!(output.code == 1 && output.stderr.contains(error), "{}", output.stderr);
    }
    Ok(())
}
