//! Tests HTTP/2 towards clients and backends, and gRPC.

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use holdfast_schema::config::BackendProtocol;
use http::{HeaderMap, Request, Response};
use tokio::sync::mpsc;

use crate::support::*;

type Call = (Request<RecvStream>, SendResponse<Bytes>);

/// Starts a proxy with an HTTP/2 backend, and returns the requests that the backend receives.
async fn with_http2_backend(max_streams: u32) -> (Proxy, mpsc::UnboundedReceiver<Call>) {
    let backend = Scripted::start().await;
    let mut config = config([backend.spec()]);
    config.app().protocol = BackendProtocol::Http2;
    let (sender, calls) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        loop {
            let (stream, sender) = (backend.accept_stream().await, sender.clone());
            let handshake = h2::server::Builder::new()
                .max_concurrent_streams(max_streams)
                .data_frame_budget(1 << 30)
                .handshake(stream);
            tokio::spawn(async move {
                let mut connection = handshake.await.unwrap();
                while let Some(Ok(call)) = connection.accept().await {
                    let _ = sender.send(call);
                }
            });
        }
    });
    (Proxy::start(config), calls)
}

#[tokio::test]
async fn grpc_streams_both_ways_and_ends_with_trailers() {
    let (mut proxy, mut calls) = with_http2_backend(100).await;
    proxy.change(|config| config.http().gzip = true);
    let client = proxy.http2().await;
    let fields = [
        ("content-type", "application/grpc+json"),
        ("te", "trailers"),
        ("accept-encoding", "gzip"),
    ];
    let (response, mut up) = client.open("POST", "http://a/chat.Chat/Talk", &fields, false).await;
    let (mut request, mut respond) = soon(calls.recv()).await.unwrap();
    assert_eq!(request.uri(), "http://a/chat.Chat/Talk");
    assert_eq!(
        (request.headers()["te"].as_bytes(), request.headers().get("host")),
        (&b"trailers"[..], None)
    );
    let head =
        Response::builder().header("content-type", "application/grpc+json").body(()).unwrap();
    let mut down = respond.send_response(head, false).unwrap();
    let mut response = soon(response).await.unwrap().into_body();
    for message in ["\0\0\0\0\x01a", "\0\0\0\0\x01b"] {
        up.send_data(message.into(), false).unwrap();
        down.send_data(soon(request.body_mut().data()).await.unwrap().unwrap(), false).unwrap();
        assert_eq!(soon(response.data()).await.unwrap().unwrap(), message);
    }
    up.send_data(Bytes::new(), true).unwrap();
    assert_eq!(read_body(request.body_mut()).await.unwrap(), b"");
    let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 5.into())]);
    down.send_trailers(trailers.clone()).unwrap();
    assert_eq!(read_body(&mut response).await.unwrap(), b"");
    assert_eq!(soon(response.trailers()).await.unwrap(), Some(trailers));
}

#[tokio::test]
async fn trailers_only_response_stays_one_frame() {
    let (proxy, mut calls) = with_http2_backend(100).await;
    let client = proxy.http2().await;
    let (response, _up) = client.open("POST", "http://a/", &[], false).await;
    let (_request, mut respond) = soon(calls.recv()).await.unwrap();
    respond
        .send_response(Response::builder().header("grpc-status", 12).body(()).unwrap(), true)
        .unwrap();
    let response = soon(response).await.unwrap();
    assert!(response.headers()["grpc-status"] == "12" && response.body().is_end_stream());
}

#[tokio::test]
async fn cancellation_reaches_the_backend() {
    let (proxy, mut calls) = with_http2_backend(100).await;
    let client = proxy.http2().await;
    for end in [false, true] {
        let (response, mut up) = client.open("POST", "http://a/", &[], end).await;
        let (_request, mut respond) = soon(calls.recv()).await.unwrap();
        let mut down = respond.send_response(Response::new(()), false).unwrap();
        let _response = soon(response).await.unwrap();
        up.send_reset(Reason::CANCEL);
        assert_eq!(
            soon(std::future::poll_fn(|cx| down.poll_reset(cx))).await.unwrap(),
            Reason::CANCEL
        );
    }
    eventually(|| proxy.server.load().requests == 0).await;
}

#[tokio::test]
async fn reset_without_error_does_not_complete_a_request() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(site([backend.spec()], STREAMED));
    let client = proxy.http2().await;
    let (_response, mut up) = client.open("POST", "http://a/", &[], false).await;
    up.send_data("half".into(), false).unwrap();
    let mut server = backend.accept().await;
    server.head().await;
    assert_eq!(server.chunk().await, b"half");
    up.send_reset(Reason::NO_ERROR);
    assert_eq!(server.rest().await, "");
}

