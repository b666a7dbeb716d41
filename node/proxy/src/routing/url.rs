//! Finds URLs in header fields, and compares them after normalisation (RFC 3986 section 6.2).

use std::ops::Range;

use http::HeaderName;
use percent_encoding::percent_decode_str;

/// An `http`, `https` or scheme-relative URL.
pub(super) struct Url<'a> {
    pub is_secure: bool,
    host: &'a str,
    port: Option<u32>,
    /// The path, the query and the fragment.
    pub rest: &'a str,
}

impl Url<'_> {
    /// Parses a URL that has a host. If the URL begins with `//`, `is_secure` decides whether it counts as HTTPS.
    pub fn parse(text: &str, is_secure: bool) -> Option<Url<'_>> {
        let mut starts = [("http://", false), ("https://", true), ("//", is_secure)].into_iter();
        let (text, is_secure) =
            starts.find_map(|(start, is_secure)| Some((after(text, start)?, is_secure)))?;
        let (authority, rest) =
            text.split_at(text.find(['/', '\\', '?', '#']).unwrap_or(text.len()));
        let (host, port) = host_and_port(authority.rsplit('@').next()?);
        Some(Url { is_secure, host, port, rest })
    }

    /// Whether the URL has a port, instead of its scheme's default.
    pub fn has_port(&self) -> bool {
        self.port.is_some()
    }

    /// Whether the URL names `HOST[:PORT]`. A missing port is the default of the URL's scheme.
    pub fn is_at(&self, authority: &[u8]) -> bool {
        let default = if self.is_secure { 443 } else { 80 };
        std::str::from_utf8(authority).map(host_and_port).is_ok_and(|(host, port)| {
            host.eq_ignore_ascii_case(self.host)
                && port.unwrap_or(default) == self.port.unwrap_or(default)
        })
    }
}

fn host_and_port(authority: &str) -> (&str, Option<u32>) {
    let split =
        authority.rsplit_once(':').filter(|(_, port)| port.bytes().all(|b| b.is_ascii_digit()));
    let (host, port) = split.unwrap_or((authority, ""));
    (host.strip_suffix('.').unwrap_or(host), port.parse().ok())
}

/// Strips the prefix `start` from a text, ignoring case.
pub(super) fn after<'a>(text: &'a str, start: &str) -> Option<&'a str> {
    let (first, rest) = text.split_at_checked(start.len())?;
    first.eq_ignore_ascii_case(start).then_some(rest)
}

/// Splits a URL reference without a host into two parts: the path, and the remaining query and fragment.
pub(super) fn split_path(text: &str) -> (&str, &str) {
    text.split_at(text.find(['?', '#']).unwrap_or(text.len()))
}

/// Strips `prefix` from a reference's path. The prefix must match whole segments.
pub(super) fn below<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    prefix.split('/').skip(1).try_fold(text, |rest, expected| {
        let rest = rest.strip_prefix('/')?;
        let is_end = |c| matches!(c, '/' | '?' | '#') || c == ';' && !expected.contains(';');
        let (segment, rest) = rest.split_at(rest.find(is_end).unwrap_or(rest.len()));
        percent_decode_str(segment).eq(percent_decode_str(expected)).then_some(rest)
    })
}

/// Resolves the relative path `reference` against the path `base`. Returns `None` if `reference` has an empty path or a
/// scheme.
pub(super) fn resolve(base: &str, reference: &str) -> Option<String> {
    let (path, tail) = split_path(reference);
    if path.is_empty() || path.split('/').next()?.contains(':') {
        return None;
    }
    let mut segments: Vec<_> = base.split('/').skip(1).collect();
    segments.pop();
    for segment in path.split('/') {
        match segment {
            "." => {}
            ".." => segments.truncate(segments.len().saturating_sub(1)),
            name => segments.push(name),
        }
    }
    segments.extend(matches!(path.rsplit('/').next(), Some("." | "..")).then_some(""));
    Some(format!("/{}{tail}", segments.join("/")))
}

/// Returns the byte ranges of the URLs in a field's value, or `None` if the value is malformed. Call this only for
/// fields that carry URLs.
pub(super) fn positions(name: &HeaderName, value: &str) -> Option<Vec<Range<usize>>> {
    let only = match name.as_str() {
        "link" => return in_angle_brackets(value, true),
        "if" => return in_angle_brackets(value, false),
        "refresh" => in_refresh(value),
        _ => 0..value.len(),
    };
    Some(vec![only])
}

/// Finds the URL in `SECONDS; url=URL`. Browsers also accept a comma and quotes, and do not require `url=`.
fn in_refresh(value: &str) -> Range<usize> {
    let rest = value.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.').trim_start();
    let rest = rest.strip_prefix([';', ',']).unwrap_or(rest).trim_start();
    let named = after(rest, "url").and_then(|rest| rest.trim_start().strip_prefix('='));
    let rest = named.unwrap_or(rest).trim_start();
    let start = value.len() - rest.len();
    match rest.split_at_checked(1) {
        Some((quote @ ("'" | "\""), url)) => {
            start + 1..start + 1 + url.find(quote).unwrap_or(url.len())
        }
        _ => start..value.len(),
    }
}

/// Finds the targets in `Link` (RFC 8288), or the resource tags in `If` (RFC 4918 section 10.4). In `If`, a URL inside
/// parentheses is a lock token and is skipped, and a backslash does not escape a quotation mark.
fn in_angle_brackets(value: &str, is_link: bool) -> Option<Vec<Range<usize>>> {
    let (mut bytes, mut found, mut in_list) = (value.bytes().enumerate(), Vec::new(), false);
    while let Some((at, byte)) = bytes.next() {
        match byte {
            b'<' => {
                let (end, _) = bytes.find(|(_, byte)| *byte == b'>')?;
                found.extend((!in_list).then_some(at + 1..end));
            }
            b'"' => {
                while bytes.find(|(_, byte)| *byte == b'"' || is_link && *byte == b'\\')?.1 == b'\\'
                {
                    bytes.next();
                }
            }
            b'(' | b')' if !is_link => in_list = byte == b'(',
            _ => {}
        }
    }
    Some(found)
}
