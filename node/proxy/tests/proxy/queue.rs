//! Tests the queue in which requests wait for a backend that is at its limit.

use holdfast_schema::proxy::{ProxyBackend, ProxyConfig, Siblings};

use crate::support::*;

fn queued(backends: impl IntoIterator<Item = ProxyBackend>, keys: &str) -> ProxyConfig {
    let mut config = site(
        backends.into_iter().map(|backend| ProxyBackend { max_requests: Some(1), ..backend }),
        keys,
    );
    config.app().queue_timeout_ms = Some(60_000);
    config
}

/// Sends a request, and waits until the queue has `length` requests.
async fn enqueue(proxy: &Proxy, path: &str, fields: &[&str], length: u64) -> Wire {
    let mut client = proxy.connect().await;
    client.send_get(path, fields).await;
    eventually(|| proxy.metric("queued_requests", "app") == length).await;
    client
}

/// Sends a request that the backend does not answer yet. Returns the client and the server.
async fn occupy(proxy: &Proxy, backend: &Scripted, fields: &[&str]) -> (Wire, Wire) {
    let client = enqueue(proxy, "/", fields, 0).await;
    let mut server = backend.accept().await;
    server.head().await;
    (client, server)
}

#[tokio::test]
async fn requests_are_served_in_order_without_those_that_left() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(queued([backend.spec()], ""));
    let (_first, mut server) = occupy(&proxy, &backend, &[]).await;
    let mut clients = Vec::new();
    for number in 1..=3 {
        clients.push(enqueue(&proxy, &format!("/{number}"), &[], number).await);
    }
    clients.remove(1);
    eventually(|| proxy.metric("queued_requests", "app") == 2).await;
    for expected in ["GET /1 HTTP/1.1", "GET /3 HTTP/1.1"] {
        server.respond(&["Connection: close"], "").await;
        server = backend.accept().await;
        assert_eq!(server.head().await.line, expected);
    }
    assert_eq!(clients[0].message().await.status(), 200);
    assert_eq!(proxy.metric("queue_seconds_count", "app"), 3);
}

#[tokio::test]
async fn abandoned_request_keeps_its_slot_until_the_response() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(queued([backend.spec()], ""));
    let (client, mut server) = occupy(&proxy, &backend, &[]).await;
    drop(client);
    eventually(|| proxy.metric("requests_total", "4xx") == 1).await;
    let _next = enqueue(&proxy, "/next", &[], 1).await;
    server.respond(&[], "").await;
    assert_eq!(backend.accept().await.head().await.line, "GET /next HTTP/1.1");
}

#[tokio::test]
async fn full_queue_and_timeout_are_refusals() {
    let backend = Scripted::start().await;
    let mut proxy = Proxy::start(queued([backend.spec()], ""));
    let _busy = occupy(&proxy, &backend, &[]).await;
    for (timeout_ms, reason) in [(0, "backends_busy"), (50, "queue_timeout")] {
        proxy.change(|config| config.app().queue_timeout_ms = Some(timeout_ms));
        assert_eq!((proxy.get("/", &[]).await.status(), proxy.refusals(reason)), (503, 1));
    }
    proxy.change(|config| {
        (config.app().queue_timeout_ms, config.app().max_queued) = (Some(60_000), Some(1))
    });
    let _waiting = enqueue(&proxy, "/", &[], 1).await;
    assert_eq!((proxy.get("/", &[]).await.status(), proxy.refusals("queue_full")), (503, 1));
}

#[tokio::test]
async fn waiting_requests_follow_the_configuration() {
    let (backend, added) = (Scripted::start().await, Echo::start("added").await);
    for (next, status) in [(vec![added.spec()], 200), (vec![], 503)] {
        let mut proxy = Proxy::start(queued([backend.spec()], ""));
        let _busy = occupy(&proxy, &backend, &[]).await;
        let mut waiting = enqueue(&proxy, "/", &[], 1).await;
        proxy.change(|config| config.app().backends = next);
        assert_eq!(waiting.message().await.status(), status);
    }
}

#[tokio::test]
async fn client_with_a_cookie_waits_for_its_backend_and_delays_no_other() {
    let (backend, other) = (Scripted::start().await, Echo::start("other").await);
    let mut proxy = Proxy::start(queued([backend.spec()], "cookie = 'insert'"));
    let (mut first, mut server) = occupy(&proxy, &backend, &[]).await;
    server.respond(&["Connection: close"], "").await;
    let cookie = format!(
        "Cookie: {}",
        first.message().await.field("set-cookie").unwrap().split(';').next().unwrap()
    );
    proxy.change(|config| config.app().backends.push(other.spec()));
    let (_busy, mut server) = occupy(&proxy, &backend, &[&cookie]).await;
    let _waiting = enqueue(&proxy, "/own", &[&cookie], 1).await;
    assert_eq!(proxy.get("/", &[]).await.backend(), "other");
    server.respond(&["Connection: close"], "").await;
    assert_eq!(backend.accept().await.head().await.line, "GET /own HTTP/1.1");
}

#[tokio::test]
async fn request_waits_for_a_backend_that_restarts() {
    let backend = Unreachable::reserve();
    let proxy = Proxy::start(queued([backend.spec()], ""));
    let mut client = proxy.connect().await;
    client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi").await;
    eventually(|| proxy.metric("backend_failures_total", "connect") > 0).await;
    let listener = backend.listen();
    let mut server = Wire::new(soon(listener.accept()).await.unwrap().0);
    assert_eq!(server.message().await.text(), "hi");
    drop((listener, server));
    assert_eq!(proxy.get("/", &[]).await.status(), 502, "the wait is bounded");
}

#[tokio::test]
async fn no_request_is_left_waiting_among_several_threads() {
    let backend = Echo::start("a").await;
    let proxy = Proxy::start_with(queued([backend.spec()], ""), 4, without_probes());
    let client = async |_| {
        let mut client = proxy.connect().await;
        for _ in 0..50 {
            assert_eq!(client.get("/", &[]).await.status(), 200);
            assert!(proxy.server.load().backends.values().all(|requests| *requests <= 1));
        }
    };
    futures_util::future::join_all((0..16).map(client)).await;
}

#[tokio::test]
async fn requests_of_an_old_process_count_against_the_limit() {
    let backend = Echo::start("a").await;
    let proxy = Proxy::start(queued([backend.spec()], ""));
    proxy
        .server
        .set_siblings(&Siblings { connections: 1, requests: [(backend.spec().id, 1)].into() });
    let mut client = enqueue(&proxy, "/", &[], 1).await;
    proxy.server.set_siblings(&Siblings::default());
    assert_eq!(client.message().await.status(), 200);
}
