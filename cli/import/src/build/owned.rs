//! Handles the request headers that a proxy removes before it chooses a rule.

use std::collections::BTreeSet;

use holdfast_schema::config::{HttpOptions, ListenerSpec, RuleSpec};

use crate::Class;
use crate::context::Context;
use crate::routing::{header_name, number_reviews, review};
use crate::statement::Origin;

/// Finds the rules that test a header that Holdfast's proxies remove, and blocks their requests until the operator has
/// reviewed them. Other uses of such headers get a note.
pub(super) fn check(context: &mut Context<'_>, origin: &Origin, listener: &mut ListenerSpec) {
    let owned = listener.owned_headers();
    let http = &mut listener.options.http;
    let trusts_headers = !http.trusted_proxies.is_empty() && !http.trusts_proxy_protocol();
    let is_removed = |name: &str| {
        owned.contains(name) || HttpOptions::is_forwarding_header(name) && !trusts_headers
    };

    let keys = http.request_options().flat_map(|options| &options.rate_header);
    for name in keys.map(|name| header_name(name)).filter(|name| is_removed(name)) {
        let reason =
            format!("proxies remove a client's {name}, so its rate counts for each address");
        context.note(origin, Class::Approximated, reason);
    }
    if let Some(name) = passed_on(http, !listener.group.is_empty(), &owned) {
        let reason = format!(
            "a header that vouches for clients in some rules, such as {name}, is removed from the requests of all other rules"
        );
        context.note(origin, Class::Approximated, reason);
    }

    let mut rules = Vec::new();
    for rule in std::mem::take(&mut http.rules) {
        let mut closure = review(&rule);
        closure.headers.retain(|text| {
            let name = header_name(text);
            if is_removed(&name) {
                context.note_closure(
                    origin,
                    &format!("tests {name}, which proxies remove from a client's request"),
                );
            } else if HttpOptions::is_forwarding_header(&name) {
                context.note(
                    origin,
                    Class::Approximated,
                    format!("rules see {name} only in the requests of trusted proxies"),
                );
            }
            !is_removed(&name)
        });
        if closure.headers != rule.headers {
            // A named rule is a review rule, which blocks the next rule's requests until the operator has reviewed
            // them. Drop it. The next rule tests the same headers, so the next iteration adds a new review rule without
            // the removed headers.
            if rule.name.is_some() {
                continue;
            }
            rules.push(closure);
        }
        rules.push(rule);
    }
    number_reviews(&mut rules);
    http.rules = rules.into();
}

/// Finds a header in `owned` that the original load balancer forwards from the client to at least one server.
/// Holdfast's proxies remove these headers from a client's request.
fn passed_on<'o>(
    http: &HttpOptions,
    has_group: bool,
    owned: &'o BTreeSet<String>,
) -> Option<&'o String> {
    let fallback = has_group.then(RuleSpec::default);
    http.rules.iter().filter(|rule| rule.group.is_some()).chain(&fallback).find_map(|rule| {
        let lists = [
            &http.set_request_headers,
            &http.remove_request_headers,
            &rule.set_request_headers,
            &rule.remove_request_headers,
            &rule.request.forward_auth_headers,
        ];
        let edited = BTreeSet::from_iter(lists.into_iter().flatten().map(|line| header_name(line)));
        owned
            .iter()
            .find(|name| !edited.contains(*name) && !HttpOptions::is_forwarding_header(name))
    })
}
