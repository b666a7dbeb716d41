//! Tests HTTP and HTTPS checks.

use holdfast_schema::config::NumberSet;

use super::*;
use crate::health::check::body::MAX_BODY_BYTES;

const HELLO_MD5: &str = "5d41402abc4b2a76b9719d911017c592";
const HELLO_SHA256: &str = "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824";

fn http() -> HealthCheck {
    HealthCheck { path: "/up".to_owned(), ..HealthCheck::new(CheckType::Http) }
}

fn expecting(text: &str) -> HealthCheck {
    HealthCheck { expect: Some(text.to_owned()), ..http() }
}

fn with_digest(digest: &str) -> HealthCheck {
    HealthCheck { digest: Some(digest.to_owned()), ..http() }
}

async fn answer(check: &HealthCheck, response: &str) -> Result<(), String> {
    converse(check, b"", &[response.as_bytes()]).await.0
}

#[tokio::test]
async fn status_must_be_in_the_set() {
    for (set, response, expected) in [
        ("", "HTTP/1.1 204 No Content\r\n\r\n", ""),
        ("", "HTTP/1.1 200 OK\r\nnot a header\0", ""),
        ("", "HTTP/1.1 503 Busy\r\n\r\n", "HTTP status 503"),
        ("200", "HTTP/1.1 204 No Content\r\n\r\n", "HTTP status 204"),
        ("200,401-403", "HTTP/1.1 402 Pay\r\n\r\n", ""),
        ("200,401-403", "HTTP/1.1 404 No\r\n\r\n", "HTTP status 404"),
        ("", "HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\nHTTP/1.1 200 OK\r\n\r\n", ""),
        ("", "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 503 Busy\r\n\r\n", "HTTP status 503"),
        ("", "SSH-2.0-OpenSSH\r\n", "status line"),
        ("", "", "closed before a response"),
    ] {
        let check = HealthCheck { status: NumberSet::parse(set, &(100..=599)).ok(), ..http() };
        assert_result(&answer(&check, response).await, expected);
    }
}

#[tokio::test]
async fn request_has_method_path_and_host() {
    let response: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n";
    let headers =
        "Host: a.example\r\nUser-Agent: holdfast-health\r\nAccept: */*\r\nConnection: close\r\n";
    for (check, method, body, more) in [
        (http(), "HEAD", "", ""),
        (http(), "POST", "ok", "Content-Length: 0\r\n"),
        (expecting("ok"), "POST", "ok", "Content-Length: 0\r\n"),
        (expecting("ok"), "OPTIONS", "ok", ""),
    ] {
        let check =
            HealthCheck { method: Some(method.into()), host: Some("a.example".into()), ..check };
        let (result, request) =
            converse(&check, b"", &[&[response, body.as_bytes()].concat()]).await;
        assert_eq!(result, Ok(()));
        let request = String::from_utf8(request.unwrap()).unwrap();
        assert_eq!(request, format!("{method} /up HTTP/1.1\r\n{headers}{more}\r\n"));
    }
}

#[tokio::test]
async fn body_is_compared_in_every_framing() {
    for response in [
        "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhe\r\n1;a=b\r\nl\r\n2\r\nlo\r\n0\r\nA: b\r\n\r\n",
        "HTTP/1.1 200 OK\r\nX-Header: bye\r\n\r\nhello",
        "HTTP/1.0 200 OK\n\nhello",
        "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\n\r\nhello",
    ] {
        for (check, expected) in [
            (expecting("ello"), ""),
            (expecting("bye"), "the body does not contain \"bye\""),
            (with_digest(HELLO_MD5), ""),
            (with_digest(HELLO_SHA256), ""),
            (with_digest(&"0".repeat(32)), HELLO_MD5),
            (
                HealthCheck { expect: Some("h".into()), ..with_digest(&"0".repeat(64)) },
                HELLO_SHA256,
            ),
        ] {
            assert_result(&answer(&check, response).await, expected);
        }
    }
    assert_result(&answer(&expecting("hello"), "HTTP/1.1 500 No\r\n\r\nhello").await, "status 500");
}

#[tokio::test]
async fn malformed_body_fails() {
    for response in [
        "HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nhello",
        "HTTP/1.1 200 OK\r\nContent-Length: 5\r\nContent-Length: 4\r\n\r\nhello",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nfffffffffffffffff\r\nhello",
        "hello",
    ] {
        assert_result(&answer(&with_digest(HELLO_MD5), response).await, "HTTP: ");
    }
}

#[tokio::test]
async fn body_is_examined_up_to_the_limit() {
    let page = |padding| format!("HTTP/1.1 200 OK\r\n\r\n{}hello and more", "x".repeat(padding));
    assert_result(&answer(&expecting("hello"), &page(MAX_BODY_BYTES - 5)).await, "");
    assert_result(&answer(&expecting("hello"), &page(MAX_BODY_BYTES - 4)).await, "than 1 MiB");
}

#[tokio::test]
async fn endless_response_fails_before_the_timeout() {
    let (ok, interim) = (b"HTTP/1.1 200 OK\r\n", b"HTTP/1.1 100 Continue\r\n\r\n");
    for (check, start, repeated, expected) in [
        (http(), &b""[..], &interim[..], "within 16 KiB"),
        (expecting("a"), ok, b"X: y\r\n", "HTTP: "),
        (expecting("a"), ok, b"X", "HTTP: "),
        (with_digest(HELLO_MD5), b"HTTP/1.1 200 OK\r\n\r\n", b"xxxxxxxx", "longer than 1 MiB"),
    ] {
        assert_result(&result(&check, endless_server(start, repeated).await).await, expected);
    }
    let address = endless_server(b"", interim).await;
    assert_result(&result_within(&expecting("a"), address, 200).await, "within 200 ms");
}

#[tokio::test]
async fn check_closes_connection_without_reset() {
    let page = format!("HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{}", "x".repeat(100_000));
    let wrong_status = HealthCheck { status: Some(NumberSet::single(404)), ..http() };
    for (check, expected) in [(http(), ""), (wrong_status, "status 200"), (expecting("x"), "")] {
        let (result, received) = converse(&check, b"", &[page.as_bytes()]).await;
        assert_result(&result, expected);
        assert!(received.is_some(), "the connection was reset: {check:?}");
    }
}

#[tokio::test]
async fn https_sends_server_name_and_accepts_any_certificate() {
    for (host, server_name) in [(Some("a.example:8443"), Some("a.example")), (None, None)] {
        let (address, server) = serve_once(async |stream| {
            let mut tls = acceptor(&[]).accept(stream).await.unwrap();
            assert!(tls.read(&mut [0; 1024]).await.unwrap() > 0);
            tls.write_all(b"HTTP/1.0 200 OK\r\n\r\nhello").await.unwrap();
            tls.flush().await.unwrap();
            // The connection ends without a close_notify alert.
            tls.get_ref().1.server_name().map(str::to_owned)
        })
        .await;
        let (kind, host) = (CheckType::Https, host.map(str::to_owned));
        let check = HealthCheck { kind, host, ..with_digest(HELLO_MD5) };
        assert_eq!(result(&check, address).await, Ok(()));
        assert_eq!(server.await.unwrap().as_deref(), server_name);
    }
    let https = HealthCheck::new(CheckType::Https);
    assert_result(&answer(&https, "HTTP/1.1 400 Bad Request\r\n\r\n").await, "TLS handshake: ");
}
