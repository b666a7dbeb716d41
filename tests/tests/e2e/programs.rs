//! Tests common servers behind a VIP. HAProxy must see its clients' addresses, DNS must work, a QUIC connection must
//! survive the failure of its director, and a backend must be able to connect to its own VIP.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::agent::Agent;
use holdfast_tests::quic::{self, QuicClient};
use holdfast_tests::service::listen_with;
use holdfast_tests::takeover::Takeover;
use holdfast_tests::{Background, Lab, eventually, run};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Checks that HAProxy reports the client's own address and port.
fn check_client_address(lab: &Lab, netns: &str, vip: &str, port: &str) -> Result<()> {
    eventually("HAProxy answers its client", TIMEOUT, || {
        let mut curl = lab.command_in(netns, "curl");
        curl.args(["-sS", "--fail", "--max-time", "2", "-w", "|%{local_ip} %{local_port}"]);
        let output = run(curl.arg(format!("http://{vip}:{port}/")), TIMEOUT)?.ok()?;
        let (reported_address, client_address) =
            output.split_once('|').context("curl printed no local address")?;
        ensure!(
            reported_address == client_address,
            "HAProxy sees {reported_address} instead of {client_address}"
        );
        Ok(())
    })
}

/// Starts HAProxy with `command`, configured to respond with the client's address and port.
fn haproxy(lab: &Lab, mut command: Command, address: &str) -> Result<Background> {
    let config = lab.dir().join("haproxy.cfg");
    let answer =
        "http-request return status 200 content-type text/plain lf-string \"%[src] %[src_port]\"";
    let text = format!(
        "defaults\n  mode http\n  timeout client 9s\n  timeout server 9s\n  timeout connect 9s\n\
         frontend direct\n  bind {address}:8082\n  {answer}\n\
         frontend proxied\n  bind {address}:8083 accept-proxy\n  {answer}\n"
    );
    fs::write(&config, text)?;
    Background::start(command.args(["-db", "-f"]).arg(&config))
}

#[test]
fn haproxy_dns_and_quic_work_behind_vip() -> Result<()> {
    let lab = Lab::up(3, 1, 1)?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, server) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let agent = Agent::start(&lab, &backend, &[])?;
    let haproxy = haproxy(&lab, agent.command("haproxy"), &server)?;
    for (port, method) in [("8082", "toa"), ("8083", "proxy-v2")] {
        let options = ["--client-address", method];
        listen_with(&lab, method, &vip, port, &format!("{server}:{port}"), &options)?;
        check_client_address(&lab, &client, &vip, port)?;
        // Now send the request from the listener's only backend. The directors route it back to the same machine.
        check_client_address(&lab, &backend, &vip, port)?;
    }

    let mut dnsmasq = lab.command_in(&backend, "dnsmasq");
    dnsmasq
        .args(["--keep-in-foreground", "--conf-file=/dev/null", "--pid-file", "--no-resolv"])
        .args(["--no-hosts", "--user=root", "--group=root", "--bind-interfaces"])
        .args(["--address=/holdfast.test/192.0.2.53", "--log-facility=-"])
        .arg(format!("--listen-address={server}"));
    let _dnsmasq = Background::start(&mut dnsmasq)?;
    listen_with(&lab, "dns", &vip, "53", &format!("{server}:53"), &["--protocol", "udp"])?;
    eventually("DNS answers", TIMEOUT, || {
        let mut dig = lab.command_in(&client, "dig");
        let command = dig.args(["+short", "+time=1", "+tries=1", "holdfast.test"]);
        let output = run(command.arg(format!("@{vip}")), TIMEOUT)?.ok()?;
        ensure!(output.trim() == "192.0.2.53", "{output}");
        Ok(())
    })?;

    let address = |text: &str| -> Result<IpAddr> { Ok(text.parse()?) };
    let trusted = quic::serve(&backend, SocketAddr::new(address(&server)?, 8443))?;
    let options = ["--protocol", "udp", "--replicate-after", "0"];
    listen_with(&lab, "quic", &vip, "443", &format!("{server}:8443"), &options)?;
    // The QUIC server would fail a TCP health check.
    lab.holdfast(&lab.directors()?[0], &["group", "set", "quic", "--health", "none"])?.ok()?;
    let to = SocketAddr::new(address(&vip)?, 443);
    let mut takeover = Takeover::new(&lab);
    let connection = takeover.open("QUIC", || {
        let connection = QuicClient::start(&client, to, &trusted)?;
        Ok((connection.client, connection))
    })?;
    let killed = takeover.kill()?;
    killed.wait_until_moved(connection.client)?;
    let before = connection.rounds();
    eventually("QUIC continues", TIMEOUT, || {
        ensure!(connection.rounds() >= before + 50, "{} rounds", connection.rounds() - before);
        Ok(())
    })?;
    connection.finish()?;
    drop((haproxy, agent));
    lab.down()
}
