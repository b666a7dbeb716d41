//! Tests a complete director on a veth pair. Real TCP and UDP traffic between sockets in the peer's namespace passes
//! through full NAT in the director's workers.
//!
//! A local IP (LIP) is a source address that directors use towards backends. A witness is a director that keeps a copy
//! of another director's session until the session is replicated. A query is a worker's request to the other directors
//! for an unknown session. The fast lane is the XDP program's forwarding inside the kernel, without a worker.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_director::core::{Count, DropReason, MissAnswer, MissKind, MissQuery};
use holdfast_director::director::{Director, DirectorConfig, WorkerId};
use holdfast_director::tables::ForwardingTables;
use holdfast_director::worker::DEFAULT_CHUNKS;
use holdfast_schema::config::XdpMode;
use holdfast_schema::protection::{CommitTable, Mode, Plan};
use holdfast_test_support::link::{ETHTOOL_SGRO, Link, PEER_MAC, wait_for};
use holdfast_test_support::privileged;

use crate::cluster::{ME, cluster, tables};

pub const VIP: &str = "203.0.113.10:80";
const LIP: &str = "198.51.100.1";
/// The peer's address, which both clients and backends use.
pub const PEER: &str = "192.0.2.2";

pub fn lips() -> Vec<IpAddr> {
    vec![LIP.parse().unwrap()]
}

pub fn ready_tables(backends: &[SocketAddr]) -> Arc<ForwardingTables> {
    let state = cluster(VIP.parse().unwrap(), &lips(), backends);
    tables(&state, PEER_MAC)
}

/// Creates a veth pair whose peer end routes the VIP and the LIP through the director.
pub fn link(queues: u32) -> Link {
    let link = Link::new(queues);
    link.peer.ethtool("p0", ETHTOOL_SGRO, 1);
    link.peer.ip("route add 203.0.113.0/24 via 192.0.2.1");
    link.peer.ip("route add 198.51.100.0/24 via 192.0.2.1");
    link
}

pub fn start(link: &Link, workers: u16, tables: Arc<ForwardingTables>) -> Director {
    let config = DirectorConfig {
        workers,
        mode: XdpMode::Native,
        frames: DEFAULT_CHUNKS,
        ..DirectorConfig::new("d0", ME, 1).with_max_sessions(10_000)
    };
    link.director.run(|| Director::start(config, tables)).unwrap()
}

/// Waits for the next query from a worker.
fn next_query(director: &Director) -> (WorkerId, MissQuery) {
    const TIMEOUT: Duration = Duration::from_secs(20);
    let started = Instant::now();
    let mut query = None;
    director.on_queries().set_unpark();
    loop {
        director.take_queries(1, |worker, taken| query = Some((worker, taken)));
        if let Some(query) = query {
            return query;
        }
        std::thread::park_timeout(2 * TIMEOUT);
        assert!(started.elapsed() < TIMEOUT, "no query arrived, or it did not wake this thread");
    }
}

/// Waits until the workers are idle and the counters account for every received packet.
fn wait_until_accounted(director: &Director) {
    wait_for("every packet to be accounted for", || {
        director.counters().unwrap().packets.unaccounted() == 0
    });
}

