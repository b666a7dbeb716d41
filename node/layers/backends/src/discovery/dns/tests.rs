//! Tests DNS sources against a small name server on the loopback interface.

use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};

use super::*;

const BOTH: &[Family] = &[Family::Ipv4, Family::Ipv6];
const A: u16 = 1;
const AAAA: u16 = 28;
const SERVICE: u16 = 33;

/// Records as name, type, TTL and data. A record without data makes the server fail (SERVFAIL).
type Zone = Vec<(&'static str, u16, u32, Vec<u8>)>;

fn wire_name(name: &str) -> Vec<u8> {
    let labels = name
        .split_terminator('.')
        .flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat());
    labels.chain([0]).collect()
}

fn srv(priority: u16, weight: u16, port: u16, target: &str) -> (&'static str, u16, u32, Vec<u8>) {
    (
        "_web._tcp.test",
        SERVICE,
        60,
        [[priority, weight, port].map(u16::to_be_bytes).concat(), wire_name(target)].concat(),
    )
}

/// How a name server behaves.
#[derive(Clone, Copy, PartialEq)]
enum Manner {
    /// The server sets the truncation flag if an answer does not fit.
    Standard,
    /// The server returns only three records over UDP, without the truncation flag.
    Trimming,
    /// The server responds with this error code.
    Failing(u8),
    /// The server never responds over TCP.
    SilentTcp,
    /// The server never responds.
    Silent,
}

fn respond(zone: &Zone, query: &[u8], max_bytes: usize, manner: Manner) -> Vec<u8> {
    let end = 13 + query[12..].iter().position(|byte| *byte == 0).unwrap();
    let (name, kind) = (&query[12..end], u16::from_be_bytes([query[end], query[end + 1]]));
    let mut response =
        [&query[..2], &[0x85, 0x80, 0, 1, 0, 0, 0, 0, 0, 0], &query[12..end + 4]].concat();
    let (mut answers, mut count) = (Vec::new(), 0u16);
    if let Manner::Failing(code) = manner {
        response[3] |= code;
        return response;
    }
    let records = zone.iter().filter(|record| wire_name(record.0) == name && record.1 == kind);
    for (_, _, ttl, data) in records.take(if manner == Manner::Trimming { 3 } else { usize::MAX }) {
        if data.is_empty() {
            response[3] |= 2;
            return response;
        }
        let length = (data.len() as u16).to_be_bytes();
        answers.extend(
            [&[0xc0, 12][..], &query[end..end + 4], &ttl.to_be_bytes(), &length, data].concat(),
        );
        count += 1;
    }
    if response.len() + answers.len() > max_bytes {
        response[2] |= 2;
        return response;
    }
    response[6..8].copy_from_slice(&count.to_be_bytes());
    [response, answers].concat()
}

/// Starts a name server, and returns its port.
async fn start_server(zone: Zone, manner: Manner) -> u16 {
    let (udp, tcp) = loop {
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
            break (udp, tcp);
        }
    };
    let (port, zone) = (tcp.local_addr().unwrap().port(), Arc::new(zone));
    let udp_zone = zone.clone();
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((length, from)) = udp.recv_from(&mut query).await {
            if manner != Manner::Silent {
                udp.send_to(&respond(&udp_zone, &query[..length], 512, manner), from)
                    .await
                    .unwrap();
            }
        }
    });
    tokio::spawn(async move {
        if matches!(manner, Manner::SilentTcp | Manner::Silent) {
            std::future::pending::<()>().await;
        }
        let manner = if manner == Manner::Trimming { Manner::Standard } else { manner };
        while let Ok((mut stream, _)) = tcp.accept().await {
            while let Ok(length) = stream.read_u16().await {
                let mut query = vec![0; length.into()];
                stream.read_exact(&mut query).await.unwrap();
                let response = respond(&zone, &query, 65_535, manner);
                let length = (response.len() as u16).to_be_bytes();
                let _ = stream.write_all(&[&length[..], &response].concat()).await;
            }
        }
    });
    port
}

/// Starts a name server, and returns a system configuration that uses it.
async fn serve(zone: Zone) -> (System, tempfile::TempDir) {
    serve_as(zone, Manner::Standard).await
}

