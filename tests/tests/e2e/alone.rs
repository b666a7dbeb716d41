//! A cluster of one director. No other director can take over, so connections wait while its daemon is replaced.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::exchange::{Echo, Exchange};
use holdfast_tests::manager::Manager;
use holdfast_tests::netns::within;
use holdfast_tests::service::{carrier, listen, listen_with};
use holdfast_tests::{Background, Director, Lab, binary, eventually, older_release, web};

const SOON: Duration = Duration::from_secs(60);

/// How often the daemon is replaced.
const TIMES: usize = 10;

/// Stops the running daemon and starts the next one.
fn replace(lab: &Lab, director: &Director, daemon: Option<Background>) -> Result<Background> {
    match daemon {
        Some(mut daemon) => {
            daemon.signal("TERM")?;
            ensure!(daemon.wait(SOON)? == 0, "the daemon did not exit cleanly");
        }
        None => director.end_daemon(SOON)?,
    }
    let folder =
        Path::new(&director.admin_socket).parent().context("the socket path has no parent")?;
    let mut next = lab.command_in(&director.netns, binary("holdfastd"));
    let next = Background::start(next.arg("--config").arg(folder.join("node.toml")))?;
    eventually("the director serves again", SOON, || {
        let status = lab.ask(director, &["status"])?;
        ensure!(status["cluster"]["nodes"][0]["announcement"] == "announced", "not yet");
        Ok(())
    })?;
    Ok(next)
}

/// Kills a daemon without warning.
fn kill(daemon: Background) {
    drop(daemon);
}

/// If a service manager keeps the routes and the XDP program, connections continue while no daemon runs.
#[test]
fn exchange_continues_without_daemon() -> Result<()> {
    let lab = Lab::up(1, 1, 1)?;
    let director = lab.directors()?.remove(0);
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, addr) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let _echo = Echo::start(&backend, format!("{addr}:7007").parse()?)?;
    listen(&lab, "kept", &vip, "7", &format!("{addr}:7007"))?;

    director.end_daemon(SOON)?;
    let folder =
        Path::new(&director.admin_socket).parent().context("the socket path has no parent")?;
    let manager = Manager::start(&folder.join("manager.sock"))?;
    let (program, file) = (binary("holdfastd"), folder.join("node.toml"));
    let words = [&program.display().to_string(), "--config", &file.display().to_string()];
    let start = || -> Result<Background> {
        let daemon = Background::start(&mut manager.command(&director.netns, &words)?)?;
        eventually("the director serves", SOON, || {
            let status = lab.ask(&director, &["status"])?;
            ensure!(status["cluster"]["nodes"][0]["announcement"] == "announced", "not yet");
            ensure!(manager.keeps() == ["program", "routes", "sessions"], "{:?}", manager.keeps());
            Ok(())
        })?;
        Ok(daemon)
    };
    let mut daemon = start()?;
    let to = format!("{vip}:7").parse()?;
    let exchange = eventually("the client connects", SOON, || Exchange::tcp(&client, to))?;
    let goes_on = |what: &str| {
        let before = exchange.rounds();
        eventually(what, SOON, || {
            ensure!(exchange.rounds() > before + 50, "{} rounds", exchange.rounds() - before);
            Ok(())
        })
    };
    goes_on("the session is in the fast lane")?;
    for crashes in [true, false, true] {
        if crashes {
            kill(daemon);
        } else {
            daemon.signal("TERM")?;
            ensure!(daemon.wait(SOON)? == 0, "the daemon did not exit cleanly");
        }
        goes_on("without a daemon")?;
        daemon = start()?;
        goes_on("with the next daemon")?;
        eventually("new connections", SOON, || Exchange::tcp(&client, to)?.finish())?;
    }
    exchange.finish()?;
    drop(daemon);
    drop(manager);
    lab.down()
}

/// The first release hands nothing over, so the surviving sessions come from the store.
#[test]
fn upgrade_from_release_without_fast_lane_logs_plain_restart() -> Result<()> {
    let older = older_release()?;
    let guard = Path::new(&older).join("holdfast-guard");
    let lab = Lab::up_guarded(1, 1, 1, &["--older-bin-dir", &older], &guard)?;
    let director = lab.directors()?.remove(0);
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, addr) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let _echo = Echo::start(&backend, format!("{addr}:7007").parse()?)?;
    listen(&lab, "kept", &vip, "7", &format!("{addr}:7007"))?;
    ensure!(
        lab.ask(&director, &["status"])?["fast_lane"].is_null(),
        "the older release has a fast lane"
    );
    let to = format!("{vip}:7").parse()?;
    let exchange = eventually("the client connects", SOON, || Exchange::tcp(&client, to))?;
    eventually("the session is replicated", SOON, || carrier(&lab, &exchange.client.to_string()))?;

    let mut daemon = replace(&lab, &director, None)?;
    daemon.line(SOON, |line| line.contains("a plain restart").then_some(()))?;
    eventually("the exchange continues in the fast lane", SOON, || {
        let lane = &lab.ask(&director, &["status"])?["fast_lane"];
        ensure!(lane["packets"].as_u64() > Some(50), "{lane}");
        Ok(())
    })?;
    exchange.finish()?;
    drop(daemon);
    lab.down()
}

