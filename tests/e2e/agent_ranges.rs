//! Tests listeners with port ranges. Their backend runs the agent and is configured without a port. The test ends with
//! `holdfast backend drain --wait`.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use holdfast_tests::prelude::*;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Sends a request on an open connection, and checks that nginx sees the client's address and the port that the client
/// used.
fn check_request(stream: &TcpStream) -> Result<()> {
    let body = http::get(stream, "/")?.body;
    let (client, port) = (stream.local_addr()?, stream.peer_addr()?.port());
    let expected = format!("seen {} {} {port}", client.ip(), client.port());
    ensure!(body.replace("::ffff:", "") == expected, "{body:?} instead of {expected:?}");
    Ok(())
}

fn connect(netns: &str, to: SocketAddr) -> Result<(SocketAddr, TcpStream)> {
    let stream = net::connect(netns, to, TIMEOUT)?;
    check_request(&stream)?;
    Ok((stream.local_addr()?, stream))
}

#[test]
fn tunnel_and_toa_ranges_survive_failover_and_drain() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &[])?;
    let (client, tunnel_vip, toa_vip) = (lab.client(), lab.spare_vips[0], lab.spare_vips[1]);
    let mut facts = Agent::service(lab.front(8081), "tcp", "dsr-tunnel");
    facts["ports"] = "8081-8090".into();
    let agent = Agent::start(&lab, &[facts])?;
    let directives = "listen 8090; keepalive_timeout 300; \
                      return 200 \"seen $remote_addr $remote_port $server_port\";";
    let nginx =
        web::nginx_with_command(&lab, agent.command("nginx"), lab.dir(), "8081", directives)?;

    lab.holdfast("group add any-port --health-port 8081")?;
    lab.holdfast(&format!("backend add any-port b1 {}", lab.backends[0].addr))?;
    for (name, vip, option) in
        [("tunnel", tunnel_vip, "--mode dsr-tunnel"), ("toa", toa_vip, "--client-address toa")]
    {
        let common = "--ports 8081-8090 --group any-port --replicate-after 0";
        lab.holdfast(&format!("listener add {name} --vip {vip} {common} {option}"))?;
    }
    let status = lab.holdfast("status")?;
    let listeners = status["cluster"]["listeners"].as_array().context("no listeners")?;
    ensure!(listeners.iter().any(|l| l["name"] == "toa" && l["ports"] == "8081-8090"), "{status}");

    let mut failover = Failover::new(&lab);
    let mut streams = Vec::new();
    for to in [(tunnel_vip, 8081), (tunnel_vip, 8090), (toa_vip, 8081), (toa_vip, 8090)] {
        streams.push(failover.open(&format!("{to:?}"), || connect(client, to.into()))?);
    }
    let killed = failover.kill()?;
    for stream in &streams {
        killed.repeat_until_moved(stream.local_addr()?, || check_request(stream))?;
    }

    let survivor = killed.survivor;
    for name in ["tunnel", "toa"] {
        eventually("the listener is changed", TIMEOUT, || {
            survivor.holdfast(&format!("listener set {name} --ports 8081-8089"))
        })?;
    }
    let mut drain =
        Background::start(&mut survivor.command("backend drain any-port b1 --wait --force test"))?;
    drain.wait_for_text(TIMEOUT, "waiting for sessions to end")?;
    // By now, every director has also removed port 8090 from the listeners.
    streams.iter().try_for_each(check_request)?;
    let rest = streams.split_off(3);
    drop(streams);
    let early = survivor.holdfast("backend drain any-port b1 --wait --timeout 2s");
    ensure_refused(early, "is not drained after 2s")?;
    drop(rest);
    drain.wait_for_text(TIMEOUT, "any-port/b1 is drained")?;
    ensure!(drain.wait(TIMEOUT)? == 0, "the command failed");
    drop((nginx, agent));
    lab.down()
}
