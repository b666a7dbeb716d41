//! Tests the validation and the framing of HTTP/1 messages (RFC 9112).

use crate::support::*;

#[tokio::test]
async fn ambiguous_requests_never_reach_a_backend() {
    let echo = Echo::start("a").await;
    let proxy = Proxy::start(config([echo.spec()]));
    let post = |fields: &str| format!("POST / HTTP/1.1\r\nHost: a\r\n{fields}\r\n\r\n0\r\n\r\n");
    let get = |line: &str, fields: &str| format!("{line}\r\n{fields}\r\n");
    let cases = [
        (post("Content-Length: 5\r\nContent-Length: 6"), 400),
        (post("Content-Length: 5\r\nTransfer-Encoding: chunked"), 400),
        (post("Transfer-Encoding: chunked\r\nContent-Length: 5"), 400),
        (post("Content-Length: +5"), 400),
        (post("Content-Length: 5, 6"), 400),
        (post("Content-Length: 99999999999999999999"), 400),
        (post("Content-Length : 5"), 400),
        (post("Transfer-Encoding: chunked, gzip"), 400),
        (post("Transfer-Encoding: xchunked"), 400),
        (post("Transfer-Encoding:\r\n chunked"), 400),
        (post("Transfer-Encoding: gzip, chunked"), 501),
        (post("Transfer-Encoding: gzip\r\nTransfer-Encoding: chunked"), 501),
        (post("Transfer-Encoding: chunked, chunked"), 501),
        (post("X: a\rTransfer-Encoding: chunked"), 400),
        (post("X: a\0b"), 400),
        (get("POST / HTTP/1.0", "Transfer-Encoding: chunked\r\n"), 400),
        (get("GET / HTTP/1.1", "Host: a\r\nHost: b\r\n"), 400),
        (get("GET / HTTP/1.1", ""), 400),
        (get("GET / HTTP/1.1", "Host:\r\n"), 400),
        (get("GET / HTTP/1.1", "Host: a b\r\n"), 400),
        (get("GET / HTTP/1.1", "Host: a/b\r\n"), 400),
        (get("GET / HTTP/1.1", "Host: a..\r\n"), 400),
        (get("GET / HTTP/1.1", "Host: a:80@b\r\n"), 400),
        (get("GET http://user@a/ HTTP/1.1", "Host: a\r\n"), 400),
        (get("GET ftp://a/ HTTP/1.1", "Host: a\r\n"), 400),
        (get("GET * HTTP/1.1", "Host: a\r\n"), 400),
        (get("GET admin HTTP/1.1", "Host: a\r\n"), 400),
        (get("GET /a b HTTP/1.1", "Host: a\r\n"), 400),
        (get("GET / HTTP/1.2", "Host: a\r\n"), 400),
        (get("CONNECT a:443 HTTP/1.1", "Host: a:443\r\n"), 501),
    ];
    for (request, status) in &cases {
        let mut client = proxy.connect().await;
        let smuggled = format!("{request}GET /smuggled HTTP/1.1\r\nHost: a\r\n\r\n");
        assert_eq!(client.ask(&smuggled).await.status(), *status, "{request:?}");
        assert_eq!(client.rest().await, "", "{request:?}");
    }
    assert_eq!(echo.connections(), 0);
    assert_eq!(proxy.refusals("bad_request"), cases.len() as u64);
}

#[tokio::test]
async fn content_length_with_chunked_is_rejected_on_reused_connection() {
    let proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    let mut client = proxy.connect().await;
    let chunked = "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n";
    let body = "\r\n13\r\n\nContent-Length: 1\n\r\n0\r\n\r\n";
    for _ in 0..2 {
        assert_eq!(client.ask(&format!("{chunked}{body}")).await.status(), 200);
    }
    assert_eq!(client.ask(&format!("{chunked}Content-Length: 3\r\n{body}")).await.status(), 400);
}

#[tokio::test]
async fn pipelined_content_length_with_chunked_smuggles_nothing() {
    let echo = Echo::start("a").await;
    let proxy = Proxy::start(site([echo.spec()], STREAMED));
    let mut client = proxy.connect().await;
    let get = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
    let both = "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 32\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n";
    assert_eq!(client.ask(&format!("{get}{both}{get}")).await.status(), 200);
    assert_eq!(client.message().await.echoed().field("content-length"), None);
    assert_eq!(client.rest().await, "");
    assert_eq!(echo.requests(), 2);
}

#[tokio::test]
async fn malformed_chunk_gets_400_and_stays_incomplete() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(site([backend.spec()], STREAMED));
    for bad in ["x\r\n", "1\nz\r\n0\r\n\r\n", "1\r\nzz\r\n0\r\n\r\n", "fffffffffffffffff\r\n"] {
        let mut client = proxy.connect().await;
        client.send("POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n").await;
        let mut server = backend.accept().await;
        server.head().await;
        assert_eq!(client.ask(bad).await.status(), 400, "{bad:?}");
        assert!(!server.rest().await.ends_with("0\r\n\r\n"), "{bad:?}");
    }
}

#[tokio::test]
async fn get_keeps_its_chunked_body() {
    let proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    let request =
        "GET / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n";
    assert_eq!(proxy.ask(request).await.echoed().text(), "hello");
}

