//! Reads the backends under a key prefix in etcd, through the JSON gateway of etcd's v3 API.
//!
//! The leader polls up to 20,000 keys, and tries the next endpoint after a failure or 3 s.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use holdfast_common::text::abridged;
use holdfast_config::{TextError, decode_lossy};
use holdfast_schema::config::{DiscoverySpec, EtcdEndpoint, limits, parse_endpoint};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};

use super::answer::{Answer, Entry};
use super::file;

/// The time limit for one endpoint. A member that has lost its majority accepts a request, but does not answer it.
const ENDPOINT_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum number of keys under a prefix.
const MAX_KEYS: usize = 2 * limits::BACKENDS;

/// The maximum size of a response.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// A client for one source.
#[derive(Default)]
pub struct Etcd {
    /// The index of the endpoint that answered last. The next query begins with it.
    preferred: usize,
}

impl Etcd {
    /// Queries the endpoints in turn until one answers. The TLS files are read each time, so they can be replaced.
    pub async fn query(&mut self, folder: &Path, source: &DiscoverySpec) -> Result<Answer, String> {
        let tls = connector(folder, source).await.map_err(|error| format!("{error:#}"))?;
        let mut errors = Vec::new();
        for index in (self.preferred..source.endpoints.len()).chain(0..self.preferred) {
            let url = &source.endpoints[index];
            let range =
                tokio::time::timeout(ENDPOINT_TIMEOUT, fetch(url, tls.as_ref(), source.target()))
                    .await;
            match range.unwrap_or_else(|_| Err(anyhow!("no answer within {ENDPOINT_TIMEOUT:?}"))) {
                Ok(range) => {
                    self.preferred = index;
                    return to_answer(&range, source.port);
                }
                Err(error) => errors.push(format!("{url}: {error:#}")),
            }
        }
        Err(errors.join("; "))
    }
}

async fn connector(folder: &Path, source: &DiscoverySpec) -> anyhow::Result<Option<TlsConnector>> {
    let Some(ca_file) = &source.ca_file else { return Ok(None) };
    let mut roots = RootCertStore::empty();
    for certificate in certificates(folder, ca_file).await? {
        roots.add(certificate).with_context(|| format!("{ca_file} has an invalid certificate"))?;
    }
    let builder = holdfast_common::tls::client_builder().with_root_certificates(roots);
    let config = match (&source.certificate_file, &source.key_file) {
        (Some(certificate_file), Some(key_file)) => {
            let pem = read_pem(folder, key_file).await?;
            let key = PrivateKeyDer::from_pem_slice(&pem)
                .map_err(|_| anyhow!("{key_file} has no PEM private key"))?;
            builder
                .with_client_auth_cert(certificates(folder, certificate_file).await?, key)
                .with_context(|| format!("cannot use {certificate_file} with {key_file}"))?
        }
        _ => builder.with_no_client_auth(),
    };
    Ok(Some(TlsConnector::from(Arc::new(config))))
}

async fn read_pem(folder: &Path, name: &str) -> anyhow::Result<Vec<u8>> {
    let bytes = file::read(folder, name).await.map_err(anyhow::Error::msg)?;
    let text =
        decode_lossy(&bytes).map_err(|e| anyhow!("{}; {}", e.in_file(name), TextError::HINT))?;
    Ok(text.into())
}

async fn certificates(folder: &Path, name: &str) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let pem = read_pem(folder, name).await?;
    // The parser's error is dropped, because it may quote the file.
    let all =
        CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>().unwrap_or_default();
    ensure!(!all.is_empty(), "{name} has no PEM certificate");
    Ok(all)
}

/// The response to a range request. The gateway omits empty fields, and encodes keys and values in base64.
#[derive(Deserialize)]
struct Range {
    /// Required, so that other JSON is not mistaken for an empty range.
    #[serde(rename = "header")]
    _header: serde::de::IgnoredAny,
    #[serde(default)]
    kvs: Vec<KeyValue>,
    #[serde(default)]
    more: bool,
}

#[derive(Deserialize)]
struct KeyValue {
    key: String,
    #[serde(default)]
    value: String,
}

async fn fetch(url: &str, tls: Option<&TlsConnector>, prefix: &str) -> anyhow::Result<Range> {
    let endpoint = EtcdEndpoint::parse(url).context("the URL is invalid")?;
    // The range ends before the first key that does not begin with the prefix. UTF-8 never contains the byte 255.
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().context("the prefix is empty")? += 1;
    let body =
        json!({ "key": BASE64.encode(prefix), "range_end": BASE64.encode(end), "limit": MAX_KEYS });
    let uri: http::Uri = url.parse()?;
    let request = http::Request::post("/v3/kv/range")
        .header(http::header::HOST, uri.authority().context("the URL has no host")?.as_str())
        .header(http::header::CONTENT_TYPE, "application/json")
        .body(Full::from(body.to_string()))?;
    let stream = TcpStream::connect((endpoint.host.as_str(), endpoint.port)).await?;
    let (status, body) = match tls.filter(|_| endpoint.tls) {
        Some(tls) => {
            exchange(tls.connect(ServerName::try_from(endpoint.host)?, stream).await?, request)
                .await?
        }
        None => exchange(stream, request).await?,
    };
    if !status.is_success() {
        bail!("HTTP status {}: {}", status.as_u16(), refusal(&String::from_utf8_lossy(&body)));
    }
    serde_json::from_slice(&body).map_err(|_| anyhow!("the response is not from etcd's v3 API"))
}

