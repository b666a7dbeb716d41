//! Declares the keys that proxies apply: those of `http`, `https` and `tls` listeners, and those of their rules.

use serde::{Deserialize, Serialize};

use super::keys::{Kind, Only, Section};
use super::settings::{nested_table, section, settings};
use super::value::keywords;
use super::{
    Fields, RequestOptions, Rules, Setting, Settings, Value, ValueError, http_rules, http_summary,
    limits,
};
use crate::prefix::PrefixList;

/// The default of `idle-timeout` for the listeners that proxies serve, in milliseconds.
pub const PROXIED_IDLE_TIMEOUT_MS: u32 = 300_000;

const HTTP: Only = Only::Is("protocol", &["http", "https"]);
const TLS: Only = Only::Is("protocol", &["https", "tls"]);
const PROXIED: Only = Only::Is("protocol", &["http", "https", "tls"]);
const FORWARDS: &[Only] = &[Only::Without("redirect"), Only::Without("status")];

/// The keys of a `[[listener.rule]]` in a cluster file.
pub static RULE: Section = Section {
    title: "[[listener.rule]]",
    intro: "A rule of the preceding `http`, `https` or `tls` listener, or as `[[site.rule]]` of a site. The first rule that matches a request decides. A \
            rule has one action: `group`, `split`, `redirect` or `status`.",
    parts: &[RuleSpec::KEYS, RequestOptions::KEYS],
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
    /// The keys of a listener that proxies apply. Directors apply those of the access log to the other listeners.
    #[serde(default)]
    pub struct HttpOptions {}
    since 5 {
        /// The names of the certificates to present. The client's server name selects one; the first is the default.
        /// `holdfast certificate add` stores a certificate.
        "certificates" certificates: Vec<String> => Kind::Texts, or_single(), only(&[TLS]),
            absent("an error with `https`; `tls` passes the connection through");
        /// The name of the stored CA that must have signed each client's certificate.
        "client-ca" client_ca: Option<String> => Kind::Name, only(&[TLS]), absent("clients need no certificate");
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
        /// Where a line is written for each request, connection or UDP flow. `journal`: to standard output. `files`: to a
        /// file for each hour. Directors log `tcp` and `udp` listeners, and proxies the others. See docs/how-to/access-logs.md.
        "access-log" access_log: AccessLog => Kind::OneOf(AccessLog::WORDS);
        /// The format of the access log's lines.
        "access-log-format" access_log_format: LogFormat => Kind::OneOf(LogFormat::WORDS),
            only(&[Only::Is("access-log", &["journal", "files"])]);
        /// The number of days after which a file of the access log is deleted.
        "access-log-days" access_log_days: Option<u16> => Kind::Integer(limits::LOG_DAYS),
            only(&[Only::Is("access-log", &["files"])]), absent("7");
        /// The rules, in the order in which they are tried. Requests that match no rule go to `redirect` or
        /// `group`. A listener without either answers them with 404, or closes a `tls` connection.
        "rule" rules: Rules => Kind::Tables(&RULE), only(&[PROXIED]), absent("no rules");
    }
    since 6 {
        /// The addresses of the proxies in front of this listener, such as a CDN, that may name the real client. See
        /// docs/how-to/http-rules.md#restrict-access.
        "trusted-proxies" trusted_proxies: PrefixList => Kind::Prefixes, only(&[PROXIED]), absent("none");
        /// The header in which trusted proxies name the client. `"PROXY"` stands for the PROXY protocol.
        "trusted-header" trusted_header: Option<String> => Kind::Text, only(&[Only::With("trusted-proxies")]),
            absent("`\"X-Forwarded-For\"`");
        /// Whether directors drop all packets that do not come from a trusted proxy.
        "trusted-only" trusted_only: bool => Kind::Bool, only(&[Only::With("trusted-proxies")]);
        /// Has no effect, because variables are always replaced.
        "header-variables" header_variables: bool => Kind::Bool, only(&[HTTP]);
        /// The `SameSite` attribute of an inserted cookie. `none` also adds `Secure`, which browsers require.
        "cookie-same-site" cookie_same_site: Option<SameSite> => Kind::OneOf(SameSite::WORDS),
            only(&[Only::With("cookie"), Only::Is("cookie", &["insert"])]), absent("no attribute");
        /// The application protocols that clients can negotiate in the handshake. With `https` these are `"h2"` and
        /// `"http/1.1"`, and with `tls` any, such as `"mqtt"`.
        "alpn" alpn: Vec<String> => Kind::Texts, or_single(), only(&[TLS]),
            absent("both with `https`, and none with `tls`");
    }
    since 8 {
        /// Whether clients may omit their certificate. A certificate that a client presents must still be valid.
        "client-certificate-optional" client_certificate_optional: bool => Kind::Bool, only(&[Only::With("client-ca")]);
        /// The only version of TLS that clients may use.
        "tls-version" tls_version: Option<TlsVersion> => Kind::OneOf(TlsVersion::WORDS), only(&[TLS]), absent("both");
        /// Whether HTTP/1 header names keep their case. Names without a known case are then written as `Content-Type`.
        "keep-header-case" keep_header_case: bool => Kind::Bool, only(&[HTTP]);
        /// Whether request headers are dropped if their names have characters other than letters, digits and `-`. CGI and
        /// WSGI applications read `X_User` as `X-User`.
        "strict-header-names" strict_header_names: bool => Kind::Bool, only(&[HTTP]);
    }
    nested {
        /// The keys that rules can override.
        #[serde(flatten)]
        request: RequestOptions
    }
}