#[tokio::test]
async fn reset_without_error_does_not_complete_a_response() {
    let (proxy, mut calls) = with_http2_backend(100).await;
    let mut client = proxy.connect().await;
    client.send_get("/", &[]).await;
    let (_request, mut respond) = soon(calls.recv()).await.unwrap();
    let mut down = respond.send_response(Response::new(()), false).unwrap();
    client.head().await;
    down.send_reset(Reason::NO_ERROR);
    assert_eq!(client.rest().await, "");
}

#[tokio::test]
async fn stream_limit_opens_another_backend_connection() {
    let (proxy, mut calls) = with_http2_backend(2).await;
    let client = proxy.http2().await;
    let mut open = Vec::new();
    for _ in 0..7 {
        let (response, _) = client.open("GET", "http://a/", &[], true).await;
        let (_, mut respond) = soon(calls.recv()).await.unwrap();
        open.push((
            respond.send_response(Response::new(()), false).unwrap(),
            soon(response).await.unwrap(),
        ));
    }
    assert_eq!(proxy.metric("backend_connections_total", "app"), 4);
}

#[tokio::test]
async fn concurrent_requests_share_one_backend_connection() {
    let echo = Echo::start_with("a", true, None).await;
    let mut config = config([echo.spec()]);
    config.app().protocol = BackendProtocol::Http2;
    let proxy = Proxy::start(config);
    let client = proxy.http2().await;
    for response in
        futures_util::future::join_all((0..50).map(|_| client.get("http://a/x?y", &[]))).await
    {
        assert_eq!(response.echoed().line, "GET http://a/x?y HTTP/2.0");
    }
    assert_eq!(echo.connections(), 1);
    assert_eq!(proxy.get("/", &["Connection: upgrade", "Upgrade: websocket"]).await.status(), 501);
}

#[tokio::test]
async fn host_that_differs_from_the_authority_gets_400() {
    let proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    let client = proxy.http2().await;
    assert_eq!(client.get("http://a/", &[("host", "a")]).await.echoed().field("host"), Some("a"));
    assert_eq!(client.get("http://a/", &[("host", "b")]).await.status(), 400);
}

#[tokio::test]
async fn body_longer_than_its_length_smuggles_nothing() {
    let echo = Echo::start("a").await;
    let proxy = Proxy::start(config([echo.spec()]));
    let client = proxy.http2().await;
    let (response, mut up) =
        client.open("POST", "http://a/", &[("content-length", "1")], false).await;
    up.send_data("xGET /smuggled HTTP/1.1\r\nHost: a\r\n\r\n".into(), true).unwrap();
    assert_eq!(soon(response).await.unwrap_err().reason(), Some(Reason::PROTOCOL_ERROR));
    assert_eq!(client.get("http://a/next", &[]).await.echoed().line, "GET /next HTTP/1.1");
}

#[tokio::test]
async fn cancellation_reaches_a_backend_that_stopped_reading() {
    let (proxy, mut calls) = with_http2_backend(100).await;
    let client = proxy.http2().await;
    let (response, mut up) = client.open("POST", "http://a/", &[], false).await;
    let (mut request, mut respond) = soon(calls.recv()).await.unwrap();
    let mut down = respond.send_response(Response::new(()), false).unwrap();
    let _response = soon(response).await.unwrap();
    up.send_data(vec![0; 4 << 20].into(), false).unwrap();
    eventually(|| request.body_mut().flow_control().used_capacity() == 65_535).await;
    // These round trips give the proxy the time to fill its queue for the backend.
    for _ in 0..50 {
        client.get("http://a/", &[("expect", "nothing")]).await;
    }
    up.send_reset(Reason::CANCEL);
    assert_eq!(soon(std::future::poll_fn(|cx| down.poll_reset(cx))).await.unwrap(), Reason::CANCEL);
}

#[tokio::test]
async fn first_burst_respects_backend_stream_limit() {
    for max_streams in [1, 10] {
        let (proxy, mut calls) = with_http2_backend(max_streams).await;
        let client = proxy.http2().await;
        let mut open = Vec::new();
        for _ in 0..40 {
            open.push(client.open("POST", "http://a/", &[], true).await);
        }
        let mut received = Vec::new();
        for _ in 0..40 {
            received.push(soon(calls.recv()).await.unwrap());
        }
        assert_eq!(proxy.metric("backend_connections_total", "app"), u64::from(40 / max_streams));
        assert_eq!(proxy.metric("retries_total", "web"), 0);
    }
}

