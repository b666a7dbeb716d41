//! Performs the TLS handshake of a health check. The backend is not authenticated, because a check tests only whether
//! the backend serves, and backends commonly have certificates of a private CA or for the service's public name.

use std::sync::{Arc, LazyLock};

use holdfast_schema::config::CheckType;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, Error, crypto};

use crate::backends::health::failure::Failure;
use crate::backends::health::target::Target;

type Config = LazyLock<Result<Arc<ClientConfig>, Error>>;

static WITHOUT_ALPN: Config = LazyLock::new(|| config(Vec::new()));
static HTTP2: Config = LazyLock::new(|| config(vec![b"h2".to_vec()]));

fn config(alpn_protocols: Vec<Vec<u8>>) -> Result<Arc<ClientConfig>, Error> {
    let provider = crypto::ring::default_provider();
    let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(holdfast_common::tls::any_server())
        .with_no_client_auth();
    config.alpn_protocols = alpn_protocols;
    // A resumed session would not show whether the server can complete a new client's handshake.
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

pub(super) async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    target: &Target,
) -> Result<TlsStream<S>, Failure> {
    let check = &target.health.check;
    let config = if check.kind == CheckType::Grpc { &HTTP2 } else { &WITHOUT_ALPN };
    let config = config.as_ref().map_err(|error| Failure::Setup(format!("TLS: {error}")))?;
    // An IP address is not sent as a server name.
    let name = check.host.as_deref().and_then(server_name).unwrap_or(target.address.ip().into());
    let connecting = TlsConnector::from(config.clone()).connect(name, stream);
    connecting.await.map_err(|error| Failure::of_io("TLS handshake", &error))
}

/// The server name in the value of a `Host` header, which may end with a port.
fn server_name(host: &str) -> Option<ServerName<'static>> {
    ServerName::try_from(host.split(':').next()?.to_owned()).ok()
}
