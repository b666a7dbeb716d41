//! Builds the status and the `Location` of a redirect.

use anyhow::Context as _;
use holdfast_schema::config::Template;
use http::{HeaderValue, Method, StatusCode};

use super::variables::{self, Variables};

pub(crate) struct Redirect {
    template: Template,
    status: Option<StatusCode>,
}

impl Redirect {
    pub(super) fn new(
        target: &str,
        status: Option<StatusCode>,
        https_port: u16,
    ) -> anyhow::Result<Redirect> {
        HeaderValue::from_bytes(target.as_bytes())
            .with_context(|| format!("{target:?} is not a URL"))?;
        let template = match (target, https_port) {
            ("https", 443) => "https://{host}{path}{query}".to_owned(),
            ("https", port) => format!("https://{{host}}:{port}{{path}}{{query}}"),
            _ => target.to_owned(),
        };
        Ok(Redirect { template: variables::template(&template)?, status })
    }

    pub fn status(&self, method: &Method) -> StatusCode {
        // Default to status 308 for methods other than GET and HEAD, because clients follow status 301 with a GET
        // request without the body.
        self.status.unwrap_or(match *method {
            Method::GET | Method::HEAD => StatusCode::MOVED_PERMANENTLY,
            _ => StatusCode::PERMANENT_REDIRECT,
        })
    }

    pub fn location(&self, variables: Variables) -> Option<HeaderValue> {
        let mut location = variables.in_url(&self.template);
        // Prevent an open redirect: browsers interpret `//name` and `/\name` as another host.
        if location.starts_with('/') {
            location = format!("/{}", location.trim_start_matches(['/', '\\']));
        }
        HeaderValue::try_from(location.into_bytes()).ok()
    }
}
