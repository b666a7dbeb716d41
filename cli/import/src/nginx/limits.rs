//! Translates a location's timeouts, limits, retries and error pages.

use holdfast_schema::config::{HttpOptions, NumberSet, RequestBody, RuleSpec, parse_size};

use super::defaults::BUFFERING_REASON;
use super::directives::Levels;
use crate::Class;
use crate::context::Context;
use crate::model::{RATE_REASON, RETRY_REASON};
use crate::routing::{Counter, Field, Test, header_name, is_valid};
use crate::statement::Statement;
use crate::values::{error_statuses, number, seconds};

/// nginx's defaults of `proxy_read_timeout`, `keepalive_timeout` and `client_max_body_size`.
const READ_TIMEOUT_MS: u32 = 60_000;
const KEEP_ALIVE_MS: u32 = 75_000;
const MAX_BODY: &str = "1m";

pub fn keep_alive_ms(levels: &Levels<'_>) -> u32 {
    levels.last("keepalive_timeout").and_then(|s| s.value(1, seconds)).unwrap_or(KEEP_ALIVE_MS)
}

pub fn max_body<'s>(levels: &Levels<'s>) -> &'s str {
    let size = levels.last("client_max_body_size").and_then(|statement| {
        statement.value(1, |size| match (size, parse_size(size)) {
            ("0", _) | (_, Some(0)) => Some("unlimited"),
            (_, bytes) => bytes.map(|_| size),
        })
    });
    size.unwrap_or(MAX_BODY)
}

/// A `limit_req_zone`.
pub struct Zone {
    pub counter: Counter,
    /// Matches the requests that count against the rate. nginx counts only requests whose zone key is not empty.
    pub counts: Test,
}

/// Translates the settings of an nginx `module` (`proxy` or `grpc`) into a rule. Also returns the rate-limiting zone,
/// if any.
pub fn read(
    context: &mut Context<'_>,
    levels: &Levels<'_>,
    module: &str,
) -> (RuleSpec, Option<Zone>) {
    let setting = |name: &str| levels.last(&format!("{module}_{name}"));
    let duration = |name: &str| setting(name)?.value(1, seconds);
    let (rule, zone) = strictest_rate(context, levels).unzip();
    let mut rule = rule.unwrap_or_default();
    let streams = module == "grpc"
        || setting("request_buffering").is_some_and(|switch| switch.take(1) == "off");
    rule.request.request_body =
        Some(if streams { RequestBody::Streamed } else { RequestBody::Buffered });
    if let Some(statement) =
        setting("request_buffering").filter(|_| streams && setting("http_version").is_none())
    {
        let reason = "chunked uploads are streamed too, whereas nginx buffers them for HTTP/1.0";
        context.explain(statement, Class::Approximated, reason);
    }
    if let Some(statement) = setting("buffering").filter(|switch| switch.take(1) == "on") {
        context.explain(statement, Class::Approximated, BUFFERING_REASON);
    }
    let read = duration("read_timeout").unwrap_or(READ_TIMEOUT_MS);
    rule.response_timeout_ms = Some(read);
    rule.idle_timeout_ms = Some(read.max(keep_alive_ms(levels)));
    if let Some(statement) =
        levels.last("keepalive_timeout").filter(|_| keep_alive_ms(levels) < read)
    {
        let reason = "an idle connection may stay open for the longer `proxy_read_timeout`, because `idle-timeout` covers both";
        context.note(&statement.origin(), Class::Approximated, reason);
    }
    rule.connect_timeout_ms = duration("connect_timeout");
    rule.request.max_body = Some(max_body(levels).to_owned());
    let tries_once = setting("next_upstream_tries").is_some_and(|tries| tries.word(1) == "1");
    if let Some(statement) = setting("next_upstream").filter(|_| !tries_once) {
        let codes = statement.words_from(1).filter_map(|word| word.strip_prefix("http_"));
        rule.request.retry_status = error_statuses(codes);
        context.explain(statement, Class::Approximated, RETRY_REASON);
    }
    for statement in levels.all("error_page") {
        let pages = &mut rule.request.error_pages;
        let page = error_page(context, levels, statement).filter(|page| !pages.contains(page));
        pages.extend(page);
    }
    (rule, zone)
}

fn parameter<'s>(statement: &'s Statement, name: &str) -> Option<&'s str> {
    statement.words_from(1).find_map(|word| word.strip_prefix(name))
}