impl HttpOptions {
    /// The request options of the listener and of each rule.
    pub fn request_options(&self) -> impl Iterator<Item = &RequestOptions> {
        std::iter::once(&self.request).chain(self.rules.iter().map(|rule| &rule.request))
    }

    /// The groups that `forward-auth` names, on the listener or in its rules.
    pub fn authentication_groups(&self) -> impl Iterator<Item = &str> {
        let of_rules = &self.rules.summary().authentication_groups;
        self.request.forward_auth.iter().chain(of_rules).map(String::as_str)
    }

    /// The files that `basic-auth` names, on the listener or in its rules.
    pub fn password_files(&self) -> impl Iterator<Item = &str> {
        let of_rules = &self.rules.summary().password_files;
        self.request.basic_auth.iter().chain(of_rules).map(String::as_str)
    }

    /// Whether trusted proxies name the client in a header of the PROXY protocol.
    pub fn trusts_proxy_protocol(&self) -> bool {
        self.trusted_header.as_ref().is_some_and(|name| name.eq_ignore_ascii_case("proxy"))
    }

    /// The lowest `KEY_LEVEL` (the version of the set of configuration keys) that supports all variables in the
    /// redirect targets.
    pub(super) fn redirect_level(&self) -> u16 {
        http_summary::redirect_level(&self.redirect).max(self.rules.summary().redirect_level)
    }

