//! Opens TLS connections to the directors that a token names, and finds one that responds.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use holdfast_schema::access_token::{AccessToken, fingerprint};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{self, CertificateError, ClientConfig, RootCertStore};

use crate::failure::Failure;

/// The delay before the next director is tried. Earlier attempts continue in parallel.
const STAGGER: Duration = Duration::from_millis(250);

/// The time limit for a connection and its handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval of TCP keepalive probes. If a director's machine dies during a request, the connection fails after
/// three unanswered probes.
const KEEPALIVE: Duration = Duration::from_secs(2);

/// The directors of one cluster.
pub struct Directors {
    /// Describes where the directors' addresses came from, such as `context prod`.
    pub name: String,
    /// The addresses, each as `HOST:PORT`.
    pub addresses: Vec<String>,
    authority: [u8; 32],
    connector: TlsConnector,
    /// The index of the address that is tried first.
    preferred: AtomicUsize,
}

/// Accepts a server certificate that was issued by the CA with this fingerprint. The name is not checked, because the
/// CA issues server certificates only to directors. A director can therefore also be reached through NAT.
fn verify(
    authority: [u8; 32],
    leaf: &CertificateDer<'_>,
    chain: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<(), rustls::Error> {
    let ca = chain.iter().find(|ca| fingerprint(ca) == authority);
    let mut roots = RootCertStore::empty();
    roots.add(ca.ok_or(CertificateError::UnknownIssuer)?.clone())?;
    let (leaf, algorithms) =
        (ParsedCertificate::try_from(leaf)?, holdfast_common::tls::algorithms());
    verify_server_cert_signed_by_trust_anchor(&leaf, &roots, &[], now, algorithms.all)
}

fn describe(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "it is not a director of the token's cluster, or the cluster's CA was replaced"
                .to_owned()
        }
        Some(error @ rustls::Error::InvalidMessage(_)) => format!("it does not use TLS ({error})"),
        _ => error.to_string(),
    }
}

impl Directors {
    /// Prepares to connect to the directors whose addresses are in `token`.
    pub fn new(name: String, token: &AccessToken) -> Result<Directors, Failure> {
        if token.addresses.is_empty() {
            return Err(Failure::usage(
                format!("token {} contains no address of a director", token.name),
                "set `admin-address` in the directors' node files and create a new token, or give the addresses with \
                 $HOLDFAST_ADDRESS or `holdfast context add NAME --address HOST:PORT`",
            ));
        }
        let authority = token.authority;
        let verifier = holdfast_common::tls::server_verifier(move |leaf, chain, now| {
            verify(authority, leaf, chain, now)
        });
        let mut config =
            ClientConfig::builder_with_provider(Arc::new(holdfast_common::tls::provider()))
                .with_protocol_versions(&[&rustls::version::TLS13])
                .map_err(|e| Failure::error(format!("cannot configure TLS: {e}"), ""))?
                .dangerous()
                .with_custom_certificate_verifier(verifier)
                .with_no_client_auth();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let (addresses, connector) = (token.addresses.clone(), Arc::new(config).into());
        Ok(Directors { name, addresses, authority, connector, preferred: AtomicUsize::new(0) })
    }

    /// Connects to one director.
    pub fn connect_to(
        &self,
        index: usize,
    ) -> impl Future<Output = Result<TlsStream<TcpStream>, String>> + use<> {
        let (address, connector) = (self.addresses[index].clone(), self.connector.clone());
        let connect = async move {
            let stream = TcpStream::connect(&address).await?;
            stream.set_nodelay(true)?;
            let probes = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE);
            SockRef::from(&stream).set_tcp_keepalive(&probes.with_retries(3))?;
            let name = ServerName::from(stream.peer_addr()?.ip());
            let stream = connector.connect(name, stream).await?;
            // Require an ALPN protocol, to detect a connection to the wrong port. A director's endpoint for proxies
            // also has a valid certificate, but negotiates no ALPN protocol.
            match stream.get_ref().1.alpn_protocol() {
                Some(_) => Ok(stream),
                None => Err(io::Error::other(
                    "it is a director's `peer-address`, and not its `admin-address`",
                )),
            }
        };
        async {
            match timeout(CONNECT_TIMEOUT, connect).await {
                Ok(result) => result.map_err(|error| describe(&error)),
                Err(_) => Err(format!("no response within {} s", CONNECT_TIMEOUT.as_secs())),
            }
        }
    }

    /// Connects to the first director that completes a TLS handshake, and returns its index. A hung daemon never
    /// completes the handshake, so it is skipped. The directors in `except` are not tried.
    pub async fn connect(
        &self,
        except: &[usize],
    ) -> Result<(usize, TlsStream<TcpStream>), Failure> {
        let (count, first) = (self.addresses.len(), self.preferred.load(Ordering::Relaxed));
        let mut waiting = (first..first + count).map(|n| n % count).filter(|n| !except.contains(n));
        let (mut attempts, mut causes) = (JoinSet::new(), Vec::new());
        loop {
            if let Some(index) = waiting.next() {
                let attempt = self.connect_to(index);
                attempts.spawn(async move { (index, attempt.await) });
            }
            match timeout(STAGGER, attempts.join_next()).await {
                Ok(Some(Ok((index, Ok(stream))))) => return Ok((index, stream)),
                Ok(Some(Ok((index, Err(cause))))) => {
                    causes.push(format!("{}: {cause}", self.addresses[index]));
                }
                Ok(None) => break,
                Ok(Some(Err(_))) | Err(_) => {}
            }
        }
        causes.sort();
        Err(Failure::unreachable(
            format!("no director of {} can be reached: {}", self.name, causes.join("; ")),
            "check the directors' `admin-address` and the firewalls between; if the directors were replaced, give `holdfast` \
             their addresses with HOLDFAST_ADDRESS=HOST:PORT,...; after a new CA, create a new token",
        ))
    }

    /// Returns the certificate of the cluster's CA in DER form.
    pub async fn authority(&self) -> Result<Vec<u8>, Failure> {
        let (_, stream) = self.connect(&[]).await?;
        let mut chain = stream.get_ref().1.peer_certificates().into_iter().flatten();
        let ca = chain.find(|ca| fingerprint(ca) == self.authority).map(|ca| ca.to_vec());
        ca.ok_or_else(|| Failure::error("the director did not present the CA's certificate", ""))
    }

    /// Makes later requests try this director first.
    pub fn prefer(&self, index: usize) {
        self.preferred.store(index, Ordering::Relaxed);
    }
}
