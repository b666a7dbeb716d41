//! Tests common servers behind a VIP. HAProxy must see its clients' addresses, DNS must work, a QUIC connection must
//! survive the failure of its director, and a backend must be able to connect to its own VIP.

use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use holdfast_tests::prelude::*;
use holdfast_tests::quic::{self, QuicClient};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Checks that HAProxy reports the client's own address and port.
fn check_client_address(netns: &str, front: SocketAddr) -> Result<()> {
    eventually("HAProxy answers its client", TIMEOUT, || {
        let curl = "curl -sS --fail --max-time 2 -w '|%{local_ip} %{local_port}'";
        let output = run_in(netns, &format!("{curl} http://{front}/"))?;
        let (seen, own) = output.split_once('|').context("curl printed no local address")?;
        ensure!(seen == own, "HAProxy sees {seen} instead of {own}");
        Ok(())
    })
}

/// Starts HAProxy with `command`, configured to respond with the client's address and port.
fn haproxy(lab: &Lab, mut command: Command, address: IpAddr) -> Result<Background> {
    let answer =
        "http-request return status 200 content-type text/plain lf-string \"%[src] %[src_port]\"";
    let text = format!(
        "defaults\n  mode http\n  timeout client 9s\n  timeout server 9s\n  timeout connect 9s\n\
         frontend direct\n  bind {address}:8082\n  {answer}\n\
         frontend proxied\n  bind {address}:8083 accept-proxy\n  {answer}\n"
    );
    Background::start(command.args(["-db", "-f", &lab.write("haproxy.cfg", text)?]))
}

#[test]
fn haproxy_dns_and_quic_work_behind_vip() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &["--sysctls=rhel"])?;
    let (client, backend) = (lab.client(), lab.backend());
    let (vip, server) = (lab.spare_vips[0], lab.backends[0].addr);
    let agent = Agent::start(&lab, &[])?;
    let haproxy = haproxy(&lab, agent.command("haproxy"), server)?;
    for (port, method) in [(8082, "toa"), (8083, "proxy-v2")] {
        let options = format!("--client-address {method}");
        lab.listen(method, lab.front(port), lab.server(0, port), &options)?;
        check_client_address(client, lab.front(port))?;
        // Now send the request from the listener's only backend. The directors route it back to the same machine.
        check_client_address(backend, lab.front(port))?;
    }

    let _dnsmasq = net::dnsmasq(backend, server, "--address=/holdfast.test/192.0.2.53")?;
    lab.listen("dns", lab.front(53), lab.server(0, 53), "--protocol udp")?;
    let dig = format!("dig +short +time=1 +tries=1 holdfast.test @{vip}");
    wait_for_text(&["192.0.2.53"], TIMEOUT, || run_in(client, &dig))?;
    let cluster = Cluster::of(&lab);
    let mut ports = 5_000..;
    eventually("a query is answered without a session", TIMEOUT, || {
        let from = SocketAddr::new(lab.client_address(0)?, ports.next().context("no port")?);
        ensure_contains(
            run_in(client, &format!("{dig} -b {}#{}", from.ip(), from.port()))?,
            &["192.0.2.53"],
        )?;
        let explained =
            cluster.holdfast(&format!("explain {from} {} --protocol udp", lab.front(53)))?;
        ensure!(explained["connections"][0]["state"] == "ended", "{explained}");
        let views = explained["directors"].as_array().context("no views")?;
        ensure!(views.iter().all(|view| view["sessions"] == json!([])), "{explained}");
        Ok(())
    })?;

    let trusted = [quic::serve(backend, lab.server(0, 8443), Default::default())?];
    // The QUIC server would fail a TCP health check.
    lab.add_group("quic", "--health none", &[lab.server(0, 8443)])?;
    lab.add_listener("quic", lab.front(443), "--protocol udp --replicate-after 0")?;
    let (mut failover, from) = (Failover::new(&lab), lab.client_address(0)?);
    let start = || Ok(QuicClient::start(client, from, lab.front(443), &trusted)?.exchange);
    let connection = failover.exchange("QUIC", start)?;
    failover.kill()?.finish([("QUIC", connection)])?;
    wait_for_text(&["192.0.2.53"], TIMEOUT, || run_in(client, &dig))?;
    drop((haproxy, agent));
    lab.down()
}
