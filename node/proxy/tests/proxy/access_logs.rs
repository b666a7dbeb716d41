//! Tests the lines that requests leave in the access log.

use std::fs;

use holdfast_schema::config::{AccessLog, ListenerProtocol, LogFormat};
use holdfast_schema::proxy::{ProxyBackend, ProxyConfig};
use serde_json::{Value, json};

use crate::support::*;

fn logged(backends: impl IntoIterator<Item = ProxyBackend>) -> ProxyConfig {
    let mut config = config(backends);
    config.http().access_log = AccessLog::Files;
    config
}

fn read_lines(logs: &tempfile::TempDir) -> Vec<String> {
    let entries = fs::read_dir(logs.path().join("web")).into_iter().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    paths.sort();
    let text: String = paths.iter().map(|path| fs::read_to_string(path).unwrap()).collect();
    text.split_inclusive('\n').filter(|line| line.ends_with('\n')).map(String::from).collect()
}

/// Waits for the line with this index.
async fn line(proxy: &Proxy, index: usize) -> String {
    eventually(|| read_lines(&proxy.logs).len() > index).await;
    read_lines(&proxy.logs).remove(index)
}

async fn assert_logged(proxy: &Proxy, index: usize, expected: Value) -> Value {
    let line: Value = serde_json::from_str(&line(proxy, index).await).unwrap();
    for (field, value) in expected.as_object().unwrap() {
        assert_eq!(line.get(field), Some(value), "{field} in {line}");
    }
    line
}

#[tokio::test]
async fn forwarded_request_is_logged_with_all_fields() {
    let echo = Echo::start("a").await;
    let mut config = logged([echo.spec()]);
    config.rule(|rule| (rule.name, rule.path_prefix) = (Some("api".into()), Some("/api".into())));
    let proxy = Proxy::start(config);
    let request = "POST /api/x?q=%22 HTTP/1.1\r\nHost: example.com\r\nReferer: http://example.org/\r\n\
                   User-Agent: a\"b\\\té\r\nX-Forwarded-For: 10.0.0.1\r\nContent-Length: 5\r\n\r\nhello";
    let response = proxy.ask(request).await;
    let expected = json!({
        "listener": "web", "rule": "api", "client_address": CLIENT, "client_port": 40_000,
        "listener_address": VIP, "listener_port": 80, "backend": echo.spec().address,
        "status": 200, "backend_status": 200, "request_length": request.len(),
        "body_bytes_sent": response.body.len(), "method": "POST", "host": "example.com",
        "uri": "/api/x?q=%22", "protocol": "HTTP/1.1", "referer": "http://example.org/",
        "user_agent": "a\"b\\\t\u{c3}\u{a9}", "error": null, "error_detail": null, "request_id": null,
    });
    let line = assert_logged(&proxy, 0, expected).await;
    let [backend, whole] =
        ["backend_response_time", "request_time"].map(|f| line[f].as_f64().unwrap());
    assert!(0.0 < backend && backend <= whole, "{line}");

    proxy.http2().await.get("http://example.net/two", &[]).await;
    let expected = json!({"protocol": "HTTP/2.0", "host": "example.net", "uri": "/two", "rule": null, "error": null});
    assert_logged(&proxy, 1, expected).await;
}

#[tokio::test]
async fn errors_of_the_proxy_have_no_backend_status() {
    let backend = Unreachable::reserve();
    let proxy = Proxy::start(logged([backend.spec()]));
    proxy.get("/", &[]).await;
    let expected =
        json!({"status": 502, "backend": backend.spec().address, "backend_status": null});
    assert_logged(&proxy, 0, expected).await;
    proxy.ask("not HTTP\r\n\r\n").await;
    assert_logged(&proxy, 1, json!({"status": 400, "backend": null, "method": null})).await;
}

#[tokio::test]
async fn abandoned_request_is_logged_as_499() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(logged([backend.spec()]));
    let mut client = proxy.connect().await;
    client.send_get("/slow", &[]).await;
    let mut server = backend.accept().await;
    server.head().await;
    drop(client);
    assert_logged(&proxy, 0, json!({"status": 499, "uri": "/slow", "backend_status": null})).await;
}

#[tokio::test]
async fn websocket_is_logged_when_it_closes() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(logged([backend.spec()]));
    drop(websocket(&proxy, &backend).await);
    assert_logged(&proxy, 0, json!({"status": 101, "body_bytes_sent": "down".len()})).await;
}

#[tokio::test]
async fn relayed_connection_is_logged_with_server_name() {
    let ca = Ca::generate("ca");
    let echo = Echo::start_with("a", false, Some(ca.acceptor("example.com"))).await;
    let mut config = logged([echo.spec()]);
    config.web().protocol = ListenerProtocol::Tls;
    let proxy = Proxy::start(config);
    let stream = ca.connect(proxy.stream(80).await, "example.com", "http/1.1").await.unwrap();
    Wire::new(stream).get("/", &[]).await;
    let expected = json!({
        "protocol": "TLS", "host": "example.com", "backend": echo.spec().address, "status": null, "uri": null,
    });
    let line = assert_logged(&proxy, 0, expected).await;
    assert!(
        ["request_length", "body_bytes_sent"].iter().all(|f| line[f].as_u64() > Some(200)),
        "{line}"
    );
    assert_eq!(proxy.metric("requests_total", "none"), 1);
}

