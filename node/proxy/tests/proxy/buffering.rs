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
async fn proxy_answers_an_expectation_itself() {
    let proxy = buffered([Echo::start("a").await.spec()], "");
    let mut client = proxy.connect().await;
    assert_eq!(
        client
            .ask("PUT / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n")
            .await
            .status(),
        100
    );
    let request = client.ask("hi").await.echoed();
    assert_eq!((request.field("expect"), request.text()), (None, "hi"));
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
async fn stalled_uploads_occupy_no_backend_and_stay_within_the_limit() {
    let backend = Echo::start("a").await;
    let proxy = buffered([ProxyBackend { max_requests: Some(1), ..backend.spec() }], "");
    let mut stalled = Vec::new();
    for _ in 0..1_000 {
        let mut client = proxy.connect().await;
        client.send(format!("{CHUNKED}{}", chunk(&"x".repeat(70_000)))).await;
        assert!(gauge(&proxy, "buffered_bytes") <= BUFFER_LIMIT);
        stalled.push(client);
    }
    eventually(|| proxy.refusals("buffer_full") >= 1_000 - BUFFER_LIMIT as u64 / 65_536).await;
    let refusal = stalled.pop().unwrap().message().await;
    assert_eq!(
        (refusal.status(), refusal.text()),
        (503, "The proxy has no space for the request body.\n")
    );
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
        (
            format!(
                "PUT /other HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n",
                BUFFER_LIMIT + 1
            ),
            413,
        ),
    ] {
        assert_eq!(proxy.ask(&request).await.status(), status, "{request}");
    }
    std::fs::remove_dir(proxy.files.path()).unwrap();
    let unwritable = CHUNKED.replace("/ ", "/other ") + &chunk(&"x".repeat(70_000));
    assert_eq!((proxy.ask(&unwritable).await.status(), backend.connections()), (503, 0));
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
