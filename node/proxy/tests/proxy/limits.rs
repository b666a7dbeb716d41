//! Tests the limits on clients, and the answers to those that exceed them.

use std::time::{Duration, Instant};

use h2::Reason;
use holdfast_proxy::Limits;
use holdfast_schema::config::AccessLog;

use crate::support::*;

#[tokio::test]
async fn large_cookies_pass_both_ways_or_get_431() {
    let proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    let (large, excessive) =
        (format!("a={}", "x".repeat(30_000)), format!("a={}", "x".repeat(70_000)));
    let http2 = proxy.http2().await;
    for response in [
        proxy.get("/", &[&format!("Cookie: {large}"), &format!("Reply-Set-Cookie: {large}")]).await,
        http2.get("http://a/", &[("cookie", &large), ("reply-set-cookie", &large)]).await,
    ] {
        assert!(
            response.field("set-cookie") == Some(&large)
                && response.echoed().field("cookie") == Some(&large)
        );
    }
    assert_eq!(http2.get("http://a/", &[("cookie", &excessive)]).await.status(), 431);
    assert_eq!(http2.get("http://a/", &[]).await.status(), 200);
    assert_eq!(proxy.get("/", &[&format!("Cookie: {excessive}")]).await.status(), 431);
    assert_eq!(proxy.get("/", &[&format!("Cookie: {}", "x".repeat(2 << 20))]).await.status(), 431);
    assert_eq!(proxy.get("/", &["A: 1"; 100]).await.status(), 431);
    eventually(|| proxy.refusals("header_too_large") == 4).await;
}

