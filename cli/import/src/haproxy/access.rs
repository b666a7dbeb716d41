//! Translates haproxy's rules on the client's address, and its limits on a client's connections and rate.

use std::collections::{BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::rc::Rc;

use holdfast_common::text::printable;
use holdfast_schema::config::ListenerProtocol;
use holdfast_schema::prefix::Prefix;

use super::conditions::{self, Acls, Facts, is_client_hello, is_or};
use super::harmless;
use super::sticking::{period, stick_table, take_table};
use crate::build::access::{admitted, everybody};
use crate::context::Context;
use crate::model::{DENIED_REASON, INCOMPLETE_REASON, Rule, Service, TRUST_REASON};
use crate::routing::{Cell, Truth};
use crate::statement::{Place, Statement, is_one_of};
use crate::text::excerpt;
use crate::values::{self, number};
use crate::{Class, Error};

/// The number of rule sets in a section: `tcp-request connection`, `session` and `content`, and `http-request`.
pub const PHASES: usize = 4;
const CONTENT_PHASE: usize = 2;
const HTTP_PHASE: usize = 3;
/// The position of the backend-selection rules in the order of evaluation. They come after the rule sets of the
/// frontend and the backend.
pub const ROUTE_PHASE: usize = 2 * PHASES;

/// A test of a sample, such as `src 10.0.0.0/8`: its statement and the range of its words.
#[derive(Clone, Copy)]
struct Test<'s> {
    statement: &'s Statement,
    start: usize,
    end: usize,
}

/// A disjunction of tests, or its negation.
struct Condition<'s> {
    tests: Vec<Test<'s>>,
    negated: bool,
}

/// Adds the rules of a proxy's sections to a service. Returns the source locations of the added rules.
///
/// Some rules cannot be expressed as address lists. An HTTP listener applies those rules to each request
/// (`requests.rs`). Other listeners cannot evaluate those rules, and deny every client that the rules might refuse.
pub fn read(
    context: &mut Context<'_>,
    sections: &[&Statement],
    tables: &HashMap<&str, &Statement>,
    facts: Facts,
    service: &mut Service,
) -> Result<BTreeSet<Place>, Error> {
    let mut added = BTreeSet::new();
    let Some(section) = sections.last() else { return Ok(added) };
    let all =
        |keywords: &'static str| sections.iter().flat_map(move |section| section.all(keywords));
    let acls = Acls::new(sections, facts);
    let tracker = all("tcp-request")
        .find(|rule| rule.word(2).starts_with("track-sc") && rule.word(3) == "src");
    let table = stick_table(section, tracker, tables).map(|(_, table)| table);
    // For each phase: whether an earlier rule admits clients, and whether such a rule could not be translated.
    let (mut has_allow, mut lost_allow) = ([false; PHASES], [false; PHASES]);
    for rule in all("tcp-request http-request") {
        let (phase, action) = match (rule.keyword(), rule.word(1)) {
            ("tcp-request", "connection") if !facts.is_backend => (0, rule.word(2)),
            ("tcp-request", "session") if !facts.is_backend => (1, rule.word(2)),
            ("tcp-request", "content") => (CONTENT_PHASE, rule.word(2)),
            ("http-request", action) if facts.is_http() => (HTTP_PHASE, action),
            _ => continue,
        };
        let allow = matches!(action, "accept" | "allow");
        let is_known = allow || matches!(action, "reject" | "deny" | "silent-drop");
        let is_per_request = !is_known || lost_allow[phase] && phase >= CONTENT_PHASE;
        if is_one_of(action, harmless::ACTIONS) || facts.is_http() && is_per_request {
            continue;
        }
        let origin = rule.origin();
        let condition = condition(context, rule, &acls)?;
        if let (Some(Condition { tests, negated: false }), Some(table)) = (&condition, table)
            && let ([test], false, true) = (tests.as_slice(), allow, is_known)
            && limit(context, rule, test, table, tracker.is_some(), service).is_some()
        {
            tracker.inspect(|rule| rule.take_first(if rule.word(4) == "table" { 6 } else { 4 }));
            take_table(table);
            [rule, test.statement].into_iter().for_each(Statement::take_all);
            added.insert(rule.place);
            if has_allow[phase] {
                let reason =
                    "the limit also applies to the clients that an earlier rule exempts from it";
                context.note(&origin, Class::LeftOut, reason);
            }
            continue;
        }
        let number = phase + if facts.is_backend { PHASES } else { 0 };
        let is_exact = if facts.is_http() {
            add_addresses(context, rule, condition, facts, number, allow, service)?
        } else {
            let general = acls.condition(context, rule)?;
            // If the condition tests the host name, its result can differ between clients, so treat it as unknown.
            // `Cell::default()` represents only the host names that no rule mentions.
            let truth = if general.test.has_host() {
                Truth::Unknown
            } else {
                general.test.at(&Cell::default())
            };
            if general.counts {
                general.note(context, rule);
            }
            if truth == Truth::No {
                rule.take_all();
                continue;
            }
            add_rule(context, &acls, rule, number, allow, truth, service)?
        };
        has_allow[phase] |= allow;
        lost_allow[phase] |= allow && !is_exact;
        if is_exact && is_known {
            rule.take_all();
            added.insert(rule.place);
            if lost_allow[phase] && !allow {
                let reason =
                    "also denies the clients that an earlier rule, which is left out, admitted";
                context.note(&origin, Class::LeftOut, reason);
            } else if phase == HTTP_PHASE && !allow {
                context.note(&origin, Class::Approximated, "denied clients get no HTTP response");
            }
        } else if !allow && !facts.is_http() {
            context.explain(rule, Class::LeftOut, DENIED_REASON);
        }
    }
    Ok(added)
}

