//! Verifies certificates in the handshake between directors. TLS itself proves that the presenter of a certificate
//! holds its private key.

use std::sync::atomic::{AtomicBool, Ordering};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature;
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error as TlsError, RootCertStore,
    SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::tls::provider;
use crate::pki::{ClusterId, Fingerprint, inspect};

/// The handshake signature checks, which all verifiers share.
macro_rules! proof_of_possession {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _cert: &CertificateDer<'_>,
            _dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, TlsError> {
            // QUIC has TLS 1.3 only (RFC 9001 section 4.2).
            Err(TlsError::General("TLS 1.2 is not supported".to_owned()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, TlsError> {
            let algorithms = provider().signature_verification_algorithms;
            verify_tls13_signature(message, cert, dss, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            provider().signature_verification_algorithms.supported_schemes()
        }
    };
}

/// Accepts only a server that has one specific public key, which comes from the member list. The certificate's dates
/// and issuer are ignored, so a director whose certificate expired while the director was offline is still accepted.
#[derive(Debug)]
pub(super) struct PinnedKeyVerifier {
    key: Fingerprint,
    refused: AtomicBool,
}

impl PinnedKeyVerifier {
    pub(super) fn new(key: Fingerprint) -> PinnedKeyVerifier {
        PinnedKeyVerifier { key, refused: AtomicBool::new(false) }
    }

    /// Whether the server presented a different key.
    pub(super) fn refused(&self) -> bool {
        self.refused.load(Ordering::Relaxed)
    }
}

impl ServerCertVerifier for PinnedKeyVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        if inspect(end_entity).is_ok_and(|facts| facts.key_fingerprint == self.key) {
            return Ok(ServerCertVerified::assertion());
        }
        self.refused.store(true, Ordering::Relaxed);
        Err(TlsError::InvalidCertificate(CertificateError::ApplicationVerificationFailure))
    }

    proof_of_possession!();
}

/// Accepts every client, with or without a certificate. The client's key is compared with the member list only after
/// the handshake, because the reason for a refusal can then be sent to the client.
#[derive(Debug)]
pub(crate) struct AnyClientVerifier;

impl ClientCertVerifier for AnyClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        // A joining director has no certificate yet.
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, TlsError> {
        Ok(ClientCertVerified::assertion())
    }

    proof_of_possession!();
}

/// Accepts any director of one cluster. The server's certificate chain must contain the CA whose key has the
/// fingerprint `authority`, and that CA must have signed the server's certificate. A joining director takes the
/// fingerprint from its join token.
#[derive(Debug)]
pub(super) struct ClusterVerifier {
    pub(super) cluster: ClusterId,
    pub(super) authority: Fingerprint,
}

impl ServerCertVerifier for ClusterVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        let is_cluster_ca = |certificate: &&CertificateDer<'_>| {
            inspect(certificate)
                .is_ok_and(|facts| facts.is_ca && facts.key_fingerprint == self.authority)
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
            provider().signature_verification_algorithms.all,
        )?;
        let facts = inspect(end_entity)
            .map_err(|_| TlsError::InvalidCertificate(CertificateError::BadEncoding))?;
        match facts.director {
            Some((_, cluster)) if cluster == self.cluster => Ok(ServerCertVerified::assertion()),
            _ => Err(TlsError::InvalidCertificate(CertificateError::NotValidForName)),
        }
    }

    proof_of_possession!();
}
