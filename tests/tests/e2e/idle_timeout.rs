//! Tests connections that stay idle for their listener's whole idle timeout. Directors then send a probe to both
//! endpoints to find out whether each still has the connection. If one endpoint is gone, the other endpoint must
//! receive a reset, even if the director that forwarded the connection has failed. If both endpoints still have the
//! connection, it must stay open.
//!
//! A session's owner is the director that forwards the client's packets.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use holdfast_tests::{Director, Lab, eventually, in_netns, run};
use nix::sys::socket::{setsockopt, sockopt};

const IDLE_TIMEOUT: Duration = Duration::from_secs(8);

/// The longest permitted time from the end of the idle timeout to the reset.
///
/// The owner may report the time of a session's last packet up to a quarter of the idle timeout late. Eight more
/// seconds cover these steps: detecting the owner's failure (two seconds), the Raft leader's clock tick and expiry
/// scan, the period in which an expiry can be cancelled, and the probes with their retries. The rest is a margin for a
/// machine that is busy with other work.
const MAX_RESET_DELAY: Duration = Duration::from_secs(24);

/// The number of connections whose client vanishes in each round of the test. In as many other connections, the backend
/// vanishes.
const CONNECTIONS: usize = 6;

/// How an idle connection ended at one endpoint.
#[derive(Debug)]
struct ConnectionEnd {
    side: &'static str,
    error: Option<ErrorKind>,
    /// The time from the connection's last byte to its end.
    after: Duration,
}

/// Waits in the background for the end of a connection that expects no more data.
fn watch(side: &'static str, mut stream: TcpStream, ends: Sender<ConnectionEnd>) {
    let since = Instant::now();
    std::thread::spawn(move || {
        let error = stream.read(&mut [0]).err().map(|e| e.kind());
        ends.send(ConnectionEnd { side, error, after: since.elapsed() }).ok();
    });
}

/// Closes a socket without sending anything to the peer, as a power failure would.
fn vanish(stream: TcpStream) -> std::io::Result<()> {
    setsockopt(&stream, sockopt::TcpRepair, &1)?;
    Ok(())
}

/// Starts a backend that echoes each byte. The byte `c` announces that the client's socket will vanish. The byte `b`
/// requests that the backend's socket vanishes, so the backend passes that stream to the test through `leaving`.
fn serve(listener: TcpListener, ends: Sender<ConnectionEnd>, leaving: Arc<Mutex<Vec<TcpStream>>>) {
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (ends, leaving) = (ends.clone(), leaving.clone());
            let Ok(mut stream) = stream else { return };
            std::thread::spawn(move || {
                let mut byte = [0];
                while matches!(stream.read(&mut byte), Ok(1)) && stream.write_all(&byte).is_ok() {
                    match &byte {
                        b"c" => return watch("backend", stream, ends),
                        b"b" => return leaving.lock().expect("the lock is poisoned").push(stream),
                        _ => {}
                    }
                }
            });
        }
    });
}

fn exchange(stream: &mut TcpStream, byte: u8) -> std::io::Result<()> {
    stream.write_all(&[byte])?;
    let mut reply = [0];
    stream.read_exact(&mut reply)?;
    if reply == [byte] { Ok(()) } else { Err(ErrorKind::InvalidData.into()) }
}

fn connect(netns: &str, to: SocketAddr) -> Result<TcpStream> {
    in_netns(netns, || {
        let stream = TcpStream::connect_timeout(&to, Duration::from_secs(5))?;
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        Ok(stream)
    })
}

/// A connection that exchanges a byte at intervals well below the idle timeout.
struct ActiveConnection {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<std::io::Result<u32>>,
}

impl ActiveConnection {
    fn start(mut stream: TcpStream) -> ActiveConnection {
        let stop = Arc::new(AtomicBool::new(false));
        let stop_flag = stop.clone();
        let thread = std::thread::spawn(move || {
            let mut exchanges = 0;
            while !stop_flag.load(Ordering::Relaxed) {
                exchange(&mut stream, b'u')?;
                exchanges += 1;
                let until = Instant::now() + IDLE_TIMEOUT / 2;
                while Instant::now() < until && !stop_flag.load(Ordering::Relaxed) {
                    std::thread::sleep(Duration::from_millis(20));
                }
            }
            Ok(exchanges)
        });
        ActiveConnection { stop, thread }
    }

    fn finish(self) -> Result<u32> {
        self.stop.store(true, Ordering::Relaxed);
        let exchanges = self.thread.join().expect("the thread panicked");
        exchanges.context("a connection in use was broken")
    }
}

/// Checks that `expected` endpoints whose peers have vanished are reset within `bound`, but not before the idle
/// timeout.
fn expect_resets(ends: &Receiver<ConnectionEnd>, expected: usize, bound: Duration) -> Result<()> {
    let until = Instant::now() + bound;
    for n in 0..expected {
        let left = until.saturating_duration_since(Instant::now());
        let end = ends
            .recv_timeout(left)
            .with_context(|| format!("only {n} of {expected} connections ended"))?;
        ensure!(end.error == Some(ErrorKind::ConnectionReset), "{end:?}");
        ensure!(
            end.after >= IDLE_TIMEOUT - Duration::from_millis(100),
            "the reset came too early: {end:?}"
        );
        println!("{} reset after {:.1} s", end.side, end.after.as_secs_f64());
    }
    Ok(())
}

