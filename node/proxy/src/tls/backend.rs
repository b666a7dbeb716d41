//! Opens TLS connections to the backends of a group.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use holdfast_common::tls::{any_server, backend_failure, backend_verifier};
use holdfast_schema::config::{BackendProtocol, TlsVersion};
use holdfast_schema::proxy::ProxyGroup;
use parking_lot::Mutex;
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::sign::SingleCertAndKey;
use rustls::{CertificateError, ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::certificates::{Authority, Certificate};
use super::refusals::is_version_1;
use super::{PROVIDER, versions};

/// The size of a backend's session cache. rustls divides it by 8 to get a number of servers, which must exceed 1.
const SESSIONS: usize = 32;

/// The CAs that this machine trusts. They are read at their first use.
static SYSTEM_CAS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    Arc::new(roots)
});

#[derive(PartialEq)]
struct Settings {
    protocol: BackendProtocol,
    ca: Option<String>,
    fingerprint: Option<[u8; 32]>,
    trusts_system_cas: bool,
    server_name: Option<String>,
    /// The name of `backend-certificate`, and its chain if it is available.
    certificate: Option<(String, Option<Vec<CertificateDer<'static>>>)>,
    version: Option<TlsVersion>,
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
        certificate: Option<Arc<Certificate>>,
    ) -> Arc<BackendTls> {
        let settings = Settings {
            protocol: group.protocol,
            ca: group.ca.clone(),
            fingerprint: authority.as_ref().map(|authority| authority.fingerprint),
            trusts_system_cas: group.trusts_system_cas,
            server_name: group.server_name.clone(),
            certificate: group
                .certificate
                .clone()
                .map(|name| (name, certificate.as_ref().map(|own| own.key.cert.clone()))),
            version: group.tls_version,
        };
        if let Some(previous) = previous.filter(|previous| previous.settings == settings) {
            let current: HashSet<IpAddr> = group.backends.iter().map(|b| b.address.ip()).collect();
            previous.configs.lock().retain(|address, _| current.contains(address));
            return previous.clone();
        }
        let template = template(&settings, authority, certificate);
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
        Some(rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => io::Error::other(
            "no CA in `backend-ca` has signed the certificate, or the backend omits an intermediate",
        ),
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(cause)))
            if cause.to_string().contains("CaUsedAsEndEntity") =>
        {
            io::Error::other(
                "the certificate is a CA's; issue one for the server, or set `backend-unverified`",
            )
        }
        Some(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { .. })) => {
            io::Error::other("the certificate has expired")
        }
        Some(rustls::Error::InvalidCertificate(CertificateError::Revoked)) => {
            io::Error::other("the certificate is revoked")
        }
        _ if error.kind() == io::ErrorKind::UnexpectedEof => io::Error::other(
            "the backend closed the connection; it may not speak TLS, or may need another server name",
        ),
        _ => backend_failure(&error).map_or(error, io::Error::other),
    }
}

fn template(
    settings: &Settings,
    authority: Option<Arc<Authority>>,
    certificate: Option<Arc<Certificate>>,
) -> Result<(ClientConfig, Option<ServerName<'static>>), String> {
    let name = settings.server_name.as_ref().map(|name| {
        ServerName::try_from(name.clone())
            .map_err(|_| format!("`backend-server-name` {name:?} is not a host name"))
    });
    let builder = ClientConfig::builder_with_provider(PROVIDER.clone())
        .with_protocol_versions(&versions(settings.version))
        .map_err(|error| error.to_string())?;
    let builder = match (&settings.ca, authority) {
        (_, Some(ca)) => {
            let verifier = backend_verifier(ca.roots.clone(), &ca.revocation_lists);
            builder.with_webpki_verifier(verifier.map_err(|error| error.to_string())?)
        }
        (Some(ca), None) => return Err(format!("its CA {ca} is not available")),
        (None, None) if settings.trusts_system_cas && SYSTEM_CAS.is_empty() => {
            return Err(
                "this machine has no CA certificates; install them, or set `backend-ca`".into()
            );
        }
        (None, None) if settings.trusts_system_cas => {
            builder.with_root_certificates(SYSTEM_CAS.clone())
        }
        (None, None) => builder.dangerous().with_custom_certificate_verifier(any_server()),
    };
    let mut config = match (&settings.certificate, certificate) {
        (_, Some(own)) => {
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own.key.clone())))
        }
        (Some((name, _)), None) => return Err(format!("its certificate {name} is not available")),
        (None, None) => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![match settings.protocol {
        BackendProtocol::Http1 => b"http/1.1".to_vec(),
        BackendProtocol::Http2 => b"h2".to_vec(),
    }];
    Ok((config, name.transpose()?))
}
