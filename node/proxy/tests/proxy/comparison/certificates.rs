//! Issues the certificates for a test case, and performs the TLS handshakes of the test's client and backend.

use std::sync::Arc;

use holdfast_schema::proxy::{ProxyCertificate, Secret};
use holdfast_test_support::certificates::{Certified, server_params};
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use time::{Duration, OffsetDateTime};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::endpoint::Transport;
use super::script::{HOST, Protocol, Row, Validity};

pub struct Certificates {
    pub listed: Vec<Issued>,
    client: ClientConfig,
    backend: ServerConfig,
}

pub struct Issued {
    pub name: &'static str,
    pub pem: ProxyCertificate,
    der: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
}

fn issue(ca: &Certified, name: &'static str, validity: Validity) -> Issued {
    let mut params = server_params(&[name]);
    let start = match validity {
        Validity::Valid => -10,
        Validity::Expired => -100,
        Validity::Future => 10,
    };
    params.not_before =
        OffsetDateTime::now_utc().replace_time(time::Time::MIDNIGHT) + Duration::days(start);
    params.not_after = params.not_before + Duration::days(90);
    let issued = Certified::new(params, Some(ca));
    let key = issued.key_der();
    let pem = ProxyCertificate { chain: issued.pem, key: Secret(issued.key) };
    Issued { name, pem, der: issued.der, key }
}

impl Certificates {
    pub fn issue(row: &Row) -> Certificates {
        let ca = Certified::ca("ca");
        let mut roots = RootCertStore::empty();
        roots.add(ca.der.clone()).unwrap();
        let mut client = holdfast_common::tls::client_builder()
            .with_root_certificates(roots)
            .with_no_client_auth();
        client.resumption = Resumption::disabled();
        let Issued { der, key, .. } = issue(&ca, HOST, Validity::Valid);
        Certificates {
            listed: row
                .certificates
                .iter()
                .map(|&(name, validity)| issue(&ca, name, validity))
                .collect(),
            client,
            backend: holdfast_common::tls::server_builder()
                .with_no_client_auth()
                .with_single_cert(vec![der], key)
                .unwrap(),
        }
    }

    /// Performs the client's TLS handshake. Returns the stream and the 1-based index in `listed` of the certificate
    /// that the proxy presented.
    pub async fn connect(
        &self,
        stream: TcpStream,
        protocol: Protocol,
    ) -> Result<(Box<dyn Transport>, usize), &'static str> {
        let mut config = self.client.clone();
        config.alpn_protocols = vec![protocol.alpn().into()];
        let handshake =
            TlsConnector::from(Arc::new(config)).connect(HOST.try_into().unwrap(), stream);
        let stream = handshake.await.map_err(|error| match error.downcast() {
            Ok(rustls::Error::InvalidCertificate(_)) => "invalid certificate",
            _ => "no handshake",
        })?;
        let presented = &stream.get_ref().1.peer_certificates().unwrap()[0];
        let index = self.listed.iter().position(|issued| issued.der == *presented).unwrap();
        Ok((Box::new(stream), index + 1))
    }

    pub async fn accept(
        &self,
        stream: TcpStream,
        protocol: Protocol,
    ) -> Option<Box<dyn Transport>> {
        let mut config = self.backend.clone();
        config.alpn_protocols = vec![protocol.alpn().into()];
        Some(Box::new(TlsAcceptor::from(Arc::new(config)).accept(stream).await.ok()?))
    }
}
