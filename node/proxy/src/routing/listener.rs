//! Holds a listener's settings and finds the rule for a request.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_schema::config::{ClientAddress, ListenerProtocol, NumberSet, RequestBody, Scheduler};
use http::{HeaderValue, StatusCode};

use super::cookie::Cookie;
use super::edits::Edits;
use super::hosts::Hosts;
use super::matcher::Matcher;
use super::redirect::Redirect;
use super::rewrite::Rewrite;
use super::trust::Trust;
use super::{Backend, Restrictions, Subject, Target, path};
use crate::access_log::ListenerLog;
use crate::files::File;
use crate::metrics::{ListenerMetrics, RuleMetrics};
use crate::tls::ListenerTls;

pub(crate) struct Listener {
    pub protocol: ListenerProtocol,
    /// The listeners of the sites at this address. `None` marks the hosts of this listener's own rules.
    pub(super) sites: Hosts<Option<Arc<Listener>>>,
    pub(super) rules: Vec<Rule>,
    pub(super) matcher: Arc<Matcher>,
    pub trust: Option<Trust>,
    /// The canonical names of the headers that only the proxy may set. They are removed from incoming requests.
    pub owned_headers: BTreeSet<String>,
    /// Applies to the requests that match no rule.
    pub default: Rule,
    pub scheduler: Scheduler,
    pub(super) hash_key: [u8; 16],
    pub(super) backend_port: Option<u16>,
    pub client_address: ClientAddress,
    pub timeouts: Timeouts,
    pub cookie: Option<Cookie>,
    pub gzip: bool,
    pub keeps_header_case: bool,
    pub has_strict_header_names: bool,
    pub serves_postgresql: bool,
    pub terminates_tls: bool,
    /// The TLS configuration. It is `None` if the listener does not terminate TLS, or has no usable certificate.
    pub tls: Option<Arc<ListenerTls>>,
    pub(super) challenges: Arc<BTreeMap<String, String>>,
}

#[derive(Clone, Copy)]
pub(crate) struct Timeouts {
    pub header: Duration,
    pub idle: Duration,
}

pub(crate) struct Rule {
    pub restrictions: Option<Box<Restrictions>>,
    pub rewrite: Option<Rewrite>,
    pub request_body: Option<RequestBody>,
    /// The statuses, the media type and the file of each page.
    pub(super) error_pages: Vec<(NumberSet, &'static str, Arc<File>)>,
    pub retry_status: Option<NumberSet>,
    pub action: Action,
    pub connect_timeout: Duration,
    pub idle_timeout: Duration,
    pub response_timeout: Duration,
    pub request_edits: Edits,
    pub response_edits: Edits,
    pub report: Arc<Report>,
}

pub(crate) enum Action {
    Forward(Target),
    Redirect(Redirect),
    Respond { status: StatusCode, content_type: HeaderValue, body: Bytes },
    NotFound,
}

/// The metrics and access log of a rule. A long-running request holds only this struct, so it does not keep the rest of
/// an old configuration in memory.
pub(crate) struct Report {
    pub rule: String,
    pub listener: Arc<ListenerMetrics>,
    pub metrics: Arc<RuleMetrics>,
    pub log: Option<Arc<ListenerLog>>,
}

/// Identifies a rule of a listener, or its default.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct RuleIndex(Option<usize>);

impl RuleIndex {
    pub const DEFAULT: RuleIndex = RuleIndex(None);
}

impl Listener {
    /// The listener of the site that has this host name.
    #[inline]
    pub fn site(&self, host: &str) -> Option<&Arc<Listener>> {
        self.sites.get(host)?.as_ref()
    }

    /// The listener that serves a host name: a site's, or else this one.
    #[inline]
    pub fn for_host(&self, host: &str) -> &Listener {
        self.site(host).map_or(self, Arc::as_ref)
    }

    pub fn rule(&self, index: RuleIndex) -> &Rule {
        index.0.map_or(&self.default, |index| &self.rules[index])
    }

