//! Issues certificates, and performs TLS handshakes with them.

use std::sync::Arc;

use holdfast_schema::proxy::{ProxyCertificate, Secret};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::soon;

pub struct Ca(pub CertifiedIssuer<'static, KeyPair>);

impl Ca {
    pub fn generate(name: &str) -> Ca {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        Ca(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    pub fn pem(&self) -> String {
        self.0.pem()
    }

    pub fn issue(&self, names: &[&str]) -> ProxyCertificate {
        let key = KeyPair::generate().unwrap();
        let names: Vec<String> = names.iter().map(|name| name.to_string()).collect();
        let chain = CertificateParams::new(names).unwrap().signed_by(&key, &self.0).unwrap().pem();
        ProxyCertificate { chain, key: Secret(key.serialize_pem()) }
    }

    pub fn trusted(&self) -> rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert> {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        ClientConfig::builder().with_root_certificates(roots)
    }

    /// Performs a client's handshake, and trusts only this CA.
    pub async fn connect(
        &self,
        stream: TcpStream,
        name: &str,
        alpn: &str,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        let mut config = self.trusted().with_no_client_auth();
        config.alpn_protocols = vec![alpn.into()];
        soon(
            TlsConnector::from(Arc::new(config))
                .connect(name.to_owned().try_into().unwrap(), stream),
        )
        .await
    }

    /// The server side for a backend with this name.
    pub fn acceptor(&self, name: &str) -> TlsAcceptor {
        let certificate = self.issue(&[name]);
        let chain = vec![CertificateDer::from_pem_slice(certificate.chain.as_bytes()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(certificate.key.0.as_bytes()).unwrap();
        let mut config =
            ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key).unwrap();
        config.alpn_protocols = vec![b"h2".into(), b"http/1.1".into()];
        TlsAcceptor::from(Arc::new(config))
    }
}
