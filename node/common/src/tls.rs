//! Provides the cryptography of TLS, and the certificate verifiers for backends, and for peers that are not identified by a host name.

use std::fmt;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    ClientConfig, ConfigBuilder, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    ServerConfig, SignatureScheme, WantsVerifier,
};

/// The cryptography of every TLS connection.
#[expect(
    deprecated,
    reason = "ring lacks post-quantum algorithms, but is the only cryptographic library; see deny.toml"
)]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Begins the configuration of a client for TLS 1.2 and 1.3.
pub fn client_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    let builder = ClientConfig::builder_with_provider(Arc::new(provider()));
    builder.with_safe_default_protocol_versions().expect("the provider supports both versions")
}

/// Begins the configuration of a server for TLS 1.2 and 1.3.
pub fn server_builder() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    let builder = ServerConfig::builder_with_provider(Arc::new(provider()));
    builder.with_safe_default_protocol_versions().expect("the provider supports both versions")
}

/// The signature algorithms that every program supports.
pub fn algorithms() -> WebPkiSupportedAlgorithms {
    provider().signature_verification_algorithms
}

/// Verifies a backend's chain, its revocation status and, last, its name. If there are revocation lists, each issuer
/// in the chain needs a current one.
pub fn backend_verifier(
    roots: Arc<RootCertStore>,
    revocation_lists: &[CertificateRevocationListDer<'static>],
) -> Result<Arc<WebPkiServerVerifier>, Error> {
    let provider = Arc::new(provider());
    WebPkiServerVerifier::builder_with_provider(roots, provider)
        .with_crls(revocation_lists.iter().cloned())
        .enforce_revocation_expiration()
        .build()
        .map_err(|error| Error::General(error.to_string()))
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