    /// Finds the rule for a request or a connection.
    ///
    /// A path such as `/static/../account` has several interpretations, which can match different rules. Returns `None`
    /// if those rules forward the request differently, because the request could then evade a rule. Otherwise returns
    /// the matching rule that is listed last. This keeps the example path from receiving the response headers of an
    /// earlier `/static` rule.
    pub fn find_rule(&self, subject: &Subject) -> Option<RuleIndex> {
        if self.rules.is_empty() {
            return Some(RuleIndex::DEFAULT);
        }
        let path = subject.request.map_or("/", |request| request.uri.path());
        self.find_rule_at(subject, path)
    }

    /// Finds the rule that would match the request if its path were `path`.
    pub(super) fn find_rule_at(&self, subject: &Subject, path: &str) -> Option<RuleIndex> {
        let find = |path: &[u8]| RuleIndex(self.matcher.first(subject, path));
        let agreed = path::agreed(path.as_bytes(), find, |one, other| {
            let later = RuleIndex(one.0.zip(other.0).map(|(one, other)| one.max(other)));
            (one == other || self.rule(one).forwards_like(self.rule(other))).then_some(later)
        });
        // The path is ambiguous, or has too many interpretations to check. Accept it anyway if the choice of the rule
        // does not depend on the path.
        agreed.or_else(|| {
            let rules = &self.matcher.rules;
            let first = rules.iter().position(|rule| rule.hold_except_path(subject));
            first.is_none_or(|index| rules[index].ignore_path()).then_some(RuleIndex(first))
        })
    }

    /// The backends of all rules whose address lists admit the client, without duplicates.
    pub fn backends_open_to(&self, client: IpAddr) -> Vec<&Arc<Backend>> {
        let mut backends = BTreeMap::new();
        for rule in self.rules.iter().chain([&self.default]) {
            if let Action::Forward(target) = &rule.action
                && rule.restrictions.as_ref().is_none_or(|restrictions| restrictions.admits(client))
            {
                backends.extend(target.backends().map(|backend| (backend.spec.id, backend)));
            }
        }
        backends.into_values().collect()
    }

    /// The answer to an HTTP-01 challenge, if `path` names a pending one.
    pub fn challenge(&self, path: &str) -> Option<&str> {
        let token = path.strip_prefix("/.well-known/acme-challenge/")?;
        let answer = self.challenges.get(token).filter(|_| self.protocol == ListenerProtocol::Http);
        answer.map(String::as_str)
    }

    /// The address of a backend for a client that has connected to `front`.
    pub fn address_of(&self, backend: &Backend, front: SocketAddr) -> SocketAddr {
        let mut address = backend.spec.address;
        if address.port() == 0 {
            address.set_port(self.backend_port.unwrap_or(front.port()));
        }
        address
    }
}

impl Rule {
    /// Whether both rules have the same groups, request headers and restrictions, and neither has a rewrite.
    fn forwards_like(&self, other: &Rule) -> bool {
        self.has_access_of(other) && self.rewrite.is_none() && other.rewrite.is_none()
    }

    /// Whether both rules have the same groups, request headers and restrictions.
    pub(super) fn has_access_of(&self, other: &Rule) -> bool {
        let (Action::Forward(own), Action::Forward(others)) = (&self.action, &other.action) else {
            return false;
        };
        own.has_groups_of(others)
            && self.request_edits == other.request_edits
            && self.restrictions == other.restrictions
    }

    /// Returns the media type and body of the error page for `status`. Applies to responses that the proxy itself
    /// generates.
    pub fn error_page(&self, status: StatusCode) -> Option<(HeaderValue, Bytes)> {
        let mut pages =
            self.error_pages.iter().filter(|(statuses, ..)| statuses.contains(status.as_u16()));
        pages.find_map(|(_, content_type, file)| {
            Some((HeaderValue::from_static(content_type), file.page()?))
        })
    }
}
