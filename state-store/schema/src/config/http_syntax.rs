//! Checks the values of HTTP keys that have a syntax of their own: host names, paths, headers, redirects and cookie
//! names. No valid value can end a header line or change the framing of a message.

use std::collections::HashSet;
use std::net::Ipv6Addr;

use super::values::{ValueError, check_name, problem};
use super::{ErrorPage, FieldCondition, FieldTest, Keys, Template, Value, Variable, parse_size};
use crate::pattern;

/// The headers that describe a message's framing or a single connection (RFC 9110 section 7.6.1).
const RESERVED_HEADERS: [&str; 9] = [
    "connection",
    "content-length",
    "http2-settings",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// The number of characters of a value that a message quotes.
const QUOTED_CHARS: usize = 80;

/// Why a text is invalid, as the end of a sentence that begins with "which", and the remedy.
type Fault = (&'static str, &'static str);

/// Splits an item of `set-request-headers` or `set-response-headers` into the header's name and its value.
pub fn split_header(line: &str) -> Option<(&str, &str)> {
    line.split_once(':').map(|(name, value)| (name, value.trim_matches(' ')))
}

/// Checks the value of a key of a listener, rule or group. Keys without a syntax of their own pass.
pub(super) fn check(settings: &impl Keys, key: &str) -> Option<ValueError> {
    let fault: fn(&str) -> Option<Fault> = match key {
        "host" => host_pattern,
        "backend-server-name" => server_name,
        "path" | "path-prefix" | "path-start" => path,
        "redirect" | "forward-auth-login" => redirect,
        "rewrite" => rewrite,
        "rewrite-corrects" => correction,
        "forward-auth-path" => authentication_path,
        "path-regex" => {
            |text| text.is_empty().then_some(("is empty", super::values::EMPTY_CONDITION_HINT))
        }
        "method" => method,
        "header" => header_condition,
        "cookie" | "query" => pair_condition,
        "max-body" => size,
        "error-page" => error_page,
        "basic-auth-realm" => realm,
        "alpn" => alpn,
        "rate-header" => removed_header,
        "trusted-header" => trusted_header,
        "forward-auth-headers" => removed_request_header,
        "cookie-name" => cookie_name,
        "content-type" => content_type,
        "certificates" => certificate,
        "set-request-headers" | "set-response-headers" => header_line,
        "remove-request-headers" => removed_request_header,
        "remove-response-headers" => removed_header,
        _ => return None,
    };
    let items = texts(settings, key);
    let mut seen = HashSet::new();
    let removed = key.strip_prefix("set-").map(|rest| texts(settings, &format!("remove-{rest}")));
    let is_removed =
        |name: &str| removed.iter().flatten().any(|old| old.eq_ignore_ascii_case(name));
    items.iter().find_map(|text| {
        let repeated = || match split_header(text) {
            Some((name, _)) if is_removed(name) => Some((
                "names a header that is also removed",
                "omit the removal; a header that is set loses its earlier values",
            )),
            _ => (!seen.insert(text)).then_some(("is listed twice", "remove one")),
        };
        if let Some(error) = embedded_error(key, text) {
            return Some(error);
        }
        let (cause, hint) = fault(text).or_else(repeated)?;
        let shown: String = text.chars().take(QUOTED_CHARS).collect();
        Some(problem(format!("has \"{}\", which {cause}", shown.escape_debug()), hint))
    })
}

/// Checks the variables or the regular expression inside a value, and returns any error.
fn embedded_error(key: &str, text: &str) -> Option<ValueError> {
    let test = match key {
        "redirect" | "forward-auth-login" | "rewrite" => return Template::parse(text).err(),
        "path-regex" => FieldTest::Matches(text),
        "header" => FieldCondition::parse(text, ':').test,
        "cookie" | "query" => FieldCondition::parse(text, '=').test,
        _ => return None,
    };
    let FieldTest::Matches(pattern) = test else { return None };
    pattern::compile(pattern).err()
}

pub(super) fn texts(settings: &impl Keys, key: &str) -> Vec<String> {
    match settings.get(key) {
        Some(Value::List(items)) => {
            items.iter().filter_map(Value::as_text).map(Into::into).collect()
        }
        Some(Value::Text(text)) => vec![text],
        _ => Vec::new(),
    }
}

/// Whether a text is a token (RFC 9110 section 5.6.2).
fn is_token(text: &str) -> bool {
    !text.is_empty()
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b))
}

fn is_host_name(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
    };
    text.len() <= 253 && text.split('.').all(is_label)
}

