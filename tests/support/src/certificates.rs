//! Makes certificates, keys and revocation lists.

use rcgen::{
    BasicConstraints, CertificateRevocationListParams, DnType, IsCa, Issuer, KeyIdMethod,
    RevokedCertParams,
};
pub use rcgen::{CertificateParams, KeyPair, date_time_ymd};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

/// The parameters of a certificate for these host names and addresses.
pub fn server_params(names: &[&str]) -> CertificateParams {
    CertificateParams::new(Vec::from_iter(names.iter().map(|name| name.to_string()))).unwrap()
}

/// A certificate with its private key.
pub struct Certified {
    /// The certificate in PEM form.
    pub pem: String,
    /// The private key in PEM form.
    pub key: String,
    /// The certificate in DER form.
    pub der: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

impl Certified {
    /// Certifies `key`. Without an issuer, the certificate is self-signed.
    pub fn with_key(params: CertificateParams, key: KeyPair, by: Option<&Certified>) -> Certified {
        let certificate = match by {
            Some(by) => params.signed_by(&key, &by.issuer).unwrap(),
            None => params.self_signed(&key).unwrap(),
        };
        Certified {
            pem: certificate.pem(),
            key: key.serialize_pem(),
            der: certificate.into(),
            issuer: Issuer::new(params, key),
        }
    }

    /// Certifies a new ECDSA key. Without an issuer, the certificate is self-signed.
    pub fn new(params: CertificateParams, by: Option<&Certified>) -> Certified {
        Certified::with_key(params, KeyPair::generate().unwrap(), by)
    }

    /// A self-signed certificate for a host name or an address.
    pub fn self_signed(name: &str) -> Certified {
        Certified::new(server_params(&[name]), None)
    }

    /// A root CA with this common name.
    pub fn ca(name: &str) -> Certified {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        Certified::new(params, None)
    }

    /// Issues a certificate for these host names and addresses.
    pub fn issue(&self, names: &[&str]) -> Certified {
        Certified::new(server_params(names), Some(self))
    }

    /// The certificate, followed by its key.
    pub fn pem_with_key(&self) -> String {
        format!("{}{}", self.pem, self.key)
    }

    /// The private key in DER form.
    pub fn key_der(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(self.issuer.key().serialize_der().into())
    }

    /// Signs the revocation list `number`, which is valid from 2020 until 1 June of `last_year`. Returns it in PEM form.
    pub fn revocation_list(&self, number: u64, serials: &[u64], last_year: i32) -> String {
        let this_update = date_time_ymd(2020, 1, 1);
        let revoked = serials.iter().map(|&serial| RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: this_update,
            reason_code: None,
            invalidity_date: None,
        });
        let params = CertificateRevocationListParams {
            this_update,
            next_update: date_time_ymd(last_year, 6, 1),
            crl_number: number.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.issuer).unwrap().pem().unwrap()
    }
}
