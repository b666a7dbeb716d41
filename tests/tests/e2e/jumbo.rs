//! Tests that flows with packets of up to 9,000 bytes survive when their director is killed. A director receives such a
//! packet in several buffers.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use holdfast_tests::exchange::{Echo, Exchange};
use holdfast_tests::service::listen_with;
use holdfast_tests::takeover::Takeover;
use holdfast_tests::{Lab, in_netns};

const PORT: u16 = 9000;

/// The UDP payload size at which a datagram, with its IP and UDP headers, exactly fills the MTU.
const DATAGRAM_BYTES: usize = 9_000 - 28;

#[test]
fn jumbo_frame_flows_survive_director_crash() -> Result<()> {
    let lab = Lab::up_with(3, 1, 1, &["--mtu", "9000"])?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, server) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let (to, server) =
        (SocketAddr::new(vip.parse()?, PORT), SocketAddr::new(server.parse()?, PORT));
    Echo::start(&backend, server)?;
    for protocol in ["tcp", "udp"] {
        let options = ["--protocol", protocol, "--replicate-after", "0"];
        let (name, port) = (format!("jumbo-{protocol}"), PORT.to_string());
        listen_with(&lab, &name, &vip, &port, &server.to_string(), &options)?;
    }
    let mut takeover = Takeover::new(&lab);
    let stream = takeover.exchange("tcp", || Exchange::tcp(&client, to))?;
    let datagrams =
        takeover.exchange("udp", || Exchange::datagrams(&client, to, DATAGRAM_BYTES))?;
    let killed = takeover.kill()?;
    killed.finish("tcp", stream)?;
    killed.finish("udp", datagrams)?;

    // Check that the client did not have to fragment its packets.
    let fragments = in_netns(&client, || {
        let text = std::fs::read_to_string("/proc/thread-self/net/snmp")?;
        let mut lines = text.lines().filter(|line| line.starts_with("Ip:"));
        let (names, values) = lines.next().zip(lines.next()).context("no IP counters")?;
        let mut counters = names.split(' ').zip(values.split(' '));
        let counter =
            counters.find(|(name, _)| *name == "FragCreates").context("no FragCreates counter")?;
        Ok(counter.1.parse::<u64>()?)
    })?;
    ensure!(fragments == 0, "the client created {fragments} fragments");
    lab.down()
}
