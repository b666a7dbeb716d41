//! A flood of SYNs from made-up addresses, with real clients beside it and a drain in the middle.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Result, ensure};
use etherparse::PacketBuilder;
use holdfast_tests::exchange::{Echo, Exchange};
use holdfast_tests::service::listen;
use holdfast_tests::{Lab, eventually, run, within};
use rustix::net::{AddressFamily, SendFlags, SocketType, ipproto, sendto, socket};

const SOON: Duration = Duration::from_secs(90);

/// Where the flood seems to come from.
const MADE_UP: Ipv4Addr = Ipv4Addr::new(100, 64, 0, 0);

/// Sends up to 10,000 SYNs a second until the channel is closed.
fn flood(netns: &str, to: SocketAddrV4, until: &Receiver<()>) -> Result<()> {
    let raw =
        within(netns, || Ok(socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::RAW))?))?;
    let mut sources = (0..1 << 22).cycle();
    while until.recv_timeout(Duration::from_millis(5)) == Err(RecvTimeoutError::Timeout) {
        for n in sources.by_ref().take(50) {
            let from = (MADE_UP.to_bits() + n).to_be_bytes();
            let mut syn = Vec::new();
            let tcp = PacketBuilder::ipv4(from, to.ip().octets(), 64).tcp(4000, to.port(), n, 1000);
            tcp.syn().write(&mut syn, &[])?;
            sendto(&raw, &syn, SendFlags::empty(), &to)?;
        }
    }
    Ok(())
}

#[test]
fn clients_are_served_and_a_director_is_drained_during_a_flood() -> Result<()> {
    let lab = Lab::up(2, 1, 1)?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let vip = SocketAddrV4::new(lab.text("/spare_vips/0")?.parse()?, 7);
    let server = SocketAddr::new(lab.text("/backends/0/addr")?.parse()?, 7007);
    let _echo = Echo::start(&backend, server)?;
    listen(&lab, "flooded", &vip.ip().to_string(), "7", &server.to_string())?;
    let mut ip = lab.command_in(&lab.text("/routers/0/netns")?, "ip");
    run(ip.args(["route", "add", "blackhole", &format!("{MADE_UP}/10")]), SOON)?.ok()?;
    let connect = || Exchange::tcp(&client, vip.into());
    let held = (0..4).map(|_| eventually("it connects", SOON, connect));
    let held = held.collect::<Result<Vec<_>>>()?;

    let (flooding, until) = channel();
    let netns = client.clone();
    let flooder = std::thread::spawn(move || flood(&netns, vip, &until));
    let directors = lab.directors()?;
    eventually("the status names the flood", SOON, || {
        let status = lab.ask(&directors[0], &["status"])?;
        ensure!(status.to_string().contains("a flood of SYNs"), "{}", status["warnings"]);
        Ok(())
    })?;
    let newcomers = || (0..50).try_for_each(|_| connect()?.finish());
    newcomers()?;
    lab.holdfast(&directors[0], &["node", "drain", &directors[1].id])?.ok()?;
    newcomers()?;
    held.into_iter().try_for_each(Exchange::finish)?;
    drop(flooding);
    flooder.join().expect("no panic")?;
    lab.down()
}
