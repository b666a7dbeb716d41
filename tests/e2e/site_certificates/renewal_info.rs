//! Tests ACME Renewal Information and `Retry-After`. Debian's Pebble has neither, so a relay in front of it adds them.

use std::io::{BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use holdfast_tests::prelude::*;
use quinn::rustls::pki_types::pem::PemObject;
use quinn::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use quinn::rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::acme::{CLIENT, Pebble, wait_for};
use super::{add_listeners, listed, wait_until_presented};

const PORT: u16 = 14_001;

/// The requests that the relay has received.
#[derive(Default)]
struct Log {
    /// The identifiers of the certificates that were queried.
    queries: Vec<String>,
    /// Each order's first domain name, and its `replaces` field.
    orders: Vec<(String, Option<String>)>,
}

/// A CA that requests the immediate renewal of every certificate. It refuses `replaces` for `site.test`, and all orders
/// for `limited.test`.
struct Relay {
    tls: Arc<ServerConfig>,
    log: Mutex<Log>,
    /// The namespace in which Pebble runs.
    netns: String,
}

impl Relay {
    fn serve(&self, stream: TcpStream) -> Result<()> {
        stream.set_read_timeout(Some(TIMEOUT))?;
        let connection = ServerConnection::new(self.tls.clone())?;
        let mut stream = BufReader::new(StreamOwned::new(connection, stream));
        let (head, body) = http::read_message(&mut stream)?;
        let words: Vec<&str> = head.splitn(3, ' ').collect();
        let (head, body) = self.respond(words[0], words[1], &body)?;
        let length = body.len();
        write!(
            stream.get_mut(),
            "{head}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
        )?;
        Ok(stream.get_mut().flush()?)
    }

    /// Returns the response's head and body. The head has no `Content-Length` or `Transfer-Encoding`.
    fn respond(&self, method: &str, path: &str, body: &str) -> Result<(String, String)> {
        let mut log = self.log.lock().expect("no thread has panicked");
        let refusal = |head: &str, status: u16, kind: &str| {
            let kind = format!("urn:ietf:params:acme:error:{kind}");
            Ok((head.to_owned(), json!({ "type": kind, "status": status }).to_string()))
        };
        if let Some(id) = path.strip_prefix("/renewal/") {
            log.queries.push(id.to_owned());
            let window = json!({ "start": "2020-01-01T00:00:00Z", "end": "2020-01-02T00:00:00Z" });
            let head = "HTTP/1.1 200 OK\r\nRetry-After: 0".to_owned();
            return Ok((head, json!({ "suggestedWindow": window }).to_string()));
        }
        let mut addition = None;
        if path == "/dir" {
            addition = Some(("renewalInfo", format!("https://{CLIENT}:{PORT}/renewal")));
        } else if path == "/order-plz" {
            let signed: Value = serde_json::from_str(body)?;
            let payload =
                URL_SAFE_NO_PAD.decode(signed["payload"].as_str().context("no payload")?)?;
            let order: Value = serde_json::from_slice(&payload)?;
            let host = order["identifiers"][0]["value"].as_str().context("no identifier")?;
            let replaces = order["replaces"].as_str().map(str::to_owned);
            log.orders.push((host.to_owned(), replaces.clone()));
            if host == "limited.test" {
                return refusal("HTTP/1.1 429 Limited\r\nRetry-After: 7200", 429, "rateLimited");
            } else if host == "site.test" && replaces.is_some() {
                return refusal("HTTP/1.1 409 Conflict", 409, "alreadyReplaced");
            }
            addition = replaces.map(|id| ("replaces", id));
        }
        let (head, mut body) = forward(&self.netns, method, path, body)?;
        if let Some((key, value)) = addition {
            let mut object: Value = serde_json::from_str(&body)?;
            object[key] = value.into();
            body = object.to_string();
        }
        Ok((head, body))
    }
}

/// Sends a request to Pebble. The `Host` header names the relay, so that the URLs in Pebble's response point to the
/// relay too.
fn forward(netns: &str, method: &str, path: &str, body: &str) -> Result<(String, String)> {
    let mut curl = command_in(netns, "curl");
    curl.args(["-qsSik", "--http1.1", "--noproxy", "*", "-H", "Expect:", "--connect-to"]);
    curl.args([format!("::{CLIENT}:14000"), format!("https://{CLIENT}:{PORT}{path}")]);
    match method {
        "POST" => curl.args(["-H", "Content-Type: application/jose+json", "--data-raw", body]),
        "HEAD" => curl.arg("--head"),
        _ => &mut curl,
    };
    let response = stdout_of(&mut curl)?;
    let (head, body) = response.split_once("\r\n\r\n").context("the response has no head")?;
    let is_framing =
        |l: &&str| l.starts_with("Content-Length") || l.starts_with("Transfer-Encoding");
    let lines: Vec<&str> = head.lines().filter(|line| !is_framing(line)).collect();
    Ok((lines.join("\r\n"), body.to_owned()))
}

#[test]
fn ca_can_advance_a_renewal_and_delay_a_retry() -> Result<()> {
    let lab = Lab::serving(1, 1, 1, &["--proxies"])?;
    let pebble = Pebble::start(&lab, lab.spare_vips[0], 90 * 86_400)?;
    let tls = holdfast_common::tls::server_builder().with_no_client_auth().with_single_cert(
        vec![CertificateDer::from_pem_file(&pebble.own.chain)?],
        PrivateKeyDer::from_pem_file(&pebble.own.key)?,
    )?;
    let netns = lab.client().to_owned();
    let relay = Arc::new(Relay { tls: Arc::new(tls), log: Mutex::default(), netns });
    let shared = relay.clone();
    net::serve(lab.client(), SocketAddr::new(CLIENT.parse()?, PORT), move |stream| {
        shared.serve(stream).unwrap_or_else(|error| println!("relay: {error:#}"));
    })?;
    order_certificates(&lab, &pebble, &relay)?;
    drop(pebble);
    lab.down()
}

fn order_certificates(lab: &Lab, pebble: &Pebble, relay: &Relay) -> Result<()> {
    let cluster = Cluster::of(lab);
    let options = pebble.options.replace(":14000/", &format!(":{PORT}/"));
    for (name, host) in
        [("site", "www.site.test"), ("apex", "site.test"), ("limited", "limited.test")]
    {
        cluster
            .holdfast(&format!("certificate add {name} --acme {host} {options} --agree-terms"))?;
    }
    let vip = add_listeners(lab, &cluster)?;
    let limited = wait_for(&cluster, "limited", "/state", "failing".into())?;
    let delay_s = limited["acme"]["next_attempt_in_s"].as_u64().unwrap_or_default();
    ensure!((7_000..=7_200).contains(&delay_s), "{limited}");

    eventually("both certificates are renewed", TIMEOUT, || {
        ensure!(pebble.count("Issued certificate serial")? == 4);
        for name in ["site", "apex"] {
            ensure!(listed(&cluster, name)?["state"] == "valid");
        }
        Ok(())
    })?;
    wait_until_presented(lab, vip, &pebble.root)?;
    let log = relay.log.lock().expect("no thread has panicked");
    ensure!(log.queries.len() == 2, "a window in the past must not cause a loop of orders");
    let replaced = |name: &str| -> Vec<bool> {
        let orders = log.orders.iter().filter(|(host, _)| host == name);
        orders.map(|(_, id)| id.as_ref().is_some_and(|id| log.queries.contains(id))).collect()
    };
    ensure!(replaced("www.site.test") == [false, true], "{:?}", log.orders);
    ensure!(replaced("site.test") == [false, true, false], "{:?}", log.orders);
    ensure!(replaced("limited.test") == [false], "{:?}", log.orders);
    Ok(())
}
