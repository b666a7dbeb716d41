//! Provides the HTTPS client with which the ACME library reaches a CA. It limits the duration and size of responses.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use holdfast_schema::cluster::AcmeSettings;
use http::header::{RETRY_AFTER, USER_AGENT};
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use instant_acme::{Account, AccountBuilder, BodyWrapper, BytesResponse, Error, HttpClient};
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc2822;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

use crate::site_certificates::now_s;

/// The time limit for one request and its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum size of a response's body.
const MAX_RESPONSE_BYTES: usize = 128 << 10;

/// The longest `Retry-After` that is honoured, in seconds. The limits of Let's Encrypt span at most a week.
const MAX_RETRY_AFTER_S: i64 = 7 * 86_400;

/// A client for one CA.
#[derive(Clone)]
pub struct CaClient {
    http: Client<HttpsConnector<HttpConnector>, BodyWrapper<Bytes>>,
    /// The latest time that an error response has named in `Retry-After`. The ACME library discards that field.
    refused_until_s: Arc<AtomicI64>,
}

impl CaClient {
    /// Creates a client for the CA of a certificate.
    pub async fn of(settings: &AcmeSettings) -> anyhow::Result<CaClient> {
        let roots = settings.directory_ca.clone();
        tokio::task::spawn_blocking(move || CaClient::new(roots.as_deref())).await?
    }

    /// Creates a client that verifies the server with the CA certificates in `roots`, or else with the system's. This
    /// function may read files.
    fn new(roots: Option<&str>) -> anyhow::Result<CaClient> {
        let (connector, config) =
            (HttpsConnectorBuilder::new(), holdfast_common::tls::client_builder());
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
        let http = Client::builder(TokioExecutor::new()).build(connector);
        Ok(CaClient { http, refused_until_s: Arc::default() })
    }

    /// Returns a builder of an account that uses this client.
    pub fn account(&self) -> AccountBuilder {
        Account::builder_with_http(Box::new(self.clone()))
    }

    /// The earliest time at which the CA accepts another attempt, in seconds since the Unix epoch. It is 0 if the CA
    /// has not requested a delay.
    pub fn refused_until_s(&self) -> i64 {
        self.refused_until_s.load(Ordering::Relaxed)
    }

    /// Fetches a JSON document that needs no account. Returns it with the response's `Retry-After` in seconds.
    pub async fn get(&self, url: &str) -> anyhow::Result<(Value, Option<i64>)> {
        let agent = concat!("holdfast/", env!("CARGO_PKG_VERSION"));
        let request = Request::get(url).header(USER_AGENT, agent).body(BodyWrapper::default())?;
        let BytesResponse { parts, mut body } = self.request(request).await?;
        anyhow::ensure!(parts.status.is_success(), "{url}: the CA responded with {}", parts.status);
        let body = body.into_bytes().await.map_err(anyhow::Error::from_boxed)?;
        let delay_s = parts.headers.get(RETRY_AFTER).and_then(|value| delay_s(value, now_s()));
        Ok((serde_json::from_slice(&body).with_context(|| format!("{url} is not JSON"))?, delay_s))
    }

    async fn exchange(self, request: Request<BodyWrapper<Bytes>>) -> anyhow::Result<BytesResponse> {
        let (mut parts, body) = self.http.request(request).await?.into_parts();
        let (now_s, given) = (now_s(), parts.headers.remove(RETRY_AFTER));
        if let Some(delay_s) = given.and_then(|value| delay_s(&value, now_s)) {
            // Replace the header with the bounded delay, because the ACME library panics on a delay that overflows the
            // clock.
            parts.headers.insert(RETRY_AFTER, delay_s.into());
            if !parts.status.is_success() {
                self.refused_until_s.fetch_max(now_s + delay_s, Ordering::Relaxed);
            }
        }
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(anyhow::Error::from_boxed)?.to_bytes();
        // An ACME server describes its errors in JSON. Any other error comes from a wrong URL or an intermediary.
        if !parts.status.is_success() && !body.trim_ascii_start().starts_with(b"{") {
            anyhow::bail!("the server responded with {}", parts.status);
        }
        Ok(Response::from_parts(parts, Full::new(body)).into())
    }
}

/// Converts a `Retry-After` value, which is a number of seconds or a date, to a bounded number of seconds.
fn delay_s(value: &HeaderValue, now_s: i64) -> Option<i64> {
    let text = value.to_str().ok()?.trim();
    let delay_s = match text.parse::<u64>() {
        Ok(seconds) => i64::try_from(seconds).unwrap_or(i64::MAX),
        Err(_) => OffsetDateTime::parse(text, &Rfc2822).ok()?.unix_timestamp() - now_s,
    };
    Some(delay_s.clamp(0, MAX_RETRY_AFTER_S))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_a_bounded_number_or_date() {
        for (text, expected) in [
            ("120", Some(120)),
            ("Thu, 01 Jan 1970 01:00:00 GMT", Some(3_500)),
            ("Thu, 01 Jan 1970 00:00:01 GMT", Some(0)),
            ("18446744073709551615", Some(MAX_RETRY_AFTER_S)),
            ("-1", None),
            ("soon", None),
        ] {
            assert_eq!(delay_s(&HeaderValue::from_static(text), 100), expected, "{text}");
        }
    }
}
