//! The properties of trusted headers that hold for every input. The fuzz target `forwarded` checks them.

use std::net::IpAddr;

use holdfast_schema::config::HttpOptions;
use holdfast_schema::prefix::Prefix;
use http::{HeaderMap, HeaderValue};

use super::Origin;
use super::trust::Trust;

const CLIENT: [u8; 4] = [192, 0, 2, 7];
const PROXY: [u8; 4] = [10, 0, 0, 1];

/// Checks that a client cannot spoof its address or scheme through a forwarding header. Entries that the client
/// supplied must be removed from a header that arrives through a trusted proxy.
pub fn check(data: &[u8]) {
    let text: Vec<u8> =
        data.iter().copied().filter(|b| *b == b'\t' || !b.is_ascii_control()).collect();
    // Model a trusted proxy that copies the client's `Host` into a quoted string of `Forwarded`.
    let escaped =
        text.iter().flat_map(|b| b"\"\\".contains(b).then_some(b'\\').into_iter().chain([*b]));
    let host = Vec::from_iter(escaped);
    let forwarded = [b"host=\"", &host[..], b"\";for=192.0.2.7;proto=http, for=10.0.0.2"].concat();
    let plain = b"192.0.2.7, 10.0.0.2".as_slice();
    for (name, appended) in
        [("forwarded", &forwarded[..]), ("x-forwarded-for", plain), ("x-real-ip", plain)]
    {
        let expected = |field: &[u8]| (IpAddr::from(CLIENT), false, headers(name, &[field]));
        let joined = [&text[..], b",", appended].concat();
        assert_eq!(resolve(PROXY, name, &[&joined]), expected(appended));
        assert_eq!(resolve(PROXY, name, &[&text, appended]), expected(appended));
        assert_eq!(resolve(CLIENT, name, &[&text]), expected(&text));
        // Resolving the forwarded header again, as a backend that trusts the same proxies would, must yield the same
        // client.
        let first = resolve(PROXY, name, &[&text]);
        assert_eq!(resolve(PROXY, name, &[first.2[name].as_bytes()]), first);
    }
}

fn headers(name: &str, fields: &[&[u8]]) -> HeaderMap {
    fields
        .iter()
        .map(|field| (name.parse().unwrap(), HeaderValue::from_bytes(field).unwrap()))
        .collect()
}

/// Returns the client's address, whether the client used TLS, and the remaining headers.
fn resolve(peer: [u8; 4], name: &str, fields: &[&[u8]]) -> (IpAddr, bool, HeaderMap) {
    let options = HttpOptions {
        trusted_proxies: vec![Prefix::containing(PROXY.into(), 8)].into(),
        trusted_header: Some(name.to_owned()),
        ..HttpOptions::default()
    };
    let (mut origin, mut headers) =
        (Origin::new((peer, 1).into(), 80, false), headers(name, fields));
    let is_trusted = Trust::new(&options).unwrap().unwrap().resolve(&mut origin, &mut headers);
    assert_eq!(is_trusted, peer == PROXY);
    (origin.client.ip(), origin.is_secure, headers)
}
