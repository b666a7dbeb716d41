//! Finds the real client behind the proxies that a listener trusts.

use std::net::{IpAddr, SocketAddr};

use holdfast_schema::admin::Endpoint;
use holdfast_schema::config::HttpOptions;
use http::header::FORWARDED;
use http::{HeaderMap, HeaderName};

use super::Origin;
use super::prefixes::Prefixes;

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

    /// The header in which backends could also look for the client's plain address.
    pub(super) fn address_header(&self) -> Option<&HeaderName> {
        self.header.as_ref().filter(|name| *name != FORWARDED && *name != "x-forwarded-for")
    }

    /// Replaces a trusted peer by the client that it names.
    pub fn resolve(&self, origin: &mut Origin, headers: &HeaderMap) {
        let Some(name) = self.header.as_ref().filter(|_| self.trusts(origin.client.ip())) else {
            return;
        };
        let mut scheme = from_last(headers, &HeaderName::from_static("x-forwarded-proto")).next();
        // Each proxy appends its own peer. Everything before the first untrusted address is that client's own text.
        for mut item in from_last(headers, name) {
            if name == FORWARDED {
                scheme = parameter(item, "proto").or(scheme);
                item = parameter(item, "for").unwrap_or_default();
            }
            let Ok(Endpoint { address, port }) = item.parse() else { break };
            origin.client = SocketAddr::new(address.to_canonical(), port.unwrap_or(0));
            if !self.trusts(origin.client.ip()) {
                break;
            }
        }
        if let Some(scheme) = scheme {
            origin.is_secure =
                ["https", "wss"].iter().any(|name| scheme.eq_ignore_ascii_case(name));
        }
    }
}

/// The items of a list field in reverse order. An item that is not text becomes empty.
fn from_last<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let fields = headers.get_all(name).into_iter().rev();
    let items = fields.flat_map(|field| field.as_bytes().rsplit(|byte| *byte == b','));
    items.map(|item| std::str::from_utf8(item.trim_ascii()).unwrap_or_default())
}

/// A parameter in an item of `Forwarded` (RFC 7239 section 4).
fn parameter<'a>(item: &'a str, name: &str) -> Option<&'a str> {
    let mut pairs = item.split(';').filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim_matches('"'))
}
