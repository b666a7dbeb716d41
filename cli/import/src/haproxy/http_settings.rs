//! Translates the timeouts, retries, error pages, cookies and compression of proxies in HTTP mode.

use std::collections::BTreeMap;

use holdfast_schema::config::{
    CookieMode, HttpOptions, NumberSet, RequestBody, RuleSpec, SameSite, limits,
};

use super::proxy::Proxy;
use crate::Class;
use crate::context::Context;
use crate::model::{FORWARDED_REASON, GZIP_REASON, Pool, RETRY_REASON, Service, accepts};
use crate::statement::Statement;
use crate::values::{error_statuses, millis, seconds};

impl<'s> Proxy<'s> {
    /// Returns the effective statement `KEYWORD ARGUMENT ...`, or `None` if there is none or a later `no` cancels it.
    pub fn setting(&self, keyword: &str, argument: &str) -> Option<&'s Statement> {
        let is_named = |statement: &&Statement| {
            let at = usize::from(statement.keyword() == "no");
            statement.word(at) == keyword
                && (argument.is_empty() || statement.word(at + 1) == argument)
        };
        let mut all = self.sections.iter().flat_map(|section| &section.children);
        all.rfind(is_named).filter(|statement| statement.keyword() != "no")
    }

    fn timeout(&self, name: &str) -> Option<u32> {
        self.setting("timeout", name)?.option(1, millis).filter(|millis| *millis > 0)
    }

    /// The `queue-timeout` of a backend's group. A queue also reproduces haproxy's retries while a server restarts.
    pub fn queue_timeout(&self, pool: &Pool) -> Option<u32> {
        let (longest, is_limited) = (
            *limits::QUEUE_TIMEOUT_MS.end(),
            pool.servers.iter().any(|s| s.max_connections.is_some()),
        );
        let timeout =
            self.timeout("queue").or(self.timeout("connect")).map_or(longest, |ms| ms.min(longest));
        Some(if is_limited || !matches!(self.retries, Some((0, _))) { timeout } else { 0 })
    }
}

/// The settings of the rules that forward to one backend.
#[derive(Default)]
pub struct Forwarding {
    /// The values of `idle-timeout`, `response-timeout` and `connect-timeout`.
    timeouts: [Option<u32>; 3],
    retry_status: Option<NumberSet>,
    request_body: Option<RequestBody>,
    pub error_pages: Vec<String>,
}

impl Forwarding {
    pub fn apply(&self, rule: &mut RuleSpec) {
        [rule.idle_timeout_ms, rule.response_timeout_ms, rule.connect_timeout_ms] = self.timeouts;
        rule.request.retry_status.clone_from(&self.retry_status);
        rule.request.request_body = self.request_body;
        rule.request.error_pages.clone_from(&self.error_pages);
    }
}

pub fn of_backend(context: &mut Context<'_>, front: &Proxy<'_>, back: &Proxy<'_>) -> Forwarding {
    let server = back.timeout("server");
    let idle = front.timeout("client").max(server).max(back.timeout("tunnel"));
    if let Some(client) =
        front.setting("timeout", "client").filter(|_| front.timeout("client") < idle)
    {
        let reason = "a stalled client is kept for `idle-timeout`, the longest of the timeouts `client`, `server` and `tunnel`";
        context.note(&client.origin(), Class::Approximated, reason);
    }
    if back.setting("retry-on", "").is_none() {
        let reason = "proxies retry at another server, even without `option redispatch`, and also repeat an \
                      idempotent request whose server closes the connection without a response";
        context.note_default(
            back.sections[back.sections.len() - 1].place,
            "retry-on conn-failure",
            reason,
        );
    }
    let retry = back.setting("retry-on", "").filter(|_| !matches!(back.retries, Some((0, _))));
    let retry_status = retry.and_then(|statement| {
        context.explain(statement, Class::Approximated, RETRY_REASON);
        let codes = |word| if word == "all-retryable-errors" { "500 502 503 504" } else { word };
        error_statuses(statement.words_from(1).flat_map(|word| codes(word).split(' ')))
    });
    let buffers = [front, back]
        .into_iter()
        .filter_map(|proxy| proxy.setting("option", "http-buffer-request"));
    let reason =
        "proxies buffer a body of up to 1 MiB, whereas haproxy waits only for its first 16 KiB";
    let request_body = buffers
        .inspect(|option| context.explain(option, Class::Approximated, reason))
        .last()
        .map_or(RequestBody::Streamed, |_| RequestBody::Buffered);
    if server.is_none() {
        let section = back.sections[back.sections.len() - 1];
        context.note_default(
            section.place,
            "no `timeout server`",
            "a server must answer within `idle-timeout`",
        );
    }
    Forwarding {
        request_body: Some(request_body),
        timeouts: [idle, server, back.timeout("connect")],
        retry_status,
        error_pages: error_pages(context, back),
    }
}

