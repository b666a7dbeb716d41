//! Manages the keys and certificates of a cluster.
//!
//! `cluster init` creates the cluster's certificate authority, or CA ([`Authority`], EC P-256). A director generates
//! its own key pair ([`DirectorKey`]), which never leaves its machine, and sends a signing request to the CA. The CA
//! returns a certificate that names the director and the cluster (`d7.<cluster id>.holdfast`). The key and the
//! certificate chain together are an [`Identity`].
//!
//! A certificate alone does not authenticate a peer. Peers compare the SHA-256 of the certificate's public key
//! ([`Fingerprint`]) with the fingerprint stored in the member list. A removed director is thus rejected even with an
//! unexpired certificate, and a member is accepted even with an expired certificate. A joining director has no member
//! list yet, so it relies on the CA.
//!
//! To let a new machine join the cluster, an operator copies a [`JoinToken`] to that machine.
//!
//! Every director stores the CA's key, because even a learner can become the leader. The key is exported only in
//! encrypted backups. Every director therefore renews its own certificate, and can rejoin after any absence. A
//! tie-breaker cannot, so its certificate expires, which members ignore.

pub mod admin;
mod authority;
pub mod backends;
pub(crate) mod files;
mod identity;
mod name;
mod token;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use sha2::{Digest, Sha256};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

pub use authority::{Authority, IssuedChain};
pub use identity::{DirectorKey, Identity, is_signed_by};
pub use name::{ClusterId, director_name, parse_director_name};
pub use token::{JoinToken, TokenError};

use holdfast_schema::cluster::DirectorId;

/// SHA-256 of a public key (SubjectPublicKeyInfo in DER, RFC 5280 section 4.1.2.7).
pub type Fingerprint = [u8; 32];

/// The reason why an operation on keys, certificates or their files failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum PkiError {
    /// A key pair or certificate could not be created.
    #[error("cannot create {item}: {cause}")]
    Create { item: &'static str, cause: String },
    /// The input is malformed.
    #[error("{item} cannot be read: {cause}")]
    Parse { item: &'static str, cause: String },
    /// The private key does not match the certificate.
    #[error(
        "the private key does not match the certificate; restore both from one backup or join again"
    )]
    KeyMismatch,
    /// The certificate is invalid or has expired.
    #[error("the certificate is not valid: {0}")]
    Invalid(String),
    /// A file operation failed.
    #[error("{path}: {cause}")]
    File { path: String, cause: std::io::Error },
    /// Users other than the owner can read a private key.
    #[error("{path} can be read by others (mode {mode:03o}); run `chmod 600 {path}`")]
    Permissions { path: String, mode: u32 },
}

pub(crate) fn parse_error(item: &'static str, cause: impl std::fmt::Display) -> PkiError {
    PkiError::Parse { item, cause: cause.to_string() }
}

pub(crate) fn create_error(item: &'static str, cause: impl std::fmt::Display) -> PkiError {
    PkiError::Create { item, cause: cause.to_string() }
}

/// Computes the SHA-256 hash of `bytes`.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    Sha256::digest(bytes).into()
}

/// The fields of a certificate that Holdfast uses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertificateInfo {
    /// The director and the cluster that the certificate identifies, if it is a director's certificate.
    pub director: Option<(DirectorId, ClusterId)>,
    /// The fingerprint of the certificate's public key.
    pub key_fingerprint: Fingerprint,
    /// The start of the validity period, in seconds since the Unix epoch.
    pub not_before_s: i64,
    /// The end of the validity period, in seconds since the Unix epoch.
    pub not_after_s: i64,
    /// Whether this is a CA certificate, which may sign other certificates.
    pub is_ca: bool,
}

/// Parses a DER certificate without verifying its signature.
pub fn inspect(certificate: &CertificateDer<'_>) -> Result<CertificateInfo, PkiError> {
    let (rest, x509) = X509Certificate::from_der(certificate.as_ref())
        .map_err(|e| parse_error("certificate", e))?;
    if !rest.is_empty() {
        return Err(parse_error("certificate", "it has trailing bytes"));
    }
    let names = x509.subject_alternative_name().map_err(|e| parse_error("certificate", e))?;
    // Require exactly one name. If a certificate named two directors, it would be unclear which one presented it.
    let director = names.and_then(|names| match names.value.general_names.as_slice() {
        [GeneralName::DNSName(name)] => parse_director_name(name),
        _ => None,
    });
    Ok(CertificateInfo {
        director,
        key_fingerprint: sha256(x509.public_key().raw),
        not_before_s: x509.validity().not_before.timestamp(),
        not_after_s: x509.validity().not_after.timestamp(),
        is_ca: x509.is_ca(),
    })
}

/// Parses the first certificate of a PEM text without verifying its signature.
pub fn inspect_pem(pem: &str) -> Result<CertificateInfo, PkiError> {
    let certificate = CertificateDer::from_pem_slice(pem.as_bytes());
    inspect(&certificate.map_err(|e| parse_error("certificate", e))?)
}

/// Formats bytes as hex digits. A fingerprint yields 64 digits.
pub fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write;
    bytes.iter().fold(String::with_capacity(bytes.len() * 2), |mut text, byte| {
        // Writing to a String cannot fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}