    /// Whether a header has the variable `{certificate}`, which needs key level 9.
    pub(super) fn sends_certificate(&self) -> bool {
        http_summary::sends_certificate(&self.set_request_headers)
            || self.rules.summary().sends_certificate
    }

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
        /// a URL or an absolute path, with variables such as `{host}`, `{path}` and `{query}`. See docs/how-to/http-rules.md.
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
        /// The time in which a connection to a backend of the rule must be open.
        "connect-timeout" connect_timeout_ms: Option<u32> => Kind::Millis(limits::HTTP_TIMEOUT_MS), only(FORWARDS),
            absent("the listener's value");
        /// A regular expression that must match a part of the path.
        "path-regex" path_regex: Option<String> => Kind::Text, only(&[Only::Without("path")]), absent("every path");
        /// The methods that the rule matches.
        "method" methods: Vec<String> => Kind::Texts, or_single(), absent("every method");
        /// Conditions on headers, which must all hold: `"Name"`, `"Name: value"` or `"Name ~ regex"`. A leading `!`
        /// negates a condition. `"Host ~ regex"` tests the host name, in lower case and without a port.
        "header" headers: Vec<String> => Kind::Texts, or_single(), absent("none");
        /// Conditions on cookies, as for `header`, but with `"name=value"`.
        "cookie" cookies: Vec<String> => Kind::Texts, or_single(), absent("none");
        /// Conditions on the parameters of the query, as for `cookie`.
        "query" query: Vec<String> => Kind::Texts, or_single(), absent("none");
        /// The clients that the rule matches. The requests of other clients go on to the next rule.
        "client" clients: PrefixList => Kind::Prefixes, absent("every client");
        /// The clients that may send the rule's requests. Others receive status 403. The longest prefix of `allow` and
        /// `deny` decides, and the listener's lists apply too.
        "allow" allow: PrefixList => Kind::Prefixes, absent("all clients that are not denied");
        /// The clients whose requests receive status 403.
        "deny" deny: PrefixList => Kind::Prefixes, absent("no client is denied");
        /// Whether the rule is exempt from the listener's `basic-auth` and `forward-auth`.
        "public" public: bool => Kind::Bool;
        /// The text that replaces the matched prefix of the path. `"/"` removes the prefix. URLs in headers are
        /// corrected to match.
        "rewrite" rewrite: Option<String> => Kind::Text, only(FORWARDS), absent("the path is not changed");
    }
    since 7 {
        /// The headers that `rewrite` corrects. `"redirects"`: the URLs in a response's header. `"backend-urls"`: only
        /// those that name the backend. `"cookies"`: the paths of cookies. `"destination"`: the URLs in a WebDAV
        /// request's header. `[]` corrects nothing.
        "rewrite-corrects" rewrite_corrects: Option<Corrections> => Kind::Texts, or_single(),
            only(&[Only::With("rewrite")]), absent("all of them");
    }
    since 8 {
        /// Whether clients without a certificate receive status 403. It needs `client-certificate-optional` on the listener.
        "require-certificate" require_certificate: bool => Kind::Bool;
    }
    nested {
        /// The keys that override those of the listener.
        #[serde(flatten)]
        request: RequestOptions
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

    /// Whether the rule has conditions other than a host and a literal path.
    pub fn has_further_conditions(&self) -> bool {
        let lists = [&self.methods, &self.headers, &self.cookies, &self.query];
        self.path_regex.is_some()
            || !self.clients.is_empty()
            || lists.iter().any(|list| !list.is_empty())
    }

    /// Whether `rewrite-corrects` lists `word`. If the key is absent, every keyword counts as listed.
    pub fn corrects(&self, word: &str) -> bool {
        self.rewrite_corrects.as_ref().is_none_or(|list| list.0.iter().any(|item| item == word))
    }

    /// Whether the rule has an action. Otherwise its requests go to the listener's group.
    pub fn has_action(&self) -> bool {
        self.groups().next().is_some() || self.redirect.is_some() || self.status.is_some()
    }
}

nested_table!(RuleSpec);

/// The value of `rewrite-corrects`. Unlike with other lists, an empty list differs from an absent key.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Corrections(Vec<String>);

impl<'a> FromIterator<&'a str> for Corrections {
    fn from_iter<I: IntoIterator<Item = &'a str>>(words: I) -> Corrections {
        Corrections(words.into_iter().map(str::to_owned).collect())
    }
}

impl Setting for Corrections {
    fn to_value(&self) -> Option<Value> {
        Some(Value::List(self.0.iter().map(Value::text).collect()))
    }

    fn from_value(value: &Value) -> Option<Corrections> {
        Vec::<String>::from_value(value).map(Corrections)
    }
}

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

/// The values of a cookie's `SameSite` attribute.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SameSite {
    /// Browsers send the cookie only with requests from the same site.
    Strict,
    /// Browsers also send it when the user follows a link.
    Lax,
    /// Browsers send it with every request.
    None,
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

/// The versions of TLS.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TlsVersion {
    /// TLS 1.2.
    #[serde(rename = "1.2")]
    V12,
    /// TLS 1.3.
    #[serde(rename = "1.3")]
    V13,
}

keywords!(TlsVersion { V12 = "1.2", V13 = "1.3", });
keywords!(BackendSni { Host = "host", None = "none", });
keywords!(SameSite { Strict = "strict", Lax = "lax", None = "none", });
keywords!(CookieMode { Insert = "insert", Application = "application", });
keywords!(AccessLog { Off = "off", Journal = "journal", Files = "files", });
keywords!(LogFormat { Json = "json", Combined = "combined", });
keywords!(BackendProtocol { Http1 = "http1", Http2 = "http2", });
