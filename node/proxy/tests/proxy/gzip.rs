//! Tests the compression of responses.

use std::io::{Read, Write};

use crate::support::*;

const ACCEPT: &str = "Accept-Encoding: br, gzip;q=0.5";
const HTML: &str = "Content-Type: text/html; charset=utf-8";

/// Returns the response that a client receives if the backend answers with `status`, `fields` and `body`.
async fn relayed(
    gzip: bool,
    request: &[&str],
    status: u16,
    fields: &[&str],
    body: &str,
) -> Message {
    let backend = Scripted::start().await;
    let mut config = config([backend.spec()]);
    config.http().gzip = gzip;
    let proxy = Proxy::start(config);
    let mut client = proxy.connect().await;
    client.send_get("/", request).await;
    let mut server = backend.accept().await;
    server.head().await;
    let response = format!(
        "HTTP/1.1 {status} X\r\n{}\r\nContent-Length: {}\r\n\r\n{body}",
        fields.join("\r\n"),
        body.len()
    );
    tokio::join!(server.send(response), client.message()).1
}

#[tokio::test]
async fn text_is_compressed_and_headers_are_updated() {
    let body: String = (0..200_000).map(|number| format!("<p>{number}</p>")).collect();
    let response = relayed(
        true,
        &[ACCEPT],
        200,
        &[HTML, "ETag: \"1\"", "Vary: Cookie", "Accept-Ranges: bytes"],
        &body,
    )
    .await;
    assert_eq!(response.field("content-encoding"), Some("gzip"));
    assert_eq!(response.all("vary"), ["Cookie", "Accept-Encoding"]);
    assert_eq!((response.field("etag"), response.field("accept-ranges")), (Some("W/\"1\""), None));
    let mut text = String::new();
    flate2::read::GzDecoder::new(&response.body[..]).read_to_string(&mut text).unwrap();
    assert!(text == body && response.body.len() < body.len() / 3);
    let response =
        relayed(true, &[ACCEPT, "If-None-Match: W/\"1\""], 304, &["ETag: \"1\""], "").await;
    assert_eq!((response.status(), response.field("etag")), (304, Some("W/\"1\"")));
}

#[tokio::test]
async fn client_without_gzip_gets_the_original_with_vary() {
    let body = "x".repeat(1000);
    for request in [&[][..], &["Accept-Encoding: br"], &["Accept-Encoding: *, gzip; q=0.0"]] {
        let response = relayed(true, request, 200, &[HTML, "ETag: \"1\""], &body).await;
        assert_eq!((response.text(), response.field("etag")), (&*body, Some("\"1\"")));
        assert_eq!(response.field("vary"), Some("Accept-Encoding"));
    }
}

#[tokio::test]
async fn unsuitable_responses_are_unchanged() {
    let long = "x".repeat(1000);
    for (gzip, status, fields, body) in [
        (false, 200, &[HTML][..], &*long),
        (true, 200, &[HTML], "short"),
        (true, 200, &["Content-Type: image/png"], &long),
        (true, 200, &[HTML, "Content-Encoding: br"], &long),
        (true, 200, &[HTML, "Cache-Control: public, no-transform"], &long),
        (true, 206, &[HTML, "Content-Range: bytes 0-999/2000"], &long),
    ] {
        let response = relayed(gzip, &[ACCEPT], status, fields, body).await;
        assert_eq!((response.text(), response.field("vary")), (body, None), "{fields:?}");
    }
}

#[tokio::test]
async fn responses_beyond_the_limit_are_not_compressed() {
    let backend = Scripted::start().await;
    let mut config = config([backend.spec()]);
    config.http().gzip = true;
    let proxy = Proxy::start(config);
    let mut open = Vec::new();
    for number in 0..=128 {
        let mut client = proxy.connect().await;
        client.send_get("/", &[ACCEPT]).await;
        let mut server = backend.accept().await;
        server.head().await;
        server.send(format!("HTTP/1.1 200 OK\r\n{HTML}\r\n\r\n")).await;
        assert_eq!(client.head().await.field("content-encoding"), (number < 128).then_some("gzip"));
        open.push((client, server));
    }
}

#[tokio::test]
async fn compressed_stream_is_flushed_when_the_backend_pauses() {
    let backend = Scripted::start().await;
    let mut config = config([backend.spec()]);
    config.http().gzip = true;
    let proxy = Proxy::start(config);
    let mut client = proxy.connect().await;
    client.send_get("/", &[ACCEPT]).await;
    let mut server = backend.accept().await;
    server.head().await;
    server.send("HTTP/1.1 200 OK\r\nContent-Type: application/x-ndjson\r\n\r\n").await;
    assert_eq!(client.head().await.field("content-encoding"), Some("gzip"));
    let mut decoder = flate2::write::GzDecoder::new(Vec::new());
    for line in ["{\"a\":1}\n", "{\"b\":2}\n"] {
        server.send(line).await;
        while !decoder.get_ref().ends_with(line.as_bytes()) {
            decoder.write_all(&client.chunk().await).unwrap();
            decoder.flush().unwrap();
        }
    }
    drop(server);
    decoder.write_all(&client.chunk().await).unwrap();
    assert_eq!(decoder.finish().unwrap(), b"{\"a\":1}\n{\"b\":2}\n");
}
