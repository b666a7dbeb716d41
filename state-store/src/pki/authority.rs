//! Implements the cluster's certificate authority (CA), which signs the certificates of directors and backends.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use holdfast_schema::cluster::DirectorId;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SerialNumber,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateSigningRequestDer};

use super::backends::{Credentials, Purpose};
use super::{
    ClusterId, Fingerprint, PkiError, create_error, director_name, inspect, parse_error, sha256,
};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Certificates are backdated by this duration, so that machines with a slow clock accept them.
const BACKDATED: Duration = DAY;

/// The validity period of a director's certificate. The certificate is renewed after a third of this time.
pub(super) const VALIDITY: Duration = Duration::from_secs(90 * DAY.as_secs());

/// The validity period of the CA's own certificate.
pub(super) const AUTHORITY_VALIDITY: Duration = Duration::from_secs(20 * 365 * DAY.as_secs());

/// The CA that signs the directors' certificates. The CA's key is stored only by the control group, which is the Raft
/// group that holds membership and configuration.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate_pem: String,
    fingerprint: Fingerprint,
    cluster: ClusterId,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the private key, so that it never appears in a log.
        f.debug_struct("Authority").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

/// A certificate chain that the CA has issued.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IssuedChain {
    /// The director's certificate, followed by the CA certificate (PEM).
    pub chain_pem: String,
    /// The fingerprint of the certified key. The caller records it in the member list, so that peers accept the key.
    pub key_fingerprint: Fingerprint,
}

fn serial() -> SerialNumber {
    // RFC 5280 section 4.1.2.2 requires a unique, positive number of at most 20 bytes. Random bytes make it unique.
    let mut bytes: [u8; 16] = rand::random();
    bytes[0] = bytes[0] & 0x7f | 0x40;
    SerialNumber::from_slice(&bytes)
}

fn distinguished_name(name: String) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}

/// Parses a signing request and verifies its signature.
fn parse_request(request: &[u8]) -> Result<CertificateSigningRequestParams, PkiError> {
    CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(request))
        .map_err(|e| parse_error("signing request", e))
}

impl Authority {
    /// Creates the CA of a new cluster.
    pub fn create(cluster: ClusterId, now: SystemTime) -> Result<Authority, PkiError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
            .map_err(|e| create_error("the CA key", e))?;
        let mut params = CertificateParams::default();
        params.distinguished_name = distinguished_name(format!("ca.{cluster}.holdfast"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.not_before = (now - BACKDATED).into();
        params.not_after = (now + AUTHORITY_VALIDITY).into();
        params.serial_number = Some(serial());
        let certificate =
            params.self_signed(&key).map_err(|e| create_error("the CA certificate", e))?;
        let fingerprint = sha256(&key.subject_public_key_info());
        let certificate_pem = certificate.pem();
        Ok(Authority { issuer: Issuer::new(params, key), certificate_pem, fingerprint, cluster })
    }

    /// Loads the CA from its certificate and key in PEM format.
    pub fn load(
        certificate_pem: &str,
        key_pem: &str,
        cluster: ClusterId,
    ) -> Result<Authority, PkiError> {
        let item = "the CA certificate";
        let key = KeyPair::from_pem(key_pem).map_err(|e| parse_error("the CA key", e))?;
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|e| parse_error(item, e))?;
        let facts = inspect(&certificate)?;
        if !facts.is_ca {
            return Err(parse_error(item, "it is not a CA certificate"));
        }
        if facts.key_fingerprint != sha256(&key.subject_public_key_info()) {
            return Err(PkiError::KeyMismatch);
        }
        let issuer =
            Issuer::from_ca_cert_der(&certificate, key).map_err(|e| parse_error(item, e))?;
        Ok(Authority {
            issuer,
            certificate_pem: certificate_pem.to_owned(),
            fingerprint: facts.key_fingerprint,
            cluster,
        })
    }

    /// The CA certificate in PEM format.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// The CA's private key in PEM format (PKCS #8).
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// The fingerprint of the CA's public key. Join tokens contain this fingerprint.
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// The cluster that this CA belongs to.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Verifies a signing request's signature, and returns the fingerprint of the key that is to be certified.
    pub fn requested_key(request: &[u8]) -> Result<Fingerprint, PkiError> {
        Ok(sha256(&parse_request(request)?.public_key.subject_public_key_info()))
    }

    /// Certifies the key of a signing request (DER, RFC 2986) for `director`.
    ///
    /// The request proves that its sender has the private key. Only the public key is taken from the request; this
    /// function sets all other contents of the certificate. The certificate is valid from one day before `now` until
    /// 90 days after `now`.
    pub fn sign(
        &self,
        request: &[u8],
        director: DirectorId,
        now: SystemTime,
    ) -> Result<IssuedChain, PkiError> {
        let item = "the director's certificate";
        let request = parse_request(request)?;
        let name = director_name(director, self.cluster);
        let mut params =
            CertificateParams::new(vec![name.clone()]).map_err(|e| create_error(item, e))?;
        params.distinguished_name = distinguished_name(name);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        params.not_before = (now - BACKDATED).into();
        params.not_after = (now + VALIDITY).into();
        params.serial_number = Some(serial());
        let certificate = params
            .signed_by(&request.public_key, &self.issuer)
            .map_err(|e| create_error(item, e))?;
        Ok(IssuedChain {
            chain_pem: format!("{}{}", certificate.pem(), self.certificate_pem),
            key_fingerprint: sha256(&request.public_key.subject_public_key_info()),
        })
    }
}