fn assert_serves_traffic(workers: u16) {
    let link = link(u32::from(workers));
    let server = link.peer.run(|| TcpListener::bind((PEER, 0)).unwrap());
    let backend = server.local_addr().unwrap();
    let echo = link.peer.run(|| UdpSocket::bind(backend).unwrap());
    let director = start(&link, workers, ready_tables(&[backend]));
    director.sessions().set_plan(&Plan { mode: Mode::Forward, ..Plan::OFF });

    // Each TCP connection carries more than one window of data in each direction.
    let data: Vec<u8> = (0..3_000_000u32).map(|n| (n % 251) as u8).collect();
    let serving = std::thread::spawn(move || {
        for stream in server.incoming().take(8) {
            let mut stream = stream.unwrap();
            let from = stream.peer_addr().unwrap();
            assert_eq!(from.ip().to_string(), LIP, "the backend sees the LIP");
            std::thread::spawn(move || {
                let mut buffer = vec![0; 65536];
                loop {
                    match stream.read(&mut buffer).unwrap() {
                        0 => return,
                        n => stream.write_all(&buffer[..n]).unwrap(),
                    }
                }
            });
        }
    });
    for _ in 0..8 {
        let mut client = link.peer.run(|| TcpStream::connect(VIP).unwrap());
        client.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let mut writer = client.try_clone().unwrap();
        let sent = data.clone();
        let writing = std::thread::spawn(move || {
            writer.write_all(&sent).unwrap();
            writer.shutdown(std::net::Shutdown::Write).unwrap();
        });
        let mut received = Vec::new();
        client.read_to_end(&mut received).unwrap();
        writing.join().unwrap();
        assert!(received == data, "{} of {} bytes", received.len(), data.len());
    }
    serving.join().unwrap();

    let client = link.peer.run(|| UdpSocket::bind((PEER, 0)).unwrap());
    client.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    echo.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    for n in 0..10u8 {
        client.send_to(&[n; 100], VIP).unwrap();
        let mut buffer = [0; 200];
        let (length, from) = echo.recv_from(&mut buffer).unwrap();
        assert_eq!((&buffer[..length], from.ip().to_string().as_str()), (&[n; 100][..], LIP));
        echo.send_to(&buffer[..length], from).unwrap();
        let (length, from) = client.recv_from(&mut buffer).unwrap();
        assert_eq!((&buffer[..length], from.to_string().as_str()), (&[n; 100][..], VIP));
    }

    wait_until_accounted(&director);
    let counters = director.counters().unwrap();
    assert_eq!(counters.packets.count(Count::SessionsOpenedTcp), 8);
    assert_eq!(counters.packets.count(Count::SessionsOpenedUdp), 1);
    assert_eq!(counters.packets.dropped_packets(), 0, "{:?}", counters.packets);
    // Each session is queued for its witnesses when it opens, and again for its later steps. The steps whose notices a
    // worker reads together are queued once. They may still be pending, because a notice does not wake the worker.
    let mut queued = [0; 9];
    wait_for("every registration", || {
        assert!(!director.take_young(1_000, |slot| queued[slot.index() as usize] += 1));
        queued.iter().all(|times| *times >= 2)
    });
    assert!(queued.iter().all(|times| *times <= 5), "{queued:?}");
    assert_eq!(counters.by_worker.len(), usize::from(workers));
    if workers > 1 {
        let all = |w: &holdfast_director::core::Counters| w.count(Count::ReceivedPackets) > 0;
        assert!(counters.by_worker.iter().all(all), "both queues have had traffic");
    }
    assert_eq!(director.sessions().sessions(), 9);
    assert_eq!(director.failure(), None);
    director.stop();
}

#[test]
fn one_worker_forwards_tcp_and_udp() {
    if privileged() {
        assert_serves_traffic(1);
    }
}

#[test]
fn two_workers_forward_tcp_and_udp() {
    if privileged() {
        assert_serves_traffic(2);
    }
}

#[test]
fn unknown_connection_continues_if_found_and_is_reset_if_denied() {
    if !privileged() {
        return;
    }
    // Two directors run one after the other on the same link. The second does not have the first one's sessions.
    let link = link(1);
    let server = link.peer.run(|| TcpListener::bind((PEER, 0)).unwrap());
    let tables = ready_tables(&[server.local_addr().unwrap()]);
    let first = start(&link, 1, tables.clone());
    let mut client = link.peer.run(|| TcpStream::connect(VIP).unwrap());
    client.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let mut accepted = server.accept().unwrap().0;
    accepted.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    client.write_all(b"one").unwrap();
    let mut received = [0; 3];
    accepted.read_exact(&mut received).unwrap();
    let old = first.sessions().clone();
    first.stop();

    let second = start(&link, 1, tables);
    client.write_all(b"two").unwrap();
    let (worker, query) = next_query(&second);
    assert_eq!(query.kind, MissKind::Tcp);
    let mut record = None;
    old.inspection().for_each(0, |r, _| record = (r.key == query.key).then(|| r.clone()));
    let record = record.expect("the first director's record");
    assert!(second.answer(worker, MissAnswer::Found { id: query.id, record }));
    accepted.read_exact(&mut received).unwrap();
    assert_eq!(&received, b"two");
    // Both directions still work.
    accepted.write_all(b"six").unwrap();
    client.read_exact(&mut received).unwrap();
    assert_eq!(&received, b"six");

    // The other directors answer that the session does not exist. The director resets the connection after the client
    // has retransmitted and the second query has had the same answer.
    second.stop();
    let third = start(&link, 1, ready_tables(&[server.local_addr().unwrap()]));
    client.write_all(b"end").unwrap();
    let reading = std::thread::spawn(move || client.read(&mut [0; 3]).unwrap_err().kind());
    // A query is repeated after a few milliseconds, even if its answer is on the way.
    wait_for("the reset", || {
        third.take_queries(1, |worker, query| {
            assert!(third.answer(worker, MissAnswer::Denied { id: query.id }));
        });
        reading.is_finished()
    });
    assert_eq!(reading.join().unwrap(), std::io::ErrorKind::ConnectionReset);
    assert!(third.counters().unwrap().packets.dropped(DropReason::DeniedOnce) > 0);
    assert!(!third.answer(WorkerId(7), MissAnswer::Unknown { id: 0 }), "worker 7 does not exist");
    assert_eq!(third.counters().unwrap().answers_refused, 1);
    wait_until_accounted(&third);
}