async fn serve_as(zone: Zone, manner: Manner) -> (System, tempfile::TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let system = System {
        resolv_conf: folder.path().join("resolv.conf"),
        hosts: folder.path().join("hosts"),
        port: start_server(zone, manner).await,
        head_start: HEAD_START,
    };
    set_search(&system, "test");
    (system, folder)
}

fn set_search(system: &System, domains: &str) {
    std::fs::write(&system.resolv_conf, format!("nameserver 127.0.0.1\nsearch {domains}\n"))
        .unwrap();
}

fn source(host: &str) -> DiscoverySpec {
    let (kind, port) = if host.starts_with('_') {
        (DiscoveryType::Srv, None)
    } else {
        (DiscoveryType::Dns, Some(80))
    };
    DiscoverySpec { kind, host: Some(host.to_owned()), port, ..Default::default() }
}

fn addresses(answer: &Answer) -> Vec<String> {
    answer.entries.iter().map(|entry| entry.address.to_string()).collect()
}

#[tokio::test]
async fn host_name_yields_families_and_shortest_ttl() {
    let ipv6 = "2001:db8::1".parse::<std::net::Ipv6Addr>().unwrap().octets().to_vec();
    let (system, _folder) =
        serve(vec![("app.test", A, 30, vec![10, 0, 0, 1]), ("app.test", AAAA, 7, ipv6)]).await;
    let (answer, ttl) = query(&system, &source("app.test"), BOTH).await.unwrap();
    assert_eq!(addresses(&answer), ["10.0.0.1:80", "[2001:db8::1]:80"]);
    assert_eq!(ttl.as_secs(), 7);
    let (answer, ttl) = query(&system, &source("app.test"), &[Family::Ipv4]).await.unwrap();
    assert_eq!((answer.entries.len(), ttl.as_secs()), (1, 30));
    let (answer, _) = query(&system, &source("other.test"), BOTH).await.unwrap();
    assert_eq!(
        (answer.denial.as_deref(), answer.error),
        (Some("other.test has no A or AAAA record"), None)
    );
}

#[tokio::test]
async fn large_answer_arrives_over_tcp() {
    let (system, _folder) =
        serve((1..=200).map(|n| ("app.test", A, 30, vec![10, 0, 0, n])).collect()).await;
    assert_eq!(query(&system, &source("app.test"), BOTH).await.unwrap().0.entries.len(), 200);
}

#[tokio::test]
async fn trimmed_udp_answer_is_avoided() {
    let zone = (1..=40).map(|n| ("app.test", A, 0, vec![10, 0, 0, n])).collect();
    let (mut system, _folder) = serve_as(zone, Manner::Trimming).await;
    // Give TCP a long head start, so that the lookup does not fall back to UDP on a busy machine.
    system.head_start = Duration::from_secs(60);
    assert_eq!(query(&system, &source("app.test"), BOTH).await.unwrap().0.entries.len(), 40);
}

#[tokio::test]
async fn filtered_tcp_delays_a_query_only_once() {
    let mut zone: Zone = vec![("a.test", A, 30, vec![10, 0, 0, 1])];
    zone.extend((1..=12).map(|port| srv(1, 1, port, "a.test")));
    let (mut system, _folder) = serve_as(zone, Manner::SilentTcp).await;
    std::fs::write(&system.resolv_conf, "nameserver 127.0.0.1\noptions timeout:30\n").unwrap();
    system.head_start = Duration::from_secs(2);
    // The query has three rounds of lookups: the SRV record, and two batches of targets. It would therefore time out if
    // each round waited for TCP.
    let source = source("_web._tcp.test");
    let result = tokio::time::timeout(system.head_start * 3, query(&system, &source, BOTH)).await;
    assert_eq!(result.unwrap().unwrap().0.entries.len(), 12);
}

