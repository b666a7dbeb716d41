//! Tests the traffic clients against real servers on the loopback interface.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::{LocalSet, spawn_local};

use super::client::Client;
use super::messages::{Command, ConnectionCounts, Reply};
use super::record::{Cohort, LOST_AFTER_MS, Record};
use super::server::Services;
use super::wire::{Frame, Kind};
use crate::clock::now_ms;
use crate::wait::until;

const LOCAL: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const LOCAL6: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);

struct Ports {
    echo: SocketAddr,
    proxied: SocketAddr,
    drip: SocketAddr,
    udp: SocketAddr,
}

async fn serve(name: &'static str) -> Ports {
    serve_at(name, LOCAL).await
}

async fn serve_at(name: &'static str, address: IpAddr) -> Ports {
    let services = Services::bind(address, [0; 4]).await.unwrap();
    let ports = Ports {
        echo: services.echo.local_addr().unwrap(),
        proxied: services.proxied.local_addr().unwrap(),
        drip: services.drip.local_addr().unwrap(),
        udp: services.udp.local_addr().unwrap(),
    };
    spawn_local(async move { services.serve(name).await });
    ports
}

fn open(client: &mut Client, cohort: Cohort, count: u32, target: SocketAddr) {
    let targets = vec![target];
    client.execute(Command::Open { cohort, count, targets, spread_ms: 10, file: None }).unwrap();
}

fn records(client: &mut Client) -> Vec<Record> {
    match client.execute(Command::Records).unwrap() {
        Reply::Records { records, .. } => records,
        other => panic!("{other:?}"),
    }
}

fn counts(client: &mut Client, since_ms: u64) -> ConnectionCounts {
    match client
        .execute(Command::Counts {
            since_ms,
            connected_before_ms: u64::MAX,
            silence_limit_ms: LOST_AFTER_MS,
        })
        .unwrap()
    {
        Reply::Counts(counts) => counts,
        other => panic!("{other:?}"),
    }
}

