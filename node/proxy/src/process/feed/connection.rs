//! Connects to a director with mutual TLS, and exchanges messages with it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_schema::proxy::{
    DirectorContact, DirectorMessage, MAX_DIRECTOR_MESSAGE_BYTES, ProxyMessage, Secret,
};
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::PrivateKeyDer;
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, Error};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The proxy's key with a self-signed certificate.
pub struct Credentials {
    provider: Arc<CryptoProvider>,
    key: Arc<CertifiedKey>,
}

impl Credentials {
    pub fn new(key: &Secret) -> Result<Credentials> {
        let pair = rcgen::KeyPair::from_pem(&key.0).context("the proxy's key is damaged")?;
        let certificate = rcgen::CertificateParams::default().self_signed(&pair)?;
        let provider = Arc::new(holdfast_common::tls::provider());
        let private = PrivateKeyDer::Pkcs8(pair.serialize_der().into());
        let key = CertifiedKey::from_der(vec![certificate.der().clone()], private, &provider)?;
        Ok(Credentials { provider, key: Arc::new(key) })
    }

    pub async fn connect(&self, director: &DirectorContact) -> Result<TlsStream<TcpStream>> {
        let mut config = ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(pinned_key(director.key_fingerprint))
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(self.key.clone())));
        config.resumption = Resumption::disabled();
        let connect = async {
            let stream = TcpStream::connect(director.address).await?;
            stream.set_nodelay(true)?;
            TlsConnector::from(Arc::new(config)).connect(director.address.ip().into(), stream).await
        };
        Ok(tokio::time::timeout(CONNECT_TIMEOUT, connect)
            .await
            .ok()
            .context("it does not respond")??)
    }
}

/// Accepts only the server that has a given key.
fn pinned_key(fingerprint: [u8; 32]) -> Arc<dyn ServerCertVerifier> {
    holdfast_common::tls::server_verifier(move |certificate, _, _| {
        let key = ParsedCertificate::try_from(certificate)?.subject_public_key_info();
        if ring::digest::digest(&ring::digest::SHA256, &key).as_ref() == fingerprint {
            return Ok(());
        }
        Err(Error::General("the server does not have the key of this cluster's director".into()))
    })
}

pub async fn send(to: &mut (impl AsyncWrite + Unpin), message: &ProxyMessage) -> Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    to.write_all(&line).await?;
    Ok(to.flush().await?)
}

/// Reads a director's messages.
pub struct Messages<R> {
    reader: BufReader<R>,
    /// The received part of the next message.
    line: Vec<u8>,
}

impl<R: AsyncRead + Unpin> Messages<R> {
    pub fn new(reader: R) -> Messages<R> {
        Messages { reader: BufReader::new(reader), line: Vec::new() }
    }

    /// Calls `on_progress` for each received part of the message. Cancelling the future loses no data.
    pub async fn next(&mut self, mut on_progress: impl FnMut()) -> Result<DirectorMessage> {
        loop {
            let data = self.reader.fill_buf().await.context("the connection ended")?;
            ensure!(!data.is_empty(), "the connection ended");
            on_progress();
            let end = data.iter().position(|byte| *byte == b'\n');
            let length = end.map_or(data.len(), |end| end + 1);
            self.line.extend_from_slice(&data[..length]);
            self.reader.consume(length);
            ensure!(
                self.line.len() <= MAX_DIRECTOR_MESSAGE_BYTES,
                "it sent a message that is too long"
            );
            if end.is_some() {
                let line = std::mem::take(&mut self.line);
                return serde_json::from_slice(&line)
                    .context("it sent a message that is not understood");
            }
        }
    }
}
