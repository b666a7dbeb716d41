//! Replaces the prefix of a request's path, and changes it back in the response.

use holdfast_schema::config::{RuleSpec, Template, Variable};
use http::header::{CONTENT_LOCATION, LOCATION, SET_COOKIE};
use http::{HeaderMap, HeaderValue, Uri};

use super::path::has_parent_segment;
use super::variables::{Variables, template};

pub(crate) struct Rewrite {
    /// The prefix that clients use, without a final slash, or else the rule's exact path.
    public: String,
    is_exact: bool,
    internal: Template,
}

/// The backend's side of a rewrite, for one response.
struct Internal {
    prefix: String,
    /// Whether a path below the public prefix comes from an application that knows its public URL.
    may_be_public: bool,
}

/// The rest of a path or URL that begins with the whole segments in `prefix`.
fn below<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    path.strip_prefix(prefix)
        .filter(|rest| rest.is_empty() || rest.starts_with(['/', '?', '#', ';']))
}

/// Joins a prefix and the rest of a path. The result has one leading slash, because two would introduce a host.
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
        })
    }

    /// The target for the backend, or `None` if it could leave the new prefix.
    pub fn target(&self, variables: Variables) -> Option<Uri> {
        // Count segments instead of bytes, because the client may have percent-encoded the prefix.
        let path = variables.get(Variable::Path);
        let end = path.match_indices('/').nth(self.public.matches('/').count());
        let path = join(&variables.in_url(&self.internal), end.map_or("", |(at, _)| &path[at..]));
        if has_parent_segment(&path) {
            return None;
        }
        (path + &variables.get(Variable::Query)).try_into().ok()
    }

    /// Corrects a response. `backend` has the authorities by which the backend may refer to itself.
    pub fn restore(&self, headers: &mut HeaderMap, variables: Variables, backend: &[&str]) {
        let prefix = variables.in_url(&self.internal);
        // After a request for `/wiki/wiki/a`, a path below `/wiki` is the backend's own.
        let is_nested =
            self.target(variables).is_some_and(|sent| below(sent.path(), &self.public).is_some());
        let internal =
            Internal { may_be_public: self.public.len() > prefix.len() && !is_nested, prefix };
        for (name, value) in headers.iter_mut() {
            let Ok(text) = std::str::from_utf8(value.as_bytes()) else { continue };
            let restored = match *name {
                LOCATION | CONTENT_LOCATION => self.public_url(text, &internal, variables, backend),
                SET_COOKIE => self.public_cookie(text, &internal),
                _ => None,
            };
            if let Some(Ok(restored)) = restored.map(HeaderValue::try_from) {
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
        url: &str,
        internal: &Internal,
        variables: Variables,
        backend: &[&str],
    ) -> Option<String> {
        let Some(rest) =
            ["http://", "https://", "//"].iter().find_map(|start| url.strip_prefix(start))
        else {
            return self.public_path(url, internal).filter(|_| url.starts_with('/'));
        };
        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let mut own =
            backend.iter().map(|name| name.as_bytes()).chain([variables.authority, variables.host]);
        own.find(|name| name.eq_ignore_ascii_case(authority.as_bytes()))?;
        // A redirect from HTTP to HTTPS on the public host would become a loop with the client's scheme.
        let is_upgrade = url.starts_with("https:")
            && !variables.origin.is_secure
            && variables.host.eq_ignore_ascii_case(authority.as_bytes());
        let site = if is_upgrade { format!("https://{authority}") } else { variables.site() };
        Some(site + self.public_path(path, internal).as_deref().unwrap_or(path))
    }

    fn public_cookie(&self, cookie: &str, internal: &Internal) -> Option<String> {
        // Browsers reject a `__Host-` cookie whose path is not `/`.
        if self.is_exact || cookie.starts_with("__Host-") {
            return None;
        }
        let restore = |attribute: &str| {
            let (name, path) = attribute.split_once('=')?;
            let path = Some(path.trim())
                .filter(|path| path.starts_with('/') && name.trim().eq_ignore_ascii_case("path"))?;
            // `Path=/` becomes `/wiki`, because a cookie for `/wiki/` would not be sent to `/wiki`.
            let path = if path == "/" && internal.prefix.is_empty() { "" } else { path };
            Some(format!("{name}={}", self.public_path(path, internal)?))
        };
        let (pair, attributes) = cookie.split_once(';')?;
        let attributes =
            attributes.split(';').map(|old| restore(old).unwrap_or_else(|| old.to_owned()));
        Some(format!("{pair};{}", attributes.collect::<Vec<_>>().join(";")))
    }
}
