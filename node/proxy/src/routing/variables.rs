//! Expands the variables in headers, redirects and rewrites.
//!
//! In redirects and rewrites, `{url}`, `{user}` and `{certificate-subject}` are percent-encoded.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::net::SocketAddr;
use std::rc::Rc;

use holdfast_schema::config::{Template, Variable};
use http::uri::PathAndQuery;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::tls::ClientCertificate;

/// All characters but the unreserved ones (RFC 3986 section 2.3).
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The sender of a request.
pub(crate) struct Origin {
    /// The real client, which may be behind a trusted proxy.
    pub client: SocketAddr,
    pub is_secure: bool,
    /// The listener's port.
    pub port: u16,
    pub certificate: Option<Rc<ClientCertificate>>,
    pub user: OnceCell<Box<str>>,
    /// The request's ID, which is generated when a variable first needs it.
    pub request_id: OnceCell<Box<str>>,
}

impl Origin {
    pub fn new(client: SocketAddr, port: u16, is_secure: bool) -> Origin {
        let (certificate, user, request_id) = Default::default();
        Origin { client, is_secure, port, certificate, user, request_id }
    }
}

/// A request as the client sent it. The host and the target are empty if the request is invalid.
#[derive(Clone, Copy)]
pub(crate) struct Variables<'a> {
    pub origin: &'a Origin,
    pub host: &'a [u8],
    /// The host with its port.
    pub authority: &'a [u8],
    pub target: Option<&'a PathAndQuery>,
}

pub(super) fn template(text: &str) -> anyhow::Result<Template> {
    Template::parse(text).map_err(|error| anyhow::anyhow!("{text:?} {}", error.message))
}

impl<'a> Variables<'a> {
    pub fn get(self, variable: Variable) -> Cow<'a, str> {
        let (origin, certificate) = (self.origin, self.origin.certificate.as_deref());
        match variable {
            Variable::Client => origin.client.ip().to_string().into(),
            Variable::ClientPort => origin.client.port().to_string().into(),
            Variable::Scheme => if origin.is_secure { "https" } else { "http" }.into(),
            Variable::Host if self.host.iter().any(u8::is_ascii_uppercase) => {
                String::from_utf8_lossy(self.host).to_ascii_lowercase().into()
            }
            Variable::Host => String::from_utf8_lossy(self.host),
            Variable::Port => origin.port.to_string().into(),
            // The target `*` of OPTIONS would become part of the host name.
            Variable::Path => self
                .target
                .map(PathAndQuery::path)
                .filter(|path| *path != "*")
                .unwrap_or("/")
                .into(),
            Variable::Query => self
                .target
                .and_then(PathAndQuery::query)
                .map_or("".into(), |q| format!("?{q}").into()),
            Variable::Url => (self.site() + &self.path_and_query()).into(),
            Variable::RequestId => Cow::Borrowed(
                origin.request_id.get_or_init(|| format!("{:032x}", rand::random::<u128>()).into()),
            ),
            Variable::User => Cow::Borrowed(origin.user.get().map_or("", |user| user)),
            Variable::CertificateSubject => Cow::Borrowed(certificate.map_or("", |c| &c.subject)),
            Variable::Certificate => Cow::Borrowed(certificate.map_or("", |c| &c.encoded)),
            Variable::CertificateFingerprint => {
                Cow::Borrowed(certificate.map_or("", |c| &c.fingerprint))
            }
        }
    }

    /// The scheme and the authority of the request's URL.
    pub fn site(self) -> String {
        format!("{}://{}", self.get(Variable::Scheme), String::from_utf8_lossy(self.authority))
    }

    pub fn path_and_query(self) -> String {
        [self.get(Variable::Path), self.get(Variable::Query)].concat()
    }

    pub(super) fn in_header(self, template: &Template) -> String {
        template.expand(|out, variable| out.push_str(&self.get(variable)))
    }

    /// Expands the template of a URL or a path. Variables that can hold arbitrary text are percent-encoded, so that
    /// they cannot add a path segment or a query parameter.
    pub(super) fn in_url(self, template: &Template) -> String {
        template.expand(|out, variable| match variable {
            Variable::Url
            | Variable::User
            | Variable::CertificateSubject
            | Variable::Certificate => {
                out.extend(utf8_percent_encode(&self.get(variable), RESERVED));
            }
            _ => out.push_str(&self.get(variable)),
        })
    }
}
