//! Tests connections to backends: how long they are reused, which TLS server name they send, and what happens if a
//! backend is unusable.

use std::time::{Duration, Instant};

use holdfast_schema::config::{BackendProtocol, Scheduler};
use socket2::{SockFilter, SockRef};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::support::*;

const POST: &str = "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nbody";

#[tokio::test]
async fn idle_connection_is_closed_at_the_shorter_limit() {
    for (keep_alive_ms, fields) in [
        (None, &["Keep-Alive: max=5, Timeout=1"][..]),
        (Some(600_000), &["Keep-Alive: timeout=0"]),
        (Some(100), &["Keep-Alive: timeout=600"]),
        (Some(0), &[]),
    ] {
        let backend = Scripted::start().await;
        let mut config = config([backend.spec()]);
        config.app().keep_alive_ms = keep_alive_ms;
        let proxy = Proxy::start(config);
        let mut client = proxy.connect().await;
        client.send_get("/", &[]).await;
        let mut server = backend.accept().await;
        assert_eq!(
            server.head().await.field("connection"),
            (keep_alive_ms == Some(0)).then_some("close")
        );
        server.respond(fields, "").await;
        assert_eq!(client.message().await.field("keep-alive"), None);
        // Wait for less than the pool's default idle time, so that the default cannot be what closes the connection.
        let closed = tokio::time::timeout(Duration::from_secs(25), server.rest()).await;
        assert_eq!(closed.unwrap(), "");
    }
}

/// Sends a request on a new backend connection, and another when that connection has been idle for `idle_ms`.
/// Returns whether the second request has used the same connection.
async fn is_reused(request: &str, fields: &[&str], idle_ms: u64) -> bool {
    let echo = Echo::start("a").await;
    let mut config = site([echo.spec()], STREAMED);
    config.app().keep_alive_ms = None;
    let proxy = Proxy::start(config);
    proxy.get("/", fields).await.backend();
    // A fixed sleep is appropriate, because the test is about the connection's idle time, and oversleeping does not
    // change the result.
    tokio::time::sleep(Duration::from_millis(idle_ms)).await;
    proxy.ask(request).await.backend();
    echo.connections() == 1
}

#[tokio::test]
async fn post_avoids_a_connection_that_the_backend_may_be_closing() {
    let get = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
    let streamed =
        "PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n";
    let results = tokio::join!(
        is_reused(POST, &[], 1100),
        is_reused(streamed, &[], 1100),
        is_reused(get, &["Reply-Keep-Alive: timeout=2"], 1100),
        is_reused(get, &[], 1100),
        is_reused(POST, &["Reply-Keep-Alive: timeout=60"], 1100),
    );
    assert_eq!(results, (false, false, false, true, true));
}

/// The length of a TCP header with all options.
const LONGEST_HEADER: u32 = 60;

/// Makes the kernel drop this socket's incoming segments if they are longer than `bytes`. This imitates a machine that
/// has stopped responding.
fn drop_segments(stream: &TcpStream, bytes: u32) {
    let [load_length, jump_if_greater, accept_bytes] = [0x80, 0x25, 0x06];
    let program = [
        SockFilter::new(load_length, 0, 0, 0),
        SockFilter::new(jump_if_greater, 0, 1, bytes),
        SockFilter::new(accept_bytes, 0, 0, 0),
        SockFilter::new(accept_bytes, 0, 0, u32::MAX),
    ];
    SockRef::from(stream).attach_filter(&program).unwrap();
}

/// Returns a client's socket and its backend's socket. The backend has answered one request and then stopped
/// responding.
async fn with_vanished_connection(proxy: &Proxy, backend: &Scripted) -> (Wire, Wire) {
    let mut client = proxy.connect().await;
    client.send_get("/", &[]).await;
    let stream = backend.accept_stream().await.into_std().unwrap();
    let copy = TcpStream::from_std(stream.try_clone().unwrap()).unwrap();
    let mut server = Wire::new(TcpStream::from_std(stream).unwrap());
    server.head().await;
    server.respond(&[], "").await;
    client.message().await;
    // Drop only segments with data. The proxy's delayed acknowledgement must still arrive, or the backend would
    // retransmit its response.
    drop_segments(&copy, LONGEST_HEADER);
    (client, server)
}

