//! Tests `https` and `tls` listeners, and TLS towards backends.

use holdfast_schema::config::{BackendProtocol, ClientAddress, ListenerProtocol};
use holdfast_schema::proxy::ProxyConfig;
use tokio::io::AsyncReadExt;

use crate::support::*;

/// An `https` listener on port 443 with one certificate for `a.test` and `b.test`, and another for `c.test`.
async fn site(ca: &Ca) -> ProxyConfig {
    let mut config = config([Echo::start("a").await.spec()]);
    (config.web().protocol, config.web().port) = (ListenerProtocol::Https, 443);
    config.http().certificates = vec!["ab".into(), "c".into()];
    config.certificates.insert("ab".into(), ca.issue(&["a.test", "b.test"]));
    config.certificates.insert("c".into(), ca.issue(&["c.test"]));
    config
}

async fn connect(proxy: &Proxy, ca: &Ca, name: &str) -> Wire {
    Wire::new(ca.connect(proxy.stream(443).await, name, "http/1.1").await.unwrap())
}

#[tokio::test]
async fn one_connection_serves_the_hosts_of_its_certificate() {
    let ca = Ca::generate("ca");
    let mut config = site(&ca).await;
    config.groups.insert("b".into(), group([Echo::start("b").await.spec()]));
    config.rule(|rule| (rule.hosts, rule.group) = (vec!["b.test".into()], Some("b".into())));
    let proxy = Proxy::start(config);
    let client =
        Http2::new(ca.connect(proxy.stream(443).await, "a.test", "h2").await.unwrap()).await;
    assert_eq!(client.get("https://b.test/", &[]).await.backend(), "b");
    assert_eq!(client.get("https://c.test/", &[]).await.status(), 421);
    assert_eq!(
        client.get("http://a.test/", &[]).await.echoed().field("x-forwarded-proto"),
        Some("https")
    );
    assert_eq!(
        connect(&proxy, &ca, "c.test").await.get("/", &["Host: c.test"]).await.backend(),
        "a"
    );
}

#[tokio::test]
async fn new_client_ca_ends_connections_without_a_certificate() {
    let ca = Ca::generate("ca");
    let mut proxy = Proxy::start(site(&ca).await);
    let mut client = connect(&proxy, &ca, "a.test").await;
    assert_eq!(client.get("/", &["Host: a.test"]).await.status(), 200);
    proxy.change(|config| {
        config.authorities.insert("clients".into(), ca.pem());
        config.http().client_ca = Some("clients".into());
    });
    assert_eq!(client.get("/", &["Host: a.test"]).await.status(), 421);
    assert_eq!(client.rest().await, "");
}

#[tokio::test]
async fn renewed_certificate_is_served_and_broken_one_is_not() {
    let (old, new) = (Ca::generate("old"), Ca::generate("new"));
    let mut proxy = Proxy::start(site(&old).await);
    let mut open = connect(&proxy, &old, "a.test").await;
    proxy.change(|config| drop(config.certificates.insert("ab".into(), new.issue(&["a.test"]))));
    assert_eq!(
        connect(&proxy, &new, "a.test").await.get("/", &["Host: a.test"]).await.status(),
        200
    );
    proxy.config.certificates.get_mut("ab").unwrap().chain = old.issue(&["a.test"]).chain;
    assert_eq!(proxy.server.apply(proxy.config.clone()).len(), 1);
    assert_eq!(
        connect(&proxy, &new, "a.test").await.get("/", &["Host: a.test"]).await.status(),
        200
    );
    assert_eq!(open.get("/", &["Host: a.test"]).await.status(), 200);
}

#[tokio::test]
async fn stalled_handshake_ends_at_the_header_timeout() {
    for protocol in [ListenerProtocol::Https, ListenerProtocol::Tls] {
        let mut config = site(&Ca::generate("ca")).await;
        (config.web().protocol, config.http().header_timeout_ms) = (protocol, Some(100));
        let proxy = Proxy::start(config);
        let mut client = Wire::new(proxy.stream(443).await);
        client.send([22, 3, 1]).await;
        assert_eq!(client.rest().await, "");
        eventually(|| proxy.refusals("header_timeout") == 1).await;
    }
}

#[tokio::test]
async fn backend_certificate_is_verified_also_for_pooled_connections() {
    for protocol in [BackendProtocol::Http1, BackendProtocol::Http2] {
        let ca = Ca::generate("ca");
        let echo = Echo::start_with(
            "a",
            protocol == BackendProtocol::Http2,
            Some(ca.acceptor("app.test")),
        )
        .await;
        let mut config = config([echo.spec()]);
        config.authorities.insert("ca".into(), ca.pem());
        (config.app().protocol, config.app().tls) = (protocol, true);
        (config.app().ca, config.app().server_name) = (Some("ca".into()), Some("app.test".into()));
        let mut proxy = Proxy::start(config);
        for _ in 0..2 {
            assert_eq!(proxy.get("/", &[]).await.backend(), "a");
            proxy.change(|_| {});
        }
        assert_eq!(echo.connections(), 1);
        proxy.change(|config| config.app().server_name = Some("other.test".into()));
        assert_eq!(proxy.get("/", &[]).await.status(), 502);
        assert_eq!(proxy.metric("backend_failures_total", "tls"), 1);
    }
}

