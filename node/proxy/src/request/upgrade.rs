//! Passes a protocol upgrade, such as WebSocket, from an HTTP/1.1 client to its backend (RFC 9110 section 7.8).

use http::header::{CONNECTION, UPGRADE};
use http::{HeaderMap, HeaderValue};

use super::headers::{has_token, items};

/// Protocols that carry further HTTP requests, which would then evade the listener's rules.
const FORBIDDEN: [&[u8]; 4] = [b"h2c", b"h2", b"http", b"tls"];

/// Returns the protocols in a request's `Upgrade` field, without the forbidden ones.
pub(super) fn offered(headers: &HeaderMap) -> Option<HeaderValue> {
    if !headers.contains_key(UPGRADE) || !has_token(headers, &CONNECTION, "upgrade") {
        return None;
    }
    let permitted: Vec<&[u8]> = items(headers, &UPGRADE).filter(|item| may_pass(item)).collect();
    HeaderValue::from_bytes(&permitted.join(&b", "[..])).ok().filter(|value| !value.is_empty())
}

fn may_pass(protocol: &[u8]) -> bool {
    // Check every word of the item. A lenient server might recognise a forbidden protocol inside a malformed item, or
    // inside a draft name such as `h2c-14`.
    let mut words = protocol.split(|byte| !byte.is_ascii_alphanumeric());
    !protocol.is_empty()
        && !words.any(|word| FORBIDDEN.iter().any(|name| word.eq_ignore_ascii_case(name)))
}

/// Returns the protocol selected by a 101 response, provided that the request offered that protocol.
pub(super) fn selected(headers: &HeaderMap, offered: &HeaderValue) -> Option<HeaderValue> {
    let selected = headers.get(UPGRADE)?;
    let mut offered = offered.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
    offered.any(|item| item.eq_ignore_ascii_case(selected.as_bytes())).then(|| selected.clone())
}

pub(super) fn is_websocket(offered: &HeaderValue) -> bool {
    offered.as_bytes().eq_ignore_ascii_case(b"websocket")
}

pub(super) fn mark(headers: &mut HeaderMap, protocols: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, protocols);
}