/// Adds a rule to a listener's address lists. This is for listeners that can test only the client's address. `truth` is
/// `Yes` if the rule's condition holds for all clients. Returns false if the lists deny more clients than the rule
/// does.
pub fn add_rule(
    context: &mut Context<'_>,
    acls: &Acls<'_>,
    rule: &Statement,
    phase: usize,
    allow: bool,
    truth: Truth,
    service: &mut Service,
) -> Result<bool, Error> {
    if truth != Truth::Yes {
        let condition = condition(context, rule, acls)?;
        if add_addresses(context, rule, condition, acls.facts, phase, allow, service)? {
            return Ok(true);
        }
    }
    if truth == Truth::Yes || !allow {
        service.rules.push(Rule { allow, ..Rule::deny_all(phase) });
    }
    Ok(truth == Truth::Yes)
}

/// Adds a rule whose condition tests only the client's address. Returns false for any other rule.
fn add_addresses(
    context: &mut Context<'_>,
    rule: &Statement,
    condition: Option<Condition<'_>>,
    facts: Facts,
    phase: usize,
    allow: bool,
    service: &mut Service,
) -> Result<bool, Error> {
    let Some(Condition { tests, negated }) = condition else { return Ok(false) };
    let Some(Sources { prefixes, is_complete }) = sources(context, &tests, facts)? else {
        return Ok(false);
    };
    // Use an incomplete address list only as an allow list. Its missing entries then deny too many clients, but never
    // admit too many.
    if is_complete || allow != negated {
        service.rules.push(Rule { phase, allow, negated, prefixes });
    } else if !allow {
        service.rules.push(Rule::deny_all(phase));
    }
    if !is_complete {
        context.note(&rule.origin(), Class::LeftOut, INCOMPLETE_REASON);
    }
    for test in tests.iter() {
        test.statement.take_all();
    }
    Ok(true)
}

