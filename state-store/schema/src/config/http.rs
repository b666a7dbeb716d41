//! Declares the keys that proxies apply: those of `http`, `https` and `tls` listeners, and those of their rules.

use serde::{Deserialize, Serialize};

use super::keys::{Kind, Only, Section};
use super::settings::{nested_table, section, settings};
use super::value::keywords;
use super::{Fields, Settings, ValueError, http_rules, limits};

/// The default of `idle-timeout` for the listeners that proxies serve, in milliseconds.
pub const PROXIED_IDLE_TIMEOUT_MS: u32 = 300_000;

const HTTP: Only = Only::Is("protocol", &["http", "https"]);
const HTTPS: Only = Only::Is("protocol", &["https"]);
const PROXIED: Only = Only::Is("protocol", &["http", "https", "tls"]);
const FORWARDS: &[Only] = &[Only::Without("redirect"), Only::Without("status")];

/// The keys of a `[[listener.rule]]` in a cluster file.
pub static RULE: Section = Section {
    title: "[[listener.rule]]",
    intro: "A rule of the preceding `http`, `https` or `tls` listener. The first rule that matches a request decides. A \
            rule has one action: `group`, `split`, `redirect` or `status`.",
    parts: &[RuleSpec::KEYS],
    unsupported: &[],
};

/// The keys of an item of a rule's `split`.
pub static SPLIT: Section = Section {
    title: "[[listener.rule.split]]",
    intro: "A group that receives a share of a rule's requests. The short form is \
            `split = [{ group = \"old\", weight = 90 }, { group = \"new\", weight = 10 }]`.",
    parts: &[SplitSpec::KEYS],
    unsupported: &[],
};

settings! {
    /// The keys of a listener that proxies apply.
    #[serde(default)]
    pub struct HttpOptions {}
    since 5 {
        /// The names of the certificates to present. The client's server name selects one; the first is the default.
        /// `holdfast certificate add` stores a certificate.
        "certificates" certificates: Vec<String> => Kind::Texts, or_single(), only(&[HTTPS]), absent("an error");
        /// The name of the stored CA that must have signed each client's certificate.
        "client-ca" client_ca: Option<String> => Kind::Name, only(&[HTTPS]), absent("clients need no certificate");
        /// The target of a redirect for the requests that match no rule. It has the same form as in a rule.
        "redirect" redirect: Option<String> => Kind::Text, only(&[HTTP]), absent("these requests go to `group`");
        /// How a cookie keeps a client on its backend. `insert`: the proxy sets a cookie of its own. `application`: the
        /// proxy marks the value of the application's cookie, and removes the mark from requests.
        "cookie" cookie: Option<CookieMode> => Kind::OneOf(CookieMode::WORDS), only(&[HTTP]),
            absent("each request is scheduled separately");
        /// The name of the cookie.
        "cookie-name" cookie_name: Option<String> => Kind::Text, only(&[Only::With("cookie")]),
            absent("`\"holdfast\"` with `insert`; an error with `application`");
        /// How long an inserted cookie is valid.
        "cookie-lifetime" cookie_lifetime_ms: Option<u32> => Kind::Millis(limits::PERSISTENCE_MS),
            only(&[Only::With("cookie"), Only::Is("cookie", &["insert"])]), absent("until the browser is closed");
        /// Whether text responses are compressed for the clients that accept gzip.
        "gzip" gzip: bool => Kind::Bool, only(&[HTTP]);
        /// The headers to set in requests, each as `"Name: value"`. A repeated name gets all its values.
        "set-request-headers" set_request_headers: Vec<String> => Kind::Texts, only(&[HTTP]), absent("none");
        /// The names of the headers to remove from requests.
        "remove-request-headers" remove_request_headers: Vec<String> => Kind::Texts, only(&[HTTP]), absent("none");
        /// The headers to set in responses, each as `"Name: value"`. A repeated name gets all its values.
        "set-response-headers" set_response_headers: Vec<String> => Kind::Texts, only(&[HTTP]), absent("none");
        /// The names of the headers to remove from responses.
        "remove-response-headers" remove_response_headers: Vec<String> => Kind::Texts, only(&[HTTP]), absent("none");
        /// The time in which a client must complete the TLS handshake, and then the header of each request.
        "header-timeout" header_timeout_ms: Option<u32> => Kind::Millis(limits::HTTP_TIMEOUT_MS), only(&[PROXIED]),
            absent("`\"10s\"`");
        /// The time in which a connection to a backend must be open.
        "connect-timeout" connect_timeout_ms: Option<u32> => Kind::Millis(limits::HTTP_TIMEOUT_MS), only(&[PROXIED]),
            absent("`\"5s\"`");
        /// The time in which a backend must begin its response, after it has received the whole request.
        "response-timeout" response_timeout_ms: Option<u32> => Kind::Millis(limits::HTTP_TIMEOUT_MS), only(&[HTTP]),
            absent("the value of `idle-timeout`");
        /// Where the proxies write a line for each request. `journal`: to standard output. `files`: to a file for each
        /// hour.
        "access-log" access_log: AccessLog => Kind::OneOf(AccessLog::WORDS), only(&[PROXIED]);
        /// The format of the access log's lines.
        "access-log-format" access_log_format: LogFormat => Kind::OneOf(LogFormat::WORDS),
            only(&[Only::Is("access-log", &["journal", "files"])]);
        /// The number of days after which a file of the access log is deleted.
        "access-log-days" access_log_days: Option<u16> => Kind::Integer(limits::LOG_DAYS),
            only(&[Only::Is("access-log", &["files"])]), absent("7");
        /// The rules, in the order in which they are tried. Requests that match no rule go to `redirect` or
        /// `group`. A listener without either answers them with 404, or closes a `tls` connection.
        "rule" rules: Vec<RuleSpec> => Kind::Tables(&RULE), only(&[PROXIED]), absent("no rules");
    }
}

