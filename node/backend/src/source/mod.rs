//! Fetches the cluster's facts from a file or from the directors.
//!
//! If a new file is invalid, the agent keeps the last valid facts. An entry in the file's `vips` may also have its
//! listener's `backend-port` and `ports`, which is `"all"` or a list of ports and ranges such as `"8000-8100"`. With
//! `ports`, `port` is the lowest port. If two entries cover a port, the entry without `ports` applies. A backend
//! without a port is written as `"10.1.0.5:0"`.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use holdfast_common::tls::{algorithms, server_verifier};
use holdfast_schema::facts::BackendFacts;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Bytes;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::config::{Directors, Source};

/// The maximum size of a response. The facts of the largest possible cluster are smaller.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// A director that does not answer within this time is skipped.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Fetches the facts once.
pub async fn fetch(source: &Source) -> anyhow::Result<BackendFacts> {
    match source {
        Source::File(path) => read(path),
        Source::Directors(directors) => fetch_from_directors(directors).await,
    }
}

fn read(path: &Path) -> anyhow::Result<BackendFacts> {
    let bytes = std::fs::read(path)
        .with_context(|| format!("cannot read the cluster's facts from {}", path.display()))?;
    serde_json::from_slice(&bytes)
        .with_context(|| format!("{} does not contain valid cluster facts", path.display()))
}

/// Tries the directors in order until one answers. Every director has the complete facts.
async fn fetch_from_directors(directors: &Directors) -> anyhow::Result<BackendFacts> {
    // Read the certificate and key files on every fetch, because certificates expire and are replaced.
    let tls = TlsConnector::from(Arc::new(tls_config(directors)?));
    let mut errors = Vec::new();
    for address in &directors.addresses {
        match tokio::time::timeout(FETCH_TIMEOUT, fetch_from_director(*address, &tls)).await {
            Ok(Ok(facts)) => return Ok(facts),
            Ok(Err(error)) => errors.push(format!("{address}: {error:#}")),
            Err(_) => {
                errors.push(format!("{address}: no response within {} s", FETCH_TIMEOUT.as_secs()))
            }
        }
    }
    bail!("cannot fetch the cluster's facts from any director ({})", errors.join("; "))
}

async fn fetch_from_director(
    address: SocketAddr,
    tls: &TlsConnector,
) -> anyhow::Result<BackendFacts> {
    let stream = TcpStream::connect(address).await?;
    let stream = tls.connect(ServerName::from(address.ip()), stream).await?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let connection = tokio::spawn(connection);
    let request = Request::get("/v1/backend-facts").header("host", address.to_string());
    let response = sender.send_request(request.body(Empty::<Bytes>::new())?).await?;
    let status = response.status();
    let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
    connection.abort();
    let body = body.map_err(|e| anyhow!("cannot read the response body: {e}"))?.to_bytes();
    if status != StatusCode::OK {
        bail!(
            "HTTP status {status}: {}",
            String::from_utf8_lossy(&body[..body.len().min(200)]).trim()
        );
    }
    serde_json::from_slice(&body).context("the response does not contain valid cluster facts")
}

fn certificates(path: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let found: Vec<_> = CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .map_err(|e| anyhow!("cannot read certificates from {}: {e}", path.display()))?;
    if found.is_empty() {
        bail!("{} contains no PEM certificate", path.display());
    }
    Ok(found)
}

fn tls_config(directors: &Directors) -> anyhow::Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(&directors.ca)? {
        roots.add(certificate)?;
    }
    let key = PrivateKeyDer::from_pem_file(&directors.key)
        .map_err(|e| anyhow!("cannot read the key from {}: {e}", directors.key.display()))?;
    let provider = Arc::new(holdfast_common::tls::provider());
    ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(any_director(roots))
        .with_client_auth_cert(certificates(&directors.certificate)?, key)
        .with_context(|| {
            format!(
                "the certificate {} does not match the key {}",
                directors.certificate.display(),
                directors.key.display()
            )
        })
}

/// Accepts any server certificate that the cluster's CA has signed, because the CA issues server certificates only to
/// directors. The server name is not checked, because the certificates identify directors by ID, not by address.
fn any_director(roots: RootCertStore) -> Arc<dyn ServerCertVerifier> {
    server_verifier(move |certificate, chain, now| {
        let parsed = ParsedCertificate::try_from(certificate)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &roots, chain, now, algorithms().all)
    })
}

#[cfg(test)]
mod tests;