fn host_pattern(text: &str) -> Option<Fault> {
    let name = text.strip_prefix("*.").unwrap_or(text);
    let bracketed = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    Some(if text.contains(|c: char| c.is_ascii_uppercase()) {
        ("has capital letters", "write it in lower case; it matches requests in any case")
    } else if is_host_name(name) || bracketed.is_some_and(|ip| ip.parse::<Ipv6Addr>().is_ok()) {
        return None;
    } else if text == "*" {
        ("is not a host name", "to match every host, omit `host`")
    } else if name.contains('*') || text.starts_with('.') {
        ("is not a supported wildcard", "a wildcard has the form \"*.example.com\"")
    } else if text.contains('/') {
        ("is not a host name", "omit the scheme, and put a path into `path` or `path-prefix`")
    } else if text.parse::<Ipv6Addr>().is_ok() {
        ("is an IPv6 address without brackets", "for example \"[2001:db8::1]\"")
    } else if text.contains(':') {
        ("has a port", "omit the port; hosts are compared without it")
    } else if !text.is_ascii() {
        ("is not ASCII", "write an international name in its `xn--` form")
    } else if text.contains([',', ' ']) {
        ("is not one host name", "write several as a list: [\"a.example\", \"b.example\"]")
    } else {
        ("is not a host name", "for example \"www.example.com\", without a final dot")
    })
}

fn server_name(text: &str) -> Option<Fault> {
    (!is_host_name(text)).then_some(("is not a host name", "for example \"app.example.com\""))
}

/// Checks the characters of a path or URL.
fn url_characters(text: &str) -> Option<Fault> {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.bytes().all(|b| b.is_ascii_graphic()) {
        Some((
            "contains a space, a control character or a character that is not ASCII",
            "percent-encode the character, for example a space as %20",
        ))
    } else if !text.split('%').skip(1).all(is_escape) {
        Some(("has a `%` without two hexadecimal digits", "write a percent sign as %25"))
    } else {
        None
    }
}

fn path(text: &str) -> Option<Fault> {
    Some(if !text.starts_with('/') {
        (
            "does not begin with `/`",
            "for example \"/api\"; a regular expression belongs in `path-regex`",
        )
    } else if text.contains(['?', '#']) {
        ("contains a query or a fragment", "omit it; rules compare only the path")
    } else if text.contains('*') {
        ("contains a wildcard", "path-prefix = \"/api\" matches every path below /api")
    } else if text.contains("//") || text.split('/').any(|part| matches!(part, "." | "..")) {
        ("has an empty, `.` or `..` segment", "omit the segment; paths are compared without them")
    } else {
        return url_characters(text);
    })
}

fn redirect(text: &str) -> Option<Fault> {
    let authority =
        ["https://", "http://", "{scheme}://"].iter().find_map(|start| text.strip_prefix(start));
    let literal = Template::parse(text).ok()?.expand(|out, _| out.push('x'));
    let host = authority.and_then(|rest| rest.split(['/', '?', '#']).next());
    let host = host.and_then(|host| host.split("{path}").next()?.split("{query}").next());
    Some(if text == "https" {
        return None;
    } else if authority.is_none() && !text.starts_with('/') {
        (
            "is not a URL or an absolute path",
            "for example \"https\", \"https://example.com{path}{query}\" or \"/new\"",
        )
    } else if host == Some("") {
        ("has no host", "for example \"https://{host}{path}{query}\"")
    } else if text.starts_with("//") || text.starts_with("/{path}") {
        // Browsers take the first segment of such a target as a host, which the client could then choose.
        ("yields a target that begins with `//`", "write a URL; `{path}` begins with `/`")
    } else if literal.contains(['{', '}', '$']) {
        ("has an unknown placeholder", "variables have the form {host}; write a dollar sign as %24")
    } else {
        return url_characters(text);
    })
}

fn rewrite(text: &str) -> Option<Fault> {
    let template = Template::parse(text).ok()?;
    let literal = template.expand(|out, _| out.push('x'));
    Some(if !text.starts_with('/') {
        ("does not begin with `/`", "for example \"/v2\"; \"/\" removes the prefix")
    } else if template
        .variables()
        .any(|v| matches!(v, Variable::Path | Variable::Query | Variable::Url))
        || literal.contains(['$', '?', '#', '*', '\\'])
    {
        (
            "is not a path prefix",
            "write only the new prefix; the rest of the path and the query are kept",
        )
    } else if literal.contains(['{', '}', '<', '>', '`']) {
        ("has a character that a path cannot contain", "percent-encode the character")
    } else {
        return path(&literal);
    })
}

fn correction(text: &str) -> Option<Fault> {
    (!matches!(text, "redirects" | "backend-urls" | "cookies" | "destination")).then_some((
        "is not a correction",
        "list \"redirects\", \"backend-urls\", \"cookies\" or \"destination\"; [] corrects nothing",
    ))
}

fn authentication_path(text: &str) -> Option<Fault> {
    if !text.starts_with('/') || text.contains(['{', '}', '#', '<', '>', '`', '"']) {
        return Some((
            "is not a path",
            "for example \"/oauth2/auth\"; the servers are those of the group",
        ));
    }
    url_characters(text)
}

