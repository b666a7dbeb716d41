//! A SYN flood from spoofed addresses, during which real clients connect and a director is drained.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use etherparse::PacketBuilder;
use holdfast_tests::exchange::{Echo, Exchange};
use holdfast_tests::service::{carrier, counted, listen};
use holdfast_tests::{Lab, eventually, run, within};
use rustix::net::{AddressFamily, SendFlags, SocketType, ipproto, sendto, socket};

const SOON: Duration = Duration::from_secs(90);

const GAVE_WAY: &str = r#"holdfast_session_events_total{event="gave_way"}"#;

/// The start of the range of spoofed source addresses.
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

/// The nice value of a daemon's thread.
fn nice(daemon: u32, thread: &str) -> Result<i32> {
    let tasks = std::fs::read_dir(format!("/proc/{daemon}/task"))?;
    let of = |stat: String| {
        let (_, fields) = stat.split_once(&format!("({thread}) "))?;
        fields.split(' ').nth(16)?.parse().ok()
    };
    let found = tasks
        .flatten()
        .find_map(|task| of(std::fs::read_to_string(task.path().join("stat")).ok()?));
    found.with_context(|| format!("no thread {thread}"))
}

#[test]
fn clients_and_drain_succeed_during_syn_flood() -> Result<()> {
    let lab = Lab::up(2, 1, 1)?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let vip = SocketAddrV4::new(lab.text("/spare_vips/0")?.parse()?, 7);
    let server = SocketAddr::new(lab.text("/backends/0/addr")?.parse()?, 7007);
    let _echo = Echo::start(&backend, server)?;
    listen(&lab, "flooded", &vip.ip().to_string(), "7", &server.to_string())?;
    let router = lab.text("/routers/0/netns")?;
    let mut ip = lab.command_in(&router, "ip");
    run(ip.args(["route", "add", "blackhole", &format!("{MADE_UP}/10")]), SOON)?.ok()?;
    let connect = || Exchange::tcp(&client, vip.into());
    let held = eventually("the client connects", SOON, connect)?;
    let its_director = || carrier(&lab, &held.client.to_string());
    let director = eventually("the session is replicated", SOON, its_director)?;

    let (flooding, until) = channel();
    let netns = client.clone();
    let flooder = std::thread::spawn(move || flood(&netns, vip, &until));
    eventually("there is no more room for half-open sessions", SOON, || {
        ensure!(!flooder.is_finished(), "the flood could not be sent");
        ensure!(
            counted(&lab, &router, &director.metrics, GAVE_WAY)? > 0,
            "no half-open session was evicted"
        );
        let status = lab.ask(&director, &["status"])?;
        ensure!(status.to_string().contains("a SYN flood"), "{}", status["warnings"]);
        Ok(())
    })?;
    for thread in ["hf-young", "hf-peers"] {
        let (own, workers) =
            (nice(director.daemon, thread)?, nice(director.daemon, "hf-worker-0")?);
        ensure!(own == workers, "busy workers ({workers}) hold up {thread} ({own})");
    }
    let newcomers = || (0..50).try_for_each(|_| connect()?.finish());
    newcomers()?;
    lab.holdfast(&director, &["node", "drain", &director.id])?.ok()?;
    newcomers()?;
    eventually("the connection continues on the other director", SOON, || {
        ensure!(its_director()?.id != director.id, "the session has not moved");
        Ok(())
    })?;
    held.finish()?;
    drop(flooding);
    flooder.join().expect("no panic")?;
    lab.down()
}
