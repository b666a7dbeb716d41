//! Caches an endpoint's TLS settings. The endpoint's certificate is issued by the cluster's CA.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use holdfast_state_store::pki::{Authority, PkiError};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;

use super::Node;

/// How long a certificate is used before a new certificate is issued.
const RENEWAL: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// The most recently issued settings of one endpoint.
#[derive(Default)]
pub struct EndpointTls(Option<Issued>);

struct Issued {
    authority: String,
    address: Option<IpAddr>,
    at: Instant,
    config: Arc<ServerConfig>,
}

impl EndpointTls {
    /// Returns the cached TLS settings. Calls `issue` to replace them if they are due for renewal, or if the CA or the
    /// address has changed. Returns `None` while the director has no access to the CA.
    pub fn get(
        &mut self,
        node: &Node,
        address: Option<IpAddr>,
        issue: impl FnOnce(&Authority, SystemTime) -> Result<Arc<ServerConfig>, PkiError>,
    ) -> Option<TlsAcceptor> {
        let cluster = node.cluster()?;
        let authority = &cluster.ca_certificate;
        self.0.take_if(|old| {
            old.authority != *authority || old.address != address || old.at.elapsed() >= RENEWAL
        });
        if self.0.is_none() {
            let config = issue(&node.store.authority().ok()?, SystemTime::now())
                .inspect_err(
                    |error| tracing::error!(%error, "cannot configure TLS for an endpoint"),
                )
                .ok()?;
            let authority = authority.clone();
            self.0 = Some(Issued { authority, address, at: Instant::now(), config });
        }
        self.0.as_ref().map(|issued| issued.config.clone().into())
    }
}
