//! Issues certificates for backends, and for the endpoint from which backends fetch the cluster's *facts*: the
//! addresses and listeners that a backend needs for its own setup.
//!
//! Any cluster member can issue these certificates, because the CA's key is part of the cluster state. The certificates
//! cannot be used to connect to a director as a peer, because such connections require a key from the member list.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::RootCertStore;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::authority::AUTHORITY_VALIDITY;
use super::{Authority, PkiError, create_error, parse_error};

/// The validity period of the endpoint's certificate. The certificate is reissued at every start and once a month.
pub(super) const SERVER_VALIDITY: Duration = Duration::from_secs(90 * 24 * 60 * 60);

/// A certificate with its key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Credentials {
    /// The certificate in PEM format.
    pub certificate: String,
    /// The certificate's private key in PEM format.
    pub key: String,
    /// The CA's certificate in PEM format.
    pub authority: String,
}

/// The permitted use of a certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// Serving requests from backends.
    Server,
    /// Sending requests to directors.
    Client,
}

/// Issues a backend's certificate, whose only use is to fetch the cluster's facts from directors. It lasts as long
/// as the CA, because nothing renews it.
pub fn for_backend(
    authority: &Authority,
    name: &str,
    now: SystemTime,
) -> Result<Credentials, PkiError> {
    authority.issue(&format!("{name}.backend"), None, Purpose::Client, AUTHORITY_VALIDITY, now)
}

/// The TLS configuration of the endpoint for backends. It accepts only clients certified by the cluster's CA.
pub fn server(
    authority: &Authority,
    now: SystemTime,
) -> Result<Arc<rustls::ServerConfig>, PkiError> {
    let item = "the endpoint for backends";
    let credentials = authority.issue("facts", None, Purpose::Server, SERVER_VALIDITY, now)?;
    let certificate = |pem: &str| {
        CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|e| parse_error("certificate", e))
    };
    let mut roots = RootCertStore::empty();
    roots.add(certificate(&credentials.authority)?).map_err(|e| create_error(item, e))?;
    let provider = Arc::new(holdfast_common::tls::provider());
    let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone())
        .build()
        .map_err(|e| create_error(item, e))?;
    let key = PrivateKeyDer::from_pem_slice(credentials.key.as_bytes());
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|e| create_error(item, e))?
        .with_client_cert_verifier(clients)
        .with_single_cert(
            vec![certificate(&credentials.certificate)?],
            key.map_err(|e| parse_error("key", e))?,
        )
        .map_err(|e| create_error(item, e))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::{ClusterId, inspect_pem};

    #[test]
    fn backend_certificate_lasts_as_long_as_the_ca() {
        let now = SystemTime::now();
        let authority = Authority::create(ClusterId::random(), now).unwrap();
        let issued = for_backend(&authority, "web1", now).unwrap();
        let expiry = |pem: &str| inspect_pem(pem).unwrap().not_after_s;
        assert!(expiry(&issued.certificate) >= expiry(&issued.authority));
    }
}
