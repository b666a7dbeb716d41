//! Creates a lab's CA, and a server certificate that the CA has signed.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::Result;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use serde::{Deserialize, Serialize};

use super::families::{Families, SPARE_VIPS6};
use super::plan::{Plan, SPARE_VIPS};
use super::topology::Topology;
use crate::services::HOST;

/// The name under which the cluster stores the certificate.
pub const NAME: &str = "lab";

/// The certificate's name and PEM files.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Certificate {
    /// The name under which the cluster stores the certificate.
    pub name: String,
    /// The CA's certificate, which clients must trust.
    pub ca: PathBuf,
    /// The server certificate.
    pub chain: PathBuf,
    /// The server's private key.
    pub key: PathBuf,
}

impl Certificate {
    /// The certificate of a lab.
    pub fn of(plan: &Plan) -> Certificate {
        let [ca, chain, key] = ["ca.pem", "chain.pem", "key.pem"].map(|f| plan.file("tls", f));
        Certificate { name: NAME.into(), ca, chain, key }
    }

    /// Creates the CA.
    pub fn create_ca(&self) -> Result<()> {
        let key = KeyPair::generate()?;
        std::fs::create_dir_all(self.ca.with_file_name(""))?;
        std::fs::write(&self.ca, ca_params().self_signed(&key)?.pem())?;
        Ok(std::fs::write(self.ca_key(), key.serialize_pem())?)
    }

    /// Writes a new key and a certificate for it.
    pub fn issue(&self) -> Result<()> {
        let ca_key = KeyPair::from_pem(&std::fs::read_to_string(self.ca_key())?)?;
        let spare = [SPARE_VIPS.map(IpAddr::V4), SPARE_VIPS6.map(IpAddr::V6)].concat();
        let routed = [Families::Both.vips(), spare].concat();
        let on_lan = Topology::Lan.vips(routed.clone());
        let vips = routed.into_iter().chain(on_lan).map(|vip| vip.to_string());
        let names: Vec<String> =
            [HOST.into(), format!("*.{HOST}")].into_iter().chain(vips).collect();
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name.push(DnType::CommonName, HOST);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &Issuer::new(ca_params(), ca_key))?;
        std::fs::write(&self.chain, certificate.pem())?;
        Ok(std::fs::write(&self.key, key.serialize_pem())?)
    }

    fn ca_key(&self) -> PathBuf {
        self.ca.with_file_name("ca-key.pem")
    }
}

fn ca_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "Holdfast lab CA");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}
