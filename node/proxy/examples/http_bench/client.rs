//! Generates the load. `wrk` and `h2load` cannot be used, because every connection must begin with a PROXY header.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use holdfast_schema::flow::{FlowKey, Protocol};
use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::servers::{HEADER_KEY, HOST, LARGE_BYTES, Ports, SMALL_BYTES, VIP};

/// The kinds of traffic.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Case {
    /// HTTP/1.1 with keep-alive.
    Http,
    /// HTTP/1.1 with keep-alive over TLS.
    Https,
    /// HTTP/2 over TLS.
    Http2,
    /// Responses of 1 MiB.
    Large,
    /// Responses of 1 MiB over TLS.
    LargeHttps,
    /// A full TLS handshake for each request.
    Handshake,
}

/// A plain or encrypted connection.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// A request, and the length of the body with which it must be answered.
struct Exchange {
    request: String,
    body_bytes: usize,
}

impl Exchange {
    fn new(path: &str, fields: &str, body_bytes: usize) -> Exchange {
        let request = format!("GET {path} HTTP/1.1\r\nHost: {HOST}\r\n{fields}\r\n");
        Exchange { request, body_bytes }
    }

    async fn perform(&self, stream: &mut dyn Stream, buffer: &mut [u8]) -> Result<()> {
        stream.write_all(self.request.as_bytes()).await?;
        stream.flush().await?;
        let mut received = 0;
        let header_bytes = loop {
            received += read_some(stream, &mut buffer[received..]).await?;
            if let Some(at) = buffer[..received].windows(4).position(|four| four == b"\r\n\r\n") {
                break at + 4;
            }
        };
        ensure!(
            buffer.starts_with(b"HTTP/1.1 200"),
            "unexpected response: {}",
            String::from_utf8_lossy(&buffer[..header_bytes])
        );
        while received < header_bytes + self.body_bytes {
            received += read_some(stream, buffer).await?;
        }
        ensure!(received == header_bytes + self.body_bytes, "the body is too long");
        Ok(())
    }
}

async fn read_some(stream: &mut dyn Stream, buffer: &mut [u8]) -> Result<usize> {
    let count = stream.read(buffer).await?;
    ensure!(count > 0, "the response is truncated");
    Ok(count)
}

/// The client of all measurements.
pub struct Client {
    http1: TlsConnector,
    http2: TlsConnector,
}

impl Client {
    /// Offers a single version, key exchange and cipher, so that all servers do the same cryptographic work.
    pub fn new(certificate: CertificateDer<'static>) -> Result<Client> {
        let provider = CryptoProvider {
            cipher_suites: vec![ring::cipher_suite::TLS13_AES_128_GCM_SHA256],
            kx_groups: vec![ring::kx_group::X25519],
            ..holdfast_common::tls::provider()
        };
        let mut roots = RootCertStore::empty();
        roots.add(certificate)?;
        let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.resumption = Resumption::disabled();
        let connector = |protocol: &[u8]| {
            let mut config = config.clone();
            config.alpn_protocols = vec![protocol.to_vec()];
            TlsConnector::from(Arc::new(config))
        };
        Ok(Client { http1: connector(b"http/1.1"), http2: connector(b"h2") })
    }

    async fn connect(ports: Ports, tls: Option<&TlsConnector>) -> Result<Box<dyn Stream>> {
        let (server, port) = if tls.is_some() { (ports.https, 443) } else { (ports.http, 80) };
        let mut stream = TcpStream::connect(("127.0.0.1", server)).await?;
        stream.set_nodelay(true)?;
        let addresses = (stream.local_addr()?, SocketAddr::from((VIP, port)));
        let command = ppp::v2::Version::Two | ppp::v2::Command::Proxy;
        let header =
            ppp::v2::Builder::with_addresses(command, ppp::v2::Protocol::Stream, addresses);
        let tlv = HEADER_KEY.tlv(&FlowKey::new(Protocol::Tcp, addresses.0, addresses.1));
        stream.write_all(&header.write_tlv(tlv[0], &tlv[3..])?.build()?).await?;
        Ok(match tls {
            Some(tls) => Box::new(tls.connect(HOST.try_into()?, stream).await?),
            None => Box::new(stream),
        })
    }