#[tokio::test]
async fn log_settings_apply_to_open_connections() {
    let echo = Echo::start("a").await;
    let mut proxy = Proxy::start(config([echo.spec()]));
    let mut client = proxy.connect().await;
    client.get("/off", &[]).await;
    proxy.change(|config| {
        config.http().access_log = AccessLog::Files;
        config.http().access_log_format = LogFormat::Combined;
    });
    client.get("/on", &[]).await;
    let line = line(&proxy, 0).await;
    assert!(
        line.starts_with("198.51.100.7 - - [") && line.contains("\"GET /on HTTP/1.1\" 200 "),
        "{line}"
    );
}

#[tokio::test]
async fn stopping_proxy_writes_every_line() {
    let echo = Echo::start("a").await;
    let proxy = Proxy::start(logged([echo.spec()]));
    let mut client = proxy.connect().await;
    for _ in 0..20 {
        client.get("/", &[]).await;
    }
    let Proxy { server, logs, .. } = proxy;
    drop(server);
    assert_eq!(read_lines(&logs).len(), 20);
}

#[tokio::test]
async fn unwritable_log_fails_no_request() {
    let echo = Echo::start("a").await;
    let proxy = Proxy::start(logged([echo.spec()]));
    fs::write(proxy.logs.path().join("web"), "a file instead of the directory").unwrap();
    for _ in 0..3 {
        assert_eq!(proxy.get("/", &[]).await.status(), 200);
    }
    eventually(|| proxy.metric("access_log_dropped_lines_total", "write_failed") == 3).await;
}

#[tokio::test]
async fn unparsable_request_is_logged_with_its_first_line() {
    let proxy = Proxy::start(logged([]));
    proxy.ask("GET /a`b HTTP/1.1\r\nHost: a\r\nCookie: secret\r\n\r\n").await;
    let detail = "invalid URI: GET /a`b HTTP/1.1";
    assert_logged(&proxy, 0, json!({"status": 400, "error": "unparsable", "error_detail": detail}))
        .await;

    let client = proxy.http2().await;
    let (response, _) = client.open("GET", "http://a/", &[("content-length", "x")], true).await;
    assert!(soon(response).await.is_err());
    assert_logged(&proxy, 1, json!({"status": 400, "error": "stream_rejected"})).await;
    client.get("http://a/", &[]).await;
    assert_logged(&proxy, 2, json!({"status": 503, "error": "no_backend"})).await;
}

#[tokio::test]
async fn incomplete_response_is_logged_with_its_cause() {
    let backend = Scripted::start().await;
    let mut config = logged([backend.spec()]);
    config.http().response_timeout_ms = Some(600_000);
    config.rule(|rule| {
        (rule.path, rule.idle_timeout_ms) = (Some("/backend_stalled".into()), Some(300))
    });
    let proxy = Proxy::start(config);
    for (index, error) in ["backend_aborted", "client_aborted", "backend_stalled", "drain_timeout"]
        .into_iter()
        .enumerate()
    {
        let mut client = proxy.connect().await;
        client.send_get(&format!("/{error}"), &[]).await;
        let mut server = backend.accept().await;
        server.head().await;
        server.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nx").await;
        client.head().await;
        match error {
            "backend_aborted" => drop(server),
            "client_aborted" => drop(client),
            "drain_timeout" => proxy.server.begin_drain(std::time::Duration::ZERO),
            _ => {}
        }
        assert_logged(&proxy, index, json!({"status": 200, "error": error})).await;
    }
}

#[tokio::test]
async fn response_is_complete_at_its_length_before_its_stream_ends() {
    let backend = Scripted::start().await;
    let mut config = logged([backend.spec()]);
    config.app().protocol = holdfast_schema::config::BackendProtocol::Http2;
    let proxy = Proxy::start(config);
    tokio::spawn(async move {
        let mut connection = h2::server::handshake(backend.accept_stream().await).await.unwrap();
        let mut unended = Vec::new();
        while let Some(Ok((_, mut respond))) = connection.accept().await {
            let head = http::Response::builder().header("content-length", 2).body(()).unwrap();
            let mut stream = respond.send_response(head, false).unwrap();
            stream.send_data("ok".into(), false).unwrap();
            unended.push(stream);
        }
    });
    assert_eq!(proxy.get("/", &[]).await.text(), "ok");
    assert_logged(&proxy, 0, json!({"status": 200, "error": null})).await;
    let client = proxy.http2().await;
    let (response, mut up) = client.open("GET", "http://a/", &[], true).await;
    let mut body = soon(response).await.unwrap().into_body();
    assert_eq!(soon(body.data()).await.unwrap().unwrap(), "ok");
    up.send_reset(h2::Reason::CANCEL);
    assert_logged(&proxy, 1, json!({"status": 200, "error": null})).await;
}

#[tokio::test]
async fn line_has_the_real_client_and_the_request_id() {
    let keys = "access-log = 'files'\ntrusted-proxies = ['198.51.100.0/24']\ndeny = ['10.0.0.1']
        header-variables = true\nset-response-headers = ['ID: {request-id}']";
    let proxy = Proxy::start(site([], keys));
    let response = proxy.get("/", &["X-Forwarded-For: 10.0.0.1"]).await;
    let id = response.field("id").unwrap();
    assert_logged(
        &proxy,
        0,
        json!({"client_address": "10.0.0.1", "request_id": id, "error": "denied"}),
    )
    .await;
}
