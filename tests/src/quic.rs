//! Provides a QUIC echo server, and a client that exchanges data with the server until the test stops the client.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quinn::rustls::RootCertStore;
use quinn::rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use quinn::{ClientConfig, Endpoint, EndpointConfig, ServerConfig, TokioRuntime};
use tokio::runtime::Handle;

use crate::netns::in_netns;

const SERVER_NAME: &str = "holdfast.test";

/// How long a handshake may take.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The pause between two rounds. In each round, the client sends data and verifies the echo. A pause does no harm,
/// because the tests check connectivity and not speed.
const PAUSE: Duration = Duration::from_millis(5);

fn runtime() -> Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}

/// Starts a server in a namespace and returns its certificate. The server runs until the test ends.
pub fn serve(netns: &str, address: SocketAddr) -> Result<CertificateDer<'static>> {
    serve_with(netns, address, EndpointConfig::default())
}

/// Like [`serve`], with settings such as the generator of connection IDs.
pub fn serve_with(
    netns: &str,
    address: SocketAddr,
    settings: EndpointConfig,
) -> Result<CertificateDer<'static>> {
    let generated = rcgen::generate_simple_self_signed([SERVER_NAME.to_owned()])?;
    let certificate = generated.cert.der().clone();
    let key = PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
    let config = ServerConfig::with_single_cert(vec![certificate.clone()], key.into())?;
    let (ready_tx, ready) = mpsc::channel();
    let netns = netns.to_owned();
    std::thread::spawn(move || {
        let served = in_netns(&netns, || {
            runtime()?.block_on(async {
                let endpoint = Endpoint::new(
                    settings,
                    Some(config),
                    UdpSocket::bind(address)?,
                    Arc::new(TokioRuntime),
                )?;
                ready_tx.send(())?;
                while let Some(incoming) = endpoint.accept().await {
                    tokio::spawn(async move {
                        let (mut send, mut receive) = incoming.await?.accept_bi().await?;
                        tokio::io::copy(&mut receive, &mut send).await?;
                        anyhow::Ok(())
                    });
                }
                Ok(())
            })
        });
        if let Err(error) = served {
            eprintln!("QUIC server: {error:#}");
        }
    });
    ready.recv().context("the QUIC server did not start")?;
    Ok(certificate)
}

/// The source address that this namespace uses to reach `to`, with port 0.
fn source_address(to: SocketAddr) -> Result<SocketAddr> {
    let any: IpAddr = if to.is_ipv4() { [0u8; 4].into() } else { [0u8; 16].into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(to)?;
    Ok((socket.local_addr()?.ip(), 0).into())
}

/// A client that repeatedly sends data on one stream and verifies the echo.
pub struct QuicClient {
    /// The client's address and port.
    pub client: SocketAddr,
    endpoint: Endpoint,
    runtime: Handle,
    rounds: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<()>>>,
}

impl QuicClient {
    /// Connects from a namespace, and waits for the first echo.
    pub fn start(
        netns: &str,
        to: SocketAddr,
        trusted: &CertificateDer<'static>,
    ) -> Result<QuicClient> {
        let from = in_netns(netns, || source_address(to))?;
        QuicClient::start_from(netns, from, to, std::slice::from_ref(trusted))
    }

    /// Like [`QuicClient::start`], from a given address and to any of several servers.
    pub fn start_from(
        netns: &str,
        from: SocketAddr,
        to: SocketAddr,
        trusted: &[CertificateDer<'static>],
    ) -> Result<QuicClient> {
        let mut roots = RootCertStore::empty();
        trusted.iter().try_for_each(|certificate| roots.add(certificate.clone()))?;
        let config = ClientConfig::with_root_certificates(Arc::new(roots))?;
        let (rounds, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let (count, stop_flag, netns) = (rounds.clone(), stop.clone(), netns.to_owned());
        let (ready_tx, ready) = mpsc::channel();
        let client_loop = async move {
            let endpoint = Endpoint::client(from)?;
            let connection = endpoint.connect_with(config, to, SERVER_NAME)?;
            let connection = tokio::time::timeout(TIMEOUT, connection).await??;
            let (mut send, mut receive) = connection.open_bi().await?;
            while !stop_flag.load(Ordering::Relaxed) {
                let sent = count.load(Ordering::Relaxed).to_be_bytes();
                let mut received = [0; 8];
                send.write_all(&sent).await?;
                receive.read_exact(&mut received).await?;
                ensure!(sent == received, "{sent:?} came back as {received:?}");
                if count.fetch_add(1, Ordering::Relaxed) == 0 {
                    ready_tx.send((endpoint.clone(), Handle::current()))?;
                }
                tokio::time::sleep(PAUSE).await;
            }
            connection.close(0u32.into(), b"");
            endpoint.wait_idle().await;
            Ok(())
        };
        let thread =
            std::thread::spawn(move || in_netns(&netns, || runtime()?.block_on(client_loop)));
        match ready.recv() {
            Ok((endpoint, runtime)) => Ok(QuicClient {
                client: endpoint.local_addr()?,
                endpoint,
                runtime,
                rounds,
                stop,
                thread: Some(thread),
            }),
            Err(_) => {
                thread.join().expect("the thread panicked")?;
                anyhow::bail!("the connection ended before its first answer")
            }
        }
    }

    /// Continues the connection from another socket.
    pub fn migrate(&self, socket: UdpSocket) -> Result<()> {
        let _context = self.runtime.enter();
        Ok(self.endpoint.rebind(socket)?)
    }

    /// Number of completed rounds.
    pub fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }

    /// Stops the client and returns any error that occurred.
    pub fn finish(mut self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread
            .take()
            .expect("only `finish` takes the thread")
            .join()
            .expect("the thread panicked")
    }
}

impl Drop for QuicClient {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
