//! Provides the certificate verifiers for peers that are not identified by a host name.

use std::fmt;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

/// The signature algorithms that every program supports.
pub fn algorithms() -> WebPkiSupportedAlgorithms {
    rustls::crypto::ring::default_provider().signature_verification_algorithms
}

/// Accepts a server if it proves that it has its certificate's private key, and `check` accepts that certificate.
/// `check` also receives the intermediate certificates and the time.
pub fn server_verifier(
    check: impl Fn(&CertificateDer<'_>, &[CertificateDer<'_>], UnixTime) -> Result<(), Error>
    + Send
    + Sync
    + 'static,
) -> Arc<dyn ServerCertVerifier> {
    Arc::new(Verifier { check, verifies_signature: true })
}

/// Accepts every server. The handshake's signature is not verified either, because a signature by an unverified key
/// proves nothing. Verifying it would also reject the X.509 version 1 certificates that many self-signed servers have.
pub fn any_server() -> Arc<dyn ServerCertVerifier> {
    let check = |_: &CertificateDer<'_>, _: &[CertificateDer<'_>], _| Ok(());
    Arc::new(Verifier { check, verifies_signature: false })
}

/// Accepts a client that has no certificate, or that holds the key of its certificate. The caller must identify the
/// client by that key after the handshake. Checking this late lets the caller send the client the reason for a refusal.
pub fn any_client() -> Arc<dyn ClientCertVerifier> {
    Arc::new(Verifier { check: (), verifies_signature: true })
}

/// Explains why a TLS connection to a backend has failed, for the causes that the library's message leaves obscure.
pub fn backend_failure(error: &std::io::Error) -> Option<&'static str> {
    use rustls::AlertDescription::*;
    Some(match error.get_ref()?.downcast_ref()? {
        Error::AlertReceived(CertificateRequired) => {
            "the backend demands a client certificate: set `backend-certificate`"
        }
        Error::AlertReceived(
            BadCertificate
            | CertificateExpired
            | CertificateRevoked
            | CertificateUnknown
            | UnknownCA
            | UnsupportedCertificate,
        ) => {
            "the backend rejects the client certificate, or its absence: check `backend-certificate`"
        }
        Error::AlertReceived(HandshakeFailure | InsufficientSecurity) => {
            "the backend demands a client certificate, or supports no cipher with ECDHE and AES-GCM or ChaCha20"
        }
        Error::AlertReceived(ProtocolVersion) | Error::PeerIncompatible(_) => {
            "the backend supports none of the permitted TLS versions or algorithms"
        }
        Error::AlertReceived(UnrecognisedName) => "the backend does not know the server name",
        Error::AlertReceived(NoApplicationProtocol) => {
            "the backend does not support this version of HTTP"
        }
        Error::InvalidMessage(_) => "the backend does not speak TLS on this port",
        _ => return None,
    })
}

struct Verifier<F> {
    check: F,
    verifies_signature: bool,
}

impl<F> fmt::Debug for Verifier<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Verifier")
    }
}

/// The methods that the traits for servers and for clients have in common.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            match self.verifies_signature {
                true => verify_tls12_signature(message, certificate, signature, &algorithms()),
                false => Ok(HandshakeSignatureValid::assertion()),
            }
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            match self.verifies_signature {
                true => verify_tls13_signature(message, certificate, signature, &algorithms()),
                false => Ok(HandshakeSignatureValid::assertion()),
            }
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            algorithms().supported_schemes()
        }
    };
}

impl<F> ServerCertVerifier for Verifier<F>
where
    F: Fn(&CertificateDer<'_>, &[CertificateDer<'_>], UnixTime) -> Result<(), Error> + Send + Sync,
{
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        (self.check)(certificate, intermediates, now).map(|()| ServerCertVerified::assertion())
    }

    signature_methods!();
}

impl ClientCertVerifier for Verifier<()> {
    fn client_auth_mandatory(&self) -> bool {
        // A joining director has no certificate yet.
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    signature_methods!();
}
