//! Opens TLS connections to the backends of a group.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use holdfast_common::tls::any_server;
use holdfast_schema::config::BackendProtocol;
use holdfast_schema::proxy::ProxyGroup;
use parking_lot::Mutex;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::PROVIDER;
use super::certificates::Authority;
use super::refusals::is_version_1;

/// The size of a backend's session cache. rustls divides it by 8 to get a number of servers, which must exceed 1.
const SESSIONS: usize = 32;

#[derive(PartialEq)]
struct Settings {
    protocol: BackendProtocol,
    ca: Option<String>,
    fingerprint: Option<[u8; 32]>,
    server_name: Option<String>,
}

/// The TLS configuration for the backends of one group.
pub struct BackendTls {
    settings: Settings,
    template: Result<(ClientConfig, Option<ServerName<'static>>), String>,
    /// One TLS configuration per backend, so that each backend has its own session cache. A shared cache would be keyed
    /// by server name, and backends with the same name may be unable to decrypt each other's tickets.
    configs: Mutex<HashMap<IpAddr, Arc<ClientConfig>>>,
}

impl BackendTls {
    /// Returns `previous` if it has the group's settings, and otherwise a new configuration.
    pub(super) fn update(
        previous: Option<&Arc<BackendTls>>,
        group: &ProxyGroup,
        authority: Option<Arc<Authority>>,
    ) -> Arc<BackendTls> {
        let settings = Settings {
            protocol: group.protocol,
            ca: group.ca.clone(),
            fingerprint: authority.as_ref().map(|authority| authority.fingerprint),
            server_name: group.server_name.clone(),
        };
        if let Some(previous) = previous.filter(|previous| previous.settings == settings) {
            let current: HashSet<IpAddr> = group.backends.iter().map(|b| b.address.ip()).collect();
            previous.configs.lock().retain(|address, _| current.contains(address));
            return previous.clone();
        }
        let template = template(&settings, authority);
        Arc::new(BackendTls { settings, template, configs: Mutex::default() })
    }

    /// The reason why every handshake fails, if the settings are unusable.
    pub(super) fn problem(&self) -> Option<&String> {
        self.template.as_ref().err()
    }

    /// Performs the handshake with the backend at `address`. The caller applies the timeout.
    ///
    /// `host` is the server name if the group has none of its own.
    pub async fn connect<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        address: IpAddr,
        host: Option<&str>,
        io: IO,
    ) -> io::Result<TlsStream<IO>> {
        let (template, name) = self.template.as_ref().map_err(|e| io::Error::other(e.clone()))?;
        let with_own_cache = || {
            let mut config = template.clone();
            config.resumption = Resumption::in_memory_sessions(SESSIONS);
            Arc::new(config)
        };
        let config = self.configs.lock().entry(address).or_insert_with(with_own_cache).clone();
        let of_host = || ServerName::try_from(host?.to_owned()).ok();
        let name = name.clone().or_else(of_host).unwrap_or_else(|| address.into());
        TlsConnector::from(config).connect(name, io).await.map_err(shorten)
    }
}

/// Rewords long or obscure certificate errors, because `holdfast status` shows the error on one line.
fn shorten(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext {
            expected,
            ..
        })) => io::Error::other(format!("the certificate is not valid for {}", expected.to_str())),
        Some(rustls::Error::InvalidCertificate(cause)) if is_version_1(cause) => io::Error::other(
            "the certificate is not X.509 version 3; issue one with a subjectAltName",
        ),
        _ => error,
    }
}

fn template(
    settings: &Settings,
    authority: Option<Arc<Authority>>,
) -> Result<(ClientConfig, Option<ServerName<'static>>), String> {
    let name = settings.server_name.as_ref().map(|name| {
        ServerName::try_from(name.clone())
            .map_err(|_| format!("`backend-server-name` {name:?} is not a host name"))
    });
    let builder = ClientConfig::builder_with_provider(PROVIDER.clone())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let builder = match (&settings.ca, authority) {
        (_, Some(authority)) => builder.with_root_certificates(authority.roots.clone()),
        (Some(ca), None) => return Err(format!("its CA {ca} is not available")),
        (None, None) => builder.dangerous().with_custom_certificate_verifier(any_server()),
    };
    let mut config = builder.with_no_client_auth();
    config.alpn_protocols = vec![match settings.protocol {
        BackendProtocol::Http1 => b"http/1.1".to_vec(),
        BackendProtocol::Http2 => b"h2".to_vec(),
    }];
    Ok((config, name.transpose()?))
}
