use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::sign::SingleCertAndKey;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, SupportedProtocolVersion};
use tokio_rustls::TlsConnector;

use super::*;
use crate::metrics::{ListenerMetrics, Metrics};

fn client_with(
    ca: &Ca,
    version: &'static SupportedProtocolVersion,
    provider: CryptoProvider,
) -> ClientConfig {
    ClientConfig::builder_with_provider(provider.into())
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(Authority::parse(&ca.pem()).unwrap().roots)
        .with_no_client_auth()
}

fn client(ca: &Ca, version: &'static SupportedProtocolVersion) -> ClientConfig {
    client_with(ca, version, (**PROVIDER).clone())
}

fn with_identity(mut client: ClientConfig, identity: &ProxyCertificate) -> ClientConfig {
    let key = Certificate::parse(identity).unwrap().key;
    client.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(key));
    client
}

fn require_ca(config: &mut ProxyConfig, ca: &Ca) {
    config.listeners[0].options.http.client_ca = Some("clients".into());
    config.authorities.insert("clients".into(), ca.pem());
}

async fn connect_counted(
    tls: &ListenerTls,
    client: &ClientConfig,
    name: &str,
    metrics: &ListenerMetrics,
) -> io::Result<ClientConnection> {
    let (near, far) = tokio::io::duplex(1 << 16);
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let connect = TlsConnector::from(Arc::new(client.clone())).connect(name, near);
    Ok(complete(connect, tls.accept(far, metrics, |_| None)).await?.into_inner().1)
}

async fn connect(
    configs: &TlsConfigs,
    client: &ClientConfig,
    name: &str,
) -> io::Result<ClientConnection> {
    let tls = configs.listeners.values().next().unwrap();
    connect_counted(tls, client, name, &ListenerMetrics::default()).await
}

async fn presents(
    configs: &TlsConfigs,
    client: &ClientConfig,
    name: &str,
    expected: &ProxyCertificate,
) -> bool {
    let mut client = client.clone();
    client.resumption = rustls::client::Resumption::disabled();
    let connection = connect(configs, &client, name).await.unwrap();
    connection.peer_certificates().unwrap()[0]
        == CertificateDer::from_pem_slice(expected.chain.as_bytes()).unwrap()
}

#[tokio::test]
async fn server_name_selects_exact_then_wildcard() {
    let ca = Ca::new("ca");
    let first = ca.issue(&["first.test", "192.0.2.1"]);
    let (wildcard, exact) = (ca.issue(&["*.b.test"]), ca.issue(&["A.b.test"]));
    let configs = applied(&config(&[("z", &first), ("wildcard", &wildcard), ("exact", &exact)]));
    let client = client(&ca, &TLS13);
    for (name, expected) in [("a.B.test", &exact), ("c.b.test", &wildcard), ("192.0.2.1", &first)] {
        assert!(presents(&configs, &client, name, expected).await, "{name}");
    }
    // The client's error lists the names in the certificate that it received.
    for name in ["b.test", "d.c.b.test"] {
        let error = connect(&configs, &client, name).await.unwrap_err().to_string();
        assert!(error.contains("first.test"), "{error}");
    }
}

#[tokio::test]
async fn ecdsa_is_preferred_where_client_supports_it() {
    if !holdfast_test_support::installed(&["openssl"]) {
        return;
    }
    let (ca, names) = (Ca::new("ca"), ["a.test", "192.0.2.1"]);
    let (rsa, ecdsa) = (ca.issue_rsa(&names), ca.issue(&names));
    let configs = applied(&config(&[("rsa", &rsa), ("ecdsa", &ecdsa)]));
    let mut provider = (**PROVIDER).clone();
    provider
        .cipher_suites
        .retain(|s| s.suite() == CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256);
    let rsa_only = client_with(&ca, &TLS12, provider);
    for name in names {
        assert!(presents(&configs, &client(&ca, &TLS13), name, &ecdsa).await);
        assert!(presents(&configs, &client(&ca, &TLS12), name, &ecdsa).await);
        assert!(presents(&configs, &rsa_only, name, &rsa).await);
    }
}

#[tokio::test]
async fn alpn_prefers_http2_and_allows_http1() {
    let ca = Ca::new("ca");
    let configs = applied(&config(&[("a", &ca.issue(&["a.test"]))]));
    for (offer, chosen) in
        [("http/1.1 h2", "h2"), ("http/1.1", "http/1.1"), ("http/1.0", "http/1.0")]
    {
        let mut client = client(&ca, &TLS13);
        client.alpn_protocols = offer.split(' ').map(Vec::from).collect();
        let connection = connect(&configs, &client, "a.test").await.unwrap();
        assert_eq!(connection.alpn_protocol(), Some(chosen.as_bytes()));
    }
}

