//! Tests the pool of backend connections, retries, and the timeouts towards backends.

use bytes::Bytes;
use holdfast_schema::config::{BackendProtocol, Scheduler};
use holdfast_schema::proxy::{ProxyBackend, Reserve};

use crate::support::*;

const POST: &str = "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nbody";

/// Completes a request, which leaves its backend connection in the pool.
async fn pooled(client: &mut Wire, backend: &Scripted) -> Wire {
    client.send_get("/", &[]).await;
    let mut server = backend.accept().await;
    server.head().await;
    server.respond(&[], "first").await;
    assert_eq!(client.message().await.text(), "first");
    server
}

#[tokio::test]
async fn clients_share_a_connection_across_changes() {
    let echo = Echo::start("a").await;
    let mut proxy = Proxy::start(config([echo.spec()]));
    for _ in 0..5 {
        assert_eq!(proxy.ask(POST).await.echoed().text(), "body");
        assert_eq!(proxy.get("/", &["Connection: close"]).await.status(), 200);
        proxy.change(|config| config.app().backends[0].weight += 1);
    }
    assert_eq!(echo.connections(), 1);
}

#[tokio::test]
async fn idempotent_request_survives_a_dying_pooled_connection() {
    for request in ["GET / HTTP/1.1\r\nHost: a\r\n\r\n", &POST.replace("POST", "PUT")] {
        let backend = Scripted::start().await;
        let proxy = Proxy::start(config([backend.spec()]));
        let mut client = proxy.connect().await;
        let mut server = pooled(&mut client, &backend).await;
        client.send(request).await;
        let first = server.message().await;
        drop(server);
        let mut server = backend.accept().await;
        let second = server.message().await;
        assert_eq!(
            (first.line, first.fields, first.body),
            (second.line, second.fields, second.body)
        );
        server.respond(&[], "again").await;
        assert_eq!(client.message().await.text(), "again");
        assert_eq!(proxy.metric("retries_total", "web"), 1);
    }
}

#[tokio::test]
async fn sent_post_or_large_put_is_never_retried() {
    let large =
        format!("PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 70000\r\n\r\n{}", "x".repeat(70_000));
    for request in [POST, "POST / HTTP/1.1\r\nHost: a\r\n\r\n", &large] {
        let backend = Scripted::start().await;
        let proxy = Proxy::start(config([backend.spec()]));
        let mut client = proxy.connect().await;
        let mut server = pooled(&mut client, &backend).await;
        tokio::join!(client.send(request), server.message());
        drop(server);
        assert_eq!(client.message().await.status(), 502);
        assert_eq!(proxy.metric("retries_total", "web"), 0);
    }
}

#[tokio::test]
async fn post_avoids_a_connection_that_the_backend_closed() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    let mut client = proxy.connect().await;
    let mut server = pooled(&mut client, &backend).await;
    tokio::io::AsyncWriteExt::shutdown(&mut server.0).await.unwrap();
    assert_eq!(server.rest().await, "");
    client.send(POST).await;
    assert_eq!(backend.accept().await.message().await.text(), "body");
}

#[tokio::test]
async fn refused_connection_leads_to_another_backend() {
    let unreachable = Unreachable::reserve();
    let mut config = config([Echo::start("a").await.spec(), unreachable.spec()]);
    config.web().options.scheduler = Scheduler::RoundRobin;
    let mut proxy = Proxy::start(config);
    for _ in 0..4 {
        assert_eq!(proxy.ask(POST).await.echoed().text(), "body");
    }
    assert_eq!(proxy.metric("backend_failures_total", "connect"), 2);
    proxy.change(|config| drop(config.app().backends.remove(0)));
    assert_eq!(proxy.ask(POST).await.status(), 502);
}

#[tokio::test]
async fn request_that_crashes_backends_reaches_only_two() {
    let backend = Scripted::start().await;
    let aliases = (0..3).map(|number| {
        let mut alias = backend.spec();
        alias.id.0 = 1_000_000 + number;
        alias
    });
    let proxy = Proxy::start(config(aliases));
    let mut client = proxy.connect().await;
    client.send_get("/", &[]).await;
    for _ in 0..2 {
        backend.accept().await.head().await;
    }
    assert_eq!(client.message().await.status(), 502);
}

#[tokio::test]
async fn silent_handshake_ends_at_the_connect_timeout() {
    let backend = Scripted::start().await;
    let mut config = config([backend.spec()]);
    (config.app().tls, config.http().connect_timeout_ms) = (true, Some(100));
    let proxy = Proxy::start(config);
    assert_eq!(proxy.get("/", &[]).await.status(), 502);
    assert_eq!(proxy.metric("backend_failures_total", "connect"), 1);
}

#[tokio::test]
async fn response_timeout_begins_after_the_request_body() {
    let backend = Scripted::start().await;
    let mut config = config([backend.spec()]);
    config.http().response_timeout_ms = Some(100);
    let proxy = Proxy::start(config);
    let mut uploader = proxy.connect().await;
    uploader.send(POST.strip_suffix('y').unwrap()).await;
    let mut server = backend.accept().await;
    assert_eq!(proxy.get("/", &[]).await.status(), 504);
    assert_eq!(proxy.metric("backend_failures_total", "timeout"), 1);
    assert_eq!(uploader.ask("y").await.status(), 504);
    assert!(server.rest().await.ends_with("body"));
    assert_eq!(proxy.metric("retries_total", "web"), 0);
}

