//! Tests the buffering of request bodies.

use holdfast_schema::proxy::ProxyBackend;

use crate::support::*;

const CHUNKED: &str = "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";

fn buffered(backends: impl IntoIterator<Item = ProxyBackend>, keys: &str) -> Proxy {
    Proxy::start(site(backends, &format!("request-body = 'buffered'\n{keys}")))
}

fn chunk(data: &str) -> String {
    format!("{:x}\r\n{data}\r\n", data.len())
}

fn gauge(proxy: &Proxy, name: &str) -> usize {
    let text = proxy.server.metrics().render();
    text.lines()
        .find_map(|line| line.strip_prefix(&format!("holdfast_proxy_{name} ")))
        .unwrap()
        .parse()
        .unwrap()
}

#[tokio::test]
async fn chunked_body_arrives_whole_with_its_length() {
    let proxy = buffered(
        [Echo::start("a").await.spec()],
        "rule = [{ path = '/s', request-body = 'streamed' }]",
    );
    let mut client = proxy.connect().await;
    for numbers in [0, 1, 8_192, 8_193, 100_000] {
        let body: String = (0..numbers).map(|number| format!("{number:07} ")).collect();
        let chunks: String = body
            .as_bytes()
            .chunks(5_000)
            .map(|part| chunk(std::str::from_utf8(part).unwrap()))
            .collect();
        let request =
            client.ask(&format!("{CHUNKED}{chunks}0\r\nX-Late: 1\r\n\r\n")).await.echoed();
        assert_eq!(
            (request.field("content-length"), request.field("transfer-encoding")),
            (Some(&*body.len().to_string()), None)
        );
        assert!(request.text() == body, "{numbers}");
    }
    let streamed =
        client.ask(&format!("{}{}0\r\n\r\n", CHUNKED.replace("/ ", "/s "), chunk("a"))).await;
    assert_eq!(streamed.echoed().field("transfer-encoding"), Some("chunked"));
    eventually(|| gauge(&proxy, "buffered_bytes") == 0).await;
}

#[tokio::test]
async fn by_default_only_a_body_of_unknown_length_is_buffered() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    let mut client = proxy.connect().await;
    let expecting = CHUNKED.replace("Host", "Expect: 100-continue\r\nHost");
    assert_eq!(client.ask(&expecting).await.status(), 100);
    client.send(chunk("hi") + "0\r\n\r\n").await;
    let mut server = backend.accept().await;
    let request = server.message().await;
    assert_eq!((request.field("content-length"), request.field("expect")), (Some("2"), None));

    let mut client = proxy.connect().await;
    client.send("PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\npart").await;
    let mut server = backend.accept().await;
    server.head().await;
    assert_eq!(server.bytes(4).await, b"part");
}

#[tokio::test]
async fn server_sees_a_large_upload_and_an_expectation_at_once() {
    let backend = Scripted::start().await;
    let proxy = buffered([backend.spec()], "");
    for fields in ["Content-Length: 99000000", "Expect: 100-continue\r\nContent-Length: 2"] {
        let mut client = proxy.connect().await;
        client.send(format!("PUT / HTTP/1.1\r\nHost: a\r\n{fields}\r\n\r\n")).await;
        let mut server = backend.accept().await;
        server.head().await;
        server.send("HTTP/1.1 401 No\r\nConnection: close\r\nContent-Length: 0\r\n\r\n").await;
        assert_eq!(client.head().await.status(), 401);
    }
}

#[tokio::test]
async fn body_without_space_in_the_buffer_is_streamed() {
    let proxy = buffered([Echo::start("a").await.spec()], "");
    let passes = async |length: usize| {
        let body: String = (0..length / 8).map(|number| format!("{number:07} ")).collect();
        let request = proxy.ask(&format!("{CHUNKED}{}0\r\n\r\n", chunk(&body))).await.echoed();
        assert!(request.text() == body, "{length}");
    };
    passes(2 * BUFFER_LIMIT).await;
    std::fs::remove_dir(proxy.files.path()).unwrap();
    passes(200_000).await;
    eventually(|| gauge(&proxy, "buffered_bytes") == 0).await;
}

#[tokio::test]
async fn long_body_is_sent_again_after_a_lost_connection() {
    let (first, second) = (Scripted::start().await, Echo::start("second").await);
    let proxy = buffered([first.spec(), second.spec()], "scheduler = 'first'");
    let (mut client, body) = (proxy.connect().await, "x".repeat(300_000));
    client
        .send(format!("PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{body}", body.len()))
        .await;
    first.accept().await.message().await;
    assert!(client.message().await.echoed().text() == body);
}

#[tokio::test]
async fn stalled_uploads_occupy_no_backend() {
    let backend = Echo::start("a").await;
    let proxy = buffered([ProxyBackend { max_requests: Some(1), ..backend.spec() }], "");
    let mut stalled = Vec::new();
    for _ in 0..BUFFER_LIMIT / 70_000 {
        let mut client = proxy.connect().await;
        client.send(format!("{CHUNKED}{}", chunk(&"x".repeat(70_000)))).await;
        stalled.push(client);
    }
    eventually(|| gauge(&proxy, "buffered_bytes") > stalled.len() * 65_536).await;
    assert_eq!(backend.connections(), 0);
    assert_eq!(
        proxy.ask(&format!("{CHUNKED}{}0\r\n\r\n", chunk("short"))).await.echoed().text(),
        "short"
    );
    assert_eq!(std::fs::read_dir(proxy.files.path()).unwrap().count(), 0);
    drop(stalled);
    eventually(|| gauge(&proxy, "buffered_bytes") + gauge(&proxy, "buffering_requests") == 0).await;
}

#[tokio::test]
async fn incomplete_or_oversized_body_reaches_no_backend() {
    let backend = Echo::start("a").await;
    let proxy = buffered(
        [backend.spec()],
        "rule = [{ path = '/', max-body = '4', idle-timeout = '100ms' }]",
    );
    for (request, status) in [
        (format!("{CHUNKED}{}", chunk("12345")), 413),
        (format!("{CHUNKED}{}", chunk("12")), 408),
        (format!("{CHUNKED}zz\r\n"), 400),
    ] {
        assert_eq!(proxy.ask(&request).await.status(), status, "{request}");
    }
    assert_eq!(backend.connections(), 0);
}

#[tokio::test]
async fn grpc_call_is_not_buffered() {
    let backend = Scripted::start().await;
    let proxy = buffered([backend.spec()], "");
    let mut client = proxy.connect().await;
    client
        .send(CHUNKED.replace("Host", "Content-Type: application/grpc\r\nHost") + &chunk("a"))
        .await;
    assert_eq!(backend.accept().await.head().await.field("transfer-encoding"), Some("chunked"));
}