#[tokio::test]
async fn unhelpful_servers_are_skipped() {
    let zone: Zone = vec![("app.test", A, 30, vec![10, 0, 0, 1])];
    let (format_error, failure, not_implemented, refused) = (1, 2, 4, 5);
    let mut resolvers = Vec::new();
    for code in [refused, format_error, failure, not_implemented] {
        resolvers
            .push(format!("127.0.0.1:{}", start_server(Vec::new(), Manner::Failing(code)).await));
    }
    let resolve = async |resolvers: &[String]| {
        let source = DiscoverySpec { resolvers: resolvers.to_vec(), ..source("app.test") };
        query(&System::default(), &source, &[Family::Ipv4]).await.unwrap().0
    };
    assert!(resolve(&resolvers[..1]).await.error.unwrap().contains("Refused"));
    for manner in [Manner::Silent, Manner::Standard] {
        resolvers.push(format!("127.0.0.1:{}", start_server(zone.clone(), manner).await));
    }
    let answer = resolve(&resolvers).await;
    assert_eq!((addresses(&answer), answer.error), (vec!["10.0.0.1:80".to_owned()], None));
}

#[tokio::test]
async fn changed_system_files_take_effect() {
    let (system, _folder) = serve(vec![
        ("app.a.test", A, 30, vec![10, 0, 0, 1]),
        ("app.b.test", A, 30, vec![10, 0, 0, 2]),
    ])
    .await;
    let resolve = async |source| addresses(&query(&system, &source, BOTH).await.unwrap().0);
    set_search(&system, "c.test a.test b.test");
    assert_eq!(resolve(source("app")).await, ["10.0.0.1:80"]);
    set_search(&system, "b.test");
    assert_eq!(resolve(source("app")).await, ["10.0.0.2:80"]);
    std::fs::write(&system.hosts, "10.0.0.3 app app.a.test\n").unwrap();
    assert_eq!(resolve(source("app")).await, ["10.0.0.3:80"]);
    let resolvers = vec![format!("127.0.0.1:{}", system.port)];
    assert_eq!(resolve(DiscoverySpec { resolvers, ..source("app.a.test") }).await, ["10.0.0.1:80"]);
}

#[tokio::test]
async fn failed_lookup_is_not_an_empty_one() {
    let zone = vec![("app.a.test", A, 30, vec![10, 0, 0, 1]), ("app.a.test", AAAA, 30, Vec::new())];
    let (system, _folder) = serve(zone).await;
    set_search(&system, "a.test b.test");
    let (answer, _) = query(&system, &source("app"), BOTH).await.unwrap();
    assert_eq!(addresses(&answer), ["10.0.0.1:80"]);
    assert_eq!(answer.failed_lookups, [(Family::Ipv6, 80)]);
    assert!(answer.error.unwrap().starts_with("the AAAA lookup of app.a.test. failed"));
}

#[tokio::test]
async fn srv_yields_ports_weights_and_backups() {
    let mut zone =
        vec![srv(20, 0, 83, "b.test"), srv(10, 3, 81, "a.test"), srv(10, 1, 82, "b.test")];
    zone.extend([
        srv(10, 1, 84, "gone.test"),
        srv(30, 0, 85, "broken.test"),
        ("broken.test", A, 1, Vec::new()),
    ]);
    zone.extend([("a.test", A, 30, vec![10, 0, 0, 1]), ("b.test", A, 3, vec![10, 0, 0, 2])]);
    let (system, _folder) = serve(zone).await;
    let (answer, ttl) = query(&system, &source("_web._tcp.test"), BOTH).await.unwrap();
    assert_eq!(addresses(&answer), ["10.0.0.1:81", "10.0.0.2:82", "10.0.0.2:83"]);
    let properties: Vec<_> =
        answer.entries.iter().map(|entry| (entry.weight, entry.rank)).collect();
    assert_eq!(properties, [(Some(3), 0), (Some(1), 0), (None, 1)]);
    assert_eq!(answer.invalid, ["target gone.test. has no address"]);
    assert_eq!((answer.failed_lookups, ttl.as_secs()), (vec![(Family::Ipv4, 85)], 3));
}

#[test]
fn srv_weights_are_scaled_into_range() {
    assert_eq!(scale(&[0, 0]), [None, None]);
    assert_eq!(scale(&[1, 1_000]), [Some(1), Some(1_000)]);
    assert_eq!(scale(&[0, 1, 2]), [Some(1), Some(500), Some(1_000)]);
    assert_eq!(scale(&[1, 32_768, 65_535]), [Some(1), Some(500), Some(1_000)]);
}