#[tokio::test]
async fn client_disconnect_closes_the_backend_connection() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    let mut client = proxy.connect().await;
    client.send_get("/", &[]).await;
    let mut server = backend.accept().await;
    server.head().await;
    drop(client);
    assert_eq!(server.rest().await, "");
    eventually(|| proxy.server.load().requests == 0 && proxy.metric("requests_total", "4xx") == 1)
        .await;
}

#[tokio::test]
async fn post_is_retried_only_if_its_stream_was_refused() {
    for (reason, repeated) in
        [(h2::Reason::REFUSED_STREAM, true), (h2::Reason::INTERNAL_ERROR, false)]
    {
        let backend = Scripted::start().await;
        let mut config = config([backend.spec()]);
        config.app().protocol = BackendProtocol::Http2;
        let proxy = Proxy::start(config);
        tokio::spawn(async move {
            let mut connection =
                h2::server::handshake(backend.accept_stream().await).await.unwrap();
            let (sender, mut calls) = tokio::sync::mpsc::unbounded_channel();
            tokio::spawn(async move {
                while let Some(Ok(call)) = connection.accept().await {
                    let _ = sender.send(call);
                }
            });
            for refusal in [Some(reason), None] {
                let Some((request, mut respond)) = calls.recv().await else { return };
                let body = read_body(&mut request.into_body()).await.unwrap();
                if let Some(reason) = refusal {
                    respond.send_reset(reason);
                } else {
                    let mut stream = respond.send_response(http::Response::new(()), false).unwrap();
                    stream.send_data(Bytes::from(body), true).unwrap();
                }
            }
        });
        let response = proxy.ask(POST).await;
        assert_eq!(
            (response.status(), response.text() == "body"),
            (if repeated { 200 } else { 502 }, repeated)
        );
    }
}

#[tokio::test]
async fn idle_connections_of_all_backends_share_one_limit() {
    let (a, b) = (Echo::start("a").await, Echo::start("b").await);
    let mut config = config([a.spec(), b.spec()]);
    config.web().options.scheduler = Scheduler::RoundRobin;
    let limits = holdfast_proxy::Limits { max_idle_connections: 1, ..without_probes() };
    let proxy = Proxy::start_with(config, 1, limits);
    for _ in 0..6 {
        assert_eq!(proxy.get("/", &[]).await.status(), 200);
    }
    assert_eq!((b.connections(), a.connections()), (1, 3));
}

#[tokio::test]
async fn listed_status_retries_only_idempotent_requests() {
    let backends = [Scripted::start().await, Scripted::start().await];
    let proxy = Proxy::start(site(backends.iter().map(Scripted::spec), "retry-status = '502-503'"));
    for (method, statuses) in
        [("PUT", &[503, 200][..]), ("PUT", &[503, 502]), ("PUT", &[500]), ("POST", &[503])]
    {
        let mut client = proxy.connect().await;
        client.send(format!("{method} / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi")).await;
        for status in statuses {
            let mut server = tokio::select! { one = backends[0].accept() => one, other = backends[1].accept() => other };
            assert_eq!(server.message().await.text(), "hi");
            server.send(format!("HTTP/1.0 {status} X\r\nContent-Length: 3\r\n\r\n{status}")).await;
        }
        assert_eq!(client.message().await.text(), statuses.last().unwrap().to_string());
    }
    assert_eq!(proxy.metric("retries_total", "web"), 2);
}

fn reserve(backend: ProxyBackend, rank: u32) -> ProxyBackend {
    let reserve = Some(Reserve { rank, weight: backend.weight });
    ProxyBackend { weight: 0, keeps_clients: false, reserve, ..backend }
}

#[tokio::test]
async fn retries_reach_the_tiers_in_order() {
    let (primary, next, last) =
        (Echo::start("primary").await, Echo::start("next").await, Echo::start("last").await);
    let dead = [(); 5].map(|()| Unreachable::reserve());
    let reserves = [reserve(last.spec(), 3), reserve(next.spec(), 2), reserve(dead[4].spec(), 1)];
    for scheduler in [Scheduler::RoundRobin, Scheduler::LeastConnections, Scheduler::Maglev] {
        for (failing, working, expected) in
            [(2, Some(primary.spec()), "primary"), (1, None, "next"), (4, None, "next")]
        {
            let serving = dead[..failing].iter().map(Unreachable::spec).chain(working);
            let mut config = config(reserves.iter().cloned().chain(serving));
            config.web().options.scheduler = scheduler;
            assert_eq!(Proxy::start(config).ask(POST).await.field("x-backend"), Some(expected));
        }
    }
}

#[tokio::test]
async fn backup_serves_a_listed_status_but_no_overflow() {
    let (primary, backup) = (Scripted::start().await, Echo::start("backup").await);
    let limited = ProxyBackend { max_requests: Some(1), ..primary.spec() };
    let proxy = Proxy::start(site([limited, reserve(backup.spec(), 1)], "retry-status = '503'"));
    let mut client = proxy.connect().await;
    client.send_get("/", &[]).await;
    let mut server = primary.accept().await;
    server.head().await;
    assert_eq!(proxy.get("/", &[]).await.status(), 503);
    server.send("HTTP/1.0 503 X\r\n\r\n").await;
    assert_eq!(client.message().await.field("x-backend"), Some("backup"));
}
