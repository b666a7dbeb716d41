//! Rejects ambiguous requests and responses, which enable request smuggling (RFC 9112 sections 3 and 6).
//!
//! Two lengths, or a length together with `Transfer-Encoding`, receive status 400. After an error in the framing, the
//! proxy closes the connection. One case is not rejected: a pipelined request with both a length and
//! `Transfer-Encoding` may be forwarded without the length, as the last request of its connection. RFC 9112 permits
//! this.

use std::net::{Ipv6Addr, SocketAddr};

use http::header::{CONTENT_LENGTH, EXPECT, HOST, TRANSFER_ENCODING};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Version};

use super::{Failure, upgrade};
use crate::connection::Head;
use crate::limits::HEADER_BYTES;
use crate::routing::{Origin, Variables};

/// The values extracted from a valid request.
#[derive(Clone)]
pub(super) struct Valid {
    /// The host with its port, as the client has sent it.
    pub host: HeaderValue,
    name_length: usize,
    /// The target before any rewrite.
    target: Option<PathAndQuery>,
    /// The protocols to which the client offers to switch.
    pub upgrade: Option<HeaderValue>,
    /// Whether an HTTP/1.1 client waits for status 100 before it sends the body.
    pub awaits_continue: bool,
}

impl Valid {
    /// The values for an invalid request, which has no host and no target.
    pub fn empty() -> Valid {
        let host = HeaderValue::from_static("");
        Valid { host, name_length: 0, target: None, upgrade: None, awaits_continue: false }
    }

    pub fn variables<'a>(&'a self, origin: &'a Origin) -> Variables<'a> {
        let authority = self.host.as_bytes();
        Variables {
            origin,
            host: &authority[..self.name_length],
            authority,
            target: self.target.as_ref(),
        }
    }

    /// The host without its port and its final dot.
    pub fn host_name(&self) -> &str {
        std::str::from_utf8(&self.host.as_bytes()[..self.name_length]).unwrap_or_default()
    }
}

/// The size that the header has in HTTP/1.1.
pub(super) fn header_bytes(parts: &Parts) -> usize {
    let target = parts.uri.path_and_query().map_or(0, |target| target.as_str().len());
    let authority = parts.uri.authority().map_or(0, |authority| authority.as_str().len());
    let fields = parts.headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 4);
    parts.method.as_str().len()
        + target
        + authority
        + "  HTTP/1.1\r\n\r\n".len()
        + fields.sum::<usize>()
}

pub(super) fn request(
    parts: &Parts,
    head: Head,
    header_bytes: usize,
    is_empty: bool,
    front: SocketAddr,
) -> Result<Valid, Failure> {
    let headers = &parts.headers;
    if parts.version == Version::HTTP_2 && header_bytes > HEADER_BYTES {
        return Err(Failure::HeaderTooLarge);
    }
    if parts.method == Method::CONNECT {
        return Err(Failure::Connect);
    }
    if headers.contains_key(TRANSFER_ENCODING) {
        if head.has_content_length {
            return Err(Failure::BadFraming);
        }
        if !is_only_chunked(headers) {
            return Err(Failure::UnknownCoding);
        }
    }
    if !has_plain_length(headers) {
        return Err(Failure::BadFraming);
    }
    let path = parts.uri.path();
    if !(path.starts_with('/') || path == "*" && parts.method == Method::OPTIONS)
        || !matches!(parts.uri.scheme_str(), None | Some("http" | "https"))
    {
        return Err(Failure::BadTarget);
    }
    let host = host(parts, front).ok_or(Failure::BadHost)?;
    let name_length = name_length(host.as_bytes()).ok_or(Failure::BadHost)?;

    let is_http11 = parts.version == Version::HTTP_11;
    let expectation = headers.get(EXPECT);
    if expectation.is_some_and(|value| !value.as_bytes().eq_ignore_ascii_case(b"100-continue")) {
        return Err(Failure::UnknownExpectation);
    }
    Ok(Valid {
        host,
        name_length,
        target: parts.uri.path_and_query().cloned(),
        upgrade: upgrade::offered(headers).filter(|_| is_http11),
        awaits_continue: is_http11 && !is_empty && expectation.is_some(),
    })
}

/// Whether the framing of a backend's response is unambiguous. Removes a `Content-Length` header that lists the same
/// value several times. Beside `Transfer-Encoding`, hyper has removed it already (RFC 9112, 6.3).
pub(super) fn response(headers: &mut HeaderMap) -> bool {
    if headers.contains_key(TRANSFER_ENCODING) {
        return is_only_chunked(headers);
    }
    // Removing a repeated `Content-Length` is safe, because hyper has already rejected conflicting values and will
    // regenerate the header.
    if !has_plain_length(headers) {
        headers.remove(CONTENT_LENGTH);
    }
    true
}

fn is_only_chunked(headers: &HeaderMap) -> bool {
    let mut fields = headers.get_all(TRANSFER_ENCODING).iter();
    fields.next().is_some_and(|field| field.as_bytes().eq_ignore_ascii_case(b"chunked"))
        && fields.next().is_none()
}

/// Whether `Content-Length` is absent or a single number.
fn has_plain_length(headers: &HeaderMap) -> bool {
    let mut fields = headers.get_all(CONTENT_LENGTH).iter();
    let is_number =
        |field: &HeaderValue| !field.is_empty() && field.as_bytes().iter().all(u8::is_ascii_digit);
    fields.next().is_none_or(is_number) && fields.next().is_none()
}

fn host(parts: &Parts, front: SocketAddr) -> Option<HeaderValue> {
    let mut fields = parts.headers.get_all(HOST).iter();
    let field = fields.next();
    if fields.next().is_some() || field.is_none() && parts.version == Version::HTTP_11 {
        return None;
    }
    match (parts.uri.authority(), field) {
        // In HTTP/1 the target overrides the field. In HTTP/2 they must agree (RFC 9113 section 8.3.1).
        (Some(authority), Some(field))
            if parts.version == Version::HTTP_2
                && !field.as_bytes().eq_ignore_ascii_case(authority.as_str().as_bytes()) =>
        {
            None
        }
        (Some(authority), _) => HeaderValue::from_str(authority.as_str()).ok(),
        (None, Some(field)) => Some(field.clone()),
        (None, None) if parts.version == Version::HTTP_10 => {
            HeaderValue::try_from(front.to_string()).ok()
        }
        (None, None) => None,
    }
}

/// The length of the name in `NAME[.][:PORT]`, or `None` if the host has another form.
pub(super) fn name_length(host: &[u8]) -> Option<usize> {
    let end = if host.starts_with(b"[") {
        let close = host.iter().position(|byte| *byte == b']')?;
        std::str::from_utf8(&host[1..close]).ok()?.parse::<Ipv6Addr>().ok()?;
        close + 1
    } else {
        let in_name =
            |byte: &&u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
        host.iter().take_while(in_name).count()
    };
    let (name, port) = host.split_at(end);
    let name = name.strip_suffix(b".").unwrap_or(name);
    let valid_port = match port {
        [] => true,
        [b':', digits @ ..] => digits.len() <= 5 && digits.iter().all(u8::is_ascii_digit),
        _ => false,
    };
    (valid_port && !name.is_empty() && !name.ends_with(b".")).then_some(name.len())
}