impl HttpOptions {
    /// The effective `header-timeout`.
    pub fn header_timeout_ms(&self) -> u32 {
        self.header_timeout_ms.unwrap_or(10_000)
    }

    /// The effective `connect-timeout`.
    pub fn connect_timeout_ms(&self) -> u32 {
        self.connect_timeout_ms.unwrap_or(5_000)
    }

    /// The effective `cookie-name`.
    pub fn cookie_name(&self) -> &str {
        self.cookie_name.as_deref().unwrap_or("holdfast")
    }

    /// The effective `access-log-days`.
    pub fn access_log_days(&self) -> u16 {
        self.access_log_days.unwrap_or(7)
    }
}

settings! {
    /// Conditions on a request, and the action for the requests that meet them.
    pub struct RuleSpec {}
    since 5 {
        /// The rule's name in metrics and logs, unique within the listener.
        "name" name: Option<String> => Kind::Name, absent("the rule's position, beginning with 1");
        /// The host names that the rule matches. `*.example.com` matches every name that ends in `.example.com`. A
        /// `tls` listener compares the server name in the client's handshake.
        "host" hosts: Vec<String> => Kind::Texts, or_single(), absent("every host");
        /// The only path that the rule matches.
        "path" path: Option<String> => Kind::Text, only(&[Only::Without("path-prefix")]), absent("every path");
        /// The leading segments of the paths that the rule matches. `/api` matches `/api` and `/api/v1`, but not
        /// `/apiary`.
        "path-prefix" path_prefix: Option<String> => Kind::Text, absent("every path");
        /// The group that receives the requests.
        "group" group: Option<String> => Kind::Name, absent("the listener's `group`, if the rule has no other action");
        /// The groups that share the requests by weight.
        "split" split: Vec<SplitSpec> => Kind::Tables(&SPLIT), only(&[Only::Without("group")]), absent("no split");
        /// The target of a redirect. `"https"` stands for the same host, path and query over HTTPS. Any other value is
        /// a URL or an absolute path, in which `{host}`, `{path}` and `{query}` stand for those parts of the request.
        /// `{host}` has no port, and `{query}` includes the `?`.
        "redirect" redirect: Option<String> => Kind::Text, only(&[Only::Without("group"), Only::Without("split")]),
            absent("no redirect");
        /// The status of the redirect, or else of a fixed response.
        "status" status: Option<u16> => Kind::Integer(limits::RESPONSE_STATUS),
            only(&[Only::Without("group"), Only::Without("split")]),
            absent("a redirect has 301 for `GET` and `HEAD`, and 308 for other methods");
        /// The body of the fixed response.
        "body" body: Option<String> => Kind::Text, only(&[Only::With("status"), Only::Without("redirect")]),
            absent("an empty body");
        /// The `Content-Type` of the fixed response.
        "content-type" content_type: Option<String> => Kind::Text, only(&[Only::With("body")]),
            absent("`\"text/plain; charset=utf-8\"`");
        /// The headers to set in requests, after those of the listener.
        "set-request-headers" set_request_headers: Vec<String> => Kind::Texts, only(FORWARDS), absent("none");
        /// The names of the headers to remove from requests.
        "remove-request-headers" remove_request_headers: Vec<String> => Kind::Texts, only(FORWARDS), absent("none");
        /// The headers to set in responses, after those of the listener.
        "set-response-headers" set_response_headers: Vec<String> => Kind::Texts, absent("none");
        /// The names of the headers to remove from responses.
        "remove-response-headers" remove_response_headers: Vec<String> => Kind::Texts, absent("none");
    }
    since 6 {
        /// The text with which the matching paths begin. `/api` matches `/api/v1`, and also `/apiary`.
        "path-start" path_start: Option<String> => Kind::Text,
            only(&[Only::Without("path"), Only::Without("path-prefix")]), absent("every path");
        /// The longest pause in a body, a gRPC stream or an upgraded connection of the rule's requests.
        "idle-timeout" idle_timeout_ms: Option<u32> => Kind::Millis(limits::IDLE_TIMEOUT_MS), only(FORWARDS),
            absent("the listener's value");
        /// The time in which a backend must begin its response to the rule's requests.
        "response-timeout" response_timeout_ms: Option<u32> => Kind::Millis(limits::HTTP_TIMEOUT_MS), only(FORWARDS),
            absent("the listener's `response-timeout` if it has one, and otherwise the rule's `idle-timeout`");
    }
    other {
        /// See [`Settings::unknown`].
        #[serde(skip)]
        unknown: Fields,
    }
}

