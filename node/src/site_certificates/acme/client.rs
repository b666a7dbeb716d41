//! Provides the HTTPS client with which the ACME library reaches a CA. It limits the duration and size of responses.

use std::pin::Pin;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use instant_acme::{Account, AccountBuilder, BodyWrapper, BytesResponse, Error, HttpClient};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// The time limit for one request and its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum size of a response's body.
const MAX_RESPONSE_BYTES: usize = 128 << 10;

/// A client for one CA.
#[derive(Clone)]
pub struct CaClient(Client<HttpsConnector<HttpConnector>, BodyWrapper<Bytes>>);

impl CaClient {
    /// Creates a client that verifies the server with the CA certificates in `roots`, or else with the system's. This
    /// function may read files.
    pub fn new(roots: Option<&str>) -> anyhow::Result<CaClient> {
        let (connector, config) = (HttpsConnectorBuilder::new(), ClientConfig::builder());
        let builder = match roots {
            Some(pem) => {
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
                connector.with_tls_config(config.with_root_certificates(roots).with_no_client_auth())
            }
            None => connector.with_provider_and_platform_verifier(config.crypto_provider().clone()).context(
                "cannot load the system's CA certificates (install ca-certificates, or use --directory-ca)",
            )?,
        };
        let connector = builder.https_only().enable_http1().build();
        Ok(CaClient(Client::builder(TokioExecutor::new()).build(connector)))
    }

    /// Returns a builder of an account that uses this client.
    pub fn account(&self) -> AccountBuilder {
        Account::builder_with_http(Box::new(self.clone()))
    }

    async fn exchange(self, request: Request<BodyWrapper<Bytes>>) -> anyhow::Result<BytesResponse> {
        let (parts, body) = self.0.request(request).await?.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(anyhow::Error::from_boxed)?.to_bytes();
        // An ACME server describes its errors in JSON. Any other error comes from a wrong URL or an intermediary.
        if !parts.status.is_success() && !body.trim_ascii_start().starts_with(b"{") {
            anyhow::bail!("the server responded with {}", parts.status);
        }
        Ok(Response::from_parts(parts, Full::new(body)).into())
    }
}

impl HttpClient for CaClient {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let url = request.uri().to_string();
        let exchange = tokio::time::timeout(REQUEST_TIMEOUT, self.clone().exchange(request));
        Box::pin(async move {
            let cause = match exchange.await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(error)) => format!("{error:#}"),
                Err(_) => format!("no response within {} s", REQUEST_TIMEOUT.as_secs()),
            };
            Err(Error::Other(format!("{url}: {cause}").into()))
        })
    }
}
