//! Tests that every director reports a SYN flood, its defence, and clients that fail behind SYN cookies.

use std::net::{SocketAddr, SocketAddrV4, TcpStream};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Result, ensure};
use etherparse::PacketBuilder;
use holdfast_tests::exchange::{Echo, Exchange};
use holdfast_tests::service::{counter_value, listen};
use holdfast_tests::{Lab, eventually, in_netns, run};
use rustix::net::{AddressFamily, SendFlags, SocketType, ipproto, sendto, socket};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Sends up to 4,000 SYNs a second for at most 5 s, until the channel is closed.
fn send_syns(to: SocketAddrV4, stop: Receiver<()>) -> Result<()> {
    let raw = socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::RAW))?;
    for port in 2_000..2_100 {
        for host in 1..=200 {
            let (ip, mut syn) =
                (PacketBuilder::ipv4([100, 64, 0, host], to.ip().octets(), 64), Vec::new());
            ip.tcp(port, to.port(), 1, 1_000).syn().write(&mut syn, &[])?;
            sendto(&raw, &syn, SendFlags::empty(), &to)?;
        }
        if stop.recv_timeout(Duration::from_millis(50)) != Err(RecvTimeoutError::Timeout) {
            break;
        }
    }
    Ok(())
}

#[test]
fn flood_and_failures_behind_cookies_are_reported() -> Result<()> {
    let lab = Lab::up(2, 1, 1)?;
    let (client, router) = (lab.text("/clients/0/netns")?, lab.text("/routers/0/netns")?);
    let vip = SocketAddrV4::new(lab.text("/spare_vips/0")?.parse()?, 7);
    let server = SocketAddr::new(lab.text("/backends/0/addr")?.parse()?, 7007);
    let _echo = Echo::start(&lab.text("/backends/0/netns")?, server)?;
    listen(&lab, "shop", &vip.ip().to_string(), "7", &server.to_string())?;
    run(
        lab.command_in(&router, "ip").args(["route", "add", "blackhole", "100.64.0.0/24"]),
        TIMEOUT,
    )?
    .ok()?;
    let (directors, connect) = (lab.directors()?, || Exchange::tcp(&client, vip.into()));
    let holdfast = |line: &str| lab.holdfast(&directors[0], &Vec::from_iter(line.split(' ')))?.ok();
    let all_show = |text: &str| {
        directors.iter().try_for_each(|director| {
            let status = lab.holdfast(director, &["status"])?.ok()?;
            ensure!(status.contains(text), "{status}");
            Ok(())
        })
    };
    let total = |series: &str| -> Result<u64> {
        directors.iter().map(|d| counter_value(&lab, &router, &d.metrics, series)).sum()
    };
    let flooded = || total(r#"holdfast_syn_flood{listener="shop"}"#);
    eventually("the client connects", TIMEOUT, || connect()?.finish())?;

    let flood_until_shown = |text: &str| {
        let ((flooding, stop), netns) = (channel(), client.clone());
        let sender = std::thread::spawn(move || in_netns(&netns, move || send_syns(vip, stop)));
        let shown = eventually("the flood is reported", TIMEOUT, || all_show(text));
        drop(flooding);
        sender.join().expect("the thread panicked").and(shown)
    };
    let defended = "SYN flood on listener shop: directors answer SYNs with cookies";
    flood_until_shown(defended)?;
    ensure!(flooded()? > 0, "the gauge shows no flood");
    holdfast("status --check-services")?;
    holdfast("listener set shop --syn-cookies never")?;
    flood_until_shown("no defence is active, because `syn-cookies`")?;

    holdfast("listener set shop --syn-cookies always --max-connections 1")?;
    lab.wait_until_settled(&directors[0], TIMEOUT)?;
    let open = eventually("the client connects with a cookie", TIMEOUT, connect)?;
    let explained =
        lab.query(&directors[1], &["explain", &open.client.to_string(), &vip.to_string()])?;
    ensure!(explained["connections"][0]["syn_cookie"] == true, "{explained}");
    ensure!(explained["directors"][0]["syns"]["defence"] == "cookies", "{explained}");
    for result in ["sent", "accepted"] {
        let series = format!(r#"holdfast_syn_cookies_total{{listener="shop",result="{result}"}}"#);
        ensure!(total(&series)? > 0, "{series} is 0");
    }
    eventually("the refusals are reported", TIMEOUT, || {
        (0..4).for_each(|_| drop(in_netns(&client, || Ok(TcpStream::connect(vip)?))));
        all_show("are refused after their SYN cookie (`limit`)")
    })?;
    eventually("the flood is no longer reported", TIMEOUT, || {
        ensure!(flooded()? == 0 && !holdfast("status")?.contains(defended), "it still is");
        Ok(())
    })?;
    open.finish()?;
    lab.down()
}