#[test]
fn installing_tables_updates_backends_and_vips() {
    if !privileged() {
        return;
    }
    let link = link(1);
    let server = link.peer.run(|| UdpSocket::bind((PEER, 0)).unwrap());
    server.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    let backend = server.local_addr().unwrap();
    let director = start(&link, 1, ready_tables(&[]));
    let client = link.peer.run(|| UdpSocket::bind((PEER, 0)).unwrap());
    client.send_to(b"x", VIP).unwrap();
    wait_for("the no-backend drop", || {
        director.counters().unwrap().packets.dropped(DropReason::NoBackend) == 1
    });
    director.install(ready_tables(&[backend])).unwrap();
    client.send_to(b"y", VIP).unwrap();
    let mut buffer = [0; 9];
    assert_eq!(server.recv_from(&mut buffer).unwrap().0, 1);
    assert_eq!(buffer[0], b'y');
    // Removing the backend ends its session.
    assert_eq!(director.sessions().sessions(), 1);
    let mut without = cluster(VIP.parse().unwrap(), &lips(), &[]);
    without.next.backend = 1;
    director.install(tables(&without, PEER_MAC)).unwrap();
    assert_eq!(director.sessions().sessions(), 0);
    // After the VIP is removed, its packets are passed to the kernel.
    let other = cluster("203.0.113.11:80".parse().unwrap(), &lips(), &[backend]);
    director.install(tables(&other, PEER_MAC)).unwrap();
    let passed = director.counters().unwrap().steer.passed;
    client.send_to(b"z", VIP).unwrap();
    wait_for("the packet to be passed on", || director.counters().unwrap().steer.passed > passed);
    wait_until_accounted(&director);
}

#[test]
fn disabled_fast_lane_advises_restart_and_works_after_restart() {
    if !privileged() {
        return;
    }
    let link = link(1);
    link.peer.ethtool("p0", ETHTOOL_SGRO, 0);
    let bind = || link.peer.run(|| UdpSocket::bind((PEER, 0)).unwrap());
    let client = bind();
    let server = bind();
    for socket in [&client, &server] {
        socket.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    }
    let tables = ready_tables(&[server.local_addr().unwrap()]);
    let exchange = || -> std::io::Result<usize> {
        client.send_to(b"query", VIP)?;
        server.send_to(b"reply", server.recv_from(&mut [0; 9])?.1)?;
        client.recv(&mut [0; 9])
    };
    let first = start(&link, 1, tables.clone());
    wait_for("the fast lane to close", || {
        first.supervise(holdfast_director::xdp::monotonic_ns());
        exchange().is_ok() && first.fast_lane().1.is_some()
    });
    let reason = first.fast_lane().1.unwrap();
    assert!(reason.contains("xdp-mode") && reason.contains("restart holdfastd"), "{reason}");

    link.peer.ethtool("p0", ETHTOOL_SGRO, 1);
    first.stop();
    let second = start(&link, 1, tables);
    wait_for("the fast lane to deliver", || {
        let before = second.fast_lane().0.to_client_packets;
        exchange().is_ok() && second.fast_lane().0.to_client_packets > before
    });
    assert_eq!(second.fast_lane().1, None);
}
