//! Holds a director's key pair and certificate, and stores them in the director's data directory.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use holdfast_schema::cluster::DirectorId;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData, SigningKey};
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::server::ParsedCertificate;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};

use super::authority::VALIDITY;
use super::{ClusterId, Fingerprint, PkiError, create_error, files, inspect, parse_error, sha256};

const KEY_FILE: &str = "director.key";
const CHAIN_FILE: &str = "director.crt";

/// The length of a P-256 key's SubjectPublicKeyInfo, and of the point with which it ends.
const KEY_INFO_BYTES: usize = 91;
const POINT_BYTES: usize = 65;

/// Whether `signed` is the result of [`DirectorKey::sign`] for this statement and the key with this fingerprint.
pub fn is_signed_by(key: &Fingerprint, statement: &[u8], signed: &[u8]) -> bool {
    signed.split_at_checked(KEY_INFO_BYTES).is_some_and(|(info, signature)| {
        let point =
            UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &info[KEY_INFO_BYTES - POINT_BYTES..]);
        sha256(info) == *key && point.verify(statement, signature).is_ok()
    })
}

/// A director's key pair (EC P-256). The private key never leaves the machine that generated it.
pub struct DirectorKey {
    pair: KeyPair,
}

impl std::fmt::Debug for DirectorKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DirectorKey").finish_non_exhaustive()
    }
}

impl DirectorKey {
    /// Generates a key pair.
    pub fn generate() -> Result<DirectorKey, PkiError> {
        let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
            .map_err(|e| create_error("a key pair", e))?;
        Ok(DirectorKey { pair })
    }

    /// Reads a key pair from PEM (PKCS #8).
    pub fn from_pem(pem: &str) -> Result<DirectorKey, PkiError> {
        let pair = KeyPair::from_pem(pem).map_err(|e| parse_error("the private key", e))?;
        Ok(DirectorKey { pair })
    }

    /// The private key as PEM. It must be kept secret.
    pub fn pem(&self) -> String {
        self.pair.serialize_pem()
    }

    /// Fingerprint of the public key.
    pub fn fingerprint(&self) -> Fingerprint {
        sha256(&self.pair.subject_public_key_info())
    }

    /// Creates a certificate signing request (DER, RFC 2986). The request contains the public key and proves that the
    /// sender has the private key.
    pub fn request(&self) -> Result<Vec<u8>, PkiError> {
        let params = CertificateParams::default();
        let request = params
            .serialize_request(&self.pair)
            .map_err(|e| create_error("a signing request", e))?;
        Ok(request.der().to_vec())
    }

    /// Returns the public key, followed by its signature of `statement`.
    pub fn sign(&self, statement: &[u8]) -> Result<Vec<u8>, PkiError> {
        let signature = self.pair.sign(statement).map_err(|e| create_error("a signature", e))?;
        Ok([self.pair.subject_public_key_info(), signature].concat())
    }

    /// Saves the key in `folder`, readable by its owner only.
    ///
    /// A joining director saves its key before it sends its join request. The director might crash after the cluster
    /// has accepted the request but before [`Identity::save`]. It can then join again with the same key, which is the
    /// key that the cluster has recorded for it.
    pub fn save(&self, folder: &Path) -> Result<(), PkiError> {
        files::make_folder(folder)?;
        files::write(&folder.join(KEY_FILE), self.pem().as_bytes(), true)
    }

    /// Loads the key from `folder`; `None` if there is no key.
    pub fn load(folder: &Path) -> Result<Option<DirectorKey>, PkiError> {
        let pem = files::read_private(&folder.join(KEY_FILE))?;
        pem.map(|pem| DirectorKey::from_pem(&pem)).transpose()
    }
}

/// A director's key pair and the certificate chain that identifies the director.
pub struct Identity {
    director: DirectorId,
    cluster: ClusterId,
    fingerprint: Fingerprint,
    authority_fingerprint: Fingerprint,
    not_before_s: i64,
    not_after_s: i64,
    chain: Vec<CertificateDer<'static>>,
    key_der: Vec<u8>,
    chain_pem: String,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity")
            .field("director", &self.director)
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

impl Identity {
    /// Combines a key with the certificate chain that was issued for it. The chain is in PEM format and consists of the
    /// director's certificate and then the CA's certificate. This function does not check signatures or dates;
    /// [`Identity::verify`] does.
    pub fn new(key: &DirectorKey, chain_pem: &str) -> Result<Identity, PkiError> {
        let item = "the certificate chain";
        let chain: Vec<CertificateDer<'static>> =
            CertificateDer::pem_slice_iter(chain_pem.as_bytes())
                .collect::<Result<_, _>>()
                .map_err(|e| parse_error(item, e))?;
        let [leaf, authority] = chain.as_slice() else {
            let count = chain.len();
            return Err(parse_error(item, format!("{count} certificates instead of two")));
        };
        let facts = inspect(leaf)?;
        let (director, cluster) =
            facts.director.ok_or_else(|| parse_error(item, "it does not name a director"))?;
        if facts.key_fingerprint != key.fingerprint() {
            return Err(PkiError::KeyMismatch);
        }
        let authority = inspect(authority)?;
        if !authority.is_ca {
            return Err(parse_error(item, "the second certificate is not a CA certificate"));
        }
        Ok(Identity {
            director,
            cluster,
            fingerprint: facts.key_fingerprint,
            authority_fingerprint: authority.key_fingerprint,
            not_before_s: facts.not_before_s,
            not_after_s: facts.not_after_s,
            key_der: key.pair.serialize_der(),
            chain,
            chain_pem: chain_pem.to_owned(),
        })
    }

    /// The ID of the director that the certificate identifies.
    pub fn director(&self) -> DirectorId {
        self.director
    }

