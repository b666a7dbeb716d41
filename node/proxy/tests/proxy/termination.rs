//! Tests `tls` listeners that terminate TLS, and the variables that describe a client's certificate.

use holdfast_schema::proxy::ProxyBackend;
use holdfast_test_support::certificates::{CertificateParams, Certified};
use rcgen::DnType;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::*;

fn serving(ca: &Ca, backend: ProxyBackend, keys: &str) -> Proxy {
    let mut config = site([backend], &format!("certificates = 'site'\n{keys}"));
    config.certificates.insert("site".into(), ca.issue(&["a.test", "closed.test"]));
    config.authorities.insert("staff".into(), ca.pem());
    Proxy::start(config)
}

#[tokio::test]
async fn backend_receives_plain_data_and_may_send_first() {
    let (ca, backend) = (Ca::generate("CA"), Scripted::start().await);
    let keys = "protocol = 'tls'\nalpn = ['mqtt', 'postgresql']\nrule = [{ host = 'closed.test', allow = ['10.0.0.0/8'] }]";
    let proxy = serving(&ca, backend.spec(), keys);
    for preamble in [&[][..], &[(80_877_104, b'N'), (80_877_103, b'S')]] {
        let mut stream = proxy.stream(80).await;
        for (code, answer) in preamble {
            stream.write_u64((8 << 32) + code).await.unwrap();
            assert_eq!(soon(stream.read_u8()).await.unwrap(), *answer);
        }
        let mut client = Wire::new(ca.connect(stream, "a.test", "mqtt").await.unwrap());
        let mut server = backend.accept().await;
        server.send("hello").await;
        assert_eq!(client.bytes(5).await, b"hello");
        client.send("bye").await;
        client.0.shutdown().await.unwrap();
        assert_eq!(server.rest().await, "bye");
    }
    assert!(ca.connect(proxy.stream(80).await, "a.test", "h2").await.is_err());
    let mut denied =
        Wire::new(ca.connect(proxy.stream(80).await, "closed.test", "mqtt").await.unwrap());
    assert_eq!((denied.rest().await.as_str(), proxy.refusals("denied")), ("", 1));
}

#[tokio::test]
async fn subject_of_a_client_certificate_is_escaped() {
    let ca = Ca::generate("CA");
    let keys = "protocol = 'https'\nclient-ca = 'staff'\nheader-variables = true
        set-request-headers = ['Subject: {certificate-subject}', 'Hash: {certificate-fingerprint}']";
    let proxy = serving(&ca, Echo::start("a").await.spec(), keys);
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "é\r\n,CN=admin");
    params.distinguished_name.push(DnType::OrganizationName, "Staff");
    let client = Certified::new(params, Some(&ca.0));
    let digest = ring::digest::digest(&ring::digest::SHA256, &client.der);
    let config = ca.trusted().with_client_auth_cert(vec![client.der.clone()], client.key_der());
    let connector = tokio_rustls::TlsConnector::from(std::sync::Arc::new(config.unwrap()));
    for _ in ["full", "resumed"] {
        let stream =
            connector.connect("a.test".try_into().unwrap(), proxy.stream(80).await).await.unwrap();
        let request = Wire::new(stream).get("/", &["Subject: forged"]).await.echoed();
        assert_eq!(request.field("subject"), Some(r"O=Staff,CN=\C3\A9\0D\0A\,CN=admin"));
        assert_eq!(format!("SHA256:{}", request.field("hash").unwrap()), format!("{digest:?}"));
    }
    assert_eq!(proxy.metric("tls_handshakes_total", "resumed"), 1);
}

#[tokio::test]
async fn plain_cancel_request_reaches_postgresql_without_further_data() {
    let backend = Scripted::start().await;
    let proxy =
        serving(&Ca::generate("CA"), backend.spec(), "protocol = 'tls'\nalpn = 'postgresql'");
    let request = b"\0\0\0\x10\x04\xd2\x16\x2epid key more";
    let mut client = proxy.connect().await;
    client.send(request).await;
    let mut server = backend.accept().await;
    assert_eq!(server.bytes(16).await, request[..16]);
    server.0.shutdown().await.unwrap();
    assert_eq!(server.rest().await + &client.rest().await, "");
}
