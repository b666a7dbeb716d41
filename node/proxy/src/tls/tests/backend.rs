use holdfast_schema::config::BackendProtocol;
use holdfast_schema::proxy::ProxyGroup;
use rustls::HandshakeKind;

use super::*;
use crate::metrics::ListenerMetrics;

fn with_group(ca: Option<&Ca>, server_name: Option<&str>) -> ProxyConfig {
    let mut config = ProxyConfig::default();
    config.authorities.extend(ca.map(|ca| ("ca".to_owned(), ca.pem())));
    let (ca, server_name) = (ca.map(|_| "ca".into()), server_name.map(String::from));
    config
        .groups
        .insert("app".into(), ProxyGroup { tls: true, ca, server_name, ..ProxyGroup::default() });
    config
}

/// Returns a backend that shares its ticket keys with no other backend.
fn server(certificate: &ProxyCertificate) -> Arc<ListenerTls> {
    let config = ProxyConfig { secret: Secret::default(), ..config(&[("a", certificate)]) };
    applied(&config).listener("web").unwrap()
}

async fn connect(
    configs: &TlsConfigs,
    host: u8,
    server: &ListenerTls,
) -> io::Result<rustls::ClientConnection> {
    let (near, far) = tokio::io::duplex(1 << 16);
    let (tls, metrics) = (configs.backend("app").unwrap(), ListenerMetrics::default());
    let connect = tls.connect([192, 0, 2, host].into(), None, near);
    Ok(complete(connect, server.accept(far, &metrics, |_| None)).await?.into_inner().1)
}

#[tokio::test]
async fn backend_is_verified_against_ca_and_name() {
    let (ca, other) = (Ca::new("ca"), Ca::new("other"));
    let server = server(&ca.issue(&["app.test", "192.0.2.1"]));
    for (ca, name, host, accepted) in [
        (None, None, 2, true),
        (Some(&ca), None, 1, true),
        (Some(&ca), None, 2, false),
        (Some(&ca), Some("app.test"), 2, true),
        (Some(&ca), Some("other.test"), 1, false),
        (Some(&other), Some("app.test"), 1, false),
    ] {
        let result = connect(&applied(&with_group(ca, name)), host, &server).await;
        assert_eq!(result.is_ok(), accepted, "{name:?} {host}: {result:?}");
    }
}

#[tokio::test]
async fn unusable_settings_fail_every_handshake() {
    let ca = Ca::new("ca");
    let mut broken_ca = with_group(Some(&ca), None);
    broken_ca.authorities.insert("ca".into(), "text".into());
    for config in [broken_ca, with_group(None, Some("not a name"))] {
        let mut configs = TlsConfigs::default();
        assert!(configs.update(&config).last().unwrap().starts_with("group app cannot connect"));
        assert!(connect(&configs, 1, &server(&ca.issue(&["192.0.2.1"]))).await.is_err());
    }
}

#[tokio::test]
async fn backends_with_one_name_resume_separately() {
    let certificate = Ca::new("ca").issue(&["app.test"]);
    let servers = [server(&certificate), server(&certificate)];
    let configs = applied(&with_group(None, Some("app.test")));
    for expected in [HandshakeKind::Full, HandshakeKind::Resumed] {
        for (host, server) in (1..).zip(&servers) {
            assert_eq!(
                connect(&configs, host, server).await.unwrap().handshake_kind(),
                Some(expected)
            );
        }
    }
}

#[tokio::test]
async fn alpn_follows_the_groups_protocol() {
    let server = server(&Ca::new("ca").issue(&["app.test"]));
    let mut config = with_group(None, None);
    let mut configs = applied(&config);
    let before = configs.backend("app").unwrap();
    configs.update(&config);
    assert!(Arc::ptr_eq(&before, &configs.backend("app").unwrap()));
    assert_eq!(connect(&configs, 1, &server).await.unwrap().alpn_protocol().unwrap(), b"http/1.1");
    config.groups.get_mut("app").unwrap().protocol = BackendProtocol::Http2;
    configs.update(&config);
    assert_eq!(connect(&configs, 1, &server).await.unwrap().alpn_protocol().unwrap(), b"h2");
}

#[tokio::test]
async fn backend_receives_the_certificate_or_its_demand_is_named() {
    let ca = Ca::new("ca");
    let mut strict = config(&[("a", &ca.issue(&["app.test"]))]);
    strict.listeners[0].options.http.client_ca = Some("ca".into());
    strict.authorities.insert("ca".into(), ca.pem());
    let (server, mut config) = (applied(&strict).listener("web").unwrap(), with_group(None, None));
    config.groups.get_mut("app").unwrap().tls_version = Some(TlsVersion::V12);
    let error = connect(&applied(&config), 1, &server).await.unwrap_err();
    assert!(error.to_string().contains("demands a client certificate"), "{error}");
    config.certificates.insert("own".into(), ca.issue(&["proxy"]));
    config.groups.get_mut("app").unwrap().certificate = Some("own".into());
    let connection = connect(&applied(&config), 1, &server).await.unwrap();
    assert_eq!(connection.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_2));
}