/// Describes the body of an error response.
fn refusal(body: &str) -> String {
    // Both texts mean that etcd's authentication is enabled. The first is the error for a client certificate with a
    // common name, and the second for a request without a user.
    if ["CommonName of client", "user name is empty"].iter().any(|text| body.contains(text)) {
        return "etcd's authentication is enabled, which discovery does not support".to_owned();
    }
    abridged(body.trim(), 100)
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: http::Request<Full<Bytes>>,
) -> anyhow::Result<(http::StatusCode, Bytes)> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // Dropping the set closes the connection, also after a timeout.
    let mut driver = tokio::task::JoinSet::new();
    driver.spawn(connection);
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
    Ok((
        head.status,
        body.map_err(|error| anyhow!("cannot read the response: {error}"))?.to_bytes(),
    ))
}

fn to_answer(range: &Range, port: Option<u16>) -> Result<Answer, String> {
    if range.more {
        return Err(format!("the prefix has more than {MAX_KEYS} keys; use a longer prefix"));
    }
    let text = |base64: &str| {
        String::from_utf8_lossy(&BASE64.decode(base64).unwrap_or_default()).into_owned()
    };
    let mut answer = Answer::default();
    for KeyValue { key, value } in &range.kvs {
        match parse_value(text(value).trim(), port) {
            Ok(entry) => answer.entries.push(entry),
            Err(cause) => answer.invalid.push(format!("key {} {cause}", abridged(&text(key), 80))),
        }
    }
    Ok(answer)
}

/// Parses `ADDRESS[:PORT]`, `{"address": ..., "weight": ...}`, or etcd's naming format, in which the address is `Addr`
/// and the weight is in `Metadata`.
fn parse_value(text: &str, port: Option<u16>) -> Result<Entry, String> {
    let json: Value = serde_json::from_str(text).unwrap_or_default();
    let address = json["address"].as_str().or(json["Addr"].as_str()).unwrap_or(text);
    // Older versions of etcd's naming library mark a deleted endpoint in this way.
    if json["Op"] == 1 {
        return Err("is marked as deleted".to_owned());
    }
    let address = parse_endpoint(address).map_err(|_| "is not IP-ADDRESS[:PORT]".to_owned())?;
    let weight =
        [&json["weight"], &json["Metadata"]["weight"]].into_iter().find(|weight| !weight.is_null());
    let max = *limits::WEIGHT.end();
    let weight = weight.map(|weight| match weight.as_u64() {
        Some(weight) if weight <= u64::from(max) => Ok(weight as u16),
        _ => Err(format!("has a weight that is not a number from 0 to {max}")),
    });
    Ok(Entry::new(address, port, weight.transpose()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_have_three_forms() {
        for (value, address, weight) in [
            ("10.0.0.1:81", "10.0.0.1:81", None),
            ("2001:db8::1", "[2001:db8::1]:80", None),
            (r#"{"address": "10.0.0.1", "weight": 7}"#, "10.0.0.1:80", Some(7)),
            (r#"{"Op": 0, "Addr": "10.0.0.1:82", "Metadata": null}"#, "10.0.0.1:82", None),
            (r#"{"Addr": "10.0.0.1:82", "Metadata": {"weight": 3}}"#, "10.0.0.1:82", Some(3)),
        ] {
            let expected = Entry { address: address.parse().unwrap(), rank: 0, weight };
            assert_eq!(parse_value(value, Some(80)), Ok(expected));
        }
        for value in [
            "",
            "app:80",
            "[1]",
            "{",
            r#"{"address": "10.0.0.1", "weight": 1001}"#,
            r#"{"Op": 1, "Addr": "10.0.0.1:82"}"#,
        ] {
            assert!(parse_value(value, None).is_err(), "{value}");
        }
    }

    #[test]
    fn enabled_authentication_is_named_as_the_cause() {
        for body in [
            "CommonName of client sending a request against gateway will be ignored",
            r#"{"error":"etcdserver: user name is empty","code":3}"#,
        ] {
            assert!(refusal(body).contains("authentication is enabled"));
        }
        assert_eq!(refusal("not found\n"), "not found");
    }

    #[test]
    fn invalid_value_is_reported_with_escaped_key() {
        let pair = |key: &str, value: &str| json!({ "key": BASE64.encode(key), "value": BASE64.encode(value) });
        let mut range =
            json!({ "header": {}, "kvs": [pair("/a\n\u{1b}", "x"), pair("/b", "10.0.0.1:80\n")] });
        let answer = to_answer(&Range::deserialize(&range).unwrap(), None).unwrap();
        assert_eq!(answer.invalid, [r"key /a\n\u{1b} is not IP-ADDRESS[:PORT]"]);
        assert_eq!(answer.entries.len(), 1);
        range["more"] = true.into();
        assert!(
            to_answer(&Range::deserialize(&range).unwrap(), None).is_err(),
            "a partial list must drain nothing"
        );
    }
}