#[tokio::test]
async fn unreachable_backend_times_out_but_paused_backend_does_not() {
    let backends = [Scripted::start().await, Scripted::start().await, Scripted::start().await];
    let mut proxies = backends.each_ref().map(|backend| Proxy::start(config([backend.spec()])));

    // The first backend is alive but reads nothing. Its TCP window stays closed while the connections to the other two,
    // unresponsive backends time out.
    let mut uploader = proxies[0].connect().await;
    let size = 32 << 20;
    uploader.send(format!("PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: {size}\r\n\r\n")).await;
    let mut paused = backends[0].accept().await;
    let upload =
        tokio::spawn(async move { uploader.0.write_all(&vec![0; size]).await.map(|()| uploader) });

    let (mut reader, _server) = with_vanished_connection(&proxies[1], &backends[1]).await;
    let (mut writer, _server) = with_vanished_connection(&proxies[2], &backends[2]).await;
    let other = Echo::start("other").await.spec();
    for proxy in &mut proxies[1..] {
        proxy.change(|config| {
            // Make the first attempt go to the unresponsive backend. When both backends are idle, `least-connections`
            // chooses the backend with the higher weight.
            config.web().options.scheduler = Scheduler::LeastConnections;
            config
                .app()
                .backends
                .push(holdfast_schema::proxy::ProxyBackend { weight: 1, ..other.clone() });
        });
    }
    let start = Instant::now();
    let (read, written) = tokio::join!(reader.get("/", &[]), writer.ask(POST));
    assert_eq!((read.backend().as_str(), written.status()), ("other", 504));
    assert!(start.elapsed() >= Duration::from_secs(8));

    assert_eq!(paused.message().await.body.len(), size);
    paused.respond(&[], "stored").await;
    assert_eq!(upload.await.unwrap().unwrap().message().await.text(), "stored");
}

#[tokio::test]
async fn backend_that_sends_but_receives_nothing_times_out() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    let mut client = proxy.connect().await;
    client.send_get("/", &[]).await;
    let stream = backend.accept_stream().await;
    stream.peek(&mut [0]).await.unwrap();
    // The backend never receives the acknowledgement of its response, and keeps retransmitting the response.
    drop_segments(&stream, 0);
    let mut server = Wire::new(stream);
    server.head().await;
    server.respond(&[], "").await;
    client.message().await;
    let start = Instant::now();
    assert_eq!(client.ask(POST).await.status(), 504);
    // The proxy must time out despite the backend's retransmissions. Only after 20 s would the gaps between them exceed
    // the proxy's time limit.
    assert!(start.elapsed() < Duration::from_secs(20));
}

#[tokio::test]
async fn backend_unreachable_before_its_response_times_out() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    let mut client = proxy.connect().await;
    client.send(POST).await;
    let stream = backend.accept_stream().await;
    stream.peek(&mut [0]).await.unwrap();
    // Acknowledge the request at once. The proxy then has no data in flight, so only keep-alive probes can detect the
    // failure.
    SockRef::from(&stream).set_tcp_quickack(true).unwrap();
    drop_segments(&stream, 0);
    assert_eq!(client.message().await.status(), 504);
}

#[tokio::test]
async fn each_host_has_its_own_tls_connection() {
    for protocol in [BackendProtocol::Http1, BackendProtocol::Http2] {
        let ca = Ca::generate("ca");
        let echo = Echo::start_with(
            "a",
            protocol == BackendProtocol::Http2,
            Some(ca.acceptor("*.app.test")),
        )
        .await;
        let mut config = config([echo.spec()]);
        config.authorities.insert("ca".into(), ca.pem());
        (config.app().protocol, config.app().tls) = (protocol, true);
        (config.app().ca, config.app().sends_host) = (Some("ca".into()), true);
        let proxy = Proxy::start(config);
        for (host, connections) in
            [("a.app.test", 1), ("b.app.test", 2), ("a.app.test.:80", 2), ("b.app.test", 2)]
        {
            proxy.get("/", &[&format!("Host: {host}")]).await.backend();
            assert_eq!(echo.connections(), connections, "{host}");
        }
        assert_eq!(proxy.get("/", &["Host: other.test"]).await.status(), 502);
    }
}