/// Parses the condition of a rule. It may have the forms `A or B` and `!A !B`.
fn condition<'s>(
    context: &mut Context<'_>,
    rule: &'s Statement,
    acls: &Acls<'s>,
) -> Result<Option<Condition<'s>>, Error> {
    let start = conditions::start(rule);
    if start == rule.len() {
        return Ok(Some(Condition { tests: Vec::new(), negated: true }));
    }
    let (mut tests, mut terms, mut negations, mut alternatives) = (Vec::new(), 0, 0, 0);
    let (mut index, mut is_negated) = (start + 1, false);
    while index < rule.len() {
        let word = rule.word(index).trim_start_matches('!');
        is_negated ^= (rule.word(index).len() - word.len()) % 2 == 1;
        let before = tests.len();
        match word {
            "" => {}
            _ if is_or(word) => alternatives += 1,
            "{" => {
                let Some(length) = rule.words_from(index).position(|word| word == "}") else {
                    return Ok(None);
                };
                tests.push(Test { statement: rule, start: index + 1, end: index + length });
                index += length;
            }
            name => match acls.named(rule, name) {
                [] => return Ok(None),
                lines => tests.extend(lines.iter().map(|acl| Test {
                    statement: acl,
                    start: 2,
                    end: acl.len(),
                })),
            },
        }
        if tests.len() > before {
            terms += 1;
            negations += usize::from(std::mem::take(&mut is_negated));
        }
        let words = tests[before..].iter().map(|test| 1 + test.end.saturating_sub(test.start));
        context.spend(rule.place, words.sum())?;
        index += 1;
    }
    let is_union = negations == 0 && alternatives + 1 == terms;
    let is_complement = negations == terms && terms > 0 && alternatives == 0;
    let negated = is_complement != (rule.word(start) == "unless");
    Ok((is_union || is_complement).then_some(Condition { tests, negated }))
}

/// The addresses in a list of clients.
struct Sources {
    prefixes: Rc<[Prefix]>,
    /// False if the list also has items that are not addresses, such as host names.
    is_complete: bool,
}

