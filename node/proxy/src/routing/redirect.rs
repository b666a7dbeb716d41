//! Builds the status and the `Location` of a redirect.

use anyhow::Context as _;
use http::{HeaderValue, Method, StatusCode, Uri};

pub(crate) struct Redirect {
    template: String,
    status: Option<StatusCode>,
}

impl Redirect {
    pub(super) fn new(
        target: &str,
        status: Option<StatusCode>,
        https_port: u16,
    ) -> anyhow::Result<Redirect> {
        HeaderValue::from_str(target).with_context(|| format!("{target:?} is not a URL"))?;
        let template = match (target, https_port) {
            ("https", 443) => "https://{host}{path}{query}".to_owned(),
            ("https", port) => format!("https://{{host}}:{port}{{path}}{{query}}"),
            _ => target.to_owned(),
        };
        Ok(Redirect { template, status })
    }

    pub fn status(&self, method: &Method) -> StatusCode {
        // Use status 308 for other methods, because clients follow status 301 with a GET request without the body.
        self.status.unwrap_or(match *method {
            Method::GET | Method::HEAD => StatusCode::MOVED_PERMANENTLY,
            _ => StatusCode::PERMANENT_REDIRECT,
        })
    }

    /// Fills in the template. Placeholders in the client's text are not expanded.
    pub fn location(&self, host: &str, uri: &Uri) -> Option<HeaderValue> {
        let mut pieces = self.template.split('{');
        let mut location = pieces.next()?.to_owned();
        for piece in pieces {
            match piece.split_once('}') {
                Some(("host", rest)) => location.extend([host, rest]),
                // The target `*` of OPTIONS would become part of the host name.
                Some(("path", rest)) if uri.path() == "*" => location.extend(["/", rest]),
                Some(("path", rest)) => location.extend([uri.path(), rest]),
                Some(("query", rest)) => {
                    location.extend(uri.query().into_iter().flat_map(|query| ["?", query]));
                    location.push_str(rest);
                }
                _ => location.extend(["{", piece]),
            }
        }
        // Prevent an open redirect: browsers interpret `//name` and `/\name` as another host.
        if location.starts_with('/') && !self.template.starts_with("//") {
            location = format!("/{}", location.trim_start_matches(['/', '\\']));
        }
        HeaderValue::try_from(location).ok()
    }
}