fn method(text: &str) -> Option<Fault> {
    let is_valid =
        !text.is_empty() && text.bytes().all(|b| b.is_ascii_uppercase() || b"-_".contains(&b));
    (!is_valid).then_some(("is not a method", "write each method in capitals: [\"GET\", \"HEAD\"]"))
}

fn header_condition(text: &str) -> Option<Fault> {
    let FieldCondition { name, test, .. } = FieldCondition::parse(text, ':');
    if name.eq_ignore_ascii_case("host") && !matches!(test, FieldTest::Matches(_)) {
        return Some(("compares the host", "use the key `host`, or write \"Host ~ regex\""));
    }
    let hint = "write \"Name\", \"Name: value\" or \"Name ~ regex\"; a leading `!` negates";
    (!is_token(name) || name.contains('!'))
        .then_some(("is not a condition", hint))
        .or(header_value(text))
}

fn pair_condition(text: &str) -> Option<Fault> {
    let name = FieldCondition::parse(text, '=').name;
    let hint = "write \"name\", \"name=value\" or \"name ~ regex\"; a leading `!` negates";
    (name.is_empty() || name.contains([' ', '!', '?', '&', ';']))
        .then_some(("is not a condition", hint))
}

fn size(text: &str) -> Option<Fault> {
    let hint = "write a whole number with a unit, such as \"512KiB\" or \"10MB\", or \"unlimited\"";
    parse_size(text).is_none().then_some(("is not a size", hint))
}

fn error_page(text: &str) -> Option<Fault> {
    ErrorPage::parse(text).is_none().then_some((
        "is not \"STATUSES: FILE\"",
        "for example \"502-504: sorry.html\": statuses from 400 to 599, and a .html, .json, .txt or .xml file without its folder",
    ))
}

fn trusted_header(name: &str) -> Option<Fault> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    if matches!(&*name, "proxy-v1" | "proxy-v2" | "proxy-protocol") {
        return Some((
            "is not a header",
            "write \"PROXY\" for both versions of the PROXY protocol",
        ));
    }
    removed_request_header(&name)
}

fn realm(text: &str) -> Option<Fault> {
    let fault = ("contains a quotation mark or a backslash", "omit the character");
    text.contains(['"', '\\']).then_some(fault).or(header_value(text))
}

fn alpn(text: &str) -> Option<Fault> {
    let is_valid = (1..=255).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_graphic());
    (!is_valid)
        .then_some(("is not the name of a protocol", "for example \"mqtt\" or \"postgresql\""))
}

fn cookie_name(text: &str) -> Option<Fault> {
    (!is_token(text)).then_some(("is not a cookie name", "use letters, digits, `-` and `_`"))
}

fn certificate(text: &str) -> Option<Fault> {
    check_name(text).is_err().then_some((
        "is not the name of a certificate",
        "store the files with `holdfast certificate add NAME`, and write that name",
    ))
}

fn header_value(text: &str) -> Option<Fault> {
    let fault = ("contains a control character", "a header's value is one line of text");
    text.contains(char::is_control).then_some(fault)
}

fn content_type(text: &str) -> Option<Fault> {
    let essence = text.split(';').next().and_then(|essence| essence.trim_end().split_once('/'));
    let is_valid = essence.is_some_and(|(kind, subtype)| is_token(kind) && is_token(subtype));
    header_value(text)
        .or((!is_valid).then_some(("is not a media type", "for example \"application/json\"")))
}

fn header_name(name: &str) -> Option<Fault> {
    if !is_token(name) {
        Some(("has an invalid header name", "a name has letters, digits and `-`, and no spaces"))
    } else if RESERVED_HEADERS.iter().any(|reserved| name.eq_ignore_ascii_case(reserved)) {
        Some((
            "names a framing or hop-by-hop header",
            "omit it; proxies set these headers for each connection, also for WebSockets",
        ))
    } else {
        None
    }
}

fn header_line(line: &str) -> Option<Fault> {
    let Some((name, value)) = split_header(line) else {
        return Some((
            "is not \"Name: value\"",
            "for example \"X-Frame-Options: DENY\"; in a flag, a value with commas needs a list: '[\"A: b, c\"]'",
        ));
    };
    let is_authority = |b: u8| b.is_ascii_alphanumeric() || b"-._:[]".contains(&b);
    let host = value.replace("{host}", "x").replace("{port}", "1");
    if name.eq_ignore_ascii_case("host") && (host.is_empty() || !host.bytes().all(is_authority)) {
        return Some(("does not name a host", "for example \"Host: app.example.com\""));
    }
    header_name(name).or_else(|| header_value(value))
}

fn removed_header(name: &str) -> Option<Fault> {
    if name.contains(':') {
        return Some(("is not a header name", "write only the name, without `:` and a value"));
    }
    header_name(name)
}

fn removed_request_header(name: &str) -> Option<Fault> {
    if name.eq_ignore_ascii_case("host") {
        return Some(("every request needs", "to replace it, use `set-request-headers`"));
    }
    removed_header(name)
}
