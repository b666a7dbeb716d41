//! Tests listeners with port ranges whose backend has no port and runs the agent. The test ends with
//! `holdfast backend drain --wait`.

use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::agent::Agent;
use holdfast_tests::takeover::Takeover;
use holdfast_tests::{Background, Lab, binary, eventually, in_netns, web};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Sends a request on an open connection, and checks that nginx sees the client's address and the port that the client
/// used.
fn check_request(mut stream: &TcpStream) -> Result<()> {
    stream.write_all(b"GET / HTTP/1.1\r\nHost: test\r\n\r\n")?;
    let is_body =
        |line: &std::io::Result<String>| line.as_ref().map_or(true, |l| l.starts_with("seen"));
    let body = BufReader::new(stream).lines().find(is_body).context("the connection ended")??;
    let (client, port) = (stream.local_addr()?, stream.peer_addr()?.port());
    let expected = format!("seen {} {} {port}", client.ip(), client.port());
    ensure!(body.replace("::ffff:", "") == expected, "{body:?} instead of {expected:?}");
    Ok(())
}

fn connect(netns: &str, to: SocketAddr) -> Result<(SocketAddr, TcpStream)> {
    let stream = in_netns(netns, || Ok(TcpStream::connect_timeout(&to, Duration::from_secs(2))?))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    check_request(&stream)?;
    Ok((stream.local_addr()?, stream))
}

#[test]
fn tunnel_and_toa_ranges_survive_takeover_and_drain() -> Result<()> {
    let lab = Lab::up(3, 1, 1)?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let tunnel_vip: IpAddr = lab.text("/spare_vips/0")?.parse()?;
    let toa_vip: IpAddr = lab.text("/spare_vips/1")?.parse()?;
    let facts = json!({
        "address": tunnel_vip, "protocol": "tcp", "port": 8081, "ports": "8081-8090", "mode": "dsr-tunnel"
    });
    let agent = Agent::start(&lab, &backend, &[facts])?;
    let directives = "listen 8090; keepalive_timeout 300; \
                      return 200 \"seen $remote_addr $remote_port $server_port\\n\";";
    let nginx =
        web::nginx_with_command(&lab, agent.command("nginx"), lab.dir(), "8081", directives)?;

    let directors = lab.directors()?;
    let holdfast = |at: usize, args: &str| {
        lab.holdfast(&directors[at], &args.split(' ').collect::<Vec<_>>())?.ok()
    };
    holdfast(0, "group add any-port --health-port 8081")?;
    holdfast(0, &format!("backend add any-port b1 {}", lab.text("/backends/0/addr")?))?;
    for (name, vip, option) in
        [("tunnel", tunnel_vip, "--mode dsr-tunnel"), ("toa", toa_vip, "--client-address toa")]
    {
        let common = "--ports 8081-8090 --group any-port --replicate-after 0";
        holdfast(0, &format!("listener add {name} --vip {vip} {common} {option}"))?;
    }
    let status = lab.query(&directors[0], &["status"])?;
    let listeners = status["cluster"]["listeners"].as_array().context("no listeners")?;
    ensure!(listeners.iter().any(|l| l["name"] == "toa" && l["ports"] == "8081-8090"), "{status}");

    let mut takeover = Takeover::new(&lab);
    let mut streams = Vec::new();
    for to in [(tunnel_vip, 8081), (tunnel_vip, 8090), (toa_vip, 8081), (toa_vip, 8090)] {
        streams.push(takeover.open(&format!("{to:?}"), || connect(&client, to.into()))?);
    }
    let killed = takeover.kill()?;
    for stream in &streams {
        killed.repeat_until_moved(stream.local_addr()?, || check_request(stream))?;
    }

    let survivor = (0..directors.len()).find(|at| holdfast(*at, "status").is_ok());
    let survivor = survivor.context("no director responds")?;
    for name in ["tunnel", "toa"] {
        eventually("the listener is changed", TIMEOUT, || {
            holdfast(survivor, &format!("listener set {name} --ports 8081-8089"))
        })?;
    }
    let mut drain = Command::new(binary("holdfast"));
    drain.args(["--socket", &directors[survivor].admin_socket]);
    let mut drain =
        Background::start(drain.args(["backend", "drain", "any-port", "b1", "--wait"]))?;
    drain.wait_for_line(TIMEOUT, |line| {
        line.contains("waiting for sessions to end").then_some(())
    })?;
    // By now, every director has also removed port 8090 from the listeners.
    streams.iter().try_for_each(check_request)?;
    let rest = streams.split_off(3);
    drop(streams);
    let early = holdfast(survivor, "backend drain any-port b1 --wait --timeout 2s");
    let error = format!("{:#}", early.err().context("the wait ended although a session is open")?);
    ensure!(error.contains("is not drained after 2s"), "{error}");
    drop(rest);
    drain.wait_for_line(TIMEOUT, |line| line.contains("any-port/b1 is drained").then_some(()))?;
    ensure!(drain.wait(TIMEOUT)? == 0, "the command failed");
    drop((nginx, agent));
    lab.down()
}
