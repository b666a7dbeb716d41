//! Issues certificates, and performs TLS handshakes with them.

use std::sync::Arc;

use holdfast_schema::proxy::{ProxyCertificate, Secret};
use holdfast_test_support::certificates::Certified;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::soon;

pub struct Ca(pub Certified);

impl Ca {
    pub fn generate(name: &str) -> Ca {
        Ca(Certified::ca(name))
    }

    pub fn pem(&self) -> String {
        self.0.pem.clone()
    }

    pub fn issue(&self, names: &[&str]) -> ProxyCertificate {
        let issued = self.0.issue(names);
        ProxyCertificate { chain: issued.pem, key: Secret(issued.key) }
    }

    pub fn trusted(&self) -> rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert> {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der.clone()).unwrap();
        holdfast_common::tls::client_builder().with_root_certificates(roots)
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
        let own = self.0.issue(&[name]);
        let chain = vec![own.der.clone()];
        let key = own.key_der();
        let mut config = holdfast_common::tls::server_builder()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap();
        config.alpn_protocols = vec![b"h2".into(), b"http/1.1".into()];
        TlsAcceptor::from(Arc::new(config))
    }
}
