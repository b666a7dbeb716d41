//! Tests a cluster with a single director. No other director can take over its connections, so they must survive while
//! its daemon is replaced.

use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::time::Duration;

use holdfast_tests::manager::Manager;
use holdfast_tests::prelude::*;

/// The number of times that the daemon is replaced during a download.
const REPLACEMENTS: usize = 10;

/// Stops the running daemon and starts the next one.
fn replace_daemon(director: &Director, daemon: Option<Background>) -> Result<Background> {
    daemon.map_or_else(|| director.stop(), Background::stop)?;
    let next = director.start(None)?;
    director.wait_until_announced().map(|()| next)
}

/// If a service manager keeps the routes and the XDP program, connections continue while no daemon runs.
///
/// Invariant: A cluster's only director forwards established connections while its daemon is down.
#[test]
fn connection_continues_while_no_daemon_runs() -> Result<()> {
    continues_while_no_daemon_runs(Lab::serving(1, 1, 1, &[])?, &["program", "routes", "sessions"])
}

/// On a LAN, the hosts' neighbour caches take the place of the routes.
#[test]
fn connection_continues_on_lan_while_no_daemon_runs() -> Result<()> {
    continues_while_no_daemon_runs(Lab::serving(1, 1, 1, &["--lan"])?, &["program", "sessions"])
}

/// `stored` names the descriptors that the service manager must keep.
fn continues_while_no_daemon_runs(lab: Lab, stored: &[&str]) -> Result<()> {
    let director = &lab.directors[0];
    let (to, server) = (lab.front(7), lab.echo(0, 7007)?);
    lab.listen("kept", to, server, "")?;

    director.stop()?;
    let manager = Manager::start(&director.file("manager.sock"))?;
    let (program, file) = (binary("holdfastd"), director.file("node.toml"));
    let args = [&program.display().to_string(), "--config", &file.display().to_string()];
    let start = || -> Result<Background> {
        let daemon = Background::start(&mut manager.command(&director.netns, &args)?)?;
        director.wait_until_announced()?;
        eventually("the descriptors are stored", TIMEOUT, || {
            ensure!(manager.stored_names() == stored, "{:?}", manager.stored_names());
            Ok(())
        })?;
        Ok(daemon)
    };
    let mut daemon = start()?;
    let exchange = lab.exchange(to)?;
    let wait_for_progress = |what: &'static str| wait_for_rounds([&exchange], 50).context(what);
    wait_for_progress("the session is in the fast lane")?;
    for crashes in [true, false, true] {
        if crashes {
            drop(daemon);
        } else {
            daemon.stop()?;
        }
        wait_for_progress("the exchange continues without a daemon")?;
        daemon = start()?;
        wait_for_progress("the exchange continues with the next daemon")?;
        lab.exchange(to)?.finish()?;
    }
    exchange.finish()?;
    drop(daemon);
    drop(manager);
    lab.down()
}

/// After a stop, the next daemon can load sessions only from the store. A stopping daemon must therefore write its
/// young sessions to the store first.
///
/// Invariant: A cluster's only director stores its young sessions before it stops.
#[test]
fn unreplicated_sessions_survive_daemon_restart() -> Result<()> {
    /// The number of UDP flows. There are too many for all of them to reach the store by chance while the daemon stops.
    const FLOWS: u16 = 20_000;

    let lab = Lab::serving(1, 1, 1, &[])?;
    let director = &lab.directors[0];
    let (to, server) = (lab.front(7), lab.echo(0, 7007)?);
    for protocol in ["tcp", "udp"] {
        let options = format!("--protocol {protocol} --replicate-after 1h --idle-timeout 2h");
        lab.listen(&format!("young-{protocol}"), to, server, &options)?;
    }
    // Wait until the director's join has finished. During a planned change such as a join, unprotected sessions are
    // replicated at once, but this test needs sessions that are not replicated.
    director.wait_until_settled(TIMEOUT)?;
    in_netns(lab.client(), || {
        (1024..1024 + FLOWS).try_for_each(|port| {
            let socket = UdpSocket::bind(("0.0.0.0", port))?;
            socket.set_read_timeout(Some(Duration::from_secs(1)))?;
            // So many flows are replicated only if they continue after their first answer.
            (0..2).try_for_each(|_| {
                eventually("a datagram is answered", TIMEOUT, || {
                    socket.send_to(b"?", to)?;
                    Ok(socket.recv(&mut [0]).map(drop)?)
                })
            })
        })
    })?;
    let exchange = lab.exchange(to)?;
    let stored = || anyhow::Ok(director.cluster()?.groups.iter().map(|g| g.sessions).sum::<u64>());
    assert_eq!(stored()?, 0, "no session is replicated yet");

    let daemon = replace_daemon(director, None)?;
    let found = stored()?;
    ensure!(found > u64::from(FLOWS), "only {found} sessions are in the store");
    wait_for_rounds([&exchange], 1)?;
    exchange.finish()?;
    drop(daemon);
    lab.down()
}

#[test]
fn download_survives_ten_daemon_restarts() -> Result<()> {
    /// The number of bytes that the client reads at a time. It exceeds the size of the client's socket buffer.
    const CHUNK_BYTES: usize = 256 << 10;

    let lab = Lab::serving(1, 1, 1, &[])?;
    let director = &lab.directors[0];
    let file = holdfast_tests::download::random_file(&lab, (2 * REPLACEMENTS * CHUNK_BYTES) >> 20)?;
    let _nginx = web::nginx(&lab, lab.backend(), lab.dir(), "8081", "")?;
    lab.listen("files", lab.front(80), lab.server(0, 8081), "")?;

    run_in(lab.client(), "sysctl -w 'net.ipv4.tcp_rmem=4096 65536 65536'")?;
    let connect = || net::connect(lab.client(), lab.front(80), TIMEOUT);
    let mut stream = eventually("the client connects", TIMEOUT, connect)?;
    stream.write_all(b"GET /large HTTP/1.0\r\n\r\n")?;

    // The client's reads limit the speed of the download, so every daemon forwards part of the file, however slow the
    // machine is.
    let (mut received, mut daemon) = (Vec::new(), None);
    for nth in 1..=REPLACEMENTS {
        let (next, read_during_restart) = std::thread::scope(|scope| {
            let reader = scope.spawn(|| read_slowly(&stream, CHUNK_BYTES));
            (replace_daemon(director, daemon.take()), reader.join().expect("the thread panicked"))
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