/// Returns the name of the owner of each established, replicated session to `vip`. Fails if there are fewer than
/// `expected` such sessions.
fn session_owners(
    lab: &Lab,
    director: &Director,
    vip: &str,
    expected: usize,
) -> Result<Vec<String>> {
    let shown = lab.query(director, &["session", "list", "--vip", vip])?;
    let all = shown["sessions"].as_array().context("the response has no list of sessions")?;
    let open = all.iter().filter(|s| s["state"] == "established" && s["replicated"] == true);
    let names: Vec<String> =
        open.filter_map(|s| s["director"].as_str().map(str::to_owned)).collect();
    if names.len() < expected {
        bail!("{} of {expected} sessions are replicated", names.len());
    }
    Ok(names)
}

#[test]
fn abandoned_connections_are_reset_even_after_takeover() -> Result<()> {
    let lab = Lab::up(3, 1, 1)?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, addr) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let to: SocketAddr = format!("{vip}:7070").parse()?;
    let (backend_ends, at_backend) = channel();
    let (client_ends, at_client) = channel();
    let backends_leaving = Arc::<Mutex<Vec<TcpStream>>>::default();
    let listener = in_netns(&backend, || Ok(TcpListener::bind((addr.as_str(), 7070))?))?;
    serve(listener, backend_ends, backends_leaving.clone());
    let directors = lab.directors()?;
    lab.holdfast(&directors[0], &["group", "add", "idle"])?.ok()?;
    let target = format!("{addr}:7070");
    lab.holdfast(&directors[0], &["backend", "add", "idle", "b1", &target])?.ok()?;
    let listener = ["listener", "add", "idle", "--vip", &vip, "--port", "7070"];
    let policy =
        ["--protocol", "tcp", "--group", "idle", "--idle-timeout", "8s", "--replicate-after", "1s"];
    lab.holdfast(&directors[0], &[&listener[..], &policy].concat())?.ok()?;

    let opened = eventually("the listener is served", Duration::from_secs(30), || {
        let mut stream = connect(&client, to)?;
        exchange(&mut stream, b'u')?;
        Ok(stream)
    })?;
    let in_use =
        vec![ActiveConnection::start(opened), ActiveConnection::start(connect(&client, to)?)];
    // This closure opens connections and makes one endpoint of each vanish once no data is in flight. It returns the
    // names of the sessions' owners.
    let abandon_connections = |others: usize| -> Result<Vec<String>> {
        let mut leaving = Vec::new();
        for _ in 0..CONNECTIONS {
            let mut stream = connect(&client, to)?;
            exchange(&mut stream, b'c')?;
            leaving.push(stream);
            let mut stream = connect(&client, to)?;
            exchange(&mut stream, b'b')?;
            watch("client", stream, client_ends.clone());
        }
        let expected = 2 * CONNECTIONS + others;
        let owners = eventually("all sessions are replicated", IDLE_TIMEOUT, || {
            session_owners(&lab, &directors[0], &vip, expected)
        })?;
        leaving.append(&mut backends_leaving.lock().expect("the lock is poisoned"));
        assert_eq!(leaving.len(), 2 * CONNECTIONS);
        leaving.into_iter().try_for_each(vanish)?;
        Ok(owners)
    };

    let idle = || -> Result<TcpStream> {
        let mut stream = connect(&client, to)?;
        exchange(&mut stream, b'u')?;
        Ok(stream)
    };
    let idle_connections: Vec<TcpStream> =
        (0..CONNECTIONS).map(|_| idle()).collect::<Result<_>>()?;
    let since = Instant::now();
    abandon_connections(in_use.len() + idle_connections.len())?;
    expect_resets(&at_client, CONNECTIONS, IDLE_TIMEOUT + MAX_RESET_DELAY)?;
    expect_resets(&at_backend, CONNECTIONS, MAX_RESET_DELAY)?;
    let expiry_time = IDLE_TIMEOUT + IDLE_TIMEOUT / 4 + Duration::from_secs(8);
    eventually(
        "the idle timeout and its margin have passed",
        IDLE_TIMEOUT + MAX_RESET_DELAY,
        || {
            ensure!(since.elapsed() > expiry_time, "the expiry time has not passed yet");
            Ok(())
        },
    )?;
    for mut stream in idle_connections {
        exchange(&mut stream, b'u').context("an idle connection with two live ends was broken")?;
    }

    // Repeat the round, but this time kill the director that forwards most of the connections.
    let owners = abandon_connections(in_use.len())?;
    let names: BTreeSet<&String> = owners.iter().collect();
    let busiest = names.into_iter().max_by_key(|name| owners.iter().filter(|o| o == name).count());
    let victim =
        directors.iter().find(|d| Some(&d.id) == busiest).context("the owner is not in the lab")?;
    println!("killing {}, which carries {owners:?}", victim.id);
    run(Command::new("kill").args(["-KILL", &victim.daemon.to_string()]), Duration::from_secs(5))?
        .ok()?;
    // If a session's owner has failed, the session's idle time counts from that failure.
    expect_resets(&at_client, CONNECTIONS, IDLE_TIMEOUT + MAX_RESET_DELAY)?;
    expect_resets(&at_backend, CONNECTIONS, MAX_RESET_DELAY)?;

    for connection in in_use {
        let exchanges = connection.finish()?;
        ensure!(exchanges >= 4, "only {exchanges} exchanges completed");
    }
    ensure!(
        at_client.try_recv().is_err() && at_backend.try_recv().is_err(),
        "more connections ended than were abandoned"
    );
    lab.down()
}
