//! Reads a private key, and checks that proxies can sign with it for a certificate.

use holdfast_common::pem::{self, Pem};
use holdfast_common::text::abridged;
use tokio_rustls::rustls::crypto::ring::sign::any_supported_type;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::SigningKey;
use x509_parser::prelude::X509Certificate;
use x509_parser::public_key::PublicKey;

use super::{MAX_LABEL_CHARS, Problem};

const SUPPORTED: &str =
    "use an RSA key of 2048, 3072 or 4096 bits, an ECDSA key on P-256 or P-384, or an Ed25519 key";

/// A private key that proxies can sign with.
pub struct PrivateKey {
    /// The key in PEM form.
    pub pem: String,
    signer: std::sync::Arc<dyn SigningKey>,
}

impl PrivateKey {
    /// Reads the only private key among the blocks. `file` describes their file in an error.
    pub fn read(blocks: &[Pem], file: &str) -> Result<PrivateKey, Problem> {
        let keys: Vec<&Pem> = blocks.iter().filter(|b| b.tag().ends_with("PRIVATE KEY")).collect();
        let block = match keys[..] {
            [block] => block,
            [] => {
                let message = format!("{file} has no private key, only {}", super::labels(blocks));
                return Err(Problem::new(message, "specify the private key's file with --key"));
            }
            _ => {
                let message = format!("{file} has {} private keys", keys.len());
                return Err(Problem::new(message, "keep only the key of the certificate"));
            }
        };
        if pem::is_encrypted(block) {
            let hint = "remove it with `openssl pkey -in FILE -out NEW.pem`; the cluster encrypts the key itself";
            return Err(Problem::new("the private key is protected by a passphrase", hint));
        }
        let der = block.contents().to_vec();
        let pem = pem::encode(block.tag(), &der);
        let der = match block.tag() {
            "PRIVATE KEY" => PrivateKeyDer::Pkcs8(der.into()),
            "RSA PRIVATE KEY" => PrivateKeyDer::Pkcs1(der.into()),
            "EC PRIVATE KEY" => PrivateKeyDer::Sec1(der.into()),
            other => {
                let other = abridged(other, MAX_LABEL_CHARS);
                let message = format!("the private key is unsupported: its PEM label is {other}");
                return Err(Problem::new(message, SUPPORTED));
            }
        };
        let signer = any_supported_type(&der)
            .map_err(|_| Problem::new("the private key is unsupported or damaged", SUPPORTED))?;
        Ok(PrivateKey { pem, signer })
    }

    /// Whether the certificate certifies this key.
    pub fn matches(&self, certificate: &X509Certificate<'_>) -> bool {
        self.signer.public_key().is_some_and(|own| own.as_ref() == certificate.public_key().raw)
    }
}

/// Checks that the TLS library of the proxies can read the certificate. It is stricter than the parser used here.
pub fn check_usable(der: &[u8]) -> Result<(), Problem> {
    let der = CertificateDer::from(der);
    tokio_rustls::rustls::server::ParsedCertificate::try_from(&der).map(|_| ()).map_err(|error| {
        Problem::new(format!("the certificate cannot be used for TLS: {error}"), super::REISSUE)
    })
}

/// Returns the algorithm and size of a certificate's key, and whether proxies can sign with such a key.
pub fn key_type(certificate: &X509Certificate<'_>) -> (String, bool) {
    let info = certificate.public_key();
    let curve = info.algorithm.parameters.as_ref().and_then(|any| any.as_oid().ok());
    let curve = curve.map(|oid| oid.to_id_string()).unwrap_or_default();
    if let Ok(PublicKey::RSA(rsa)) = info.parsed() {
        let bits = 8 * rsa.modulus.iter().skip_while(|byte| **byte == 0).count();
        return (format!("RSA {bits}"), (2_048..=4_096).contains(&bits));
    }
    let (name, supported) = match (info.algorithm.algorithm.to_id_string().as_str(), &*curve) {
        ("1.2.840.10045.2.1", "1.2.840.10045.3.1.7") => ("ECDSA P-256", true),
        ("1.2.840.10045.2.1", "1.3.132.0.34") => ("ECDSA P-384", true),
        ("1.2.840.10045.2.1", "1.3.132.0.35") => ("ECDSA P-521", false),
        ("1.2.840.10045.2.1", _) => ("ECDSA on an uncommon curve", false),
        ("1.3.101.112", _) => ("Ed25519", true),
        ("1.3.101.113", _) => ("Ed448", false),
        ("1.2.840.113549.1.1.10", _) => ("RSA-PSS", false),
        ("1.2.840.10040.4.1", _) => ("DSA", false),
        (oid, _) => return (format!("algorithm {oid}"), false),
    };
    (name.to_owned(), supported)
}

/// Fails if proxies cannot sign with the kind of key that the certificate has.
pub fn check_supported(certificate: &X509Certificate<'_>) -> Result<(), Problem> {
    match key_type(certificate) {
        (_, true) => Ok(()),
        (name, false) => {
            Err(Problem::new(format!("the certificate's key is unsupported: {name}"), SUPPORTED))
        }
    }
}
