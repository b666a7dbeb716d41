//! Describes a request for the access log. The crate `holdfast-access-log` queues and writes the lines.

mod format;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::time::Duration;

pub use holdfast_access_log::{AccessLogs, ListenerLog};

/// The logged fields of one request, or of one connection of a `tls` listener. Absent text values are empty.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// The client's address and port.
    pub client: SocketAddr,
    /// The VIP and the port that the client used.
    pub listener: SocketAddr,
    /// The name or position of the rule that matched.
    pub rule: &'a str,
    /// The backend of the last attempt.
    pub backend: Option<SocketAddr>,
    /// The time from the request's header to the end of the response.
    pub request_time: Duration,
    /// The time that the request has waited for a backend.
    pub queue_time: Option<Duration>,
    /// The time until the header of the backend's response arrived.
    pub backend_time: Option<Duration>,
    /// The status sent to the client; 499 if the client disconnected first, and 0 for a relayed connection.
    pub status: u16,
    /// The status that the backend sent.
    pub backend_status: Option<u16>,
    /// The bytes of the request's header and body.
    pub request_length: u64,
    /// The bytes of the response's body.
    pub body_bytes_sent: u64,
    /// The request's method.
    pub method: &'a str,
    /// The request's host, or the server name on a `tls` listener.
    pub host: &'a [u8],
    /// The request's path and query.
    pub uri: &'a str,
    /// The result of [`protocol`], or `TLS`.
    pub protocol: &'a str,
    /// The `Referer` header.
    pub referer: &'a [u8],
    /// The `User-Agent` header.
    pub user_agent: &'a [u8],
    /// The reason why the exchange has failed.
    pub error: &'a str,
    /// The cause of a backend's failure, or the start of a request that could not be parsed.
    pub error_detail: &'a [u8],
    /// The value of `{request-id}`, if the request has used that variable.
    pub request_id: &'a str,
    /// The user whose password was accepted.
    pub user: &'a str,
}

impl Entry<'_> {
    /// Returns an entry that has only the addresses.
    pub fn new(client: SocketAddr, listener: SocketAddr) -> Self {
        Entry {
            client,
            listener,
            rule: "",
            backend: None,
            request_time: Duration::ZERO,
            queue_time: None,
            backend_time: None,
            status: 0,
            backend_status: None,
            request_length: 0,
            body_bytes_sent: 0,
            method: "",
            host: b"",
            uri: "",
            protocol: "",
            referer: b"",
            user_agent: b"",
            error: "",
            error_detail: b"",
            request_id: "",
            user: "",
        }
    }
}

/// Returns the name of an HTTP version in access logs.
pub fn protocol(version: http::Version) -> &'static str {
    match version {
        http::Version::HTTP_10 => "HTTP/1.0",
        http::Version::HTTP_11 => "HTTP/1.1",
        http::Version::HTTP_2 => "HTTP/2.0",
        _ => "",
    }
}
