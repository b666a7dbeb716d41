//! Verifies certificates in the handshake between directors. TLS itself proves that the presenter of a certificate
//! holds its private key.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_common::tls::{algorithms, server_verifier};
use rustls::client::danger::ServerCertVerifier;
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error as TlsError, RootCertStore};
use rustls_pki_types::CertificateDer;

use crate::pki::{ClusterId, Fingerprint, inspect};

/// Accepts only a server that has one specific public key, which comes from the member list. The certificate's dates
/// and issuer are ignored, so a director whose certificate expired while the director was offline is still accepted.
/// `refused` is set if a server presents a different key.
pub(super) fn pinned_key(
    key: Fingerprint,
    refused: Arc<AtomicBool>,
) -> Arc<dyn ServerCertVerifier> {
    server_verifier(move |end_entity, _, _| {
        if inspect(end_entity).is_ok_and(|facts| facts.key_fingerprint == key) {
            return Ok(());
        }
        refused.store(true, Ordering::Relaxed);
        Err(TlsError::InvalidCertificate(CertificateError::ApplicationVerificationFailure))
    })
}

/// Accepts any director of one cluster. The server's certificate chain must contain the CA whose key has the
/// fingerprint `authority`, and that CA must have signed the server's certificate. A joining director takes the
/// fingerprint from its join token.
pub(super) fn any_director(
    cluster: ClusterId,
    authority: Fingerprint,
) -> Arc<dyn ServerCertVerifier> {
    server_verifier(move |end_entity, intermediates, now| {
        let is_cluster_ca = |certificate: &&CertificateDer<'_>| {
            inspect(certificate)
                .is_ok_and(|facts| facts.is_ca && facts.key_fingerprint == authority)
        };
        let authority = intermediates.iter().find(is_cluster_ca).ok_or_else(|| {
            TlsError::General("the token names a different CA than this member uses".to_owned())
        })?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone())?;
        rustls::client::verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(end_entity)?,
            &roots,
            &[],
            now,
            algorithms().all,
        )?;
        let facts = inspect(end_entity)
            .map_err(|_| TlsError::InvalidCertificate(CertificateError::BadEncoding))?;
        match facts.director {
            Some((_, found)) if found == cluster => Ok(()),
            _ => Err(TlsError::InvalidCertificate(CertificateError::NotValidForName)),
        }
    })
}
