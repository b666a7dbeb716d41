//! Translates nginx's `allow` and `deny` rules, and the directives that determine the client's address.

use crate::Class;
use crate::build::access::everybody;
use crate::context::Context;
use crate::model::{INCOMPLETE_REASON, Rule, Service, TRUST_REASON};
use crate::statement::Statement;
use crate::values;

pub const REAL_IP: &str = "set_real_ip_from real_ip_header real_ip_recursive";

/// The rules among the statements. As in nginx, a block with rules of its own inherits none.
pub fn rules(context: &mut Context<'_>, statements: &[Statement]) -> Vec<Rule> {
    let mut rules = Vec::new();
    for statement in statements.iter().filter(|s| matches!(s.keyword(), "allow" | "deny")) {
        let allow = statement.keyword() == "allow";
        let rule =
            |negated, prefixes: &[_]| Rule { phase: 0, allow, negated, prefixes: prefixes.into() };
        match (statement.word(1), values::prefix(statement.word(1))) {
            ("all", _) => rules.push(rule(true, &[])),
            ("unix:", _) => rules.push(rule(false, &[])),
            // An `allow` with an IPv4-mapped IPv6 prefix admits no client, because nginx compares IPv4 clients only
            // with rules in IPv4 notation.
            (text, Some(prefix)) if text.contains(':') && prefix.address().is_ipv4() && allow => {
                rules.push(rule(false, &[]))
            }
            (_, Some(prefix)) if allow || statement.len() == 2 => {
                rules.push(rule(false, &[prefix]))
            }
            _ => {
                context.explain(statement, Class::LeftOut, INCOMPLETE_REASON);
                if !allow {
                    rules.push(Rule::deny_all(0));
                }
            }
        }
        statement.take(1);
    }
    // An `allow` with a host name cannot be translated. Its purpose is to exclude all other clients, so append `deny
    // all`.
    let names_host = |s: &Statement| s.keyword() == "allow" && s.is_covered();
    if statements.iter().any(names_host) {
        rules.push(Rule::deny_all(0));
    }
    // Drop the unreachable rules, which follow the first rule that matches all clients.
    rules.truncate(rules.iter().position(|rule| rule.negated).map_or(rules.len(), |last| last + 1));
    rules
}

/// Returns `Some(true)` if the rules admit all clients, `Some(false)` if they admit none, and otherwise `None`.
pub fn verdict(rules: &[Rule]) -> Option<bool> {
    let decisive = rules.iter().position(|rule| rule.negated);
    let rest = decisive.is_none_or(|index| rules[index].allow);
    let specific = &rules[..decisive.unwrap_or(rules.len())];
    specific.iter().all(|rule| rule.allow == rest || rule.prefixes.is_empty()).then_some(rest)
}

/// Sets the trusted proxies of a service, if all its servers have the same real-IP settings. `outer` holds the
/// inherited directives.
pub fn trust<'s>(
    context: &mut Context<'_>,
    outer: &'s [Statement],
    servers: &[&'s Statement],
    has_proxy_header: bool,
    service: &mut Service,
) -> Option<()> {
    let effective = |server, keyword| super::inherited(outer, server, keyword);
    let values_of = |server, keyword| effective(server, keyword).map(|statement| statement.word(1));
    let first = |keyword| values_of(servers[0], keyword);
    let proxies = first("set_real_ip_from").filter(|text| *text != "unix:").map(values::prefix);
    let proxies = proxies.collect::<Option<Vec<_>>>().filter(|list| !list.is_empty())?;
    let header = match (first("real_ip_header").next().unwrap_or("X-Real-IP"), has_proxy_header) {
        ("proxy_protocol", true) => "PROXY",
        (name, false) if name != "proxy_protocol" && !name.eq_ignore_ascii_case("proxy") => name,
        _ => return None,
    };
    let settings = || {
        servers.iter().flat_map(|server| REAL_IP.split(' ').map(move |keyword| (*server, keyword)))
    };
    let is_shared =
        settings().all(|(server, keyword)| values_of(server, keyword).eq(first(keyword)));
    let takes_last = first("real_ip_recursive").next() != Some("on");
    (is_shared && service.trust(proxies, header, takes_last)).then_some(())?;
    settings()
        .flat_map(|(server, keyword)| effective(server, keyword))
        .for_each(Statement::take_all);
    let (class, reason) = match has_proxy_header {
        true if service.options.http.trusted_proxies[..] == everybody() => return Some(()),
        true => (
            Class::LeftOut,
            "only the trusted proxies can connect, whereas nginx ignores the header of other senders",
        ),
        false => (Class::Approximated, TRUST_REASON),
    };
    context.note(&effective(servers[0], "set_real_ip_from").next()?.origin(), class, reason);
    Some(())
}