    /// The ID of the cluster in the certificate.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The fingerprint of the director's public key. Peers compare it with the fingerprint in their member list.
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// The fingerprint of the CA's public key. Join tokens contain this fingerprint.
    pub fn authority_fingerprint(&self) -> Fingerprint {
        self.authority_fingerprint
    }

    /// The certificate chain in PEM format.
    pub fn chain_pem(&self) -> &str {
        &self.chain_pem
    }

    /// The certificate's expiry time, in seconds since the Unix epoch.
    pub fn not_after_s(&self) -> i64 {
        self.not_after_s
    }

    /// Whether the certificate should be renewed. Renewal is due once a third of the certificate's lifetime has passed.
    /// It is also due if the certificate is not valid yet, which happens when the signer's clock was ahead.
    pub fn renewal_due(&self, now: SystemTime) -> bool {
        let at = |s: i64| UNIX_EPOCH + Duration::from_secs(s.try_into().unwrap_or(0));
        now + VALIDITY * 2 / 3 > at(self.not_after_s) || now < at(self.not_before_s)
    }

    /// Verifies the chain's signature and its validity at `now`.
    pub fn verify(&self, now: SystemTime) -> Result<(), PkiError> {
        let invalid = |e: rustls::Error| PkiError::Invalid(e.to_string());
        let now = UnixTime::since_unix_epoch(now.duration_since(UNIX_EPOCH).unwrap_or_default());
        let leaf = ParsedCertificate::try_from(&self.chain[0]).map_err(invalid)?;
        let provider = holdfast_common::tls::provider();
        verify_server_cert_signed_by_trust_anchor(
            &leaf,
            &self.roots()?,
            &[],
            now,
            provider.signature_verification_algorithms.all,
        )
        .map_err(invalid)
    }

    /// A root store that contains only the cluster's CA.
    pub(crate) fn roots(&self) -> Result<RootCertStore, PkiError> {
        let mut roots = RootCertStore::empty();
        roots.add(self.chain[1].clone()).map_err(|e| PkiError::Invalid(e.to_string()))?;
        Ok(roots)
    }

    pub(crate) fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.chain.clone()
    }

    pub(crate) fn key(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(self.key_der.clone().into())
    }

    /// Derives a secret from the director's private key and `purpose`. The secret stays the same across restarts.
    pub(crate) fn derived_secret(&self, purpose: &str) -> [u8; 32] {
        let mut input = purpose.as_bytes().to_vec();
        input.push(0);
        input.extend_from_slice(&self.key_der);
        sha256(&input)
    }

    /// Saves the key and the chain in `folder`. The key is readable by its owner only.
    pub fn save(&self, folder: &Path) -> Result<(), PkiError> {
        let pair = KeyPair::try_from(self.key_der.as_slice())
            .map_err(|e| parse_error("the private key", e))?;
        DirectorKey { pair }.save(folder)?;
        files::write(&folder.join(CHAIN_FILE), self.chain_pem.as_bytes(), false)
    }

    /// Loads the identity from `folder`; `None` unless both the key and the chain exist.
    pub fn load(folder: &Path) -> Result<Option<Identity>, PkiError> {
        let Some(chain_pem) = files::read(&folder.join(CHAIN_FILE))? else { return Ok(None) };
        let Some(key) = DirectorKey::load(folder)? else { return Ok(None) };
        Identity::new(&key, &chain_pem).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::pki::Authority;

    fn issue(cluster: ClusterId) -> (DirectorKey, String) {
        let now = SystemTime::now();
        let authority = Authority::create(cluster, now).unwrap();
        let key = DirectorKey::generate().unwrap();
        let chain = authority.sign(&key.request().unwrap(), DirectorId(3), now).unwrap().chain_pem;
        (key, chain)
    }

    #[test]
    fn saved_identity_reloads_and_key_is_private() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("pki");
        assert!(Identity::load(&path).unwrap().is_none());
        let (key, chain) = issue(ClusterId::random());
        let identity = Identity::new(&key, &chain).unwrap();
        identity.save(&path).unwrap();
        identity.save(&path).unwrap();
        let mode = std::fs::metadata(path.join(KEY_FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let loaded = Identity::load(&path).unwrap().unwrap();
        assert_eq!(loaded.director(), identity.director());
        assert_eq!(loaded.fingerprint(), identity.fingerprint());
        assert_eq!(loaded.derived_secret("a"), identity.derived_secret("a"));
        assert_ne!(loaded.derived_secret("a"), identity.derived_secret("b"));

        let open = std::fs::Permissions::from_mode(0o640);
        std::fs::set_permissions(path.join(KEY_FILE), open).unwrap();
        let error = Identity::load(&path).unwrap_err().to_string();
        assert!(error.contains("chmod 600"), "{error}");
    }

    #[test]
    fn mismatched_key_or_missing_ca_is_refused() {
        let (key, chain) = issue(ClusterId::random());
        let other = DirectorKey::generate().unwrap();
        assert!(matches!(Identity::new(&other, &chain), Err(PkiError::KeyMismatch)));
        let end = chain.find("-----END CERTIFICATE-----").unwrap();
        let error = Identity::new(&key, &chain[..end + 26]).unwrap_err().to_string();
        assert!(error.contains("instead of two"), "{error}");
    }

    #[test]
    fn chain_with_wrong_ca_fails_verification() {
        let cluster = ClusterId::random();
        let (key, chain) = issue(cluster);
        let other = Authority::create(cluster, SystemTime::now()).unwrap();
        let end = chain.find("-----END CERTIFICATE-----").unwrap();
        let mixed = format!("{}{}", &chain[..end + 26], other.certificate_pem());
        let identity = Identity::new(&key, &mixed).unwrap();
        assert!(identity.verify(SystemTime::now()).is_err());
    }
}
