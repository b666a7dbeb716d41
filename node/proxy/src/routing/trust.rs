//! Finds the real client behind the proxies that a listener trusts.
//!
//! The client's address may have a port. The trusted header and `X-Forwarded-Proto` are accepted from no other source,
//! and rule conditions do not see the list items that the client supplied. A proxy that quotes a client's text in
//! `Forwarded` must escape each quotation mark and backslash in that text.
//!
//! On a listener with `trusted-proxies`, the proxies enforce `allow` and `deny` instead of the directors.

use std::net::{IpAddr, SocketAddr};

use holdfast_schema::config::HttpOptions;
use holdfast_schema::endpoint::Endpoint;
use http::header::FORWARDED;
use http::{HeaderMap, HeaderName, HeaderValue};

use super::Origin;
use super::prefixes::Prefixes;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

pub(crate) struct Trust {
    proxies: Prefixes,
    /// The header that names the client; `None` for the PROXY protocol.
    header: Option<HeaderName>,
}

impl Trust {
    pub(super) fn new(options: &HttpOptions) -> anyhow::Result<Option<Trust>> {
        if options.trusted_proxies.is_empty() {
            return Ok(None);
        }
        let header = options.trusted_header.as_deref().unwrap_or("x-forwarded-for").parse()?;
        let header = (!options.trusts_proxy_protocol()).then_some(header);
        Ok(Some(Trust { proxies: Prefixes::new(&options.trusted_proxies), header }))
    }

    fn trusts(&self, peer: IpAddr) -> bool {
        self.proxies.longest(peer).is_some()
    }

    pub fn expects_proxy_header(&self, peer: IpAddr) -> bool {
        self.header.is_none() && self.trusts(peer)
    }

    /// The configured header that names the client, unless it is `Forwarded` or `X-Forwarded-For`.
    pub fn address_header(&self) -> Option<&HeaderName> {
        self.header.as_ref().filter(|name| *name != FORWARDED && *name != "x-forwarded-for")
    }

    /// If the peer is a trusted proxy, sets `origin` to the client address in the forwarding header. Also removes any
    /// entries of that header that came from the client itself. Returns whether the peer's headers are trusted.
    pub fn resolve(&self, origin: &mut Origin, headers: &mut HeaderMap) -> bool {
        let Some(name) = self.header.as_ref().filter(|_| self.trusts(origin.client.ip())) else {
            return false;
        };
        // Each proxy appends its peer's address, so the last untrusted address in a list is the client's. Drop the
        // items before it, because the client could have forged them.
        for list in [&FORWARDED, &FORWARDED_FOR].into_iter().chain(self.address_header()) {
            let is_proxy =
                |item: &&[u8]| address(list, item).is_some_and(|peer| self.trusts(peer.ip()));
            let proxies = from_last(headers, list).take_while(is_proxy).count();
            keep_last(headers, list, proxies + 1);
        }
        keep_last(headers, &FORWARDED_PROTO, 1);
        let mut scheme = from_last(headers, &FORWARDED_PROTO).next();
        for item in from_last(headers, name) {
            if name == FORWARDED {
                scheme = parameter(item, "proto").or(scheme);
            }
            let Some(client) = address(name, item) else { break };
            origin.client = client;
            if !self.trusts(client.ip()) {
                break;
            }
        }
        if let Some(scheme) = scheme {
            origin.is_secure =
                scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss");
        }
        true
    }
}

/// The address in an item of the header `name`.
fn address(name: &HeaderName, item: &[u8]) -> Option<SocketAddr> {
    let text = if name == FORWARDED { parameter(item, "for")? } else { item };
    let Endpoint { address, port } = std::str::from_utf8(text).ok()?.parse().ok()?;
    Some(SocketAddr::new(address.to_canonical(), port.unwrap_or(0)))
}

/// Shortens a list field to its last items.
fn keep_last(headers: &mut HeaderMap, name: &HeaderName, count: usize) {
    if from_last(headers, name).nth(count).is_some() {
        let mut items: Vec<_> = from_last(headers, name).take(count).collect();
        items.reverse();
        match HeaderValue::from_bytes(&items.join(&b", "[..])) {
            Ok(value) => headers.insert(name, value),
            Err(_) => headers.remove(name),
        };
    }
}

/// The items of a list field in reverse order.
fn from_last<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    headers.get_all(name).into_iter().rev().flat_map(|field| split_from_end(field.as_bytes(), b','))
}

/// Splits a text at the separators outside quoted strings. The text is read backwards. Otherwise an unclosed quote from
/// the client could hide the items appended by proxies.
fn split_from_end(text: &[u8], separator: u8) -> impl Iterator<Item = &[u8]> {
    let mut rest = Some(text);
    std::iter::from_fn(move || {
        let (text, mut is_quoted) = (rest?, false);
        let found = (0..text.len()).rfind(|at| {
            // Track whether the scan is inside a quoted string. Inside a string, a quotation mark after a backslash is
            // escaped and is ignored.
            is_quoted ^= text[*at] == b'"' && !(is_quoted && text[..*at].ends_with(b"\\"));
            text[*at] == separator && !is_quoted
        });
        rest = found.map(|at| &text[..at]);
        Some(text[found.map_or(0, |at| at + 1)..].trim_ascii())
    })
}

/// Finds the first parameter called `name` in one item of a `Forwarded` header (RFC 7239 section 4).
fn parameter<'a>(item: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let values = split_from_end(item, b';').filter_map(|pair| {
        let (key, value) = pair.split_at_checked(name.len())?;
        value.strip_prefix(b"=").filter(|_| key.eq_ignore_ascii_case(name.as_bytes()))
    });
    values.last().map(super::conditions::unquoted)
}
