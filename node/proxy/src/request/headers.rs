//! Reads and removes hop-by-hop fields, and sets the fields that describe the client.

use std::net::IpAddr;
use std::time::Duration;

use holdfast_schema::config::HttpOptions;
use http::header::{
    AUTHORIZATION, CONNECTION, CONTENT_TYPE, COOKIE, HOST, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION,
    WWW_AUTHENTICATE,
};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use super::validate::Valid;
use crate::routing::{Origin, canonical};

const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

/// The items of a field whose value is a comma-separated list.
pub(super) fn items<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let fields = headers.get_all(name).into_iter();
    fields.flat_map(|field| field.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
}

pub(crate) fn has_token(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    items(headers, name).any(|item| item.eq_ignore_ascii_case(token.as_bytes()))
}

pub(crate) fn address(address: IpAddr) -> HeaderValue {
    HeaderValue::try_from(address.to_string())
        .expect("an IP address consists of visible characters")
}

/// Sets the header fields that give a server the client's address, the scheme and the host.
pub(super) fn describe_client(
    headers: &mut HeaderMap,
    valid: &Valid,
    origin: &Origin,
    client: HeaderValue,
) {
    let scheme = if origin.is_secure {
        const { HeaderValue::from_static("https") }
    } else {
        const { HeaderValue::from_static("http") }
    };
    headers.insert(HOST, valid.host.clone());
    headers.insert(FORWARDED_FOR, client);
    headers.insert(FORWARDED_PROTO, scheme);
    headers.insert(FORWARDED_HOST, valid.host.clone());
}

/// Removes the fields that a client must not send as trailers, because some servers merge trailers into the header.
pub(super) fn prepare_request_trailers(trailers: &mut HeaderMap) {
    remove_where(trailers, |name| {
        is_hop_by_hop(name) || HttpOptions::is_forwarding_header(&canonical(name)) || *name == HOST
    });
}

pub(super) fn prepare_response(headers: &mut HeaderMap) {
    remove_connection_options(headers);
    headers.remove(CONNECTION);
    remove_where(headers, is_hop_by_hop);
}

/// Whether a response has a media type whose body need not end.
#[inline]
pub(super) fn is_endless(headers: &HeaderMap) -> bool {
    const TYPES: [&[u8]; 3] =
        [b"text/event-stream", b"application/grpc", b"multipart/x-mixed-replace"];
    let value = headers.get(CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
    TYPES
        .iter()
        .any(|name| value.get(..name.len()).is_some_and(|start| start.eq_ignore_ascii_case(name)))
}

/// Whether a message belongs to a gRPC call. gRPC-Web does not count, because it sends its status in the body.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let subtype = headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.as_bytes().strip_prefix(b"application/grpc"));
    matches!(subtype, Some([] | [b'+' | b';', ..]))
}

/// Whether a request uses connection-based authentication, such as NTLM (RFC 4559 section 6).
pub(super) fn authenticates_connection(request: &HeaderMap) -> bool {
    has_connection_scheme(request, &AUTHORIZATION)
        || has_connection_scheme(request, &PROXY_AUTHORIZATION)
}

/// Whether a response asks for connection-based authentication.
pub(super) fn challenges_connection(status: StatusCode, response: &HeaderMap) -> bool {
    match status {
        StatusCode::UNAUTHORIZED => has_connection_scheme(response, &WWW_AUTHENTICATE),
        StatusCode::PROXY_AUTHENTICATION_REQUIRED => {
            has_connection_scheme(response, &PROXY_AUTHENTICATE)
        }
        _ => false,
    }
}

fn has_connection_scheme(headers: &HeaderMap, name: &HeaderName) -> bool {
    // `nego` covers Negotiate and Nego2.
    let schemes = [&b"ntlm"[..], b"nego", b"kerberos"];
    items(headers, name).any(|item| {
        schemes.iter().any(|scheme| {
            item.get(..scheme.len()).is_some_and(|start| start.eq_ignore_ascii_case(scheme))
        })
    })
}

/// The time in `Keep-Alive: timeout=SECONDS`.
pub(super) fn keep_alive_timeout(response: &HeaderMap) -> Option<Duration> {
    items(response, &KEEP_ALIVE).find_map(|item| {
        let (name, value) = std::str::from_utf8(item).ok()?.split_once('=')?;
        let seconds: u32 = value.trim().trim_matches('"').parse().ok()?;
        name.trim().eq_ignore_ascii_case("timeout").then(|| Duration::from_secs(seconds.into()))
    })
}

/// Removes the fields that `Connection` names, except those that the proxy itself interprets.
pub(super) fn remove_connection_options(headers: &mut HeaderMap) {
    let named = items(headers, &CONNECTION).filter(|item| {
        ![&b"keep-alive"[..], b"close", b"content-length", b"host"]
            .iter()
            .any(|kept| item.eq_ignore_ascii_case(kept))
    });
    let named: Vec<HeaderName> =
        named.filter_map(|item| HeaderName::from_bytes(item).ok()).collect();
    for name in named.iter().filter(|name| !is_hop_by_hop(name)) {
        headers.remove(name);
    }
}

pub(super) fn remove_where(headers: &mut HeaderMap, mut unwanted: impl FnMut(&HeaderName) -> bool) {
    let names: Vec<HeaderName> = headers.keys().filter(|name| unwanted(name)).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

pub(super) fn is_hop_by_hop(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "connection"
            | "keep-alive"
            | "proxy-connection"
            | "te"
            | "transfer-encoding"
            | "upgrade"
            | "http2-settings"
    )
}

/// Joins the cookies that HTTP/2 clients send in separate fields (RFC 9113 section 8.2.3).
pub(super) fn join_cookies(headers: &mut HeaderMap) {
    let fields = headers.get_all(COOKIE);
    if fields.iter().nth(1).is_some() {
        let joined = fields.iter().map(HeaderValue::as_bytes).collect::<Vec<_>>().join(&b"; "[..]);
        if let Ok(joined) = HeaderValue::from_bytes(&joined) {
            headers.insert(COOKIE, joined);
        }
    }
}
