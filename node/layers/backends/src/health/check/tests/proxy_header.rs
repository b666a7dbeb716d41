//! Tests the PROXY header of checks, and the repetition of a failed check with the header added or removed.

use tokio::sync::mpsc;

use super::*;
use crate::health::proxy::{HeaderPolicy, Version};

const OK: Option<&str> = Some("HTTP/1.1 200 OK\r\n\r\n");
const BAD_REQUEST: Option<&str> = Some("HTTP/1.1 400 Bad Request\r\n\r\n");
const EXPECTED: HeaderPolicy = HeaderPolicy::Expected(Version::V2);

/// Starts a server that sends `with` in response to requests with the PROXY header, and `without` in response to other
/// requests. For `None` it sends nothing. The server reports for each connection whether the header was present.
async fn selective_server(
    with: Option<&'static str>,
    without: Option<&'static str>,
) -> (SocketAddr, mpsc::UnboundedReceiver<bool>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (report, reports) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = Vec::with_capacity(512);
            while !request.ends_with(b"\r\n\r\n")
                && stream.read_buf(&mut request).await.unwrap() > 0
            {}
            let had_header = request.starts_with(b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0");
            report.send(had_header).unwrap();
            match if had_header { with } else { without } {
                Some(response) => drop(stream.write_all(response.as_bytes()).await),
                None => open.push(stream),
            }
        }
    });
    (address, reports)
}

fn drain(reports: &mut mpsc::UnboundedReceiver<bool>) -> Vec<bool> {
    std::iter::from_fn(|| reports.try_recv().ok()).collect()
}

fn proxied(
    kind: CheckType,
    address: SocketAddr,
    header: HeaderPolicy,
    ms: u32,
) -> (Target, ProxyHeader) {
    (Target { header, ..target(&HealthCheck::new(kind), address, ms) }, ProxyHeader::new(header))
}

#[tokio::test]
async fn check_sends_proxy_header_if_backend_expects_it() {
    let (address, mut reports) = selective_server(OK, BAD_REQUEST).await;
    for kind in [CheckType::Tcp, CheckType::Http] {
        let (target, mut header) = proxied(kind, address, EXPECTED, TIMEOUT_MS);
        let result = result_of(&target, &mut header).await;
        assert_eq!((result, reports.recv().await), (Ok(()), Some(true)));
    }
    assert_result(&result(&HealthCheck::new(CheckType::Http), address).await, "HTTP status 400");
    assert_eq!(drain(&mut reports), [false], "the header is sent only if it may be expected");
}

#[tokio::test]
async fn server_that_rejects_proxy_header_stays_healthy() {
    for (rejection, timeout_ms) in [(BAD_REQUEST, TIMEOUT_MS), (None, 1_000)] {
        let (address, mut reports) = selective_server(rejection, OK).await;
        let (target, mut header) = proxied(CheckType::Http, address, EXPECTED, timeout_ms);
        for _ in 0..2 {
            assert_eq!(result_of(&target, &mut header).await, Ok(()));
        }
        assert_eq!(drain(&mut reports), [true, false, false], "the header is tried once");
    }
}

#[tokio::test]
async fn configured_header_is_never_omitted() {
    let (address, mut reports) = selective_server(BAD_REQUEST, OK).await;
    let always = HeaderPolicy::Always(Version::V2);
    let (target, mut header) = proxied(CheckType::Http, address, always, TIMEOUT_MS);
    assert_result(&result_of(&target, &mut header).await, "HTTP status 400");
    assert_eq!(drain(&mut reports), [true]);
}

#[tokio::test]
async fn first_error_is_reported_if_retry_also_fails() {
    let (address, _reports) =
        selective_server(Some("HTTP/1.1 503 Busy\r\n\r\n"), BAD_REQUEST).await;
    let (target, mut header) = proxied(CheckType::Http, address, EXPECTED, TIMEOUT_MS);
    assert_result(&result_of(&target, &mut header).await, "HTTP status 503");
}

#[tokio::test]
async fn timeout_with_proxy_header_is_not_retried_if_header_worked_before() {
    let (address, _reports) = selective_server(None, OK).await;
    let (target, mut header) = proxied(CheckType::Http, address, EXPECTED, 1_000);
    header.confirm(true);
    assert_result(&result_of(&target, &mut header).await, "no answer");
    header.unconfirm();
    assert_eq!(result_of(&target, &mut header).await, Ok(()));
}

#[tokio::test]
async fn version_1_header_precedes_tls() {
    let (address, _server) = serve_once(async |mut stream| {
        let (from, to) = (stream.peer_addr().unwrap().port(), stream.local_addr().unwrap().port());
        let expected = format!("PROXY TCP4 127.0.0.1 127.0.0.1 {from} {to}\r\n");
        let mut header = vec![0; expected.len()];
        stream.read_exact(&mut header).await.unwrap();
        assert_eq!(header, expected.as_bytes());
        let mut tls = acceptor(&[]).accept(stream).await.unwrap();
        tls.read_to_end(&mut header).await
    })
    .await;
    let check = HealthCheck { tls: true, ..Default::default() };
    let header = HeaderPolicy::Always(Version::V1);
    let target = Target { header, ..target(&check, address, TIMEOUT_MS) };
    assert_eq!(result_of(&target, &mut ProxyHeader::new(header)).await, Ok(()));
    let (from, to) = ("[2001:db8::1]:1".parse().unwrap(), "[2001:db8::2]:2".parse().unwrap());
    assert_eq!(Version::V1.header(from, to), b"PROXY TCP6 2001:db8::1 2001:db8::2 1 2\r\n");
}
