//! Tests how the proxy reports unusable backends.

use std::time::Duration;

use holdfast_proxy::Limits;
use holdfast_schema::proxy::ProxyConfig;

use crate::support::*;

fn probing(config: ProxyConfig) -> Proxy {
    Proxy::start_with(
        config,
        1,
        Limits { probe_interval: Duration::from_millis(20), ..Limits::default() },
    )
}

/// Sends one request, which must fail, and returns the cause that the proxy then reports.
async fn reported_cause(proxy: &Proxy) -> String {
    assert_eq!(proxy.get("/", &[]).await.status(), 502);
    eventually(|| !proxy.server.unusable_backends().is_empty()).await;
    proxy.server.unusable_backends().into_values().collect()
}

#[tokio::test]
async fn rejected_certificate_is_reported_until_the_group_changes() {
    let ca = Ca::generate("ca");
    let mut config =
        config([Echo::start_with("a", false, Some(ca.acceptor("app.test"))).await.spec()]);
    config.authorities.insert("ca".into(), ca.pem());
    (config.app().tls, config.app().ca) = (true, Some("ca".into()));
    config.app().server_name = Some("other.test".into());
    let mut proxy = probing(config);
    assert!(reported_cause(&proxy).await.ends_with("not valid for other.test"));
    proxy.change(|config| config.app().backends[0].weight += 1);
    assert_eq!(proxy.server.unusable_backends().len(), 1);
    proxy.change(|config| config.app().server_name = Some("app.test".into()));
    assert!(proxy.server.unusable_backends().is_empty());
}

#[tokio::test]
async fn wrong_protocol_is_reported_after_one_request() {
    let mut tls_to_plain = config([Echo::start("a").await.spec()]);
    (tls_to_plain.app().tls, tls_to_plain.app().sends_host) = (true, true);
    assert!(reported_cause(&probing(tls_to_plain)).await.contains("TLS handshake"));
    let http1_to_http2 = config([Echo::start_with("a", true, None).await.spec()]);
    assert!(reported_cause(&probing(http1_to_http2)).await.contains("backend-protocol"));
}

#[tokio::test]
async fn repaired_backend_is_no_longer_reported_without_requests() {
    let backend = Unreachable::reserve();
    let proxy = probing(config([backend.spec()]));
    assert!(reported_cause(&proxy).await.contains("refused"));
    let listener = backend.listen();
    let mut server = Wire::new(soon(listener.accept()).await.unwrap().0);
    assert_eq!(server.head().await.line, "OPTIONS * HTTP/1.1");
    server.send("HTTP/1.1 405 Not Allowed\r\n\r\n").await;
    eventually(|| proxy.server.unusable_backends().is_empty()).await;
}

#[tokio::test]
async fn foreign_host_of_a_client_is_not_probed() {
    let ca = Ca::generate("ca");
    let echo = Echo::start_with("a", false, Some(ca.acceptor("example.com"))).await;
    let mut config = config([echo.spec()]);
    config.authorities.insert("ca".into(), ca.pem());
    (config.app().tls, config.app().ca, config.app().sends_host) = (true, Some("ca".into()), true);
    let proxy = probing(config);
    proxy.get("/", &[]).await.backend();
    for _ in 0..5 {
        assert_eq!(proxy.get("/", &["Host: other.test"]).await.status(), 502);
    }
    // Wait until the proxy's probe reaches the backend. That happens only if the probe uses the valid host, and not
    // `other.test`.
    eventually(|| echo.requests() > 1).await;
    assert!(proxy.server.unusable_backends().is_empty());
}