/// After a stop the next daemon has only the store, so a stopping daemon first writes its young sessions there.
#[test]
fn young_sessions_outlive_a_stop_and_a_start() -> Result<()> {
    /// More sessions than would reach the store by chance while a daemon stops.
    const FLOWS: u16 = 20_000;

    let lab = Lab::up(1, 1, 1)?;
    let director = lab.directors()?.remove(0);
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, addr) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let _echo = Echo::start(&backend, format!("{addr}:7007").parse()?)?;
    for protocol in ["tcp", "udp"] {
        let options = ["--protocol", protocol, "--replicate-after", "1h", "--idle-timeout", "2h"];
        let name = format!("young-{protocol}");
        listen_with(&lab, &name, &vip, "7", &format!("{addr}:7007"), &options)?;
    }
    // During a planned change every session is replicated at once.
    lab.settled(&director, SOON)?;
    let to = format!("{vip}:7").parse()?;
    within(&client, || {
        (1024..1024 + FLOWS).try_for_each(|port| {
            let socket = UdpSocket::bind(("0.0.0.0", port))?;
            socket.set_read_timeout(Some(Duration::from_secs(1)))?;
            eventually("a datagram is answered", SOON, || {
                socket.send_to(b"?", to)?;
                Ok(socket.recv(&mut [0]).map(drop)?)
            })
        })
    })?;
    let exchange = eventually("the client connects", SOON, || Exchange::tcp(&client, to))?;
    let stored = || -> Result<u64> {
        let status = lab.ask(&director, &["status"])?;
        let groups = status["cluster"]["groups"].as_array().context("the status has no groups")?;
        Ok(groups.iter().filter_map(|group| group["sessions"].as_u64()).sum())
    };
    assert_eq!(stored()?, 0, "no session is replicated yet");

    let daemon = replace(&lab, &director, None)?;
    let found = stored()?;
    ensure!(found > u64::from(FLOWS), "only {found} sessions are in the store");
    let before = exchange.rounds();
    eventually("the exchange continues", SOON, || {
        ensure!(exchange.rounds() > before + 1, "not yet");
        Ok(())
    })?;
    exchange.finish()?;
    drop(daemon);
    lab.down()
}

#[test]
fn a_download_outlives_ten_daemons() -> Result<()> {
    /// Bytes that the client reads at a time: more than its socket buffer holds.
    const PART: usize = 256 << 10;

    let lab = Lab::up(1, 1, 1)?;
    let director = lab.directors()?.remove(0);
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, addr) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let www = lab.dir().join("www");
    fs::create_dir(&www)?;
    let file: Vec<u8> =
        (0..(2 * TIMES * PART) as u32).map(|n| (n.wrapping_mul(0x9e37_79b9) >> 24) as u8).collect();
    fs::write(www.join("large"), &file)?;
    let _nginx = web::nginx(&lab, &backend, &www, &format!("{addr}:8081"), "")?;
    listen(&lab, "files", &vip, "80", &format!("{addr}:8081"))?;

    let to = format!("{vip}:80").parse()?;
    let mut stream = eventually("the client connects", SOON, || {
        within(&client, || {
            fs::write("/proc/sys/net/ipv4/tcp_rmem", "4096 65536 65536")?;
            Ok(TcpStream::connect_timeout(&to, SOON)?)
        })
    })?;
    stream.set_read_timeout(Some(SOON))?;
    stream.write_all(b"GET /large HTTP/1.0\r\n\r\n")?;

    // The client sets the pace, so every daemon carries some of the file, however slow the machine is.
    let (mut got, mut daemon) = (Vec::new(), None);
    for nth in 1..=TIMES {
        let (next, meanwhile) = std::thread::scope(|scope| {
            let reader = scope.spawn(|| read_slowly(&stream, PART));
            (replace(&lab, &director, daemon.take()), reader.join().expect("no panic"))
        });
        daemon = Some(next?);
        got.extend(meanwhile.with_context(|| format!("during replacement {nth}"))?);
        let mut part = vec![0; PART];
        stream.read_exact(&mut part).with_context(|| format!("after replacement {nth}"))?;
        got.extend(part);
    }
    stream.read_to_end(&mut got).context("at the end")?;
    let head = got.strip_suffix(&file[..]).context("the download is damaged")?;
    ensure!(
        head.starts_with(b"HTTP/1.1 200") && head.ends_with(b"\r\n\r\n"),
        "unexpected response header"
    );
    drop(daemon);
    lab.down()
}

/// Reads 200 KiB a second, so that data is in flight when a daemon stops.
fn read_slowly(mut stream: &TcpStream, len: usize) -> Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    for piece in bytes.chunks_mut(2 << 10) {
        stream.read_exact(piece)?;
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(bytes)
}
