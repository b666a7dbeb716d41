//! Tests bodies that stream, `Expect: 100-continue` and WebSocket.

use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use tokio::io::AsyncWriteExt;
use tokio_tungstenite::tungstenite::Message as Frame;

use crate::support::*;

const EXPECTING: &str =
    "POST / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n";
const HUGE: usize = 256 << 20;

/// Writes until the peer has taken nothing for a while, and returns the number of bytes.
async fn write_until_blocked(wire: &mut Wire) -> usize {
    let (block, mut total) = (vec![b'x'; 1 << 20], 0);
    while total < HUGE
        && let Ok(written) =
            tokio::time::timeout(Duration::from_millis(300), wire.0.write(&block)).await
    {
        total += written.unwrap();
    }
    total
}

#[tokio::test]
async fn slow_reader_causes_backpressure_in_both_directions() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    let mut client = proxy.connect().await;
    client.send(format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: {HUGE}\r\n\r\n")).await;
    let mut server = backend.accept().await;
    server.head().await;
    server.send(format!("HTTP/1.1 200 OK\r\nContent-Length: {HUGE}\r\n\r\n")).await;
    client.head().await;
    let (up, down) =
        tokio::join!(write_until_blocked(&mut client), write_until_blocked(&mut server));
    // The buffers of the four sockets account for nearly all of this.
    assert!(up < HUGE / 2 && down < HUGE / 2, "{up} {down}");
    tokio::join!(server.bytes(up), client.bytes(down));
}

#[tokio::test]
async fn large_body_arrives_intact_over_every_protocol() {
    let body: String = (0..500_000).map(|number| format!("{number},")).collect();
    for http2 in [false, true] {
        let mut config = config([Echo::start_with("a", http2, None).await.spec()]);
        if http2 {
            config.app().protocol = holdfast_schema::config::BackendProtocol::Http2;
        }
        let proxy = Proxy::start(config);
        let request =
            format!("PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        assert!(proxy.ask(&request).await.echoed().text() == body);
        let client = proxy.http2().await;
        let (response, mut stream) = client.open("PUT", "http://a/", &[], false).await;
        stream.send_data(body.clone().into(), true).unwrap();
        assert!(Http2::finish(response).await.echoed().text() == body);
    }
}

#[tokio::test]
async fn events_and_their_header_arrive_at_once() {
    for gzip in [false, true] {
        let backend = Scripted::start().await;
        let mut config = config([backend.spec()]);
        config.http().gzip = gzip;
        let proxy = Proxy::start(config);
        let mut client = proxy.connect().await;
        client.send_get("/", &["Accept-Encoding: gzip"]).await;
        let mut server = backend.accept().await;
        server.head().await;
        server.send("HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n").await;
        assert_eq!(client.head().await.status(), 200);
        for event in ["data: 1\n\n", "data: 2\n\n"] {
            server.send(event).await;
            assert_eq!(client.chunk().await, event.as_bytes());
        }
    }
}

#[tokio::test]
async fn backend_decides_on_100_continue() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    let mut client = proxy.connect().await;
    client.send(EXPECTING).await;
    let mut server = backend.accept().await;
    assert_eq!(server.head().await.field("expect"), Some("100-continue"));
    server.send("HTTP/1.1 100 Continue\r\n\r\n").await;
    assert_eq!(client.head().await.status(), 100);
    client.send("body").await;
    assert_eq!(server.bytes(4).await, b"body");
    server.respond(&[], "").await;
    assert_eq!(client.message().await.status(), 200);

    client.send(EXPECTING).await;
    server.head().await;
    server.send("HTTP/1.1 413 Content Too Large\r\nContent-Length: 0\r\n\r\n").await;
    let response = client.message().await;
    assert_eq!((response.status(), response.field("connection")), (413, Some("close")));
    assert_eq!(server.rest().await, "");
}

#[tokio::test]
async fn client_continues_if_the_backend_ignores_expect() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    let mut client = proxy.connect().await;
    assert_eq!(client.ask(EXPECTING).await.status(), 100);
    client.send("body").await;
    assert_eq!(backend.accept().await.message().await.text(), "body");
    assert_eq!(proxy.get("/", &["Expect: more"]).await.status(), 417);
}

