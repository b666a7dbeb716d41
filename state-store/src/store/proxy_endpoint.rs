//! Builds the TLS settings with which a director serves proxies.

use std::sync::Arc;

use holdfast_common::tls::any_client;
use rustls::ServerConfig;

use super::Store;
use crate::error::StoreError;

impl Store {
    /// TLS settings that present this director's key and accept any client that has the key of its certificate. The
    /// caller must compare that key with the proxies' keys. Proxies check only the director's key, so the settings
    /// remain usable after the certificate has expired.
    pub fn proxy_endpoint_tls(&self) -> Result<Arc<ServerConfig>, StoreError> {
        let identity =
            self.member()?.tls_identity().map_err(|e| self.shared.control_db.corrupt(e))?;
        let mut config = ServerConfig::builder_with_provider(crate::peer::tls::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .and_then(|builder| {
                let builder = builder.with_client_cert_verifier(any_client());
                builder.with_single_cert(identity.chain(), identity.key())
            })
            .map_err(|e| self.shared.control_db.corrupt(e))?;
        // Without resumption, every connection proves its key.
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }
}
