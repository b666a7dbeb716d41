//! Rewrites the URLs in the header of a WebDAV request (RFC 4918 sections 10.3 and 10.4).
//!
//! `Destination` and `If` may have up to 256 URLs. Each must name the request's host. It must also match a rule that
//! has a `rewrite`, and the same groups, request headers and restrictions as the request's own rule. Otherwise the
//! request receives status 403, unless its method is `GET`, `HEAD` or `POST`.

use http::header::HOST;
use http::{HeaderMap, HeaderName, HeaderValue};

use super::path::has_parent_segment;
use super::url::{self, Url};
use super::{Listener, Rule, Subject, Variables};

/// The maximum number of URLs in one request. It is limited because each URL is matched against the rules, and
/// rewriting can make it longer.
const MAX_URLS: usize = 256;

/// The header fields with their paths rewritten for the backend. Each value is split wherever the backend's scheme and
/// host must be inserted, because those are known only after the group is chosen.
pub(crate) struct Destinations(Vec<(HeaderName, Vec<String>)>);

impl Destinations {
    /// Returns `None` if a URL is malformed, or if the request's rule gives no access to it.
    pub fn read(
        listener: &Listener,
        rule: &Rule,
        subject: &Subject,
        variables: Variables,
    ) -> Option<Destinations> {
        let internal = |reference: &str| {
            let (path, tail) = url::split_path(reference);
            // Reject `..` in the query too, because some servers treat the query as part of the file's path.
            if !path.starts_with('/') || has_parent_segment(tail) {
                return None;
            }
            let other = listener.rule(listener.find_rule_at(subject, path)?);
            let rewrite = other.rewrite.as_ref().filter(|_| rule.has_access_of(other))?;
            Some(rewrite.internal_path(path, variables)? + tail)
        };
        let (mut fields, mut allowance) = (Vec::new(), 0..MAX_URLS);
        for (name, value) in &subject.request?.headers {
            if !matches!(name.as_str(), "destination" | "if") || rule.request_edits.covers(name) {
                continue;
            }
            let text = std::str::from_utf8(value.as_bytes()).ok()?;
            let (mut fragments, mut last, mut copied) = (Vec::new(), String::new(), 0);
            for range in url::positions(name, text)? {
                allowance.next()?;
                last += &text[copied..range.start];
                copied = range.end;
                let mut reference = &text[range];
                if let Some(url) = Url::parse(reference, variables.origin.is_secure) {
                    if !url.is_at(variables.authority) && !url.is_at(variables.host) {
                        return None;
                    }
                    fragments.push(std::mem::take(&mut last));
                    reference = if url.rest.is_empty() { "/" } else { url.rest };
                }
                last += &internal(reference)?;
            }
            fragments.push(last + &text[copied..]);
            fields.push((name.clone(), fragments));
        }
        Some(Destinations(fields))
    }

    /// Writes the fields into the backend's request. The URLs get that request's scheme and host, because servers
    /// reject any other scheme or host.
    pub fn write(self, headers: &mut HeaderMap, is_tls: bool) {
        for (name, _) in &self.0 {
            headers.remove(name);
        }
        let scheme = if is_tls { "https" } else { "http" };
        for (name, fragments) in self.0 {
            let host = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
            if let Ok(value) =
                HeaderValue::try_from(fragments.join(&format!("{scheme}://{host}")).into_bytes())
            {
                headers.append(name, value);
            }
        }
    }
}