#[tokio::test]
async fn tls_listener_routes_by_server_name() {
    let (ca, unreachable) = (Ca::generate("ca"), Unreachable::reserve());
    let mut config = config([
        Echo::start_with("a", false, Some(ca.acceptor("a.test"))).await.spec(),
        unreachable.spec(),
    ]);
    (config.web().protocol, config.web().port) = (ListenerProtocol::Tls, 443);
    config.groups.insert(
        "b".into(),
        group([Echo::start_with("b", false, Some(ca.acceptor("x.b.test"))).await.spec()]),
    );
    config.rule(|rule| (rule.hosts, rule.group) = (vec!["*.b.test".into()], Some("b".into())));
    let mut proxy = Proxy::start(config);
    assert_eq!(connect(&proxy, &ca, "x.b.test").await.get("/", &[]).await.backend(), "b");
    for _ in 0..8 {
        let response = connect(&proxy, &ca, "a.test").await.get("/", &[]).await;
        assert_eq!(
            (response.backend().as_str(), response.echoed().field("x-forwarded-for")),
            ("a", None)
        );
    }
    eventually(|| proxy.metric("requests_total", "none") == 9).await;
    proxy.change(|config| config.web().group.clear());
    assert!(ca.connect(proxy.stream(443).await, "a.test", "h2").await.is_err());
    let mut plain = Wire::new(proxy.stream(443).await);
    plain.send_get("/", &[]).await;
    assert_eq!((plain.rest().await, proxy.refusals("client_hello")), (String::new(), 1));
}

#[tokio::test]
async fn tls_listener_passes_the_client_address_on() {
    let version1 = b"PROXY TCP4 198.51.100.7 203.0.113.10 40000 443\r\n".to_vec();
    let version2 = proxy_header((CLIENT, 40_000).into(), (VIP, 443).into());
    for (method, expected) in
        [(ClientAddress::ProxyV1, version1), (ClientAddress::ProxyV2, version2)]
    {
        let (ca, backend) = (Ca::generate("ca"), Scripted::start().await);
        let mut config = config([backend.spec()]);
        (config.web().protocol, config.web().port) = (ListenerProtocol::Tls, 443);
        config.web().options.client_address = method;
        let proxy = Proxy::start(config);
        tokio::join!(connect(&proxy, &ca, "a.test"), async {
            let (mut stream, mut header) = (backend.accept_stream().await, vec![0; expected.len()]);
            soon(stream.read_exact(&mut header)).await.unwrap();
            assert_eq!(header, expected);
            soon(ca.acceptor("a.test").accept(stream)).await.unwrap()
        });
    }
}

#[tokio::test]
async fn plain_http_on_an_https_port_gets_400() {
    let proxy = Proxy::start(site(&Ca::generate("ca")).await);
    let response = Wire::new(proxy.stream(443).await).get("/", &[]).await;
    assert!(response.status() == 400 && response.text().contains("HTTPS"), "{response:?}");
}

#[tokio::test]
async fn rule_can_require_an_optional_certificate() {
    use rustls::pki_types::pem::PemObject;
    let ca = Ca::generate("ca");
    let keys = "protocol = 'https'\ncertificates = 'own'\nclient-ca = 'ca'\nclient-certificate-optional = true
        rule = [{ path-prefix = '/admin', require-certificate = true }]";
    let mut config = crate::support::site([Echo::start("a").await.spec()], keys);
    config.certificates.insert("own".into(), ca.issue(&["example.com"]));
    config.authorities.insert("ca".into(), ca.pem());
    let (proxy, user) = (Proxy::start(config), ca.issue(&["user"]));
    let chain =
        vec![rustls::pki_types::CertificateDer::from_pem_slice(user.chain.as_bytes()).unwrap()];
    let key = rustls::pki_types::PrivateKeyDer::from_pem_slice(user.key.0.as_bytes()).unwrap();
    for (client, expected) in [
        (ca.trusted().with_no_client_auth(), [200, 403, 400]),
        (ca.trusted().with_client_auth_cert(chain, key).unwrap(), [200, 200, 400]),
    ] {
        let connector = tokio_rustls::TlsConnector::from(std::sync::Arc::new(client));
        let mut client = Wire::new(
            connector
                .connect("example.com".try_into().unwrap(), proxy.stream(80).await)
                .await
                .unwrap(),
        );
        for (path, status) in ["/", "/admin", "/x/../admin"].into_iter().zip(expected) {
            assert_eq!(client.get(path, &[]).await.status(), status, "{path}");
        }
    }
}

#[tokio::test]
async fn backend_with_an_unknown_ca_gets_no_request() {
    let echo = Echo::start_with("a", false, Some(Ca::generate("ca").acceptor("app.test"))).await;
    let mut proxy = Proxy::start(config([echo.spec()]));
    proxy.config.app().tls = true;
    proxy.config.app().trusts_system_cas = true;
    // A machine without any CA reports a problem, and forwards nothing either.
    proxy.server.apply(proxy.config.clone());
    assert!(proxy.get("/", &["Host: app.test"]).await.status() >= 502);
    assert_eq!(echo.requests(), 0);
}
