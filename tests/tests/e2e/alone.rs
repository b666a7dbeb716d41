//! Tests a cluster with a single director. No other director can take over its connections, so they must survive while
//! its daemon is replaced.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::exchange::{Echo, Exchange};
use holdfast_tests::manager::Manager;
use holdfast_tests::netns::in_netns;
use holdfast_tests::service::{listen, listen_with, session_owner};
use holdfast_tests::{Background, Director, Lab, binary, eventually, older_release, web};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The number of times that the daemon is replaced during a download.
const REPLACEMENTS: usize = 10;

/// Stops the running daemon and starts the next one.
fn replace_daemon(
    lab: &Lab,
    director: &Director,
    daemon: Option<Background>,
) -> Result<Background> {
    match daemon {
        Some(mut daemon) => {
            daemon.signal("TERM")?;
            ensure!(daemon.wait(TIMEOUT)? == 0, "the daemon did not exit cleanly");
        }
        None => director.stop_daemon(TIMEOUT)?,
    }
    let dir =
        Path::new(&director.admin_socket).parent().context("the socket path has no parent")?;
    let mut next = lab.command_in(&director.netns, binary("holdfastd"));
    let next = Background::start(next.arg("--config").arg(dir.join("node.toml")))?;
    eventually("the director serves again", TIMEOUT, || {
        let status = lab.query(director, &["status"])?;
        ensure!(
            status["cluster"]["nodes"][0]["announcement"] == "announced",
            "no routes are announced"
        );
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
fn connection_continues_while_no_daemon_runs() -> Result<()> {
    continues_while_no_daemon_runs(Lab::up(1, 1, 1)?, &["program", "routes", "sessions"])
}

/// On a LAN, the hosts' neighbour caches take the place of the routes.
#[test]
fn connection_continues_on_lan_while_no_daemon_runs() -> Result<()> {
    continues_while_no_daemon_runs(Lab::up_with(1, 1, 1, &["--lan"])?, &["program", "sessions"])
}

/// `stored` names the descriptors that the service manager must keep.
fn continues_while_no_daemon_runs(lab: Lab, stored: &[&str]) -> Result<()> {
    let director = lab.directors()?.remove(0);
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, addr) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let _echo = Echo::start(&backend, format!("{addr}:7007").parse()?)?;
    listen(&lab, "kept", &vip, "7", &format!("{addr}:7007"))?;

    director.stop_daemon(TIMEOUT)?;
    let dir =
        Path::new(&director.admin_socket).parent().context("the socket path has no parent")?;
    let manager = Manager::start(&dir.join("manager.sock"))?;
    let (program, file) = (binary("holdfastd"), dir.join("node.toml"));
    let args = [&program.display().to_string(), "--config", &file.display().to_string()];
    let start = || -> Result<Background> {
        let daemon = Background::start(&mut manager.command(&director.netns, &args)?)?;
        eventually("the director serves", TIMEOUT, || {
            let status = lab.query(&director, &["status"])?;
            ensure!(
                status["cluster"]["nodes"][0]["announcement"] == "announced",
                "no routes are announced"
            );
            ensure!(manager.stored_names() == stored, "{:?}", manager.stored_names());
            Ok(())
        })?;
        Ok(daemon)
    };
    let mut daemon = start()?;
    let to = format!("{vip}:7").parse()?;
    let exchange = eventually("the client connects", TIMEOUT, || Exchange::tcp(&client, to))?;
    let wait_for_progress = |description: &str| {
        let before = exchange.rounds();
        eventually(description, TIMEOUT, || {
            ensure!(exchange.rounds() > before + 50, "{} rounds", exchange.rounds() - before);
            Ok(())
        })
    };
    wait_for_progress("the session is in the fast lane")?;
    for crashes in [true, false, true] {
        if crashes {
            kill(daemon);
        } else {
            daemon.signal("TERM")?;
            ensure!(daemon.wait(TIMEOUT)? == 0, "the daemon did not exit cleanly");
        }
        wait_for_progress("the exchange continues without a daemon")?;
        daemon = start()?;
        wait_for_progress("the exchange continues with the next daemon")?;
        eventually("a new connection succeeds", TIMEOUT, || Exchange::tcp(&client, to)?.finish())?;
    }
    exchange.finish()?;
    drop(daemon);
    drop(manager);
    lab.down()
}

/// A daemon of Holdfast's first release passes no state to the daemon that replaces it, so the new daemon must load the
/// sessions from the store.
#[test]
fn upgrade_from_first_release_restores_sessions_from_store() -> Result<()> {
    let older = older_release()?;
    let guard = Path::new(&older).join("holdfast-guard");
    let lab = Lab::up_with_guard(1, 1, 1, &["--older-bin-dir", &older], &guard)?;
    let director = lab.directors()?.remove(0);
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, addr) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let _echo = Echo::start(&backend, format!("{addr}:7007").parse()?)?;
    listen(&lab, "kept", &vip, "7", &format!("{addr}:7007"))?;
    ensure!(
        lab.query(&director, &["status"])?["fast_lane"].is_null(),
        "the older release has a fast lane"
    );
    let to = format!("{vip}:7").parse()?;
    let exchange = eventually("the client connects", TIMEOUT, || Exchange::tcp(&client, to))?;
    eventually("the session is replicated", TIMEOUT, || {
        session_owner(&lab, &exchange.client.to_string())
    })?;

    let mut daemon = replace_daemon(&lab, &director, None)?;
    daemon.wait_for_line(TIMEOUT, |line| line.contains("a plain restart").then_some(()))?;
    eventually("the exchange continues in the fast lane", TIMEOUT, || {
        let fast_lane = &lab.query(&director, &["status"])?["fast_lane"];
        ensure!(fast_lane["packets"].as_u64() > Some(50), "{fast_lane}");
        Ok(())
    })?;
    exchange.finish()?;
    drop(daemon);
    lab.down()
}

/// After a stop, the next daemon can load sessions only from the store. A stopping daemon must therefore write its
/// young sessions to the store first.
#[test]
fn unreplicated_sessions_survive_daemon_restart() -> Result<()> {
    /// The number of UDP flows. There are too many for all of them to reach the store by chance while the daemon stops.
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
    // Wait until the director's join has finished. During a planned change such as a join, every session is
    // replicated at once, but this test needs sessions that are not replicated.
    lab.wait_until_settled(&director, TIMEOUT)?;
    let to = format!("{vip}:7").parse()?;
    in_netns(&client, || {
        (1024..1024 + FLOWS).try_for_each(|port| {
            let socket = UdpSocket::bind(("0.0.0.0", port))?;
            socket.set_read_timeout(Some(Duration::from_secs(1)))?;
            eventually("a datagram is answered", TIMEOUT, || {
                socket.send_to(b"?", to)?;
                Ok(socket.recv(&mut [0]).map(drop)?)
            })
        })
    })?;
    let exchange = eventually("the client connects", TIMEOUT, || Exchange::tcp(&client, to))?;
    let stored = || -> Result<u64> {
        let status = lab.query(&director, &["status"])?;
        let groups = status["cluster"]["groups"].as_array().context("the status has no groups")?;
        Ok(groups.iter().filter_map(|group| group["sessions"].as_u64()).sum())
    };
    assert_eq!(stored()?, 0, "no session is replicated yet");

    let daemon = replace_daemon(&lab, &director, None)?;
    let found = stored()?;
    ensure!(found > u64::from(FLOWS), "only {found} sessions are in the store");
    let before = exchange.rounds();
    eventually("the exchange continues", TIMEOUT, || {
        ensure!(exchange.rounds() > before + 1, "the exchange has not advanced");
        Ok(())
    })?;
    exchange.finish()?;
    drop(daemon);
    lab.down()
}

#[test]
fn download_survives_ten_daemon_restarts() -> Result<()> {
    /// The number of bytes that the client reads at a time. It exceeds the size of the client's socket buffer.
    const CHUNK_BYTES: usize = 256 << 10;

    let lab = Lab::up(1, 1, 1)?;
    let director = lab.directors()?.remove(0);
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, addr) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let www = lab.dir().join("www");
    fs::create_dir(&www)?;
    let file: Vec<u8> = (0..(2 * REPLACEMENTS * CHUNK_BYTES) as u32)
        .map(|n| (n.wrapping_mul(0x9e37_79b9) >> 24) as u8)
        .collect();
    fs::write(www.join("large"), &file)?;
    let _nginx = web::nginx(&lab, &backend, &www, &format!("{addr}:8081"), "")?;
    listen(&lab, "files", &vip, "80", &format!("{addr}:8081"))?;

    let to = format!("{vip}:80").parse()?;
    let mut stream = eventually("the client connects", TIMEOUT, || {
        in_netns(&client, || {
            fs::write("/proc/sys/net/ipv4/tcp_rmem", "4096 65536 65536")?;
            Ok(TcpStream::connect_timeout(&to, TIMEOUT)?)
        })
    })?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET /large HTTP/1.0\r\n\r\n")?;

    // The client's reads limit the speed of the download, so every daemon forwards part of the file, however slow the
    // machine is.
    let (mut received, mut daemon) = (Vec::new(), None);
    for nth in 1..=REPLACEMENTS {
        let (next, read_during_restart) = std::thread::scope(|scope| {
            let reader = scope.spawn(|| read_slowly(&stream, CHUNK_BYTES));
            (
                replace_daemon(&lab, &director, daemon.take()),
                reader.join().expect("the thread panicked"),
            )
        });
        daemon = Some(next?);
        received.extend(
            read_during_restart
                .with_context(|| format!("the download failed during replacement {nth}"))?,
        );
        let mut chunk = vec![0; CHUNK_BYTES];
        stream
            .read_exact(&mut chunk)
            .with_context(|| format!("the download failed after replacement {nth}"))?;
        received.extend(chunk);
    }
    stream.read_to_end(&mut received).context("cannot read the rest of the download")?;
    let head = received.strip_suffix(&file[..]).context("the download is damaged")?;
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
    for chunk in bytes.chunks_mut(2 << 10) {
        stream.read_exact(chunk)?;
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(bytes)
}
