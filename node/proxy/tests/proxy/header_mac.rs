//! Tests the MAC in the directors' PROXY headers.

use std::net::SocketAddr;

use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::proxy::{HeaderKey, ProxyConfig};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::support::*;

const KEY: HeaderKey = HeaderKey([7; 16]);
const SOURCE: SocketAddr = SocketAddr::new(CLIENT, 4_000);
const FRONT: SocketAddr = SocketAddr::new(VIP, 80);
const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";

fn requiring(config: ProxyConfig) -> Proxy {
    Proxy::start(ProxyConfig { header_key: Some(KEY), ..config })
}

fn tlv(client: SocketAddr, front: SocketAddr) -> [u8; 16] {
    KEY.tlv(&FlowKey::new(Protocol::Tcp, client, front))
}

fn header(client: SocketAddr, front: SocketAddr, tlvs: &[u8]) -> Vec<u8> {
    let mut header = proxy_header(client, front);
    header[15] += tlvs.len() as u8;
    header.extend(tlvs);
    header
}

fn valid() -> Vec<u8> {
    header(SOURCE, FRONT, &tlv(SOURCE, FRONT))
}

async fn open(proxy: &Proxy) -> TcpStream {
    let stream = TcpStream::connect(proxy.address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    stream
}

/// Sends a header and a request in one segment.
async fn request_after(proxy: &Proxy, header: &[u8]) -> Wire {
    let mut client = Wire::new(open(proxy).await);
    client.send([header, REQUEST].concat()).await;
    client
}

#[tokio::test]
async fn header_without_its_own_mac_is_refused() {
    let backend = Echo::start("a").await;
    let proxy = requiring(config([backend.spec()]));
    let own = tlv(SOURCE, FRONT);
    let foreign = HeaderKey([8; 16]).tlv(&FlowKey::new(Protocol::Tcp, SOURCE, FRONT));
    let mut forged = vec![
        header(SOURCE, FRONT, &foreign),
        // One header must not hold several guesses.
        header(SOURCE, FRONT, &[foreign, own].concat()),
        header(SOURCE, FRONT, &[0xe0, 0, 0]),
    ];
    // The header's length ends before the MAC does.
    for len in 0..own.len() {
        forged.push([&header(SOURCE, FRONT, &own[..len])[..], &own[len..]].concat());
    }
    // One byte of the addresses, the ports or the TLV differs.
    for index in 16..valid().len() {
        let mut changed = valid();
        changed[index] ^= 1;
        forged.push(changed);
    }
    for header in &forged {
        assert_eq!(request_after(&proxy, header).await.rest().await, "", "{header:x?}");
    }
    assert_eq!((proxy.refusals("proxy_header_mac"), backend.requests()), (forged.len() as u64, 0));
}

#[tokio::test]
async fn local_command_and_second_header_set_no_address() {
    let proxy = requiring(config([Echo::start("a").await.spec()]));
    let mut local = valid();
    local[12] = 0x20;
    assert_eq!(request_after(&proxy, &local).await.rest().await, "");
    let both = [valid(), proxy_header(([10, 0, 0, 1], 1).into(), FRONT)].concat();
    assert_eq!(request_after(&proxy, &both).await.head().await.status(), 400);
}

#[tokio::test]
async fn split_header_with_zero_byte_and_further_tlv_is_accepted() {
    let front: SocketAddr = "[2001:db8::10]:80".parse().unwrap();
    let mut config = config([Echo::start("a").await.spec()]);
    config.web().vip = front.ip();
    let proxy = requiring(config);
    let mut sources =
        (1..u16::MAX).map(|port| SocketAddr::new("2001:db8::7".parse().unwrap(), port));
    let source = sources.find(|source| tlv(*source, front)[3] == 0).unwrap();
    let mut client = Wire::new(open(&proxy).await);
    eventually(|| proxy.server.load().connections == 1).await;
    for byte in header(source, front, &[&tlv(source, front)[..], &[0xe0, 0, 1, 9]].concat()) {
        client.send([byte]).await;
    }
    assert_eq!(client.get("/", &[]).await.echoed().field("x-forwarded-for"), Some("2001:db8::7"));
}

#[tokio::test]
async fn arrival_of_the_key_breaks_no_connection() {
    let mut proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    let mut old = proxy.connect().await;
    for key in [None, Some(KEY)] {
        proxy.change(|config| config.header_key = key);
        assert_eq!(old.get("/", &[]).await.status(), 200);
        assert_eq!(request_after(&proxy, &valid()).await.head().await.status(), 200);
    }
}

#[tokio::test]
async fn trusted_proxy_needs_no_mac_of_its_own() {
    let keys = "trusted-proxies = ['198.51.100.0/24']\ntrusted-header = 'PROXY'";
    let proxy = requiring(site([Echo::start("a").await.spec()], keys));
    let mut cdn = Wire::new(open(&proxy).await);
    cdn.send([valid(), proxy_header(([10, 0, 0, 1], 1).into(), FRONT)].concat()).await;
    assert_eq!(cdn.get("/", &[]).await.echoed().field("x-forwarded-for"), Some("10.0.0.1"));
}

#[tokio::test]
async fn backend_does_not_receive_the_mac() {
    let (ca, backend) = (Ca::generate("CA"), Scripted::start().await);
    let keys =
        "protocol = 'tls'\ncertificates = 'site'\nalpn = 'mqtt'\nclient-address = 'proxy-v2'";
    let mut config = site([backend.spec()], keys);
    config.certificates.insert("site".into(), ca.issue(&["a.test"]));
    let proxy = requiring(config);
    let mut stream = open(&proxy).await;
    stream.write_all(&valid()).await.unwrap();
    let mut client = Wire::new(ca.connect(stream, "a.test", "mqtt").await.unwrap());
    client.send("data").await;
    let expected = [&proxy_header(SOURCE, FRONT)[..], b"data"].concat();
    assert_eq!(backend.accept().await.bytes(expected.len()).await, expected);
}
