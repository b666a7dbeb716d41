//! Provides a QUIC echo server, and a client that exchanges data with the server until the test stops the client.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use holdfast_test_support::certificates::Certified;
use quinn::rustls::RootCertStore;
use quinn::rustls::pki_types::CertificateDer;
use quinn::{ClientConfig, Endpoint, EndpointConfig, ServerConfig, TokioRuntime};
use tokio::runtime::{Handle, Runtime};

use crate::prelude::*;

const SERVER_NAME: &str = "holdfast.test";

/// How long a handshake may take.
const TIMEOUT: Duration = Duration::from_secs(5);

fn runtime() -> Result<Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}

/// Starts a server in a namespace and returns its certificate. The server runs until the test ends.
pub fn serve(
    netns: &str,
    address: SocketAddr,
    settings: EndpointConfig,
) -> Result<CertificateDer<'static>> {
    let generated = Certified::self_signed(SERVER_NAME);
    let certificate = generated.der.clone();
    let key = generated.key_der();
    let config = ServerConfig::with_single_cert(vec![certificate.clone()], key)?;
    let runtime = runtime()?;
    let endpoint = endpoint(&runtime, (netns, address), settings, Some(config))?;
    std::thread::spawn(move || {
        while let Some(incoming) = runtime.block_on(endpoint.accept()) {
            runtime.spawn(async move {
                let (mut send, mut receive) = incoming.await?.accept_bi().await?;
                anyhow::Ok(tokio::io::copy(&mut receive, &mut send).await?)
            });
        }
    });
    Ok(certificate)
}

fn endpoint(
    runtime: &Runtime,
    (netns, address): (&str, SocketAddr),
    settings: EndpointConfig,
    server: Option<ServerConfig>,
) -> Result<Endpoint> {
    let (socket, _context) = (in_netns(netns, || Ok(UdpSocket::bind(address)?))?, runtime.enter());
    Ok(Endpoint::new(settings, server, socket, Arc::new(TokioRuntime))?)
}

/// A client that repeatedly sends data on one stream and verifies the echo.
pub struct QuicClient {
    /// The client's loop of sending data and verifying the echo.
    pub exchange: Exchange,
    endpoint: Endpoint,
    runtime: Handle,
}

impl QuicClient {
    /// Connects to a server that has one of the `trusted` certificates, and waits for the first echo.
    pub fn start(
        netns: &str,
        from: IpAddr,
        to: SocketAddr,
        trusted: &[CertificateDer<'static>],
    ) -> Result<QuicClient> {
        let (mut roots, runtime) = (RootCertStore::empty(), runtime()?);
        trusted.iter().try_for_each(|certificate| roots.add(certificate.clone()))?;
        let config = ClientConfig::with_root_certificates(Arc::new(roots))?;
        let endpoint = endpoint(&runtime, (netns, (from, 0).into()), Default::default(), None)?;
        let (mut send, mut receive) = runtime.block_on(async {
            let connection = endpoint.connect_with(config, to, SERVER_NAME)?;
            anyhow::Ok(tokio::time::timeout(TIMEOUT, connection).await??.open_bi().await?)
        })?;
        let handle = runtime.handle().clone();
        let exchange = Exchange::start(endpoint.local_addr()?, move |round| {
            let (sent, mut received) = (round.to_be_bytes(), [0; 8]);
            runtime.block_on(send.write_all(&sent))?;
            runtime.block_on(receive.read_exact(&mut received))?;
            ensure!(sent == received, "{sent:?} came back as {received:?}");
            Ok(())
        });
        wait_for_rounds([&exchange], 0)?;
        Ok(QuicClient { exchange, endpoint, runtime: handle })
    }

    /// Continues the connection from another socket.
    pub fn migrate(&self, socket: UdpSocket) -> Result<()> {
        let _context = self.runtime.enter();
        Ok(self.endpoint.rebind(socket)?)
    }
}