#[tokio::test]
async fn only_clients_of_the_ca_are_accepted() {
    let (ca, clients) = (Ca::new("ca"), Ca::new("clients"));
    let mut config = config(&[("a", &ca.issue(&["a.test"]))]);
    require_ca(&mut config, &clients);
    let mut configs = applied(&config);
    for version in [&TLS12, &TLS13] {
        let signed_by = |issuer: &Ca| with_identity(client(&ca, version), &issuer.issue(&["user"]));
        assert!(connect(&configs, &signed_by(&clients), "a.test").await.is_ok());
        assert!(connect(&configs, &signed_by(&Ca::new("clients")), "a.test").await.is_err());
        assert!(connect(&configs, &client(&ca, version), "a.test").await.is_err());
    }
    config.authorities.clear();
    assert_eq!(
        configs.update(&config),
        ["listener web refuses all clients: its CA clients is not available"]
    );
    assert!(configs.listener("web").is_none());
}

#[tokio::test]
async fn session_resumes_only_with_same_listener_ca_and_secret() {
    let ca = Ca::new("ca");
    let original = config(&[("a", &ca.issue(&["a.test"]))]);
    let [mut renamed, mut other_cluster, mut with_ca] = [(); 3].map(|()| original.clone());
    renamed.listeners[0].name = "other".into();
    other_cluster.secret = Secret("other".into());
    require_ca(&mut with_ca, &ca);
    let mut other_ca = with_ca.clone();
    other_ca.authorities.get_mut("clients").unwrap().push_str(&Ca::new("more").pem());
    for version in [&TLS12, &TLS13] {
        for (first, second, expected) in [
            (&original, &original, HandshakeKind::Resumed),
            (&original, &renamed, HandshakeKind::Full),
            (&original, &other_cluster, HandshakeKind::Full),
            (&original, &with_ca, HandshakeKind::Full),
            (&with_ca, &other_ca, HandshakeKind::Full),
        ] {
            let client = with_identity(client(&ca, version), &ca.issue(&["user"]));
            connect(&applied(first), &client, "a.test").await.unwrap();
            let connection = connect(&applied(second), &client, "a.test").await.unwrap();
            assert_eq!(connection.handshake_kind(), Some(expected));
        }
    }
}

#[tokio::test]
async fn handshakes_are_counted_by_result() {
    let ca = Ca::new("ca");
    let tls = applied(&config(&[("a", &ca.issue(&["a.test"]))])).listener("web").unwrap();
    let (metrics, client) = (Metrics::new(), client(&ca, &TLS13));
    let listener = metrics.listener("web");
    for name in ["a.test", "a.test", "a.test", "b.test"] {
        assert_eq!(connect_counted(&tls, &client, name, &listener).await.is_ok(), name == "a.test");
    }
    for sample in ["\"full\"} 1\n", "\"resumed\"} 2\n", "\"failed\"} 1\n"] {
        assert!(metrics.render().contains(sample), "{sample}");
    }
}

#[tokio::test]
async fn broken_certificate_leaves_previous_in_force() {
    let ca = Ca::new("ca");
    let (old, new, client) = (ca.issue(&["a.test"]), ca.issue(&["a.test"]), client(&ca, &TLS13));
    let mut configs = applied(&config(&[("a", &old)]));
    for (broken, cause) in [
        (
            ProxyCertificate { key: old.key.clone(), ..new.clone() },
            "belongs to another certificate",
        ),
        (
            ProxyCertificate { key: Secret("text".into()), ..new.clone() },
            "not an unencrypted private key",
        ),
        (ProxyCertificate { chain: new.chain[..100].into(), ..new.clone() }, "not a certificate"),
    ] {
        let config = config(&[("a", &broken)]);
        for _ in 0..2 {
            let problems = configs.update(&config).join("\n");
            assert!(problems.contains(cause) && problems.contains("stays in force"), "{problems}");
        }
        assert!(presents(&configs, &client, "a.test", &old).await);
        assert!(TlsConfigs::default().update(&config)[1].contains("refuses all clients"));
    }
    let saved_on_windows = format!("{}trailing text", new.chain.replace('\n', "\r\n"));
    let renewed = ProxyCertificate { chain: saved_on_windows, ..new.clone() };
    assert!(configs.update(&config(&[("a", &renewed)])).is_empty());
    assert!(presents(&configs, &client, "a.test", &new).await);
}