#[tokio::test]
async fn trickling_header_gets_408() {
    let mut config = config([Echo::start("a").await.spec()]);
    config.http().header_timeout_ms = Some(500);
    let proxy = Proxy::start(config);
    let mut client = proxy.connect().await;
    client.send("GET / HTTP/1.1\r\nHost: a\r\nX: ").await;
    soon(async {
        while proxy.refusals("header_timeout") == 0 {
            client.send("x").await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    assert_eq!(client.message().await.status(), 408);

    let mut pipelining = proxy.connect().await;
    assert_eq!(pipelining.ask("GET / HTTP/1.1\r\nHost: a\r\n\r\nGET /").await.status(), 200);
    let (mut short, mut silent) = (proxy.connect().await, proxy.connect().await);
    assert_eq!(short.ask("P").await.status(), 408);
    assert_eq!(pipelining.message().await.status(), 408);
    assert_eq!(silent.rest().await, "");
}

#[tokio::test]
async fn idle_connection_outlasts_the_header_timeout() {
    let mut config = config([Echo::start("a").await.spec()]);
    config.http().header_timeout_ms = Some(500);
    let mut proxy = Proxy::start(config);
    let (mut http1, http2) = (proxy.connect().await, proxy.http2().await);
    tokio::join!(http1.get("/", &[]), http2.get("http://a/", &[]));
    assert_eq!(proxy.ask("GET").await.status(), 408);
    proxy.change(|config| config.web().idle_timeout_ms = 1000);
    let start = Instant::now();
    let (first, second) = tokio::join!(http1.get("/", &[]), http2.get("http://a/", &[]));
    assert_eq!((first.status(), second.status()), (200, 200));
    assert_eq!(http1.rest().await, "");
    assert!(start.elapsed() >= Duration::from_secs(1));
    soon(http2.connection).await.unwrap().unwrap();
}

#[tokio::test]
async fn unfinished_http2_header_ends_the_connection() {
    let mut config = config([]);
    config.http().header_timeout_ms = Some(500);
    let proxy = Proxy::start(config);
    let mut client = proxy.connect().await;
    let (settings, headers) = ([0, 0, 0, 4, 0, 0, 0, 0, 0], [0, 0, 1, 1, 0, 0, 0, 0, 1, 0x82]);
    client.send([&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &settings, &headers].concat()).await;
    let goaway = "\0\0\x08\x07";
    assert!(client.rest().await.contains(goaway));
    assert_eq!(proxy.refusals("header_timeout"), 1);
}

#[tokio::test]
async fn stalled_bodies_end_at_the_idle_timeout() {
    let backend = Scripted::start().await;
    let mut config = config([backend.spec()]);
    (config.web().idle_timeout_ms, config.http().response_timeout_ms) = (1000, Some(600_000));
    let proxy = Proxy::start(config);
    let mut uploader = proxy.connect().await;
    uploader.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nx").await;
    let mut servers = vec![backend.accept().await];

    let mut downloader = proxy.connect().await;
    downloader.send_get("/", &[]).await;
    servers.push(backend.accept().await);
    servers[1].head().await;
    servers[1].send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nx").await;

    // This client never opens its window.
    let http2 = proxy.http2().await;
    let _stream = http2.open("GET", "http://a/", &[], true).await;
    servers.push(backend.accept().await);
    servers[2].head().await;
    servers[2].send(format!("HTTP/1.1 200 OK\r\n\r\n{}", "x".repeat(500_000))).await;

    assert_eq!(uploader.message().await.status(), 408);
    assert!(downloader.rest().await.ends_with("\r\n\r\nx"));
    for server in &mut servers {
        server.rest().await;
    }
    eventually(|| proxy.refusals("stalled") == 3 && proxy.server.load().requests == 0).await;
}

#[tokio::test]
async fn connections_beyond_the_limit_get_503() {
    let limits = Limits { max_connections: 2, ..Limits::default() };
    let mut config = config([Echo::start("a").await.spec()]);
    config.http().header_timeout_ms = Some(600_000);
    let proxy = Proxy::start_with(config, 2, limits);
    let (mut first, second) = (proxy.connect().await, proxy.connect().await);
    let response = proxy.get("/", &[]).await;
    assert_eq!((response.status(), response.field("connection")), (503, Some("close")));
    assert_eq!(proxy.http2().await.get("http://a/", &[]).await.status(), 503);
    eventually(|| proxy.server.load().connections == 2).await;

    let mut excess = Vec::new();
    for _ in 0..256 {
        excess.push(proxy.connect().await);
    }
    assert_eq!(
        Wire::new(tokio::net::TcpStream::connect(proxy.address).await.unwrap()).rest().await,
        ""
    );
    assert_eq!(proxy.refusals("connection_limit"), 3);
    assert_eq!(first.get("/", &[]).await.status(), 200);
    drop((second, excess));
    eventually(|| proxy.server.load().connections == 1).await;
    assert_eq!(proxy.get("/", &[]).await.status(), 200);
}

#[tokio::test]
async fn requests_beyond_the_limit_get_503() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start_with(
        config([backend.spec()]),
        2,
        Limits { max_requests: 1, ..Limits::default() },
    );
    let _websocket = websocket(&proxy, &backend).await;
    assert_eq!(proxy.get("/", &[]).await.status(), 503);
    assert_eq!(proxy.refusals("request_limit"), 1);
}

#[tokio::test]
async fn client_receives_max_concurrent_streams() {
    let proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    let client = proxy.http2().await;
    client.get("http://a/", &[]).await;
    assert_eq!(client.sender.current_max_send_streams(), 128);
}

#[tokio::test]
async fn rapid_resets_end_the_connection() {
    let backend = Scripted::start().await;
    let mut config = config([backend.spec()]);
    config.rule(|rule| (rule.path, rule.status) = (Some("/fixed".into()), Some(204)));
    let proxy = Proxy::start(config);
    tokio::spawn(async move {
        loop {
            let mut server = backend.accept().await;
            tokio::spawn(async move { server.rest().await });
        }
    });
    let client = proxy.http2().await;
    let mut sender = client.sender.clone();
    let mut send = |path: &str| {
        sender.send_request(http::Request::get(format!("http://a{path}")).body(()).unwrap(), true)
    };
    let mut resets = 0;
    soon(async {
        loop {
            let streams: Vec<_> = (0..50).filter_map(|_| send("/").ok()).collect();
            // This response proves that the proxy has accepted the requests before it.
            let Ok((response, _)) = send("/fixed") else { return };
            if !response.await.is_ok_and(|response| response.status() == 204) {
                return;
            }
            for (_, mut stream) in streams {
                stream.send_reset(Reason::CANCEL);
                resets += 1;
            }
        }
    })
    .await;
    assert!(resets > 500, "{resets}");
    let _ = soon(client.connection).await;
    assert_eq!(proxy.refusals("reset_rate"), 1);
    assert_eq!(proxy.http2().await.get("http://a/fixed", &[]).await.status(), 204);
}

#[tokio::test]
async fn served_and_refused_requests_are_logged() {
    let echo = Echo::start("a").await;
    let mut config = config([echo.spec()]);
    config.http().access_log = AccessLog::Files;
    let proxy = Proxy::start(config);
    let request = "POST /a?b HTTP/1.1\r\nHost: c\r\nUser-Agent: d\r\nContent-Length: 2\r\n\r\nef";
    let response = proxy.ask(request).await;
    assert_eq!(proxy.ask("no request\r\n\r\n").await.status(), 400);
    eventually(|| proxy.server.load().connections == 0).await;
    let Proxy { server, logs, .. } = proxy;
    drop(server);
    let files = std::fs::read_dir(logs.path().join("web")).unwrap();
    let text: String =
        files.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    let lines: Vec<serde_json::Value> =
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let with_status = |status: u16| lines.iter().find(|line| line["status"] == status).unwrap();
    assert_eq!(with_status(400)["client_port"], 40_001, "{text}");
    let served = with_status(200);
    assert_eq!(
        [&served["method"], &served["uri"], &served["host"], &served["user_agent"]],
        ["POST", "/a?b", "c", "d"]
    );
    assert_eq!(
        [&served["request_length"], &served["body_bytes_sent"]],
        [request.len(), response.body.len()]
    );
    assert_eq!(served["backend"], echo.spec().address.to_string());
}

#[tokio::test]
async fn unread_end_of_a_response_ends_its_connection() {
    let mut config = config([]);
    config.web().idle_timeout_ms = 1000;
    config.rule(|rule| (rule.path, rule.status) = (Some("/empty".into()), Some(204)));
    config.rule(|rule| (rule.status, rule.body) = (Some(200), Some("x".repeat(100_000))));
    let proxy = Proxy::start(config);
    let client = proxy.http2().await;
    let _unread = soon(client.open("GET", "http://a/", &[], true).await.0).await.unwrap();
    soon(async {
        while proxy.refusals("stalled") == 0 {
            assert_eq!(client.get("http://a/empty", &[]).await.status(), 204);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    let _ = soon(client.connection).await;
    eventually(|| proxy.server.load().requests == 0).await;
}
