//! Terminates TLS for an `https` or `tls` listener.
//!
//! A `tls` listener with `alpn` refuses clients that offer only other protocols. Clients that sent no server name are
//! exempt from status 421.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use holdfast_schema::config::{ListenerProtocol, ListenerSpec, TlsVersion};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::time_provider::DefaultTimeProvider;
use rustls::{HandshakeKind, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::certificates::{Authority, Certificate};
use super::refusals::RefusalLog;
use super::selection::Selection;
use super::tickets::Tickets;
use super::{PROVIDER, versions};
use crate::metrics::{Handshake, ListenerMetrics};

/// Identifies the CA and the revocation lists against which a listener verifies its clients, if any.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClientPolicy(Option<[u8; 32]>);

/// The TLS configuration of one listener.
pub struct ListenerTls {
    config: Arc<ServerConfig>,
    selection: Arc<Selection>,
    policy: ClientPolicy,
    version: Option<TlsVersion>,
    certificates: Vec<Arc<Certificate>>,
    secret: String,
    refusals: RefusalLog,
}

/// Whether a handshake has failed because the client rejected the certificate.
fn is_distrust(error: &io::Error) -> bool {
    use rustls::AlertDescription::{
        BadCertificate, CertificateExpired, CertificateUnknown, UnknownCA,
    };
    matches!(
        error.get_ref().and_then(|cause| cause.downcast_ref()),
        Some(rustls::Error::AlertReceived(
            BadCertificate | CertificateExpired | CertificateUnknown | UnknownCA
        ))
    )
}

impl ListenerTls {
    /// Returns `previous` if it has these settings, and otherwise a new configuration.
    pub(super) fn update(
        previous: Option<&Arc<ListenerTls>>,
        spec: &ListenerSpec,
        certificates: Vec<Arc<Certificate>>,
        authority: Option<Arc<Authority>>,
        secret: &str,
    ) -> Result<Arc<ListenerTls>, String> {
        let (is_optional, version) =
            (spec.options.http.client_certificate_optional, spec.options.http.tls_version);
        // A session without a certificate must not continue once certificates are required.
        let mask = if is_optional { 0xff } else { 0 };
        let policy = ClientPolicy(
            authority.as_ref().map(|authority| authority.fingerprint.map(|byte| byte ^ mask)),
        );
        let alpn = &spec.options.http.alpn;
        let offers = |name: &str| alpn.is_empty() || alpn.iter().any(|listed| listed == name);
        let protocols: Vec<Vec<u8>> = match spec.protocol {
            ListenerProtocol::Tls => alpn.iter().map(|name| name.as_str().into()).collect(),
            _ => [("h2", "h2"), ("http/1.1", "http/1.1"), ("http/1.0", "http/1.1")]
                .into_iter()
                .filter(|(_, listed)| offers(listed))
                .map(|(name, _)| name.into())
                .collect(),
        };
        if let Some(previous) = previous
            && previous.config.alpn_protocols == protocols
            && (previous.policy, previous.version) == (policy, version)
            && previous.secret == secret
            && previous
                .certificates
                .iter()
                .map(Arc::as_ptr)
                .eq(certificates.iter().map(Arc::as_ptr))
        {
            return Ok(previous.clone());
        }
        let verifier = match authority {
            Some(ca) => {
                let builder =
                    WebPkiClientVerifier::builder_with_provider(ca.roots.clone(), PROVIDER.clone())
                        .with_crls(ca.revocation_lists.clone())
                        .enforce_revocation_expiration();
                let builder = if is_optional { builder.allow_unauthenticated() } else { builder };
                builder.build().map_err(|error| error.to_string())?
            }
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let selection = Arc::new(Selection::new(&certificates, Arc::new(DefaultTimeProvider)));
        let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
            .with_protocol_versions(&versions(version))
            .map_err(|error| error.to_string())?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(selection.clone());
        config.alpn_protocols = protocols;
        config.ignore_client_order = true;
        // A client's next connection usually reaches another proxy, so a local session cache would rarely be hit.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.ticketer = Arc::new(Tickets::new(secret, &spec.name, policy.0));
        let (config, secret) = (Arc::new(config), secret.to_owned());
        let refusals = RefusalLog::new(&spec.name);
        Ok(Arc::new(ListenerTls {
            config,
            selection,
            policy,
            version,
            certificates,
            secret,
            refusals,
        }))
    }

    /// Performs the handshake with a client, and counts its result. `of_site` returns the configuration that replaces this
    /// one for a server name. The caller applies the timeout.
    pub async fn accept<'s, IO: AsyncRead + AsyncWrite + Unpin>(
        &'s self,
        io: IO,
        metrics: &ListenerMetrics,
        of_site: impl FnOnce(&str) -> Option<&'s ListenerTls>,
    ) -> io::Result<TlsStream<IO>> {
        let handshake = async {
            let start = LazyConfigAcceptor::new(Default::default(), io).await?;
            let tls =
                of_site(start.client_hello().server_name().unwrap_or_default()).unwrap_or(self);
            // A client that names no host cannot trust any certificate.
            let has_name = start.client_hello().server_name().is_some();
            let result = start.into_stream(tls.config.clone()).await;
            if has_name && result.as_ref().is_err_and(is_distrust) {
                metrics.untrusted.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            }
            result
        };
        let result = handshake.await;
        metrics.handshake(
            match result.as_ref().map(|stream| stream.get_ref().1.handshake_kind()) {
                Ok(Some(HandshakeKind::Resumed)) => Handshake::Resumed,
                Ok(_) => Handshake::Full,
                Err(_) => Handshake::Failed,
            },
        );
        result
    }

    /// Logs the cause of a failed handshake and its remedy, at a limited rate.
    pub(crate) fn report_failure(&self, client: IpAddr, error: &io::Error) {
        self.refusals.report(client, error);
    }

    /// The policy that the clients of this configuration have met.
    pub fn client_policy(&self) -> ClientPolicy {
        self.policy
    }

    /// Whether a connection that was made with `other` also meets this configuration's demands.
    pub fn admits_clients_of(&self, other: &ListenerTls) -> bool {
        self.policy == other.policy && (self.version.is_none() || self.version == other.version)
    }

    /// Whether a request for `host` needs a new connection, and must therefore receive status 421. `policy` and
    /// `server_name` are those of the connection's handshake.
    ///
    /// A new connection is needed if the listener now requires another CA, or if it would present a certificate for
    /// `host` that this connection lacks. A client that sends no server name would gain nothing from reconnecting.
    pub fn is_misdirected(
        &self,
        policy: ClientPolicy,
        server_name: Option<&str>,
        host: &str,
    ) -> bool {
        if self.policy.0.is_some() && policy != self.policy {
            return true;
        }
        server_name.is_some_and(|name| {
            !name.eq_ignore_ascii_case(host)
                && self.certificates.len() > 1
                && self.selection.needs_other_certificate(name, &host.to_ascii_lowercase())
        })
    }
}