#[tokio::test]
async fn reset_stream_leaves_the_backend_connection_in_use() {
    let (proxy, mut calls) = with_http2_backend(100).await;
    let client = proxy.http2().await;
    for _ in 0..3 {
        let (response, _up) = client.open("POST", "http://a/", &[], true).await;
        soon(calls.recv()).await.unwrap().1.send_reset(Reason::CANCEL);
        assert_eq!(Http2::finish(response).await.status(), 502);
    }
    assert_eq!(proxy.metric("backend_connections_total", "app"), 1);
}

#[tokio::test]
async fn body_is_complete_at_its_length_for_an_http1_backend() {
    let echo = Echo::start("a").await;
    let proxy = Proxy::start(config([echo.spec()]));
    let client = proxy.http2().await;
    for body in ["hello", "", "again"] {
        let length = body.len().to_string();
        let (response, mut up) =
            client.open("POST", "http://a/", &[("content-length", &length)], false).await;
        up.send_data(body.into(), false).unwrap();
        assert_eq!(Http2::finish(response).await.echoed().text(), body);
    }
    assert_eq!(echo.connections(), 1);
}

/// Queues a body in frames of 20 bytes, and returns it.
fn send_small_frames(stream: &mut h2::SendStream<Bytes>, count: usize) -> Vec<u8> {
    let frames: Vec<String> = (0..count).map(|number| format!("{number:020}")).collect();
    for frame in &frames {
        stream.send_data(frame.clone().into(), false).unwrap();
    }
    stream.send_data(Bytes::new(), true).unwrap();
    frames.concat().into()
}

#[tokio::test]
async fn small_frames_wait_for_a_paused_backend() {
    let (proxy, mut calls) = with_http2_backend(100).await;
    let client = proxy.http2().await;
    let (response, mut up) = client.open("POST", "http://a/", &[], false).await;
    let (mut request, mut respond) = soon(calls.recv()).await.unwrap();
    let sent = send_small_frames(&mut up, 25_000);
    // All frames fit into the proxy's window. Make some round trips, so that the proxy has time to receive the frames.
    for _ in 0..20 {
        assert_eq!(client.get("http://a/", &[("expect", "nothing")]).await.status(), 417);
    }
    eventually(|| request.body_mut().flow_control().used_capacity() == 65_535).await;
    assert!(read_body(request.body_mut()).await.unwrap() == sent);
    respond.send_response(Response::new(()), true).unwrap();
    assert_eq!(Http2::finish(response).await.status(), 200);
}

#[tokio::test]
async fn paused_streams_of_small_frames_do_not_affect_other_clients() {
    let (proxy, mut calls) = with_http2_backend(100).await;
    let (slow, other) = (proxy.http2().await, proxy.http2().await);
    let mut paused = Vec::new();
    for _ in 0..20 {
        let (response, _) = slow.open("GET", "http://a/", &[], true).await;
        let (_, mut respond) = soon(calls.recv()).await.unwrap();
        let mut down = respond.send_response(Response::new(()), false).unwrap();
        paused.push((soon(response).await.unwrap(), send_small_frames(&mut down, 10_000), down));
    }
    // Send one more frame than on the paused streams. The backend serves its streams in turn, so the end of this stream
    // shows that the backend has sent all frames of the paused streams.
    let (response, _) = other.open("GET", "http://a/", &[], true).await;
    let (_, mut respond) = soon(calls.recv()).await.unwrap();
    let sent =
        send_small_frames(&mut respond.send_response(Response::new(()), false).unwrap(), 10_001);
    assert!(Http2::finish(response).await.body == sent);
    let complete = paused.iter_mut().map(|(response, sent, _)| async {
        assert!(read_body(response.body_mut()).await.unwrap() == *sent);
    });
    futures_util::future::join_all(complete).await;
    assert_eq!(proxy.metric("backend_connections_total", "app"), 1);
}

#[tokio::test]
async fn stalled_uploads_do_not_block_their_connection() {
    let (proxy, mut calls) = with_http2_backend(1).await;
    let client = proxy.http2().await;
    let mut stalled = Vec::new();
    for _ in 0..8 {
        let (response, mut up) = client.open("POST", "http://a/", &[], false).await;
        up.send_data(vec![0; 2 << 20].into(), false).unwrap();
        stalled.push((response, up, soon(calls.recv()).await.unwrap()));
    }
    let (_response, mut up) = client.open("POST", "http://a/", &[], false).await;
    up.send_data(vec![0; 2 << 20].into(), true).unwrap();
    let (mut request, _respond) = soon(calls.recv()).await.unwrap();
    assert_eq!(read_body(request.body_mut()).await.unwrap().len(), 2 << 20);
}