#[tokio::test]
async fn websocket_survives_a_change_of_configuration() {
    let backend = Scripted::start().await;
    let mut proxy = Proxy::start(config([backend.spec()]));
    let (client, server) = tokio::join!(
        async {
            soon(tokio_tungstenite::client_async("ws://a/chat", proxy.stream(80).await)).await
        },
        async { soon(tokio_tungstenite::accept_async(backend.accept_stream().await)).await },
    );
    let (mut client, mut server) = (client.unwrap().0, server.unwrap());
    for size in [1, 3_000_000] {
        let frame = Frame::binary(vec![7; size]);
        let (sent, received) =
            soon(async { tokio::join!(client.send(frame.clone()), server.next()) }).await;
        assert!(sent.is_ok() && received.unwrap().unwrap() == frame);
        let (sent, received) =
            soon(async { tokio::join!(server.send(frame.clone()), client.next()) }).await;
        assert!(sent.is_ok() && received.unwrap().unwrap() == frame);
        proxy.change(|config| config.groups.clear());
    }
    assert_eq!(proxy.server.load().backends, [(backend.spec().id, 1)].into());
    drop((client, server));
    eventually(|| proxy.server.load().connections == 0).await;
    assert_eq!(proxy.metric("requests_total", "1xx"), 1);
}

#[tokio::test]
async fn bytes_sent_with_the_upgrade_are_relayed_until_idle() {
    let backend = Scripted::start().await;
    let mut proxy = Proxy::start(config([backend.spec()]));
    let (mut client, mut server) = websocket(&proxy, &backend).await;
    client.0.shutdown().await.unwrap();
    assert_eq!(server.rest().await, "");
    server.send("late").await;
    assert_eq!(client.bytes(4).await, b"late");
    proxy.change(|config| config.web().idle_timeout_ms = 1000);
    let (mut client, mut server) = websocket(&proxy, &backend).await;
    assert_eq!((client.rest().await, server.rest().await), (String::new(), String::new()));
}

#[tokio::test]
async fn refused_upgrade_opens_no_tunnel() {
    let mut config = config([Echo::start("a").await.spec()]);
    config.rule(|rule| (rule.path, rule.status) = (Some("/admin".into()), Some(403)));
    let proxy = Proxy::start(config);
    let mut client = proxy.connect().await;
    assert_eq!(client.get("/", &["Connection: upgrade", "Upgrade: websocket"]).await.status(), 200);
    assert_eq!(client.get("/admin", &[]).await.status(), 403);
}

/// Sends a POST request with `protocols` in its `Upgrade` header. Returns the client's and the server's connections,
/// and the `Upgrade` header that the server received.
async fn offer(proxy: &Proxy, backend: &Scripted, protocols: &str) -> (Wire, Wire, Option<String>) {
    let mut client = proxy.connect().await;
    let fields = format!("Connection: Upgrade\r\nUpgrade: {protocols}\r\nContent-Length: 2");
    client.send(format!("POST / HTTP/1.1\r\nHost: a\r\n{fields}\r\n\r\n{{}}")).await;
    let mut server = backend.accept().await;
    let request = server.message().await;
    assert_eq!(request.text(), "{}");
    (client, server, request.field("upgrade").map(String::from))
}

fn switch_to(protocol: &str) -> String {
    format!(
        "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: {protocol}\r\n\r\n"
    )
}

#[tokio::test]
async fn upgrade_with_a_body_is_relayed() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    for protocol in ["SPDY/3.1", "tcp", "tailscale-control-protocol", "DERP"] {
        let (mut client, mut server, offered) = offer(&proxy, &backend, protocol).await;
        assert_eq!(offered.as_deref(), Some(protocol));
        server.send(switch_to(protocol) + "down").await;
        let response = client.head().await;
        assert_eq!((response.status(), response.field("upgrade")), (101, Some(protocol)));
        client.send("up").await;
        assert_eq!((server.bytes(2).await, client.bytes(4).await), (b"up".into(), b"down".into()));
    }
}

#[tokio::test]
async fn upgrade_that_would_carry_http_opens_no_tunnel() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    for (protocols, forwarded) in [
        ("h2c", None),
        ("H2C-14", None),
        ("TLS/1.2, HTTP/2.0", None),
        ("a h2c", None),
        ("h2c, tcp", Some("tcp")),
    ] {
        let (mut client, mut server, offered) = offer(&proxy, &backend, protocols).await;
        assert_eq!(offered.as_deref(), forwarded);
        server.send(switch_to("h2c")).await;
        assert_eq!(client.head().await.status(), 502, "{protocols}");
    }
}