/// Returns the client addresses in the tests, or `None` if any test examines more than the client's address.
fn sources(
    context: &mut Context<'_>,
    tests: &[Test<'_>],
    facts: Facts,
) -> Result<Option<Sources>, Error> {
    let mut items = Vec::new();
    for Test { statement, start, end } in tests {
        // Every client of a `tls` listener begins with a ClientHello.
        if facts.protocol == Some(ListenerProtocol::Tls)
            && !facts.lacks_content
            && is_client_hello(statement, *start, *end)
        {
            items.extend(["0.0.0.0/0", "::/0"].map(values::prefix));
            continue;
        }
        if statement.word(*start) != "src" {
            return Ok(None);
        }
        for index in
            (start + 1..*end).filter(|index| !is_one_of(statement.word(*index), "-f -n -i --"))
        {
            match (statement.word(index - 1), statement.word(index)) {
                (_, "-m") | ("-m", "ip") => continue,
                ("-f", _) => {}
                (_, item) => {
                    items.push(values::prefix(item));
                    continue;
                }
            }
            let files = context.include(statement, index, statement.place.file, 0, "")?;
            if files.is_empty() {
                let name = excerpt([statement.word(index)]);
                let message = format!(
                    "an access rule needs the address list `{}`, which cannot be read",
                    printable(&name)
                );
                let hint = "put the list at that path, or remove the rule if the listener may admit every client";
                return Err(context.error(statement.place, &message, hint));
            }
            let lines = files.iter().flat_map(|file| file.text.lines());
            let listed = lines.filter_map(|line| line.split('#').next()?.split_whitespace().next());
            items.extend(listed.map(values::prefix));
        }
    }
    let is_complete = items.iter().all(Option::is_some);
    let prefixes = with_mapped(items.into_iter().flatten().collect()).into();
    Ok(Some(Sources { prefixes, is_complete }))
}

/// Adds `0.0.0.0/0` if a prefix contains the IPv4-mapped addresses. haproxy converts an IPv4 client's address to its
/// mapped form before comparing it with an IPv6 prefix, so that prefix matches IPv4 clients too.
pub fn with_mapped(mut prefixes: Vec<Prefix>) -> Vec<Prefix> {
    let mapped = Ipv4Addr::UNSPECIFIED.to_ipv6_mapped().into();
    if prefixes.iter().any(|prefix| prefix.contains(mapped)) {
        prefixes.extend(values::prefix("0.0.0.0/0"));
    }
    prefixes
}

/// Translates `accept-proxy`. The `tcp-request connection` rules decide who may send the PROXY header, so they become
/// `trusted-proxies`. Later rules apply to the client that the header names.
pub fn accept_proxy(context: &mut Context<'_>, bind: &Statement, service: &mut Service) {
    let senders = Vec::from_iter(service.rules.extract_if(.., |rule| rule.phase == 0));
    if !admitted(&senders).is_some_and(|senders| service.trust(senders, "PROXY", false)) {
        service.rules.extend(senders);
        let cause = "`trusted-proxies` cannot list the senders that the rules on connections admit";
        service.close(context, &bind.origin(), cause);
    }
}

/// Translates `http-request set-src hdr(NAME) [if { src ... }]`, provided that it is the first rule. Returns the
/// position of the translated rule in the source file.
pub fn set_source(
    context: &mut Context<'_>,
    sections: &[&Statement],
    acls: &Acls<'_>,
    service: &mut Service,
) -> Result<Option<Place>, Error> {
    let all = |keywords| sections.iter().flat_map(move |section| section.all(keywords));
    let first = all("tcp-request block")
        .chain(all("http-request"))
        .find(|rule| !is_one_of(rule.word(1), "inspect-delay capture set-var*"));
    let is_possible = acls.facts.is_http() && !acls.facts.has_proxy_header;
    let Some(rule) = first.filter(|rule| is_possible && rule.word(1) == "set-src") else {
        return Ok(None);
    };
    let (fetch, name) = rule.word(2).split_once('(').unwrap_or_default();
    let name = name.strip_suffix(",-1)").or(name.strip_suffix(')')).unwrap_or_default();
    let proxies = match condition(context, rule, acls)? {
        Some(Condition { tests, .. }) if tests.is_empty() => Some(everybody().to_vec()),
        Some(Condition { tests, negated: false }) => {
            for test in tests.iter() {
                test.statement.take_all();
            }
            sources(context, &tests, acls.facts)?
                .filter(|s| s.is_complete)
                .map(|s| s.prefixes.to_vec())
        }
        _ => None,
    };
    let is_translated = is_one_of(fetch, "hdr hdr_ip req.hdr req.hdr_ip")
        && !name.eq_ignore_ascii_case("proxy")
        && proxies.is_some_and(|proxies| service.trust(proxies, name, true));
    Ok(is_translated.then(|| {
        context.explain(rule, Class::Approximated, TRUST_REASON);
        rule.place
    }))
}

/// Translates a test such as `sc0_conn_cur ge 10` or `src_conn_rate gt 20` into a limit per client.
fn limit(
    context: &mut Context<'_>,
    rule: &Statement,
    test: &Test<'_>,
    table: &Statement,
    tracks_source: bool,
    service: &mut Service,
) -> Option<()> {
    let word = |offset| test.statement.word(test.start + offset);
    let (source, counter) = word(0).split('(').next()?.split_once('_')?;
    let is_per_client = source == "src" || tracks_source && is_one_of(source, "sc sc0 sc1 sc2");
    if !is_per_client || test.end != test.start + 3 {
        return None;
    }
    // Subtract 1 for a tracked (`sc`) counter, because it already includes the new connection. A `src_` counter is read
    // before the connection is counted.
    let first_refused =
        number(word(2))?.checked_add(["ge", "gt"].iter().position(|op| *op == word(1))? as u32)?;
    let allowed =
        first_refused.checked_sub(u32::from(source != "src")).filter(|count| *count > 0)?;
    let lower = |limit: &mut Option<u32>, value: u32| {
        *limit = Some(limit.map_or(value, |old| old.min(value)))
    };
    match counter {
        "conn_cur" => lower(&mut service.options.max_connections_per_client, allowed),
        "conn_rate" => {
            let period = period(table, "conn_rate(")?;
            let per_second = (u64::from(allowed) * 1_000).div_ceil(period.into());
            let limit = &mut service.options.max_new_connections_per_client;
            lower(limit, u32::try_from(per_second).unwrap_or(u32::MAX));
            if period != 1_000 {
                let reason =
                    format!("became a limit of {per_second} per second, which allows other bursts");
                context.note(&rule.origin(), Class::Approximated, reason);
            }
        }
        _ => return None,
    }
    Some(())
}
