//! Tests draining, and handing the listening socket to another server.

use std::time::{Duration, Instant};

use holdfast_proxy::{Limits, Options, Server};

use crate::support::*;

const LONG: Duration = Duration::from_secs(600);

fn grace(drain_grace: Duration) -> Limits {
    Limits { drain_grace, ..Limits::default() }
}

#[tokio::test]
async fn idle_connection_answers_once_more_and_closes() {
    let proxy = Proxy::start_with(config([Echo::start("a").await.spec()]), 2, grace(LONG));
    let (mut used, unused) = (proxy.connect().await, proxy.connect().await);
    assert_eq!(used.get("/", &[]).await.field("connection"), None);
    proxy.server.begin_drain(LONG);
    for mut client in [used, unused, proxy.connect().await] {
        let response = client.get("/", &[]).await;
        assert_eq!((response.status(), response.field("connection")), (200, Some("close")));
        assert_eq!(client.rest().await, "");
    }
    eventually(|| proxy.server.load().connections == 0).await;
}

#[tokio::test]
async fn silent_connections_close_after_the_grace_period() {
    let mut config = config([Echo::start("a").await.spec()]);
    config.http().header_timeout_ms = Some(600_000);
    let proxy = Proxy::start_with(config, 2, grace(Duration::from_millis(400)));
    let (mut used, mut unused, http2) =
        (proxy.connect().await, proxy.connect().await, proxy.http2().await);
    used.get("/", &[]).await;
    let start = Instant::now();
    proxy.server.begin_drain(LONG);
    for client in [&mut used, &mut unused] {
        assert_eq!(client.rest().await, "");
        assert!(start.elapsed() >= Duration::from_millis(400));
    }
    soon(http2.connection).await.unwrap().unwrap();
}

#[tokio::test]
async fn http2_request_finishes_after_goaway() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start_with(config([backend.spec()]), 1, grace(LONG));
    let client = proxy.http2().await;
    let (response, _) = client.open("GET", "http://a/", &[], true).await;
    let mut server = backend.accept().await;
    server.head().await;
    proxy.server.begin_drain(LONG);
    let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
    eventually(|| {
        matches!(client.sender.clone().poll_ready(&mut cx), std::task::Poll::Ready(Err(_)))
    })
    .await;
    let body = "x".repeat(1 << 20);
    let ((), response) = tokio::join!(server.respond(&[], &body), Http2::finish(response));
    assert_eq!(response.body.len(), body.len());
    eventually(|| proxy.server.load().connections == 0).await;
}

#[tokio::test]
async fn websocket_lasts_until_the_deadline() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start_with(config([backend.spec()]), 1, grace(Duration::ZERO));
    let (mut client, mut server) = websocket(&proxy, &backend).await;
    proxy.server.begin_drain(LONG);
    let frame = b"\x81\x85\0\0\0\0still";
    client.send(frame).await;
    assert_eq!(server.bytes(frame.len()).await, frame);
    let start = Instant::now();
    proxy.server.begin_drain(Duration::from_millis(300));
    proxy.server.begin_drain(LONG);
    assert_eq!(client.bytes(4).await, b"\x88\x02\x03\xe9");
    assert_eq!(server.bytes(8).await, b"\x88\x82\0\0\0\0\x03\xe9");
    assert_eq!((client.rest().await, server.rest().await), (String::new(), String::new()));
    assert!(start.elapsed() >= Duration::from_millis(300));
    eventually(|| proxy.server.load().requests == 0).await;
}

#[tokio::test]
async fn cancelled_drain_keeps_connections() {
    let proxy = Proxy::start_with(config([Echo::start("a").await.spec()]), 1, grace(LONG));
    let mut client = proxy.connect().await;
    proxy.server.begin_drain(LONG);
    assert!(proxy.server.is_draining());
    proxy.server.cancel_drain();
    assert_eq!(client.get("/", &[]).await.field("connection"), None);
}

