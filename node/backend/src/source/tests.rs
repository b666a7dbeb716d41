//! Tests fetching the cluster's facts over TLS, from genuine directors and from servers that must be rejected.

use holdfast_test_support::certificates::{Certified, server_params};
use rcgen::ExtendedKeyUsagePurpose;
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::*;

fn issue(authority: &Certified, purpose: ExtendedKeyUsagePurpose) -> Certified {
    let mut params = server_params(&["d1.cluster.holdfast"]);
    params.extended_key_usages = vec![purpose];
    Certified::new(params, Some(authority))
}

/// Starts a server that answers every request for the facts with `response`.
async fn start_director(
    authority: &Certified,
    purpose: ExtendedKeyUsagePurpose,
    response: &'static str,
) -> SocketAddr {
    let provider = Arc::new(holdfast_common::tls::provider());
    let mut roots = RootCertStore::empty();
    roots.add(authority.der.clone()).unwrap();
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
    let own = issue(authority, purpose);
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(vec![own.der.clone()], own.key_der())
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let Ok(mut stream) = acceptor.accept(stream).await else { continue };
            let mut request = vec![0; 4096];
            let n = stream.read(&mut request).await.unwrap_or(0);
            if request[..n].starts_with(b"GET /v1/backend-facts HTTP/1.1\r\n") {
                let _ = stream.write_all(response.as_bytes()).await;
            }
            let _ = stream.shutdown().await;
        }
    });
    address
}

const FACTS: &str = "HTTP/1.1 200 OK\r\ncontent-length: 14\r\n\r\n{\"revision\":9}";

#[tokio::test]
async fn fetch_skips_invalid_directors() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str, text: &str| {
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    let ours = Certified::ca("cluster");
    let other = Certified::ca("cluster");
    let Certified { pem: certificate, key, .. } = issue(&ours, ExtendedKeyUsagePurpose::ClientAuth);
    let server = ExtendedKeyUsagePurpose::ServerAuth;
    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut directors = Directors {
        addresses: vec![
            closed,
            // A director of another cluster, and a backend that poses as a director.
            start_director(&other, server.clone(), FACTS).await,
            start_director(&ours, ExtendedKeyUsagePurpose::ClientAuth, FACTS).await,
            start_director(
                &ours,
                server.clone(),
                "HTTP/1.1 503 No\r\ncontent-length: 4\r\n\r\nlate",
            )
            .await,
        ],
        certificate: path("certificate", &certificate),
        key: path("key", &key),
        ca: path("ca", &ours.pem),
    };
    let error = fetch_from_directors(&directors).await.unwrap_err().to_string();
    assert!(error.contains("Connection refused") && error.contains("503"), "{error}");
    assert_eq!(error.matches("invalid peer certificate").count(), 2, "{error}");

    directors.addresses.push(start_director(&ours, server, FACTS).await);
    assert_eq!(fetch_from_directors(&directors).await.unwrap().revision, 9);

    directors.key = path("key", &issue(&ours, ExtendedKeyUsagePurpose::ClientAuth).key);
    let error = fetch_from_directors(&directors).await.unwrap_err().to_string();
    assert!(error.contains("does not match the key"), "{error}");
    directors.ca = path("ca", "nothing");
    assert!(
        fetch_from_directors(&directors)
            .await
            .unwrap_err()
            .to_string()
            .contains("contains no PEM certificate")
    );
}