#[test]
fn unchanged_listener_is_not_rebuilt() {
    let mut config = config(&[("a", &Ca::new("ca").issue(&["a.test"]))]);
    let mut configs = applied(&config);
    let before = configs.listener("web").unwrap();
    config.listeners[0].options.http.certificates.insert(0, "not-yet-issued".into());
    assert!(configs.update(&config).is_empty());
    assert!(Arc::ptr_eq(&before, &configs.listener("web").unwrap()));
    config.secret = Secret("other".into());
    configs.update(&config);
    assert!(!Arc::ptr_eq(&before, &configs.listener("web").unwrap()));
    configs.update(&ProxyConfig::default());
    assert!(configs.listener("web").is_none() && configs.certificates.get("a").is_none());
}

#[test]
fn host_of_another_certificate_is_misdirected() {
    let ca = Ca::new("ca");
    let (a, wildcard) = (ca.issue(&["a.test", "alias.test"]), ca.issue(&["*.b.test"]));
    let mut config = config(&[("a", &a), ("wildcard", &wildcard), ("x", &ca.issue(&["x.b.test"]))]);
    let tls = applied(&config).listener("web").unwrap();
    let open = tls.client_policy();
    for (server_name, host, expected) in [
        (Some("a.test"), "A.test", false),
        (Some("a.test"), "alias.test", false),
        (Some("a.test"), "unknown.test", false),
        (Some("unknown.test"), "a.test", false),
        (Some("y.b.test"), "x.b.test", false),
        (None, "x.b.test", false),
        (Some("x.b.test"), "y.b.test", true),
        (Some("a.test"), "X.B.test.", true),
    ] {
        assert_eq!(tls.is_misdirected(open, server_name, host), expected, "{server_name:?} {host}");
    }

    require_ca(&mut config, &ca);
    let strict = applied(&config).listener("web").unwrap();
    assert!(strict.is_misdirected(open, Some("a.test"), "a.test"));
    assert!(!strict.is_misdirected(strict.client_policy(), Some("a.test"), "a.test"));
    assert!(!tls.is_misdirected(strict.client_policy(), Some("a.test"), "a.test"));
}

#[tokio::test]
async fn revocation_ends_new_and_resumed_sessions() {
    let ca = Ca::new("ca");
    let mut params = CertificateParams::default();
    params.serial_number = Some(7.into());
    let lost = stored(Certified::new(params, Some(&ca.0)));
    let clients =
        [lost, ca.issue(&["good"])].map(|identity| with_identity(client(&ca, &TLS13), &identity));
    let mut config = config(&[("a", &ca.issue(&["a.test"]))]);
    for (until, expected) in
        [(None, [true, true]), (Some(2999), [false, true]), (Some(2021), [false, false])]
    {
        require_ca(&mut config, &ca);
        let list = until.map(|year| ca.0.revocation_list(1, &[7], year));
        config.authorities.get_mut("clients").unwrap().extend(list);
        for (client, is_accepted) in clients.iter().zip(expected) {
            assert_eq!(
                connect(&applied(&config), client, "a.test").await.is_ok(),
                is_accepted,
                "{until:?}"
            );
        }
    }
}

#[tokio::test]
async fn optional_certificate_may_be_absent_but_not_invalid() {
    let ca = Ca::new("ca");
    let mut config = config(&[("a", &ca.issue(&["a.test"]))]);
    require_ca(&mut config, &ca);
    let (anonymous, foreign) =
        (client(&ca, &TLS13), with_identity(client(&ca, &TLS13), &Ca::new("other").issue(&["x"])));
    for is_optional in [true, false] {
        config.listeners[0].options.http.client_certificate_optional = is_optional;
        assert_eq!(connect(&applied(&config), &anonymous, "a.test").await.is_ok(), is_optional);
        assert!(connect(&applied(&config), &foreign, "a.test").await.is_err());
    }
}

#[tokio::test]
async fn tls_version_excludes_the_other() {
    let ca = Ca::new("ca");
    let (mut config, mut configs) =
        (config(&[("a", &ca.issue(&["a.test"]))]), TlsConfigs::default());
    for (only, accepted, refused) in
        [(TlsVersion::V12, &TLS12, &TLS13), (TlsVersion::V13, &TLS13, &TLS12)]
    {
        config.listeners[0].options.http.tls_version = Some(only);
        configs.update(&config);
        assert!(connect(&configs, &client(&ca, accepted), "a.test").await.is_ok());
        assert!(connect(&configs, &client(&ca, refused), "a.test").await.is_err());
    }
}
