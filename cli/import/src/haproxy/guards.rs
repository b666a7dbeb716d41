//! Translates the rules that require a password, or limit the size or the rate of requests.

use std::collections::HashMap;

use holdfast_schema::config::{RequestOptions, RuleSpec, parse_size};

use super::conditions::{self, Acls, Assumed};
use super::sticking::{period, stick_table, take_table};
use crate::Class;
use crate::context::Context;
use crate::model::RATE_REASON;
use crate::routing::{Counter, Outcome, is_valid};
use crate::statement::{Statement, is_one_of};
use crate::values::number;

/// A test of a password, a body size or a request rate in a haproxy condition. Holdfast has no such conditions, so the
/// test becomes settings of a rule, such as `max-body`.
pub struct Guard<'s> {
    /// The haproxy test, and its result for an allowed request.
    pub passing: Assumed<'s>,
    pub options: RequestOptions,
    /// For a rate limit, the stick table that counts the requests.
    pub counter: Option<Counter>,
}

/// Finds the first guard in a rule's condition. Returns `None` unless the rule's action refuses requests.
pub fn find<'s>(
    context: &mut Context<'_>,
    sections: &[&'s Statement],
    tables: &HashMap<&str, &'s Statement>,
    acls: &Acls<'s>,
    rule: &'s Statement,
) -> Option<Guard<'s>> {
    let is_login = rule.word(1) == "auth";
    if rule.keyword() != "http-request" || !is_one_of(rule.word(1), "auth deny tarpit reject") {
        return None;
    }
    let mut tests = (conditions::start(rule)..rule.len()).filter_map(|at| {
        match rule.word(at).trim_start_matches('!') {
            "{" => Some((rule, at + 1)),
            name => acls.named(rule, name).first().map(|acl| (*acl, 2)),
        }
    });
    tests.find_map(|(statement, start)| {
        let words = statement.words_from(start).take_while(|word| *word != "}");
        let (mut options, mut counter) = (RequestOptions::default(), None);
        match Vec::from_iter(words.take(4))[..] {
            [sample] if is_login => {
                let list = sample.strip_prefix("http_auth(")?.strip_suffix(')')?;
                let task = &format!("write each user of `userlist {list}` as a line `USER:HASH`");
                options.basic_auth = Some(context.proxy_file(&rule.origin(), list, "", task));
                let realm = |text: &str| (rule.word(2) == "realm").then(|| text.to_owned());
                options.basic_auth_realm = rule.option(2, realm);
            }
            [sample, operator @ ("gt" | "ge"), limit] if !is_login => {
                let most = number(limit)?.checked_sub((operator == "ge").into())?;
                let sizes = "req.body_size req.hdr_val(content-length) hdr_val(content-length)";
                let reason = if is_one_of(&sample.to_ascii_lowercase(), sizes) {
                    options.max_body = Some(format!("{most}B"));
                    "became `max-body`, which responds with 413 and also limits streamed bodies"
                } else {
                    let (keys, table) = rate(sections, tables, sample, most)?;
                    (options, counter) = (keys, Some(table));
                    RATE_REASON
                };
                context.note(&rule.origin(), Class::Approximated, reason);
            }
            _ => return None,
        }
        is_valid(&RuleSpec { request: options.clone(), ..Default::default() }).then_some(Guard {
            passing: Assumed { statement, start, holds: is_login },
            options,
            counter,
        })
    })
}

/// Translates a rate limit on a sample such as `sc_http_req_rate(0)`. Returns `None` unless that stick counter is
/// tracked unconditionally and keyed by the client's address (`src`).
fn rate<'s>(
    sections: &[&'s Statement],
    tables: &HashMap<&str, &'s Statement>,
    sample: &str,
    most: u32,
) -> Option<(RequestOptions, Counter)> {
    let counter = (0..3).find(|n| {
        sample == format!("sc_http_req_rate({n})") || sample == format!("sc{n}_http_req_rate")
    })?;
    let action = format!("track-sc{counter}");
    let mut rules = sections.iter().flat_map(|section| section.all("tcp-request http-request"));
    let (tracker, at) =
        rules.find_map(|rule| Some((rule, (1..3).find(|at| rule.word(*at) == action)?)))?;
    if most == 0 || tracker.word(at + 1) != "src" || conditions::start(tracker) < tracker.len() {
        return None;
    }
    let (_, table) = stick_table(sections.last()?, Some(tracker), tables)?;
    let period = period(table, "http_req_rate(")?;
    let per_minute = u32::try_from((u64::from(most) * 60_000).div_ceil(period.into())).ok()?;
    tracker.take_all();
    take_table(table);
    let is_whole = per_minute.is_multiple_of(60);
    let options = RequestOptions {
        requests_per_second: is_whole.then_some(per_minute / 60),
        requests_per_minute: (!is_whole).then_some(per_minute),
        request_burst: Some(most),
        ..Default::default()
    };
    Some((options, std::ptr::from_ref(table)))
}

/// Adds the request restrictions in `guard` to `outcome`. Returns false if they conflict with earlier rules.
pub fn apply(guard: &RequestOptions, counter: Option<Counter>, outcome: &mut Outcome<'_>) -> bool {
    let has_password = !outcome.edits("authorization");
    let own = &mut outcome.rule.request;
    let sizes = own.max_body.take().into_iter().chain(guard.max_body.clone());
    own.max_body = sizes.min_by_key(|size| parse_size(size));
    let per_minute =
        |o: &RequestOptions| o.rate().map_or(u32::MAX, |(n, seconds)| n * 60 / seconds);
    if per_minute(guard) < per_minute(own) {
        outcome.counter = counter;
        (own.requests_per_second, own.requests_per_minute, own.request_burst) =
            (guard.requests_per_second, guard.requests_per_minute, guard.request_burst);
    }
    if own.basic_auth.is_none() {
        own.basic_auth.clone_from(&guard.basic_auth);
        own.basic_auth_realm.clone_from(&guard.basic_auth_realm);
    }
    guard.basic_auth.is_none() || has_password && own.basic_auth == guard.basic_auth
}