/// Translates `limit_req zone=NAME [burst=NUMBER]`. Returns the rule and the zone's statement.
fn rate<'s>(levels: &Levels<'s>, limit: &Statement) -> Option<(RuleSpec, &'s Statement)> {
    let name = parameter(limit, "zone=").filter(|_| !levels.is_on("limit_req_dry_run"))?;
    let zone = levels.all("limit_req_zone").into_iter().find(|zone| {
        parameter(zone, "zone=").and_then(|value| value.split(':').next()) == Some(name)
    })?;
    let mut rule = RuleSpec::default();
    let request = &mut rule.request;
    request.rate_header = match zone.word(1) {
        "$binary_remote_addr" | "$remote_addr" if levels.lost_real_ip.is_none() => None,
        key => Some(key.strip_prefix("$http_").filter(|n| !n.contains('$'))?.replace('_', "-")),
    };
    match parameter(zone, "rate=")?.split_once("r/")? {
        (count, "s") => request.requests_per_second = Some(number(count)?),
        (count, _) => request.requests_per_minute = Some(number(count)?),
    }
    // Add 1, because nginx's `burst` excludes the first request, whereas `request-burst` includes it.
    request.request_burst = parameter(limit, "burst=").map_or(Some(0), number)?.checked_add(1);
    is_valid(&rule).then_some((rule, zone))
}

/// Translates the `limit_req` with the lowest rate, because a rule has one rate. A limit on addresses takes precedence,
/// because a client can evade one on a header.
fn strictest_rate(context: &mut Context<'_>, levels: &Levels<'_>) -> Option<(RuleSpec, Zone)> {
    let mut limits = Vec::from_iter(
        levels.all("limit_req").into_iter().filter_map(|limit| Some((limit, rate(levels, limit)?))),
    );
    limits.sort_by_key(|(_, (RuleSpec { request, .. }, _))| {
        let per_minute = request
            .requests_per_second
            .map(|count| count.saturating_mul(60))
            .or(request.requests_per_minute);
        (request.rate_header.is_some(), per_minute, request.request_burst)
    });
    let mut limits = limits.into_iter();
    limits.next().map(|(limit, (mut rule, zone))| {
        for (other, (RuleSpec { request, .. }, _)) in limits {
            let reason = if request.rate_header == rule.request.rate_header {
                rule.request.request_burst = rule.request.request_burst.min(request.request_burst);
                "a rule has one limit, so it gets the strictest rate and the smallest burst of its location"
            } else {
                "a rule has one limit, and its location has another with a different key"
            };
            context.explain(other, Class::LeftOut, reason);
        }
        zone.take_all();
        for statement in levels.last("limit_req_status").into_iter().chain([limit]) {
            context.explain(statement, Class::Approximated, RATE_REASON);
        }
        // If the rate limit is keyed on a header, nginx exempts requests without that header. A Holdfast rule cannot
        // always test whether the header is present: proxies remove forwarding headers, and `underscores_in_headers`
        // allows spellings that the test would miss.
        let is_hidden = |name: &str| {
            HttpOptions::is_forwarding_header(&header_name(name))
                || levels.last("underscores_in_headers").is_some_and(|s| s.word(1) == "on")
        };
        let counts = match &rule.request.rate_header {
            Some(name) if is_hidden(name) => {
                context.note(
                    &zone.origin(),
                    Class::Approximated,
                    "a request without this header counts for its address",
                );
                true.into()
            }
            Some(name) => Field::named(Field::Header, name, Some("(?s).")),
            None => true.into(),
        };
        (rule, Zone { counter: std::ptr::from_ref(zone), counts })
    })
}

/// Translates `error_page STATUS... PATH`, if the `location` block for `PATH` serves a static file.
fn error_page(
    context: &mut Context<'_>,
    levels: &Levels<'_>,
    statement: &Statement,
) -> Option<String> {
    let words = Vec::from_iter(statement.words_from(1));
    let (path, codes) = words.split_last()?;
    let codes = NumberSet::parse(&codes.join(","), &(400..=599)).ok()?;
    let (block, inner) = levels.location(path)?;
    let extension =
        [".html", ".htm", ".json", ".txt", ".xml"].into_iter().find(|e| path.ends_with(e))?;
    let file = format!("{}{path}", inner.last("root").map_or("html", |root| root.word(1)));
    if file.contains('$') || block.last("proxy_pass fastcgi_pass return rewrite alias").is_some() {
        return None;
    }
    statement.take_all();
    let name = context.proxy_file(&statement.origin(), &file, extension, &format!("copy {file}"));
    Some(format!("{codes}: {name}"))
}
