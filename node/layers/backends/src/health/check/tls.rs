//! Performs the TLS handshake of a health check. The backend's certificate is verified only if the check has a `ca`.
//! Such certificates often come from a private CA, or name the public service instead of the backend.

use std::sync::{Arc, LazyLock, OnceLock};

use holdfast_common::tls::{any_server, backend_verifier, server_verifier};
use holdfast_schema::cluster::KeyedChain;
use holdfast_schema::config::CheckType;
use holdfast_state_store::keyring::{Keyring, PRIVATE_KEY};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::client::{Resumption, WebPkiServerVerifier};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName,
};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{CertificateError, ClientConfig, Error, RootCertStore, crypto};

use crate::health::failure::Failure;
use crate::health::target::Target;

/// The certificates of a stored CA.
#[derive(Debug)]
pub struct Authority {
    certificates: Vec<CertificateDer<'static>>,
    revocation_lists: Vec<CertificateRevocationListDer<'static>>,
    /// The verifier of chains, once a check has needed it.
    chains: OnceLock<Result<Arc<WebPkiServerVerifier>, Error>>,
}

impl PartialEq for Authority {
    fn eq(&self, other: &Authority) -> bool {
        self.certificates == other.certificates && self.revocation_lists == other.revocation_lists
    }
}

impl Authority {
    /// Trusts the valid certificates in a PEM text.
    pub fn new(pem: &str) -> Authority {
        let certificates: Vec<_> =
            CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect();
        let revocation_lists = PemObject::pem_slice_iter(pem.as_bytes()).flatten().collect();
        Authority { certificates, revocation_lists, chains: OnceLock::new() }
    }

    fn chains(&self) -> Result<Arc<WebPkiServerVerifier>, Error> {
        let build = || {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(self.certificates.iter().cloned());
            backend_verifier(Arc::new(roots), &self.revocation_lists)
        };
        self.chains.get_or_init(build).clone()
    }

    /// Verifies as a proxy does, but also accepts the stored certificates themselves, and any name if `ignores_name`.
    fn verifier(
        self: Arc<Self>,
        name: ServerName<'static>,
        ignores_name: bool,
    ) -> Arc<dyn ServerCertVerifier> {
        server_verifier(move |certificate, intermediates, now| {
            // An exact match of a self-signed certificate is enough to identify the server.
            if self.certificates.iter().any(|stored| stored == certificate) {
                return Ok(());
            }
            match self.chains()?.verify_server_cert(certificate, intermediates, &name, &[], now) {
                Err(Error::InvalidCertificate(
                    CertificateError::NotValidForName
                    | CertificateError::NotValidForNameContext { .. },
                )) if ignores_name => Ok(()),
                result => result.map(drop),
            }
        })
    }
}

/// A stored certificate that checks present.
#[derive(Debug)]
pub struct Identity {
    stored: KeyedChain,
    /// The certificate with its decrypted key.
    loaded: OnceLock<Arc<CertifiedKey>>,
}

impl PartialEq for Identity {
    fn eq(&self, other: &Identity) -> bool {
        self.stored == other.stored
    }
}

impl Identity {
    /// A certificate whose key is still encrypted.
    pub fn new(stored: KeyedChain) -> Identity {
        Identity { stored, loaded: OnceLock::new() }
    }

    /// Decrypts the key, unless that was done before. It fails while this director lacks the storage key.
    pub fn load(&self, keyring: &Keyring) -> Option<()> {
        if self.loaded.get().is_none() {
            let key = PrivateKeyDer::from_pem_slice(
                keyring.unseal(PRIVATE_KEY, &self.stored.key).ok()?.as_bytes(),
            )
            .ok()?;
            let chain = CertificateDer::pem_slice_iter(self.stored.chain.pem.as_bytes())
                .flatten()
                .collect();
            let _ = self.loaded.set(Arc::new(CertifiedKey::from_der(chain, key, &PROVIDER).ok()?));
        }
        Some(())
    }
}

static PROVIDER: LazyLock<Arc<crypto::CryptoProvider>> =
    LazyLock::new(|| Arc::new(holdfast_common::tls::provider()));

pub(super) async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    target: &Target,
) -> Result<TlsStream<S>, Failure> {
    let check = &target.health.check;
    let named = check.server_name.clone().and_then(|name| name.try_into().ok());
    // An IP address is not sent as a server name.
    let name =
        named.or(check.host.as_deref().and_then(server_name)).unwrap_or(target.address.ip().into());
    let verifier = match (&check.ca, target.authority.clone()) {
        (None, _) => any_server(),
        (Some(ca), None) => return Err(Failure::Setup(format!("the CA {ca} is not available"))),
        (_, Some(ca)) => ca.verifier(name.clone(), check.server_name.as_deref() == Some("*")),
    };
    let builder = ClientConfig::builder_with_provider(PROVIDER.clone())
        .with_safe_default_protocol_versions()
        .map_err(|error| Failure::Setup(format!("TLS: {error}")))?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match target.identity.as_ref().map(|identity| identity.loaded.get()) {
        None => builder.with_no_client_auth(),
        Some(Some(key)) => {
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key.clone())))
        }
        Some(None) => {
            return Err(Failure::Setup(
                "this director cannot decrypt the key of the check's certificate".to_owned(),
            ));
        }
    };
    config.alpn_protocols.extend((check.kind == CheckType::Grpc).then(|| b"h2".to_vec()));
    // A resumed session would not show whether the server can complete a new client's handshake.
    config.resumption = Resumption::disabled();
    let connecting = TlsConnector::from(Arc::new(config)).connect(name.clone(), stream);
    connecting.await.map_err(|error| match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(Error::InvalidCertificate(cause)) => {
            Failure::Backend(format!("TLS handshake: the certificate {}", describe(cause, &name)))
        }
        _ => Failure::of_io("TLS handshake", &error),
    })
}

fn describe(error: &CertificateError, name: &ServerName<'_>) -> String {
    use CertificateError::*;
    let text = error.to_string();
    match error {
        NotValidForNameContext { presented, .. } if presented.is_empty() => {
            "has no subjectAltName: set health `server-name` to \"*\"".to_owned()
        }
        NotValidForName | NotValidForNameContext { .. } => {
            format!("is not valid for {}: set health `server-name`", name.to_str())
        }
        Expired | ExpiredContext { .. } => "has expired".to_owned(),
        Revoked => "is revoked".to_owned(),
        UnknownRevocationStatus | ExpiredRevocationList | ExpiredRevocationListContext { .. } => {
            "has no current revocation list in health `ca`".to_owned()
        }
        UnknownIssuer | BadSignature => "is not signed by health `ca`".to_owned(),
        _ if text.contains("CaUsedAsEndEntity") => {
            "is marked CA:TRUE: store it in health `ca`, or issue it with CA:FALSE".to_owned()
        }
        _ if text.contains("UnsupportedCertVersion") => {
            "has X.509 version 1: issue it with a subjectAltName".to_owned()
        }
        _ => format!("is invalid: {text}"),
    }
}

/// The server name in the value of a `Host` header, which may end with a port.
fn server_name(host: &str) -> Option<ServerName<'static>> {
    ServerName::try_from(host.split(':').next()?.to_owned()).ok()
}
