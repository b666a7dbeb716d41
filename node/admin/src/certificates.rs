//! Defines the admin API's types for the certificates that listeners present, and the CAs that listeners and groups
//! trust. No response contains a private key.

use holdfast_schema::cluster::{AccountBinding, DnsSettings};
use serde::{Deserialize, Serialize};

use super::Blob;

/// The maximum size of a file with certificates or a key, in bytes.
pub const MAX_CERTIFICATE_FILE_BYTES: usize = 256 << 10;

/// Request to store a certificate under a new name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CertificateAddRequest {
    /// The name by which the configuration refers to the certificate.
    pub name: String,
    /// The certificate.
    #[serde(flatten)]
    pub source: CertificateSource,
}

/// Request to replace a certificate.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CertificateReplaceRequest {
    /// The new certificate.
    #[serde(flatten)]
    pub source: CertificateSource,
    /// The operator's reason for forcing a change that leaves names in use without a certificate. The reason is logged.
    /// Without a reason, such a change fails with `precondition`. See docs/how-to/certificates.md#names-in-use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub force: Option<String>,
}

/// The origin of a certificate.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[expect(clippy::large_enum_variant, reason = "a request holds one value")]
pub enum CertificateSource {
    /// A server certificate and its key.
    Uploaded {
        /// A PEM file with the server certificate and its intermediate certificates, in any order.
        chain: Blob,
        /// A PEM file with the private key. If it is absent, the key must be in `chain`.
        #[serde(default)]
        key: Option<Blob>,
        /// Whether the certificate is for `backend-certificate` or a health check, and therefore needs no names.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        client: bool,
    },
    /// Trusted CA certificates.
    Ca {
        /// A PEM file with one or more CA certificates.
        certificates: Blob,
        /// A PEM file with a revocation list of each CA.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revocation_lists: Option<Blob>,
    },
    /// A server certificate that the cluster obtains and renews with ACME.
    Acme {
        /// The DNS names to certify.
        hosts: Vec<String>,
        /// Whether the operator agrees to the CA's terms of service. The request is refused otherwise.
        #[serde(default)]
        agree_terms: bool,
        /// The URL of the CA's directory.
        directory: String,
        /// A PEM file with the CA certificates that the directory's server is verified with.
        #[serde(default)]
        directory_ca: Option<Blob>,
        /// The email address of the account.
        #[serde(default)]
        contact: Option<String>,
        /// The settings of the DNS-01 challenge. Without them, HTTP-01 is used.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        dns: Option<DnsSettings<Blob>>,
        /// The external account binding, for a CA that requires one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        binding: Option<AccountBinding<super::Secret>>,
        /// The CA's profile for the certificate.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        profile: Option<String>,
    },
}

/// The response to a change of a certificate.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CertificateChanged {
    /// The certificate's name.
    pub name: String,
    /// A description of the change.
    pub message: String,
    /// Whether the certificate to add was already stored with the same content.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unchanged: bool,
}

/// All stored certificates.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CertificateList {
    /// The certificates, ordered by name.
    pub certificates: Vec<StoredCertificate>,
}

/// A stored certificate or CA.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct StoredCertificate {
    /// The certificate's name.
    pub name: String,
    /// `uploaded`, `ca` or `acme`.
    #[serde(rename = "type")]
    pub kind: String,
    /// `valid`, `expiring` or `expired`. With ACME also `pending` (not issued yet), `renewing` or `failing`. See
    /// docs/how-to/certificates.md#expiry.
    pub state: String,
    /// The subject alternative names, the subjects of a CA's certificates, or the names that ACME is to certify.
    pub names: Vec<String>,
    /// The issuer of the first certificate; `None` while the state is `pending`.
    pub issuer: Option<String>,
    /// The algorithm and size of the first certificate's key; `None` while the state is `pending`.
    pub key_type: Option<String>,
    /// The SHA-256 hash of the first certificate, in hexadecimal; `None` while the state is `pending`.
    pub fingerprint: Option<String>,
    /// The earliest expiry in the chain, in the form of RFC 3339.
    pub expires: Option<String>,
    /// The number of seconds until that time. It is negative after the expiry.
    pub expires_in_s: Option<i64>,
    /// The listeners and groups that name the certificate.
    pub used_by: Vec<String>,
    /// The state of the renewal; `None` unless the certificate is obtained with ACME.
    pub acme: Option<AcmeStatus>,
    /// The faults that an operator should act on.
    pub problems: Vec<String>,
}

/// The state of a certificate's renewal.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct AcmeStatus {
    /// The URL of the CA's directory.
    pub directory: String,
    /// The email address of the account.
    pub contact: Option<String>,
    /// Whether the names are validated with DNS-01 instead of HTTP-01.
    #[serde(default)]
    pub dns: bool,
    /// Whether the CA has accepted an order that is not finished yet.
    #[serde(default)]
    pub order_in_progress: bool,
    /// The number of seconds until the next renewal or retry; 0 if it is due.
    pub next_attempt_in_s: u64,
    /// The number of attempts that have failed since the last success.
    pub failures: u32,
    /// The cause of the last of these failures.
    pub error: Option<String>,
}