#[tokio::test]
async fn pipelined_requests_are_answered_in_order() {
    let proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    let mut client = proxy.connect().await;
    let request =
        |number| format!("POST /{number} HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\nx\r\n");
    client.send((0..40).map(request).collect::<String>()).await;
    for number in 0..40 {
        assert_eq!(client.message().await.echoed().line, format!("POST /{number} HTTP/1.1"));
    }
}

#[tokio::test]
async fn every_form_of_target_is_forwarded() {
    let proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    for (request, line, host) in [
        ("GET http://b:8/x?y HTTP/1.1\r\nHost: a", "GET /x?y", "b:8"),
        ("GET http://b?y HTTP/1.1\r\nHost: a", "GET /?y", "b"),
        ("OPTIONS * HTTP/1.1\r\nHost: [::1]:80", "OPTIONS *", "[::1]:80"),
        ("GET /old HTTP/1.0", "GET /old", "203.0.113.10:80"),
    ] {
        let seen = proxy.ask(&format!("{request}\r\n\r\n")).await.echoed();
        assert_eq!(
            (seen.line.as_str(), seen.field("host")),
            (&*format!("{line} HTTP/1.1"), Some(host))
        );
    }
}

#[tokio::test]
async fn ambiguous_responses_become_502() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    for head in [
        "HTTP/1.1 200 OK\r\nContent-Length: 5\r\nContent-Length: 6",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked",
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: upgrade",
        "SSH-2.0-OpenSSH",
    ] {
        let mut client = proxy.connect().await;
        client.send_get("/", &[]).await;
        let mut server = backend.accept().await;
        server.head().await;
        server.send(format!("{head}\r\n\r\n0\r\n\r\n")).await;
        assert_eq!(client.message().await.status(), 502, "{head}");
        assert_eq!(server.rest().await, "");
    }
    assert_eq!(proxy.metric("backend_failures_total", "response"), 4);
}

#[tokio::test]
async fn chunked_response_loses_its_content_length() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    let mut client = proxy.connect().await;
    client.send_get("/", &[]).await;
    let mut server = backend.accept().await;
    server.head().await;
    let head = "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nTransfer-Encoding: chunked";
    server.send(format!("{head}\r\n\r\n2\r\nab\r\n0\r\n\r\n")).await;
    let response = client.message().await;
    assert_eq!((response.text(), response.field("content-length")), ("ab", None));
}

#[tokio::test]
async fn truncated_response_stays_incomplete() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    let mut client = proxy.connect().await;
    client.send_get("/", &[]).await;
    let mut server = backend.accept().await;
    server.head().await;
    server.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n").await;
    client.head().await;
    assert_eq!(client.chunk().await, b"ab");
    drop(server);
    assert_eq!(client.rest().await, "");
}

#[tokio::test]
async fn http10_server_does_not_close_the_client() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    let mut client = proxy.connect().await;
    let mut open = Vec::new();
    for fields in ["", "Connection: keep-alive\r\nContent-Length: 3\r\n", ""] {
        client.send_get("/", &[]).await;
        let mut server = backend.accept().await;
        server.head().await;
        server.send(format!("HTTP/1.0 200 OK\r\n{fields}\r\nold")).await;
        open.push((!fields.is_empty()).then_some(server));
        let response = client.message().await;
        assert_eq!((response.line.as_str(), response.text()), ("HTTP/1.1 200 OK", "old"));
    }
}

#[tokio::test]
async fn head_response_keeps_content_length() {
    let proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    let mut client = proxy.connect().await;
    client.send("HEAD / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    assert!(client.head().await.field("content-length").is_some_and(|length| length != "0"));
    assert_eq!(client.get("/", &[]).await.line, "HTTP/1.1 200 OK");
}

#[tokio::test]
async fn trailers_pass_except_forged_ones() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    let mut client = proxy.connect().await;
    let rest = "Transfer-Encoding: chunked\r\nTrailer: sum, x-forwarded-for\r\n\r\n1\r\nx\r\n0\r\nsum: 1\r\n";
    client
        .send(format!(
            "POST / HTTP/1.1\r\nHost: a\r\nTE: trailers\r\n{rest}x-forwarded-for: 1\r\n\r\n"
        ))
        .await;
    let mut server = backend.accept().await;
    let expected = [("sum".to_owned(), "1".to_owned())];
    assert_eq!(server.message().await.trailers, expected);
    server.send(format!("HTTP/1.1 200 OK\r\n{rest}\r\n")).await;
    assert_eq!(client.message().await.trailers, expected);
}

#[tokio::test]
async fn client_may_half_close_after_its_last_request() {
    let proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    for request in
        ["GET / HTTP/1.0\r\n\r\n", "GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"]
    {
        let mut client = proxy.connect().await;
        client.send(request).await;
        tokio::io::AsyncWriteExt::shutdown(&mut client.0).await.unwrap();
        assert_eq!(client.message().await.backend(), "a");
        eventually(|| proxy.server.load().connections == 0).await;
    }
}

#[tokio::test]
async fn some_characters_of_a_target_must_be_encoded() {
    let proxy = Proxy::start(config([Echo::start("a").await.spec()]));
    assert_eq!(proxy.get("/`", &[]).await.status(), 400);
    let target = "/{é}|^[]?{é}|^[]`";
    assert_eq!(proxy.get(target, &[]).await.echoed().line, format!("GET {target} HTTP/1.1"));
}