/// Translates `errorfile STATUS FILE`. The stock pages in `/etc/haproxy/errors` are skipped, because they only show the
/// status.
fn error_pages(context: &mut Context<'_>, proxy: &Proxy<'_>) -> Vec<String> {
    let all = proxy.sections.iter().flat_map(|section| section.all("errorfile"));
    let effective: BTreeMap<_, _> = all.map(|statement| (statement.word(1), statement)).collect();
    let page = |(code, statement): (&str, &Statement)| {
        let (code, file) = (error_statuses([code].into_iter())?, statement.word(2));
        let is_page = file.ends_with(".http") || file.ends_with(".html");
        (is_page && file != format!("/etc/haproxy/errors/{code}.http")).then(|| {
            statement.take_all();
            let task = format!("copy {file}, without its status line and headers,");
            format!("{code}: {}", context.proxy_file(&statement.origin(), file, ".html", &task))
        })
    };
    effective.into_iter().filter_map(page).collect()
}

/// Applies the settings of a frontend and its backends. Where the backends differ, the first backend takes precedence.
pub fn read(
    context: &mut Context<'_>,
    front: &Proxy<'_>,
    backends: &[&Proxy<'_>],
    service: &mut Service,
) {
    service.tcp_idle_ms = service.tcp_idle_ms.or(front.timeout("client"));
    let http = &mut service.options.http;
    http.connect_timeout_ms.take_if(|ms| *ms == HttpOptions::default().connect_timeout_ms());
    for page in error_pages(context, front) {
        let pages = &mut http.request.error_pages;
        if pages.iter().all(|other| other.split(':').next() != page.split(':').next()) {
            pages.push(page);
        }
    }
    if let Some(statement) = front.setting("unique-id-header", "")
        && set_header(http, statement.word(1), "{request-id}")
    {
        context.explain(statement, Class::Approximated, "the ID has 32 random hexadecimal digits");
    }
    http.header_timeout_ms =
        front.timeout("http-request").filter(|ms| *ms != http.header_timeout_ms());

    let place = service.origin.place;
    if front.timeout("http-request").is_none() {
        context.note_default(place, "no `timeout http-request`", "`header-timeout` is 10s");
    }
    if !backends.is_empty() && http.trusted_proxies.is_empty() {
        context.note_default(place, "X-Forwarded-* is passed on", FORWARDED_REASON);
    }
    for proxy in [front].iter().chain(backends) {
        if let Some(statement) = proxy.setting("compression", "algo") {
            http.gzip |= statement.words_from(2).any(|name| name != "identity");
            let types = proxy.setting("compression", "type");
            for statement in types.into_iter().chain([statement]) {
                context.explain(statement, Class::Approximated, GZIP_REASON);
            }
        }
        for option in ["h1-case-adjust-bogus-client", "h1-case-adjust-bogus-server"] {
            let Some(statement) = proxy.setting("option", option) else { continue };
            http.keep_header_case = true;
            context.explain(
                statement,
                Class::Approximated,
                "became `keep-header-case`, which keeps the sender's spelling",
            );
        }
        match proxy.setting("option", "forwardfor") {
            Some(statement) if statement.words_from(2).any(|word| word == "header") => {
                let name = statement.words_from(2).skip_while(|word| *word != "header").nth(1);
                let (class, reason) = if set_header(http, name.unwrap_or_default(), "{client}") {
                    (Class::Approximated, "the header is replaced in every request of the listener")
                } else {
                    (
                        Class::LeftOut,
                        "the listener cannot set this header, or sets it to another value",
                    )
                };
                context.explain(statement, class, reason);
            }
            Some(statement) if statement.len() > 2 => {
                let reason = "proxies set X-Forwarded-For in every request, without exceptions";
                context.explain(statement, Class::Approximated, reason);
            }
            Some(statement) => {
                context.explain(statement, Class::NotNeeded, "proxies always set this header")
            }
            None => {}
        }
    }
    let cookies: Vec<_> = backends.iter().filter_map(|b| b.setting("cookie", "")).collect();
    if let Some(first) = cookies.first().filter(|first| cookie(context, first, http)) {
        if cookies.len() < backends.len() {
            let reason = "applies to all groups of the listener";
            context.note(&first.origin(), Class::Approximated, reason);
        }
        for other in cookies.iter().filter(|other| !std::ptr::eq(**other, *first)) {
            let reason =
                "a listener has one cookie setting, so that of its default backend applies";
            context.explain(other, Class::Approximated, reason);
        }
    }
}

/// Sets a request header for the whole listener. Returns false if that is impossible.
fn set_header(http: &mut HttpOptions, name: &str, value: &str) -> bool {
    let line = format!("{name}: {value}");
    let has_name =
        |item: &String| item.split(':').next().is_some_and(|old| old.eq_ignore_ascii_case(name));
    if !http.set_request_headers.iter().any(has_name)
        && !name.contains(':')
        && accepts(HttpOptions { set_request_headers: vec![line.clone()], ..Default::default() })
    {
        // Delete this header from all removal lists. haproxy adds the header after running its rules, so a haproxy rule
        // that removes the header affects only the value that the client sent.
        let of_rules = http.rules.iter_mut().map(|rule| &mut rule.remove_request_headers);
        of_rules
            .chain([&mut http.remove_request_headers])
            .for_each(|list| list.retain(|old| !has_name(old)));
        http.set_request_headers.push(line.clone());
    }
    http.set_request_headers.contains(&line)
}

/// Translates `cookie NAME MODE ...`. Returns false if it has no equivalent.
fn cookie(context: &mut Context<'_>, statement: &Statement, http: &mut HttpOptions) -> bool {
    let position = |word: &str| (2..statement.len()).find(|at| statement.word(*at) == word);
    let (mode, reason) = match (position("insert"), position("prefix")) {
        (Some(_), _) => (
            CookieMode::Insert,
            "the cookie has other values and fixed attributes, so each client may change its backend once",
        ),
        (None, Some(_)) => (
            CookieMode::Application,
            "the cookie gets another mark, so the application no longer recognises the cookies that clients have",
        ),
        (None, None) => (
            CookieMode::Application,
            "proxies mark the cookie's value instead of reading a server's name",
        ),
    };
    let (cookie, cookie_name) = (Some(mode), Some(statement.word(1).to_owned()));
    if !accepts(HttpOptions { cookie, cookie_name: cookie_name.clone(), ..Default::default() }) {
        return false;
    }
    (http.cookie, http.cookie_name) = (cookie, cookie_name);
    let lifetime = position("maxlife").and_then(|at| seconds(statement.word(at + 1)));
    http.cookie_lifetime_ms = lifetime.filter(|_| mode == CookieMode::Insert);
    let same_site = |word: &str| match word.to_ascii_lowercase().split_once("samesite=")?.1 {
        "strict" => Some(SameSite::Strict),
        "lax" => Some(SameSite::Lax),
        "none" => Some(SameSite::None),
        _ => None,
    };
    http.cookie_same_site =
        statement.words_from(2).find_map(same_site).filter(|_| mode == CookieMode::Insert);
    if let Some(at) = position("domain") {
        context.explain_words(
            statement,
            at..=at + 1,
            Class::LeftOut,
            "the cookie is valid for one host",
        );
    }
    context.explain(statement, Class::Approximated, reason);
    true
}