#[tokio::test]
async fn handover_under_load_fails_no_request() {
    let echo = Echo::start("a").await;
    let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, logs) = (socket.local_addr().unwrap(), tempfile::tempdir().unwrap());
    let start = || {
        let options = Options {
            threads: 2,
            limits: grace(LONG),
            log_dir: logs.path().into(),
            ..Options::default()
        };
        let server = Server::start(socket.try_clone().unwrap(), options).unwrap();
        server.apply(config([echo.spec()]));
        server
    };
    let mut server = start();
    let clients = futures_util::future::join_all((0..8).map(|_| async move {
        loop {
            let mut client = Wire::new(tokio::net::TcpStream::connect(address).await.unwrap());
            client.send(proxy_header((CLIENT, 1).into(), (VIP, 80).into())).await;
            let post = "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\nx";
            loop {
                let response = client.ask(post).await;
                assert_eq!(response.status(), 200);
                if response.field("connection") == Some("close") {
                    break;
                }
            }
        }
    }));
    let upgrades = async {
        for _ in 0..4 {
            eventually(|| server.load().connections == 8).await;
            let old = std::mem::replace(&mut server, start());
            old.stop_accepting();
            old.begin_drain(LONG);
            eventually(|| old.load().connections == 0).await;
            assert_eq!(old.load().accepted, 8);
        }
    };
    tokio::select! {
        _ = clients => {}
        () = upgrades => {}
    }
}

#[tokio::test]
async fn flow_controlled_response_outlasts_the_grace_period() {
    let mut config = config([]);
    config.rule(|rule| (rule.status, rule.body) = (Some(200), Some("x".repeat(100_000))));
    let proxy = Proxy::start_with(config, 1, grace(Duration::from_millis(200)));
    let client = proxy.http2().await;
    let mut body =
        soon(client.open("GET", "http://a/", &[], true).await.0).await.unwrap().into_body();
    proxy.server.begin_drain(LONG);
    // Each silent connection is closed after one grace period.
    for _ in 0..3 {
        proxy.connect().await.rest().await;
    }
    assert_eq!(proxy.server.load().requests, 1);
    assert_eq!(read_body(&mut body).await.unwrap().len(), 100_000);
}

#[tokio::test]
async fn http10_client_receives_close_without_keep_alive() {
    let proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    let (mut client, request) =
        (proxy.connect().await, "GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n");
    assert_eq!(client.ask(request).await.field("connection"), Some("keep-alive"));
    proxy.server.begin_drain(LONG);
    assert_eq!(client.ask(request).await.field("connection"), Some("close"));
}

#[tokio::test]
async fn drain_closes_and_counts_streams_but_waits_for_transfers() {
    let backend = Scripted::start().await;
    let limits =
        Limits { stream_time: Duration::from_millis(200), ..grace(Duration::from_millis(50)) };
    let proxy = Proxy::start_with(config([backend.spec()]), 1, limits);
    let begin = async |fields: &str| {
        let mut client = proxy.connect().await;
        client.send_get("/", &[]).await;
        let mut server = backend.accept().await;
        server.head().await;
        server.send(format!("HTTP/1.1 200 OK\r\n{fields}\r\n\r\na")).await;
        client.head().await;
        (client, server)
    };
    let (mut download, mut origin) = begin("Content-Length: 2").await;
    let (mut events, _source) = begin("Content-Type: text/event-stream").await;
    let (mut socket, _server) = websocket(&proxy, &backend).await;
    assert_eq!((proxy.server.load().requests, proxy.server.load().streams), (3, 2));

    proxy.server.begin_drain(Duration::MAX);
    proxy.server.close_streams();
    assert_eq!(socket.bytes(4).await, b"\x88\x02\x03\xe9");
    events.rest().await;
    assert_eq!(proxy.server.load().closed_by_drain, 2);
    origin.send("b").await;
    assert_eq!(download.bytes(2).await, b"ab");
    eventually(|| proxy.server.load().connections == 0).await;
}
