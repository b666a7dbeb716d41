//! Replaces the prefix of a request's path, and changes it back in the response.
//!
//! With `path-prefix = "/api"` and `rewrite = "/v2"`, the backend receives `/api/users` as `/v2/users`. `path-start`
//! works like `path-prefix` if it ends in `/`.
//!
//! In a response, the `Path` of cookies and the URLs in `Location`, `Content-Location`, `Refresh` and `Link` are
//! corrected. If a URL names the backend, it gets the scheme and host that the client requested. Bodies, `__Host-`
//! cookies, URLs of other hosts and paths that already have the public prefix are not changed.

use holdfast_schema::config::{RuleSpec, Template, Variable};
use http::header::{CONTENT_LOCATION, LINK, LOCATION, REFRESH, SET_COOKIE};
use http::{HeaderMap, HeaderValue, Uri};

use super::path::has_parent_segment;
use super::url::{self, Url, below};
use super::variables::{Variables, template};

pub(crate) struct Rewrite {
    /// The rule's exact path if `is_exact` is set. Otherwise, the prefix that clients use, without a final slash.
    public: String,
    is_exact: bool,
    internal: Template,
    corrects_redirects: bool,
    corrects_backend_urls: bool,
    corrects_cookies: bool,
    pub corrects_destination: bool,
}

/// The prefix and the path as the backend sees them. They are needed to translate a response's paths back.
struct Internal {
    prefix: String,
    /// The path that the backend has received.
    path: String,
    /// Whether to leave a path in the response unchanged if it is already below the public prefix. Such a path is
    /// assumed to come from an application that knows its public URL.
    may_be_public: bool,
}

/// Joins a prefix and the rest of a path. The result has exactly one leading slash, because `//name` would be parsed as
/// a host name.
fn join(prefix: &str, rest: &str) -> String {
    format!("/{}", format!("{prefix}{rest}").trim_start_matches(['/', '\\']))
}

impl Rewrite {
    pub(super) fn new(rule: &RuleSpec, target: &str) -> anyhow::Result<Rewrite> {
        let prefix = rule.path_prefix.as_deref().or(rule.path_start.as_deref()).unwrap_or_default();
        let (public, internal) = match &rule.path {
            Some(path) => (path.as_str(), target),
            None => (prefix.trim_end_matches('/'), target.trim_end_matches('/')),
        };
        Ok(Rewrite {
            public: public.to_owned(),
            is_exact: rule.path.is_some(),
            internal: template(internal)?,
            corrects_redirects: rule.corrects("redirects"),
            corrects_backend_urls: rule.corrects("backend-urls"),
            corrects_cookies: rule.corrects("cookies"),
            corrects_destination: rule.corrects("destination"),
        })
    }

    /// The request target for the backend, or `None` if a `..` segment could take it out of the backend's prefix.
    pub fn target(&self, variables: Variables) -> Option<Uri> {
        let path = self.internal_path(&variables.get(Variable::Path), variables)?;
        (path + &variables.get(Variable::Query)).try_into().ok()
    }

    /// Rewrites a path that the rule matches.
    pub(super) fn internal_path(&self, path: &str, variables: Variables) -> Option<String> {
        // Count segments instead of bytes, because the client may have percent-encoded the prefix.
        let end = path.match_indices('/').nth(self.public.matches('/').count());
        let path = join(&variables.in_url(&self.internal), end.map_or("", |(at, _)| &path[at..]));
        (!has_parent_segment(&path)).then_some(path)
    }