impl Authority {
    /// Generates a key and a certificate for a backend, or for an endpoint of a director. The certificate is also valid
    /// for `address`, if one is given.
    pub(super) fn issue(
        &self,
        name: &str,
        address: Option<IpAddr>,
        purpose: Purpose,
        validity: Duration,
        now: SystemTime,
    ) -> Result<Credentials, PkiError> {
        let item = "a certificate";
        let key =
            KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(|e| create_error(item, e))?;
        let name = format!("{name}.{}.holdfast", self.cluster);
        let mut params =
            CertificateParams::new(vec![name.clone()]).map_err(|e| create_error(item, e))?;
        params.distinguished_name = distinguished_name(name);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.subject_alt_names.extend(address.map(SanType::IpAddress));
        params.extended_key_usages = vec![match purpose {
            Purpose::Server => ExtendedKeyUsagePurpose::ServerAuth,
            Purpose::Client => ExtendedKeyUsagePurpose::ClientAuth,
        }];
        params.use_authority_key_identifier_extension = true;
        params.not_before = (now - BACKDATED).into();
        params.not_after = (now + validity).into();
        params.serial_number = Some(serial());
        let certificate =
            params.signed_by(&key, &self.issuer).map_err(|e| create_error(item, e))?;
        Ok(Credentials {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
            authority: self.certificate_pem.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::{DirectorKey, Identity};

    #[test]
    fn issued_certificate_identifies_director() {
        let now = SystemTime::now();
        let cluster = ClusterId::random();
        let authority = Authority::create(cluster, now).unwrap();
        let key = DirectorKey::generate().unwrap();
        let issued = authority.sign(&key.request().unwrap(), DirectorId(7), now).unwrap();
        assert_eq!(issued.key_fingerprint, key.fingerprint());
        assert_eq!(Authority::requested_key(&key.request().unwrap()).unwrap(), key.fingerprint());
        let identity = Identity::new(&key, &issued.chain_pem).unwrap();
        assert_eq!((identity.director(), identity.cluster()), (DirectorId(7), cluster));
        assert_eq!(identity.fingerprint(), key.fingerprint());
        assert_eq!(identity.authority_fingerprint(), authority.fingerprint());
        identity.verify(now).unwrap();
    }

    #[test]
    fn reloaded_ca_signs_valid_chains() {
        let now = SystemTime::now();
        let cluster = ClusterId::random();
        let first = Authority::create(cluster, now).unwrap();
        let second = Authority::load(first.certificate_pem(), &first.key_pem(), cluster).unwrap();
        assert_eq!(second.fingerprint(), first.fingerprint());
        let key = DirectorKey::generate().unwrap();
        let issued = second.sign(&key.request().unwrap(), DirectorId(1), now).unwrap();
        Identity::new(&key, &issued.chain_pem).unwrap().verify(now).unwrap();

        let other = Authority::create(cluster, now).unwrap();
        let error = Authority::load(first.certificate_pem(), &other.key_pem(), cluster);
        assert!(matches!(error.unwrap_err(), PkiError::KeyMismatch));
    }

    #[test]
    fn request_with_invalid_signature_is_refused() {
        let now = SystemTime::now();
        let authority = Authority::create(ClusterId::random(), now).unwrap();
        let mut request = DirectorKey::generate().unwrap().request().unwrap();
        *request.last_mut().unwrap() ^= 1;
        assert!(authority.sign(&request, DirectorId(1), now).is_err());
        assert!(Authority::requested_key(&request).is_err());
        assert!(authority.sign(b"nonsense", DirectorId(1), now).is_err());
    }

    #[test]
    fn certificate_is_backdated_one_day_and_valid_for_90_days() {
        let now = SystemTime::now();
        let authority = Authority::create(ClusterId::random(), now).unwrap();
        let key = DirectorKey::generate().unwrap();
        let issued = authority.sign(&key.request().unwrap(), DirectorId(1), now).unwrap();
        let identity = Identity::new(&key, &issued.chain_pem).unwrap();
        identity.verify(now - Duration::from_secs(23 * 60 * 60)).unwrap();
        identity.verify(now + 89 * DAY).unwrap();
        assert!(identity.verify(now - 2 * DAY).is_err());
        let error = identity.verify(now + 91 * DAY).unwrap_err().to_string();
        assert!(error.contains("expired"), "{error}");
        assert!(!identity.renewal_due(now + 29 * DAY));
        assert!(identity.renewal_due(now + 31 * DAY));
    }
}