impl Settings for RuleSpec {
    section!(RULE);

    fn complete(&mut self, _given: &dyn Fn(&str) -> bool) {
        self.hosts.iter_mut().for_each(|host| host.make_ascii_lowercase());
    }

    fn conflict(&self, key: &str) -> Option<ValueError> {
        http_rules::rule_conflict(self, key)
    }
}

impl RuleSpec {
    /// The rule's name in metrics and logs. `index` is its index in the listener's rules.
    pub fn label(&self, index: usize) -> String {
        self.name.clone().unwrap_or_else(|| (index + 1).to_string())
    }

    /// The groups that the rule names.
    pub fn groups(&self) -> impl Iterator<Item = &str> {
        self.group.iter().chain(self.split.iter().map(|share| &share.group)).map(String::as_str)
    }

    /// Whether the rule has an action. Otherwise its requests go to the listener's group.
    pub fn has_action(&self) -> bool {
        self.groups().next().is_some() || self.redirect.is_some() || self.status.is_some()
    }
}

nested_table!(RuleSpec);

settings! {
    /// A group and its share of a rule's requests.
    #[serde(default)]
    pub struct SplitSpec {
        /// The group's name.
        "group" group: String = String::new() => Kind::Name, required();
        /// The group's share, relative to the other groups of the rule.
        "weight" weight: u16 = 100 => Kind::Integer(limits::WEIGHT);
    }
    other {
        /// See [`Settings::unknown`].
        #[serde(skip)]
        unknown: Fields,
    }
}

impl Settings for SplitSpec {
    section!(SPLIT);
}

nested_table!(SplitSpec);

/// The kinds of persistence by cookie.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CookieMode {
    /// The proxy sets a cookie of its own.
    Insert,
    /// The proxy marks the value of the application's cookie.
    Application,
}

/// The destinations of an access log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AccessLog {
    /// No log is written.
    #[default]
    Off,
    /// Standard output, which systemd passes to the journal.
    Journal,
    /// A file for each hour.
    Files,
}

/// The formats of an access log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    /// One JSON object on each line.
    #[default]
    Json,
    /// The combined format of Apache and nginx.
    Combined,
}

/// The protocols that proxies can use with backends.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BackendProtocol {
    /// HTTP/1.1. The server may answer with HTTP/1.0.
    #[default]
    Http1,
    /// HTTP/2, without an upgrade from HTTP/1.1.
    Http2,
}

/// The server names that proxies can send to backends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BackendSni {
    /// The request's host.
    Host,
    /// No name.
    None,
}

keywords!(BackendSni { Host = "host", None = "none", });
keywords!(CookieMode { Insert = "insert", Application = "application", });
keywords!(AccessLog { Off = "off", Journal = "journal", Files = "files", });
keywords!(LogFormat { Json = "json", Combined = "combined", });
keywords!(BackendProtocol { Http1 = "http1", Http2 = "http2", });
