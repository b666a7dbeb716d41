//! Translates the timeouts, cookies, compression and logging of proxies in HTTP mode.

use holdfast_schema::config::{
    AccessLog, CookieMode, HttpOptions, ListenerProtocol, ListenerSpec, LogFormat,
};

use super::proxy::Proxy;
use crate::Class;
use crate::context::Context;
use crate::model::{FORWARDED_REASON, GZIP_REASON, Service};
use crate::routing::is_valid;
use crate::statement::Statement;
use crate::values::{millis, seconds};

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
}

/// Applies the settings of a frontend and its backends. Where the backends differ, the first backend takes precedence.
pub fn read(
    context: &mut Context<'_>,
    front: &Proxy<'_>,
    backends: &[&Proxy<'_>],
    service: &mut Service,
) {
    let mut longest = |name: &str| {
        let values: Vec<_> = backends.iter().map(|backend| backend.timeout(name)).collect();
        let longest = values.iter().copied().max().flatten();
        let shorter = backends.iter().zip(values).filter(|(_, value)| *value != longest);
        for statement in shorter.filter_map(|(backend, _)| backend.setting("timeout", name)) {
            let reason = "the listener has the longest value among its backends";
            context.note(&statement.origin(), Class::Approximated, reason);
        }
        longest
    };
    let (server, tunnel, connect) = (longest("server"), longest("tunnel"), longest("connect"));
    service.tcp_idle_ms = front.timeout("client").max(server).max(tunnel);
    let http = &mut service.options.http;
    http.response_timeout_ms = server.filter(|_| server != service.tcp_idle_ms);
    http.connect_timeout_ms = connect.filter(|millis| *millis != http.connect_timeout_ms());
    http.header_timeout_ms =
        front.timeout("http-request").filter(|ms| *ms != http.header_timeout_ms());

    if let Some(statement) = front.setting("option", "httplog") {
        http.access_log = AccessLog::Journal;
        if statement.word(2) == "clf" {
            http.access_log_format = LogFormat::Combined;
        }
        context.explain(
            statement,
            Class::Approximated,
            "became `access-log`, whose lines have other fields",
        );
    }
    for proxy in [front].iter().chain(backends) {
        if let Some(statement) = proxy.setting("compression", "algo") {
            http.gzip |= statement.words_from(2).any(|name| name != "identity");
            let types = proxy.setting("compression", "type");
            for statement in types.into_iter().chain([statement]) {
                context.explain(statement, Class::Approximated, GZIP_REASON);
            }
        }
        match proxy.setting("option", "forwardfor") {
            Some(statement) if statement.words_from(2).any(|word| word == "header") => {
                let reason = "proxies send the client's address only in X-Forwarded-For, and remove this header";
                context.explain(statement, Class::LeftOut, reason);
                let name = statement.words_from(2).skip_while(|word| *word != "header").nth(1);
                remove_header(http, name.unwrap_or_default());
            }
            Some(statement) if statement.len() > 2 => {
                let reason = "proxies set X-Forwarded-For in every request, without exceptions";
                context.explain(statement, Class::Approximated, reason);
            }
            Some(statement) => context.explain(statement, Class::NotNeeded, FORWARDED_REASON),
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

/// Whether an HTTP listener accepts these settings.
fn accepts(http: HttpOptions) -> bool {
    let mut listener = ListenerSpec { protocol: ListenerProtocol::Http, ..Default::default() };
    listener.options.http = http;
    is_valid(&listener)
}

fn remove_header(http: &mut HttpOptions, name: &str) {
    let remove_request_headers = vec![name.to_owned()];
    let is_new = |list: &[String]| {
        !list
            .iter()
            .any(|item| item.split(':').next().is_some_and(|old| old.eq_ignore_ascii_case(name)))
    };
    if !name.eq_ignore_ascii_case("x-forwarded-for")
        && is_new(&http.remove_request_headers)
        && is_new(&http.set_request_headers)
        && accepts(HttpOptions { remove_request_headers, ..Default::default() })
    {
        http.remove_request_headers.push(name.to_owned());
    }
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