#[tokio::test]
async fn idle_grpc_call_ends_as_unavailable_at_the_timeout_of_its_rule() {
    let (mut proxy, mut calls) = with_http2_backend(100).await;
    proxy.change(|config| {
        config.http().response_timeout_ms = Some(600_000);
        config.rule(|rule| (rule.path, rule.idle_timeout_ms) = (Some("/short".into()), Some(300)));
    });
    let client = proxy.http2().await;
    let grpc = [("content-type", "application/grpc")];
    let mut streams = Vec::new();
    for url in ["http://a/long", "http://a/short"] {
        let (response, _) = client.open("POST", url, &grpc, true).await;
        let (_, mut respond) = soon(calls.recv()).await.unwrap();
        let head = Response::builder().header(grpc[0].0, grpc[0].1).body(()).unwrap();
        streams.push((response, respond.send_response(head, false).unwrap()));
    }
    let (response, mut down) = streams.pop().unwrap();
    assert!(Http2::finish(response).await.trailers.contains(&("grpc-status".into(), "14".into())));
    assert_eq!(soon(std::future::poll_fn(|cx| down.poll_reset(cx))).await.unwrap(), Reason::CANCEL);
    let (response, mut down) = streams.pop().unwrap();
    down.send_data("late".into(), true).unwrap();
    assert_eq!(Http2::finish(response).await.text(), "late");

    let (response, _up) = client.open("POST", "http://a/short", &grpc, false).await;
    assert_eq!(Http2::finish(response).await.status(), 504);
}

#[tokio::test]
async fn client_that_expects_status_100_receives_it() {
    let proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    let client = proxy.http2().await;
    let (mut response, mut up) =
        client.open("POST", "http://a/", &[("expect", "100-continue")], false).await;
    let interim = soon(std::future::poll_fn(|cx| response.poll_informational(cx))).await;
    assert_eq!(interim.unwrap().unwrap().status(), 100);
    up.send_data("abc".into(), true).unwrap();
    assert_eq!(Http2::finish(response).await.echoed().text(), "abc");
}

#[tokio::test]
async fn length_of_status_204_is_removed_and_ends_the_backend_connection() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    let client = proxy.http2().await;
    let (response, _) = client.open("DELETE", "http://a/", &[], true).await;
    let mut server = backend.accept().await;
    server.head().await;
    server.send("HTTP/1.1 204 No Content\r\nContent-Length: 4\r\n\r\n").await;
    let response = Http2::finish(response).await;
    assert_eq!((response.status(), response.field("content-length")), (204, None));
    let _next = client.open("GET", "http://a/", &[], true).await;
    assert_eq!(server.rest().await, "");
}