    /// Sends requests for the given time, and returns their number. Any failure is an error.
    pub async fn load(&self, case: Case, ports: Ports, time: Duration) -> Result<u64> {
        let end = Instant::now() + time;
        let connections = match case {
            Case::Http | Case::Https => 64,
            Case::Http2 | Case::Large | Case::LargeHttps => 8,
            Case::Handshake => 16,
        };
        let (small, large) =
            (Exchange::new("/", "", SMALL_BYTES), Exchange::new("/large", "", LARGE_BYTES));
        let all = try_join_all((0..connections).map(|_| async {
            match case {
                Case::Http => Self::keep_alive(ports, None, &small, end).await,
                Case::Https => Self::keep_alive(ports, Some(&self.http1), &small, end).await,
                Case::Large => Self::keep_alive(ports, None, &large, end).await,
                Case::LargeHttps => Self::keep_alive(ports, Some(&self.http1), &large, end).await,
                Case::Http2 => self.multiplex(ports, end).await,
                Case::Handshake => self.reconnect(ports, end).await,
            }
        }));
        let counts = tokio::time::timeout(time + Duration::from_secs(20), all).await;
        Ok(counts.context("a request received no response")??.iter().sum())
    }

    async fn keep_alive(
        ports: Ports,
        tls: Option<&TlsConnector>,
        exchange: &Exchange,
        end: Instant,
    ) -> Result<u64> {
        let mut stream = Self::connect(ports, tls).await?;
        let (mut buffer, mut count) = (vec![0; 256 << 10], 0);
        while Instant::now() < end {
            exchange.perform(&mut *stream, &mut buffer).await?;
            count += 1;
        }
        Ok(count)
    }

    async fn reconnect(&self, ports: Ports, end: Instant) -> Result<u64> {
        let exchange = Exchange::new("/", "Connection: close\r\n", SMALL_BYTES);
        let (mut buffer, mut count) = ([0; 4096], 0);
        while Instant::now() < end {
            let mut stream = Self::connect(ports, Some(&self.http1)).await?;
            exchange.perform(&mut *stream, &mut buffer).await?;
            count += 1;
        }
        Ok(count)
    }

    /// Keeps eight requests in flight on one HTTP/2 connection.
    async fn multiplex(&self, ports: Ports, end: Instant) -> Result<u64> {
        let stream = Self::connect(ports, Some(&self.http2)).await?;
        let (sender, connection) = h2::client::handshake(stream).await?;
        let connection = tokio::spawn(connection);
        let uri: http::Uri = format!("https://{HOST}/").parse()?;
        let streams = (0..8).map(|_| async {
            let (mut sender, mut count) = (sender.clone(), 0);
            while Instant::now() < end {
                sender = sender.ready().await?;
                let request = http::Request::get(uri.clone()).body(())?;
                let response = sender.send_request(request, true)?.0.await?;
                ensure!(response.status() == 200, "unexpected status {}", response.status());
                let (mut body, mut received) = (response.into_body(), 0);
                while let Some(data) = body.data().await.transpose()? {
                    received += data.len();
                    body.flow_control().release_capacity(data.len())?;
                }
                ensure!(received == SMALL_BYTES, "the body has {received} bytes");
                count += 1;
            }
            Ok(count)
        });
        let counts: Result<Vec<u64>> = try_join_all(streams).await;
        connection.abort();
        Ok(counts?.iter().sum())
    }

    /// Opens connections one after the other, and completes one request on each.
    pub async fn idle(
        &self,
        ports: Ports,
        tls: bool,
        count: usize,
    ) -> Result<Vec<Box<dyn Stream>>> {
        let (exchange, mut buffer) = (Exchange::new("/", "", SMALL_BYTES), [0; 4096]);
        let mut streams = Vec::with_capacity(count);
        for _ in 0..count {
            let mut stream = Self::connect(ports, tls.then_some(&self.http1)).await?;
            exchange.perform(&mut *stream, &mut buffer).await?;
            streams.push(stream);
        }
        Ok(streams)
    }

    /// Completes another request on each connection, which proves that the server has kept all of them.
    pub async fn verify(streams: &mut [Box<dyn Stream>]) -> Result<()> {
        let (exchange, mut buffer) = (Exchange::new("/", "", SMALL_BYTES), [0; 4096]);
        for stream in streams {
            exchange.perform(&mut **stream, &mut buffer).await?;
        }
        Ok(())
    }
}