async fn wait(
    client: &mut Client,
    description: &str,
    mut condition: impl FnMut(&[Record]) -> bool,
) {
    until(description, Duration::from_secs(10), async || {
        let records = records(client);
        if condition(&records) { Ok(()) } else { anyhow::bail!("{records:?}") }
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn long_lived_traffic_patterns_exchange_data_without_errors() {
    LocalSet::new()
        .run_until(async {
            let mut client = Client::new(1_000);
            for address in [LOCAL, LOCAL6] {
                let ports = serve_at("b7", address).await;
                open(&mut client, Cohort::Echo, 3, ports.echo);
                open(&mut client, Cohort::Drip, 2, ports.drip);
                open(&mut client, Cohort::Idle, 2, ports.echo);
                open(&mut client, Cohort::Udp, 4, ports.udp);
            }
            wait(&mut client, "all have exchanged", |records| {
                let enough = |r: &Record| match r.cohort {
                    Cohort::Drip | Cohort::Idle => r.progress >= 1,
                    _ => r.progress >= 3,
                };
                records.len() == 22 && records.iter().all(enough)
            })
            .await;
            for record in records(&mut client) {
                assert_eq!(record.backend.as_deref(), Some("b7"), "{record:?}");
                assert!(record.moved_ms.is_empty() && record.corrupt_ms.is_empty(), "{record:?}");
                assert!(record.ended.is_none() && record.local.is_some(), "{record:?}");
                assert!(record.id >= 1_000);
            }
            let Reply::Flows { flows } = client.execute(Command::Flows { since_ms: 0 }).unwrap()
            else {
                panic!()
            };
            assert_eq!(flows.len(), 22);
        })
        .await;
}

#[tokio::test]
async fn idle_connections_exchange_data_when_woken() {
    LocalSet::new()
        .run_until(async {
            let ports = serve("b1").await;
            let mut client = Client::new(0);
            open(&mut client, Cohort::Idle, 3, ports.echo);
            wait(&mut client, "all connected", |r| {
                r.len() == 3 && r.iter().all(|r| r.progress == 1)
            })
            .await;
            let since_ms = now_ms() + 1;
            tokio::time::sleep(Duration::from_millis(5)).await;
            assert_eq!(counts(&mut client, since_ms).pending, [(Cohort::Idle, 3)]);
            client.execute(Command::WakeIdle { since_ms, spread_ms: 20 }).unwrap();
            wait(&mut client, "all have exchanged again", |r| r.iter().all(|r| r.progress == 2))
                .await;
            assert_eq!(counts(&mut client, since_ms).pending, []);
        })
        .await;
}

#[tokio::test]
async fn young_connections_open_and_close() {
    LocalSet::new()
        .run_until(async {
            let ports = serve("b1").await;
            let mut client = Client::new(0);
            client.execute(Command::Young { per_second: 50, targets: vec![ports.echo] }).unwrap();
            wait(&mut client, "some have finished", |records| {
                records.iter().filter(|r| r.ended.is_some()).count() >= 3
            })
            .await;
            client.execute(Command::Young { per_second: 0, targets: vec![ports.echo] }).unwrap();
            wait(&mut client, "all have finished", |r| r.iter().all(|r| r.ended.is_some())).await;
            let records = records(&mut client);
            assert!(records.iter().all(|r| r.lost_ms(now_ms()).is_none()), "{records:?}");
            assert_eq!(counts(&mut client, 0).young_lost, 0);
        })
        .await;
}

#[tokio::test]
async fn burst_command_connects_from_chosen_reserved_ports() {
    LocalSet::new()
        .run_until(async {
            let targets = vec![serve("b1").await.echo, serve_at("b1", LOCAL6).await.echo];
            let mut client = Client::new(0);
            let reserved = match client.execute(Command::Reserve { count: 20, targets }).unwrap() {
                Reply::Reserved { address_pairs } => address_pairs,
                other => panic!("{other:?}"),
            };
            assert_eq!(reserved.len(), 20);
            // The sockets are sorted by address, so the IPv4 sockets come first.
            assert!(reserved[9].1.is_ipv4() && reserved[10].1.is_ipv6());
            let locals: Vec<SocketAddr> = reserved.iter().map(|(l, _)| *l).collect();
            let chosen: Vec<SocketAddr> = locals.iter().copied().step_by(2).collect();
            client.execute(Command::Burst { locals: chosen.clone(), spread_ms: 50 }).unwrap();
            wait(&mut client, "all have exchanged", |records| {
                records.len() == 10 && records.iter().all(|r| r.progress >= 2)
            })
            .await;
            let mut used: Vec<_> = records(&mut client).iter().filter_map(|r| r.local).collect();
            used.sort();
            assert_eq!(used, chosen);
            assert_eq!(counts(&mut client, 0).short_lived, 10);
            let again = Command::Burst { locals: vec![locals[1]], spread_ms: 0 };
            let error = client.execute(again).unwrap_err().to_string();
            assert!(error.contains("is not reserved"), "the other sockets were closed: {error}");
        })
        .await;
}

#[tokio::test]
async fn failed_connect_still_records_its_port() {
    LocalSet::new()
        .run_until(async {
            let target = TcpListener::bind((LOCAL, 0)).await.unwrap().local_addr().unwrap();
            let mut client = Client::new(0);
            open(&mut client, Cohort::Echo, 1, target);
            wait(&mut client, "it is refused", |r| r.iter().any(|r| r.ended.is_some())).await;
            let record = &records(&mut client)[0];
            assert_eq!(record.ended.as_ref().unwrap().errno, Some(libc::ECONNREFUSED));
            assert!(record.connected_ms.is_none() && record.local.is_some(), "{record:?}");
        })
        .await;
}

#[tokio::test]
async fn close_by_server_counts_as_loss() {
    LocalSet::new()
        .run_until(async {
            let listener = TcpListener::bind((LOCAL, 0)).await.unwrap();
            let target = listener.local_addr().unwrap();
            spawn_local(async move {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut bytes = [0; 64];
                stream.read_exact(&mut bytes).await.unwrap();
            });
            let mut client = Client::new(0);
            open(&mut client, Cohort::Echo, 1, target);
            wait(&mut client, "it is lost", |r| r.iter().any(|r| r.lost_ms(now_ms()).is_some()))
                .await;
            assert_eq!(counts(&mut client, 0).lost, 1);
        })
        .await;
}

#[tokio::test]
async fn corruption_and_backend_change_are_detected() {
    LocalSet::new()
        .run_until(async {
            let listener = TcpListener::bind((LOCAL, 0)).await.unwrap();
            let target = listener.local_addr().unwrap();
            spawn_local(async move {
                let (mut stream, _) = listener.accept().await.unwrap();
                for (name, damage) in [("b1", false), ("b2", false), ("b1", true)] {
                    let mut bytes = vec![0; super::wire::HEADER_LEN];
                    stream.read_exact(&mut bytes).await.unwrap();
                    let length =
                        super::wire::Frame::payload_len(bytes[..].try_into().unwrap()).unwrap();
                    bytes.resize(bytes.len() + length, 0);
                    stream.read_exact(&mut bytes[super::wire::HEADER_LEN..]).await.unwrap();
                    let mut frame = super::wire::Frame::decode(&bytes).unwrap();
                    frame.kind = super::wire::Kind::Reply;
                    frame.name = name.into();
                    frame.payload[0] ^= u8::from(damage);
                    stream.write_all(&frame.encode()).await.unwrap();
                }
                std::future::pending::<()>().await;
            });
            let mut client = Client::new(0);
            open(&mut client, Cohort::Echo, 1, target);
            wait(&mut client, "three answers", |r| r.iter().any(|r| r.progress == 3)).await;
            let record = &records(&mut client)[0];
            assert_eq!((record.moved_ms.len(), record.corrupt_ms.len()), (1, 1));
        })
        .await;
}

#[tokio::test]
async fn downloads_are_compared_byte_by_byte() {
    LocalSet::new()
        .run_until(async {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("bulk.bin");
            let bytes: Vec<u8> = (0..200_000_u32).map(|i| (i * 7) as u8).collect();
            std::fs::write(&path, &bytes).unwrap();
            let listener = TcpListener::bind((LOCAL, 0)).await.unwrap();
            let target = listener.local_addr().unwrap();
            spawn_local(async move {
                for damage in [None, Some(150_000)] {
                    let (mut stream, _) = listener.accept().await.unwrap();
                    let mut body = bytes.clone();
                    if let Some(at) = damage {
                        body[at] ^= 1;
                    }
                    let head = "HTTP/1.1 200 OK\r\nX-Backend: b3\r\n\r\n";
                    stream.write_all(head.as_bytes()).await.unwrap();
                    stream.write_all(&body).await.unwrap();
                    let mut rest = [0; 1024];
                    while stream.read(&mut rest).await.unwrap_or(0) > 0 {}
                }
            });
            let mut client = Client::new(0);
            for expected in 1..=2 {
                let file = Some(path.display().to_string());
                let cohort = Cohort::Bulk;
                let targets = vec![target];
                client
                    .execute(Command::Open { cohort, count: 1, targets, spread_ms: 0, file })
                    .unwrap();
                wait(&mut client, "it has ended", |r| {
                    r.iter().filter(|r| r.ended.is_some()).count() == expected
                })
                .await;
            }
            let records = records(&mut client);
            assert!(records.iter().all(|r| r.ended.as_ref().unwrap().error.is_none()));
            assert!(records.iter().all(|r| r.backend.as_deref() == Some("b3")));
            assert!(records[0].corrupt_ms.is_empty());
            assert!(!records[1].corrupt_ms.is_empty());
        })
        .await;
}

#[tokio::test]
async fn proxied_service_requires_proxy_header() {
    LocalSet::new()
        .run_until(async {
            let ports = serve("b1").await;
            let source = "192.0.2.1:4000".parse().unwrap();
            let name = String::new();
            let request =
                Frame { kind: Kind::Request, seq: 7, name, source, payload: vec![1; 9] }.encode();
            let header = [&b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c"[..], &[0; 12]].concat();

            let mut stream = TcpStream::connect(ports.proxied).await.unwrap();
            stream.write_all(&[header, request.clone()].concat()).await.unwrap();
            let mut answer = vec![0; request.len()];
            stream.read_exact(&mut answer).await.unwrap();
            let answer = Frame::decode(&answer).unwrap();
            assert_eq!((answer.kind, answer.seq, answer.name.as_str()), (Kind::Reply, 7, "b1"));

            let mut stream = TcpStream::connect(ports.proxied).await.unwrap();
            stream.write_all(&request).await.unwrap();
            assert_eq!(stream.read(&mut [0; 9]).await.unwrap_or(0), 0, "the server does not reply");
        })
        .await;
}

#[tokio::test]
async fn each_udp_query_is_a_new_flow_and_is_sent_once() {
    LocalSet::new()
        .run_until(async {
            let silent = UdpSocket::bind((LOCAL, 0)).await.unwrap();
            let targets = vec![serve("b1").await.udp, silent.local_addr().unwrap()];
            let mut client = Client::new(0);
            client.execute(Command::Queries { per_second: 100, targets }).unwrap();
            let (mut sources, mut bytes) = (std::collections::BTreeSet::new(), [0; 512]);
            for _ in 0..10 {
                let (_, source) = silent.recv_from(&mut bytes).await.unwrap();
                assert!(sources.insert(source), "{source} sent twice");
            }
            client.execute(Command::Queries { per_second: 0, targets: Vec::new() }).unwrap();
            until("both outcomes are logged", Duration::from_secs(20), async || {
                let Reply::QueryLog(log) = client.execute(Command::QueryLog)? else { panic!() };
                let (answered, unanswered) = (log.answered_ms.len(), log.unanswered_ms.len());
                anyhow::ensure!(unanswered >= 10 && answered.abs_diff(unanswered) <= 1, "{log:?}");
                Ok(())
            })
            .await
            .unwrap();
        })
        .await;
}