#[tokio::test]
async fn request_is_retried_after_repeated_goaway() {
    let backend = Scripted::start().await;
    let mut config = config([backend.spec()]);
    config.app().protocol = BackendProtocol::Http2;
    let proxy = Proxy::start(config);
    let mut client = proxy.connect().await;
    client.send("POST / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    let mut refusing = Vec::new();
    for _ in 0..3 {
        let mut server = backend.accept().await;
        server.send([0, 0, 0, 4, 0, 0, 0, 0, 0]).await;
        server.bytes("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".len()).await;
        let mut kind = 0;
        while kind != 1 {
            let header = server.bytes(9).await;
            server.bytes(header[2].into()).await;
            kind = header[3];
        }
        // Answer the HEADERS frame with a GOAWAY whose last stream ID is 0, which means that no request was processed.
        server.send([0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]).await;
        refusing.push(server);
    }
    let mut connection = soon(h2::server::handshake(backend.accept_stream().await)).await.unwrap();
    let (_, mut respond) = soon(connection.accept()).await.unwrap().unwrap();
    respond.send_response(Response::new(()), true).unwrap();
    tokio::spawn(async move { connection.accept().await.is_some() });
    assert_eq!(client.head().await.status(), 200);
}

#[tokio::test]
async fn slow_but_steady_reader_is_not_stalled() {
    let mut config = config([]);
    config.rule(|rule| (rule.status, rule.body) = (Some(200), Some("x".repeat(30_000))));
    config.http().rules[0].idle_timeout_ms = Some(2000);
    let proxy = Proxy::start(config);
    let handshake = h2::client::Builder::new()
        .initial_window_size(100)
        .handshake::<_, Bytes>(proxy.stream(80).await);
    let (mut sender, connection) = soon(handshake).await.unwrap();
    tokio::spawn(connection);
    let (response, _) =
        sender.send_request(Request::get("http://a/").body(()).unwrap(), true).unwrap();
    let mut body = soon(response).await.unwrap().into_body();
    // Read slowly, so that the whole body (300 windows) takes longer than the timeout, although it never stalls.
    while let Some(data) = soon(body.data()).await {
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        body.flow_control().release_capacity(data.unwrap().len()).unwrap();
    }
    assert_eq!(proxy.refusals("stalled"), 0);
}

fn frame(kind: u8, flags: u8, stream: &[u8], payload: &[u8]) -> Vec<u8> {
    [&[0, 0, payload.len() as u8, kind, flags], stream, payload].concat()
}

/// Skips to the next frame of this type, and returns its stream ID.
async fn next_frame(server: &mut Wire, kind: u8) -> Vec<u8> {
    loop {
        let header = server.bytes(9).await;
        let payload = server.bytes(header[2].into()).await;
        assert_ne!(header[3], 7, "GOAWAY: {}", payload.escape_ascii());
        if header[3] == kind {
            return header[5..].to_vec();
        }
    }
}

#[tokio::test]
async fn late_frames_of_cancelled_streams_spare_other_clients() {
    for (payload, count) in [(&b""[..], 200), (b"x", 50_000)] {
        let backend = Scripted::start().await;
        let mut config = config([backend.spec()]);
        config.app().protocol = BackendProtocol::Http2;
        let proxy = Proxy::start(config);
        let (other, cancelling) = (proxy.http2().await, proxy.http2().await);
        let (response, _up) = other.open("POST", "http://a/", &[], true).await;
        let mut server = backend.accept().await;
        server.send(frame(4, 0, &[0; 4], b"")).await;
        server.bytes(24).await;
        let waiting = next_frame(&mut server, 1).await;

        let (_response, mut up) = cancelling.open("GET", "http://a/", &[], true).await;
        next_frame(&mut server, 1).await;
        up.send_reset(Reason::CANCEL);
        let cancelled = next_frame(&mut server, 3).await;
        let status_200 = [0x88];
        server.send(frame(1, 4, &cancelled, &status_200)).await;
        server.send(frame(0, 0, &cancelled, payload).repeat(count)).await;
        server.send(frame(1, 5, &waiting, &status_200)).await;
        assert_eq!(Http2::finish(response).await.status(), 200, "{payload:?}");
    }
}

#[tokio::test]
async fn oversized_grpc_call_ends_as_resource_exhausted() {
    let (mut proxy, mut calls) = with_http2_backend(100).await;
    proxy.change(|config| config.listeners = site([], "max-body = '1KiB'").listeners);
    let client = proxy.http2().await;
    let grpc = [("content-type", "application/grpc")];
    for has_begun in [false, true] {
        let (response, mut up) = client.open("POST", "http://a/", &grpc, false).await;
        let (_request, mut respond) = soon(calls.recv()).await.unwrap();
        let fields = if has_begun {
            let head = Response::builder().header(grpc[0].0, grpc[0].1).body(()).unwrap();
            let _down = respond.send_response(head, false).unwrap();
            let mut body = soon(response).await.unwrap().into_body();
            up.send_data(vec![0; 2000].into(), false).unwrap();
            soon(body.trailers()).await.unwrap().unwrap()
        } else {
            up.send_data(vec![0; 2000].into(), true).unwrap();
            let response = soon(response).await.unwrap();
            assert!(response.status() == 200 && response.body().is_end_stream());
            response.headers().clone()
        };
        assert_eq!(fields["grpc-status"], "8");
        assert_eq!(fields["grpc-message"], "The request body is too large.");
    }
    assert_eq!(proxy.refusals("body_too_large"), 2);
}

#[tokio::test]
async fn empty_post_has_a_length_for_http1_backends() {
    let proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    let client = proxy.http2().await;
    for (method, length) in
        [("POST", Some("0")), ("PUT", Some("0")), ("PATCH", Some("0")), ("GET", None)]
    {
        let (response, _) = client.open(method, "http://a/", &[], true).await;
        assert_eq!(Http2::finish(response).await.echoed().field("content-length"), length);
    }
}
