//! Runs the backend servers that Holdfast and the original load balancer share. The servers record which *probes*
//! (numbered test requests) reach them.
//!
//! The servers form *pools*. The members of a pool count as the same server, because two balancers may choose
//! differently among them. A server that must stay unused, such as a backup, therefore belongs in another pool.

use std::collections::HashMap;
use std::net::{IpAddr, TcpListener};
use std::sync::{Arc, Mutex};

use holdfast_tests::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Runtime;

use super::probes::HEADER;

pub const POOLS: usize = 6;
pub const MEMBERS: usize = 3;
/// A probe contains this text, followed by its number in eight digits.
pub const MARK: &str = "probe-number-";

/// If a request has this header, the server redirects it to the URL in the header. `HOST` in that URL is replaced with
/// the request's host. The response also sets cookies, and echoes each request header with the prefix `Got-`.
pub const LINK: &str = "X-Link";

/// The path at which a server acts as an authentication server. It approves the probes that have [`HEADER`].
const VERIFY: &str = "/verify";

pub fn port(pool: usize, member: usize) -> u16 {
    assert!(pool < POOLS && member < MEMBERS);
    (9100 + 10 * pool + member) as u16
}

/// The server pool that received a probe, and the normalised path that the server saw.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Arrival {
    pub pool: usize,
    /// Empty for a TLS handshake.
    pub path: String,
    /// The value of the request header `X-Seen`, which some of the imported configurations set.
    pub seen: Option<String>,
}

type Arrivals = Arc<Mutex<HashMap<u32, Arrival>>>;

/// Dropping this value stops the servers.
pub struct Servers {
    arrivals: Arrivals,
    _runtime: Runtime,
}

impl Servers {
    pub fn start(netns: &str, address: IpAddr) -> Result<Servers> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_io().build()?;
        let arrivals = Arrivals::default();
        for (pool, member) in (0..POOLS * MEMBERS).map(|n| (n / MEMBERS, n % MEMBERS)) {
            let listener =
                in_netns(netns, || Ok(TcpListener::bind((address, port(pool, member)))?))?;
            listener.set_nonblocking(true)?;
            let _context = runtime.enter();
            let (listener, arrivals) =
                (tokio::net::TcpListener::from_std(listener)?, arrivals.clone());
            runtime.spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    tokio::spawn(serve(stream, pool, arrivals.clone()));
                }
            });
        }
        Ok(Servers { arrivals, _runtime: runtime })
    }

    /// Removes and returns the record of a probe's arrival. A server records the arrival before it responds.
    pub fn take(&self, number: u32) -> Option<Arrival> {
        self.arrivals.lock().unwrap().remove(&number)
    }
}

/// Responds to a probe or to an HTTP health check, either of which may follow PROXY headers.
async fn serve(mut stream: tokio::net::TcpStream, pool: usize, arrivals: Arrivals) {
    let mut received = Vec::new();
    while stream.read_buf(&mut received).await.is_ok_and(|count| count > 0) {
        let text = String::from_utf8_lossy(&received);
        let number = text.split_once(MARK).and_then(|(_, rest)| rest.get(..8)?.parse().ok());
        let request = text.split_once(" HTTP/1.");
        if !request.map_or(number.is_some(), |(_, rest)| rest.contains("\r\n\r\n")) {
            continue;
        }
        let target = request.and_then(|(start, _)| start.rsplit(' ').next());
        let header = |name: &str| http::field(&text, name).ok().map(str::to_owned);
        if let Some(number) = number.filter(|_| target != Some(VERIFY)) {
            let path = target.map(normalize).unwrap_or_default();
            arrivals.lock().unwrap().insert(number, Arrival { pool, path, seen: header("X-Seen") });
        }
        if let Some(link) = header(LINK) {
            let link = link.replace("HOST", &header("Host").unwrap_or_default());
            let (head, body) = text.split_once("\r\n\r\n").unwrap_or_default();
            if header("Content-Length").is_some_and(|length| length != body.len().to_string()) {
                continue;
            }
            let echo: String =
                head.lines().skip(1).flat_map(|line| ["Got-", line, "\r\n"]).collect();
            let response = format!(
                "HTTP/1.1 302 Found\r\nX-Pool: {pool}\r\nX-Target: {}\r\n{echo}Location: {link}\r\n\
                 Set-Cookie: a=1; Path=/\r\nSet-Cookie: b=2; Path=/inner/b; HttpOnly\r\nX-Private: 1\r\n\
                 Content-Length: 0\r\nConnection: close\r\n\r\n",
                target.unwrap_or_default()
            );
            stream.write_all(response.as_bytes()).await.ok();
            return;
        }
        let is_refused = target == Some(VERIFY) && header(HEADER.0).is_none();
        let status = if is_refused { "401 Unauthorized" } else { "200 OK" };
        let response = format!(
            "HTTP/1.1 {status}\r\nX-Pool: {pool}\r\nX-Seen: alice\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(response.as_bytes()).await.ok();
        return;
    }
}

/// Decodes the path of a request's target, merges repeated slashes, and resolves `.` and `..` segments.
fn normalize(target: &str) -> String {
    let path = target.split('?').next().unwrap_or_default();
    let decoded = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
    let mut segments = Vec::new();
    for segment in decoded.split('/') {
        match segment {
            "" | "." => {}
            ".." => _ = segments.pop(),
            name => segments.push(name),
        }
    }
    format!("/{}", segments.join("/"))
}