    /// Changes the internal paths in a response's header back to public paths. `backend` lists the `HOST[:PORT]` values
    /// by which the backend may refer to itself.
    pub fn restore(&self, headers: &mut HeaderMap, variables: Variables, backend: &[&str]) {
        let prefix = variables.in_url(&self.internal);
        let path =
            self.internal_path(&variables.get(Variable::Path), variables).unwrap_or_default();
        // Detect a request whose internal path is itself below the public prefix. With the public prefix `/wiki`, a
        // request for `/wiki/wiki/a` can reach the backend as `/wiki/a`. A path below `/wiki` in the response must then
        // be treated as internal, although it looks public.
        let is_nested = below(&path, &self.public).is_some();
        let internal = Internal {
            may_be_public: self.public.len() > prefix.len() && !is_nested,
            prefix,
            path,
        };
        for (name, value) in headers.iter_mut() {
            let Ok(text) = std::str::from_utf8(value.as_bytes()) else { continue };
            let restored = match *name {
                LOCATION | CONTENT_LOCATION | REFRESH | LINK
                    if self.corrects_redirects || self.corrects_backend_urls =>
                {
                    let mut restored = text.to_owned();
                    for range in url::positions(name, text).into_iter().flatten().rev() {
                        if let Some(url) =
                            self.public_url(&text[range.clone()], &internal, variables, backend)
                        {
                            restored.replace_range(range, &url);
                        }
                    }
                    Some(restored)
                }
                SET_COOKIE if self.corrects_cookies => self.public_cookie(text, &internal),
                _ => None,
            };
            if let Some(Ok(restored)) =
                restored.map(|text| HeaderValue::try_from(text.into_bytes()))
            {
                *value = restored;
            }
        }
    }

    fn public_path(&self, path: &str, internal: &Internal) -> Option<String> {
        if internal.may_be_public && below(path, &self.public).is_some() {
            return None;
        }
        let rest = below(path, &internal.prefix)
            .filter(|rest| !self.is_exact || !rest.starts_with('/'))?;
        Some(join(&self.public, rest))
    }

    fn public_url(
        &self,
        text: &str,
        internal: &Internal,
        variables: Variables,
        backend: &[&str],
    ) -> Option<String> {
        let Some(url) = Url::parse(text, variables.origin.is_secure) else {
            if !self.corrects_redirects {
                return None;
            }
            if text.starts_with('/') {
                return self.public_path(text, internal);
            }
            // Keep a relative path only if the client would resolve it to the correct public path. For example, the
            // client resolves `a` relative to `/wiki` as `/a`, which is outside the prefix, so that path must be
            // replaced.
            let public = self.public_path(&url::resolve(&internal.path, text)?, internal)?;
            return (public != url::resolve(&variables.get(Variable::Path), text)?)
                .then_some(public);
        };
        let is_corrected = if url.is_at(variables.authority) || url.is_at(variables.host) {
            self.corrects_redirects
        } else {
            backend.iter().any(|name| url.is_at(name.as_bytes()))
        };
        if !is_corrected {
            return None;
        }
        // Keep `https` in a redirect from HTTP to HTTPS on the public host. Using the client's scheme would cause a
        // redirect loop.
        let site = if url.is_secure && !variables.origin.is_secure && url.is_at(variables.host) {
            format!("https://{}", variables.get(Variable::Host))
        } else {
            variables.site()
        };
        Some(site + self.public_path(url.rest, internal).as_deref().unwrap_or(url.rest))
    }

    fn public_cookie(&self, cookie: &str, internal: &Internal) -> Option<String> {
        // Leave a `__Host-` cookie unchanged, because browsers reject it unless its path is `/`.
        if self.is_exact || url::after(cookie, "__Host-").is_some() {
            return None;
        }
        let restore = |attribute: &str| {
            let (name, path) = attribute.split_once('=')?;
            let path = Some(path.trim())
                .filter(|path| path.starts_with('/') && name.trim().eq_ignore_ascii_case("path"))?;
            // With the public prefix `/wiki`, turn `Path=/` into `/wiki` instead of `/wiki/`, because browsers would
            // not send a cookie for `/wiki/` to `/wiki`.
            let path = if path == "/" && internal.prefix.is_empty() { "" } else { path };
            // A cookie applies to the whole application if its path is a parent of the backend's prefix. Change such a
            // path to the public prefix, unless it already covers the public prefix.
            let covers = |prefix: &str| below(prefix, path.trim_end_matches('/')).is_some();
            let whole = || {
                (covers(&internal.prefix) && !covers(&self.public)).then(|| join(&self.public, ""))
            };
            Some(format!("{name}={}", self.public_path(path, internal).or_else(whole)?))
        };
        let (pair, attributes) = cookie.split_once(';')?;
        let attributes =
            attributes.split(';').map(|old| restore(old).unwrap_or_else(|| old.to_owned()));
        Some(format!("{pair};{}", attributes.collect::<Vec<_>>().join(";")))
    }
}
