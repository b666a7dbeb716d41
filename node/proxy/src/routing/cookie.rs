//! Reads and writes the cookie that keeps a client on its backend.
//!
//! The cookie has an entry for each group that the client has used, most recent first, so that the rules of a listener
//! do not overwrite each other's choice. An entry consists of the tags of the group and the backend, the time of its
//! expiry, and a MAC. With `cookie = "application"`, the entries and a `~` precede the application's value.
//!
//! One cookie holds the client's backends in up to eight groups.

use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use holdfast_schema::config::{CookieMode, ListenerProtocol, ListenerSpec, SameSite};
use http::header::{COOKIE, Entry as HeaderEntry, SET_COOKIE};
use http::{HeaderMap, HeaderName, HeaderValue};
use ring::hmac;

use super::{Backend, Group, derive, leading};

const SIGNED_BYTES: usize = 18;
const ENTRY_BYTES: usize = 30;
/// The length of an entry in base64.
const ENTRY_TEXT: usize = 40;
const MAX_ENTRIES: usize = 8;
const END_OF_MARK: u8 = b'~';

pub(crate) struct Cookie {
    mode: CookieMode,
    name: String,
    lifetime_seconds: Option<u32>,
    attributes: String,
    key: hmac::Key,
}

#[derive(Clone, Copy)]
pub(super) struct Entry([u8; ENTRY_BYTES]);

impl Entry {
    pub fn group(&self) -> [u8; 6] {
        leading(&self.0)
    }

    pub fn backend(&self) -> [u8; 8] {
        leading(&self.0[6..])
    }

    /// Seconds since 1970.
    fn expiry(&self) -> u32 {
        u32::from_be_bytes(leading(&self.0[14..]))
    }
}

/// The persistence data that a client has presented in its cookie.
#[derive(Default)]
pub(crate) struct Presented {
    /// The entries that are authentic and have not expired.
    entries: Vec<Entry>,
    session: Vec<u8>,
}

impl Presented {
    pub(super) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// The value of the application's cookie.
    pub(super) fn session(&self) -> Option<&[u8]> {
        Some(self.session.as_slice()).filter(|session| !session.is_empty())
    }
}

impl Cookie {
    pub(super) fn new(
        mode: CookieMode,
        listener: &ListenerSpec,
        secret: &hmac::Key,
    ) -> anyhow::Result<Cookie> {
        let name = listener.options.http.cookie_name().to_owned();
        // Validate the name as a header name, because cookie names have the same syntax (a token).
        anyhow::ensure!(name.parse::<HeaderName>().is_ok(), "{name:?} is not a cookie name");
        let lifetime_seconds = listener.options.http.cookie_lifetime_ms.map(|ms| ms.div_ceil(1000));
        let mut attributes = "; Path=/; HttpOnly".to_owned();
        let same_site = listener.options.http.cookie_same_site;
        if listener.protocol == ListenerProtocol::Https || same_site == Some(SameSite::None) {
            attributes.push_str("; Secure");
        }
        attributes.extend(same_site.map(|value| match value {
            SameSite::Strict => "; SameSite=Strict",
            SameSite::Lax => "; SameSite=Lax",
            SameSite::None => "; SameSite=None",
        }));
        attributes.extend(lifetime_seconds.map(|seconds| format!("; Max-Age={seconds}")));
        let key = hmac::Key::new(hmac::HMAC_SHA256, &derive(secret, "cookie", &[]));
        Ok(Cookie { mode, name, lifetime_seconds, attributes, key })
    }

    /// Removes the persistence data from a request and returns that data. The data is either the proxy's own cookie or
    /// a prefix on the application's cookie. The request must have at most one `Cookie` field.
    pub fn take(&self, headers: &mut HeaderMap) -> Presented {
        let mut presented = Presented::default();
        let Some(field) = headers.get(COOKIE) else { return presented };
        let mut kept = Vec::with_capacity(field.len());
        let mut found = false;
        for pair in field.as_bytes().split(|byte| *byte == b';') {
            let Some(start) = self.start_of_value(pair) else {
                kept.extend_from_slice(pair);
                kept.push(b';');
                continue;
            };
            let (entries, session) = match self.mode {
                CookieMode::Insert => (pair[start..].trim_ascii_end(), &[][..]),
                CookieMode::Application => split_mark(&pair[start..]),
            };
            if self.mode == CookieMode::Application {
                kept.extend([&pair[..start], session, b";"].into_iter().flatten());
            }
            if !std::mem::replace(&mut found, true) {
                let entries = entries.as_chunks::<ENTRY_TEXT>().0.iter().take(MAX_ENTRIES);
                presented.entries = entries.filter_map(|text| self.verify(text)).collect();
                presented.session = session.to_vec();
            }
        }
        if found {
            kept.pop();
            match HeaderValue::from_bytes(kept.trim_ascii()) {
                Ok(value) if !value.is_empty() => headers.insert(COOKIE, value),
                _ => headers.remove(COOKIE),
            };
        }
        presented
    }

