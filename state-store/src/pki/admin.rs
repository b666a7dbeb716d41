//! Issues the certificate with which a director serves the admin API over TLS.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use holdfast_schema::access_token::fingerprint;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::backends::{Purpose, SERVER_VALIDITY};
use super::{Authority, PkiError, create_error, parse_error};

fn der(pem: &str) -> Result<CertificateDer<'static>, PkiError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|e| parse_error("certificate", e))
}

/// The fingerprint of a CA's certificate. Tokens use it to identify the CA.
pub fn authority_fingerprint(certificate_pem: &str) -> Result<[u8; 32], PkiError> {
    Ok(fingerprint(&der(certificate_pem)?))
}

/// The TLS configuration for connections to `address`. The chain includes the CA's certificate, because a client's
/// token holds only the CA's fingerprint.
pub fn server(
    authority: &Authority,
    address: IpAddr,
    now: SystemTime,
) -> Result<Arc<rustls::ServerConfig>, PkiError> {
    let item = "the admin API's TLS settings";
    let issued = authority.issue("admin", Some(address), Purpose::Server, SERVER_VALIDITY, now)?;
    let chain = vec![der(&issued.certificate)?, der(&issued.authority)?];
    let key =
        PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).map_err(|e| parse_error("key", e))?;
    let provider = Arc::new(holdfast_common::tls::provider());
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map_err(|e| create_error(item, e))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}
