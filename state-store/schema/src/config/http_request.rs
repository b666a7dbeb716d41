//! Declares the keys that both an HTTP listener and its rules can have. A rule's value replaces the listener's.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::NumberSet;
use super::keys::{Kind, Only};
use super::settings::settings;
use super::value::keywords;

const RATE: RangeInclusive<u32> = 0..=1_000_000;
const BURST: RangeInclusive<u32> = 1..=1_000_000;
const ERROR_STATUS: RangeInclusive<u32> = 400..=599;

settings! {
    /// The limits, the authentication and the error handling of requests.
    #[serde(default)]
    pub struct RequestOptions {}
    since 6 {
        /// The largest body of an HTTP request, such as `"10MiB"`, or `"unlimited"`. A larger body receives status 413.
        "max-body" max_body: Option<String> => Kind::Text, absent("no limit; for a rule, the listener's value");
        /// The rate of HTTP requests that each client may send to the whole cluster. Further requests receive status
        /// 429. With 0, a rule is exempt from its listener's limit.
        "requests-per-second" requests_per_second: Option<u32> => Kind::Integer(RATE),
            absent("no limit; for a rule, the listener's limit");
        /// The same limit as `requests-per-second`, for low rates.
        "requests-per-minute" requests_per_minute: Option<u32> => Kind::Integer(RATE),
            only(&[Only::Without("requests-per-second")]), absent("see `requests-per-second`");
        /// The number of requests that a client with a limited rate may send at once.
        "request-burst" request_burst: Option<u32> => Kind::Integer(BURST), absent("the number in the rate");
        /// The header whose value identifies a client in the rate limit, such as an API key.
        "rate-header" rate_header: Option<String> => Kind::Text, absent("the client's address, or its /64 in IPv6");
        /// The name of a file of password hashes on the proxies. Clients must log in as one of its users. See
        /// docs/how-to/http-rules.md#restrict-access.
        "basic-auth" basic_auth: Option<String> => Kind::Name, absent("no login; for a rule, the listener's file");
        /// The realm in the request for a password.
        "basic-auth-realm" basic_auth_realm: Option<String> => Kind::Text, only(&[Only::With("basic-auth")]),
            absent("`\"Restricted\"`");
        /// The group of authentication servers that must approve each HTTP request.
        "forward-auth" forward_auth: Option<String> => Kind::Name,
            absent("no approval; for a rule, the listener's servers");
        /// The path, with an optional query, that is requested from the authentication server.
        "forward-auth-path" forward_auth_path: Option<String> => Kind::Text, only(&[Only::With("forward-auth")]),
            absent("`\"/\"`");
        /// The headers that are copied from the approval to the request. Clients cannot send them.
        "forward-auth-headers" forward_auth_headers: Vec<String> => Kind::Texts, or_single(),
            only(&[Only::With("forward-auth")]), absent("none");
        /// The target of the redirect that replaces status 401 of the authentication server. It can have variables.
        "forward-auth-login" forward_auth_login: Option<String> => Kind::Text, only(&[Only::With("forward-auth")]),
            absent("the client receives the server's response");
        /// The files on the proxies that replace the text of their own errors, each as `"502-504: sorry.html"`.
        "error-page" error_pages: Vec<String> => Kind::Texts, or_single(),
            absent("one line of text; for a rule, the listener's pages");
        /// The statuses of a backend after which an idempotent HTTP request is sent to another backend.
        "retry-status" retry_status: Option<NumberSet> => Kind::Numbers(ERROR_STATUS),
            absent("none; for a rule, the listener's value");
    }
    since 8 {
        /// How an HTTP request's body reaches the backend. `buffered`: the proxy first receives all of it, unless the client
        /// announces more than 1 MiB or waits for the server's consent. `streamed`: the proxy passes it on as it arrives.
        "request-body" request_body: Option<RequestBody> => Kind::OneOf(RequestBody::WORDS),
            absent("a body of unknown length is buffered for HTTP/1 backends, and others are streamed; for a rule, the listener's value");
    }
}

/// The ways in which a request's body reaches the backend.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RequestBody {
    /// The backend receives the body as it arrives.
    Streamed,
    /// The backend receives the request when its body is complete.
    Buffered,
}

keywords!(RequestBody { Streamed = "streamed", Buffered = "buffered", });

impl RequestOptions {
    /// The rate limit, as a number of requests and a period in seconds.
    pub fn rate(&self) -> Option<(u32, u32)> {
        let per_second = self.requests_per_second.map(|count| (count, 1));
        per_second.or(self.requests_per_minute.map(|count| (count, 60)))
    }
}

/// Parses the value of `max-body` as a number of bytes. `K`, `M` and `G` alone are binary units, as in nginx.
pub fn parse_size(text: &str) -> Option<u64> {
    if text == "unlimited" {
        return Some(u64::MAX);
    }
    let (number, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let factor = match unit.trim_start().to_ascii_lowercase().as_str() {
        // Refuse a bare 0, because it means "unlimited" in nginx and would mean "no body" here.
        "" if number != "0" => 1,
        "b" => 1,
        "k" | "kib" => 1 << 10,
        "m" | "mib" => 1 << 20,
        "g" | "gib" => 1 << 30,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(factor)
}

/// An item of `error-page`.
pub struct ErrorPage<'a> {
    /// The statuses that get the page.
    pub statuses: NumberSet,
    /// The name of the file on the proxies.
    pub file: &'a str,
    /// The media type, which follows from the file's extension.
    pub content_type: &'static str,
}

impl ErrorPage<'_> {
    /// Parses `STATUSES: FILE`.
    pub fn parse(text: &str) -> Option<ErrorPage<'_>> {
        let (statuses, file) = super::split_header(text)?;
        super::check_name(file).ok()?;
        let content_type = match file.rsplit_once('.')?.1.to_ascii_lowercase().as_str() {
            "html" | "htm" => "text/html; charset=utf-8",
            "json" => "application/json",
            "txt" => "text/plain; charset=utf-8",
            "xml" => "application/xml",
            _ => return None,
        };
        Some(ErrorPage {
            statuses: NumberSet::parse(statuses, &ERROR_STATUS).ok()?,
            file,
            content_type,
        })
    }
}