    /// Sets or updates the cookie in a response, so that it identifies `backend`.
    pub fn set(
        &self,
        headers: &mut HeaderMap,
        presented: &Presented,
        group: &Group,
        backend: &Backend,
    ) {
        match self.mode {
            CookieMode::Insert => {
                if presented.entries.iter().any(|entry| entry.backend() == backend.tag) {
                    return;
                }
                let entries = self.entries(presented, group, backend);
                let field = format!("{}={entries}{}", self.name, self.attributes);
                if let Ok(field) = HeaderValue::try_from(field.into_bytes()) {
                    headers.append(SET_COOKIE, field);
                }
            }
            CookieMode::Application => {
                let HeaderEntry::Occupied(mut fields) = headers.entry(SET_COOKIE) else { return };
                for field in fields.iter_mut() {
                    let Some(start) = self.start_of_value(field.as_bytes()) else { continue };
                    let (name, value) = field.as_bytes().split_at(start);
                    // An empty value deletes the cookie.
                    if matches!(value, [] | [b';' | b'"', ..]) {
                        continue;
                    }
                    let entries = self.entries(presented, group, backend);
                    let marked = [name, entries.as_bytes(), &[END_OF_MARK], value].concat();
                    if let Ok(marked) = HeaderValue::from_bytes(&marked) {
                        *field = marked;
                    }
                }
            }
        }
    }

    /// The position of the value in `name=value` or `name="value"`, if the name is this cookie's.
    fn start_of_value(&self, pair: &[u8]) -> Option<usize> {
        let rest = pair.trim_ascii_start().strip_prefix(self.name.as_bytes())?;
        let value = rest.trim_ascii_start().strip_prefix(b"=")?.trim_ascii_start();
        Some(pair.len() - value.strip_prefix(b"\"").unwrap_or(value).len())
    }

    /// Encodes a new entry, followed by the client's entries for other groups.
    fn entries(&self, presented: &Presented, group: &Group, backend: &Backend) -> String {
        let expiry =
            self.lifetime_seconds.map_or(u32::MAX, |seconds| now().saturating_add(seconds));
        let mut bytes = [&group.tag[..], &backend.tag, &expiry.to_be_bytes()].concat();
        let mac = hmac::sign(&self.key, &bytes);
        bytes.extend_from_slice(&mac.as_ref()[..ENTRY_BYTES - SIGNED_BYTES]);
        let others = presented.entries.iter().filter(|entry| entry.group() != group.tag);
        bytes.extend(others.take(MAX_ENTRIES - 1).flat_map(|entry| entry.0));
        URL_SAFE_NO_PAD.encode(bytes)
    }

    fn verify(&self, text: &[u8]) -> Option<Entry> {
        let mut entry = Entry([0; ENTRY_BYTES]);
        URL_SAFE_NO_PAD.decode_slice(text, &mut entry.0).ok()?;
        let (signed, mac) = entry.0.split_at(SIGNED_BYTES);
        let expected = hmac::sign(&self.key, signed);
        // Compare the MACs in constant time.
        let difference = mac.iter().zip(expected.as_ref()).fold(0, |sum, (a, b)| sum | (a ^ b));
        (std::hint::black_box(difference) == 0 && now() <= entry.expiry()).then_some(entry)
    }
}

/// Splits a cookie's value into the proxy's prefix and the application's own value. The first part is empty if there is
/// no prefix.
fn split_mark(value: &[u8]) -> (&[u8], &[u8]) {
    let is_base64 = |byte: &&u8| byte.is_ascii_alphanumeric() || b"-_".contains(byte);
    let length = value.iter().take_while(is_base64).count();
    match value.split_at(length) {
        (entries, [END_OF_MARK, session @ ..]) if length > 0 && length % ENTRY_TEXT == 0 => {
            (entries, session)
        }
        _ => (&[], value),
    }
}

fn now() -> u32 {
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs());
    seconds.try_into().unwrap_or(u32::MAX)
}
