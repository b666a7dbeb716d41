//! Moves the settings that a listener's rules share to the listener.

use holdfast_schema::config::{Keys, ListenerProtocol, RuleSpec};

use crate::model::Service;

/// The sets of keys in which a rule's values replace the listener's.
const OVERRIDES: [&[&str]; 6] = [
    &["idle-timeout"],
    &["response-timeout"],
    &["connect-timeout"],
    &["max-body"],
    &["retry-status"],
    &["requests-per-second", "requests-per-minute", "request-burst", "rate-header"],
];

/// Moves the settings that all forwarding rules share to the listener. If the last rule only names a group, that
/// group becomes the listener's group instead.
pub fn move_to_listener(service: &mut Service) {
    move_overrides(service);
    let http = &mut service.options.http;
    type List = fn(&mut RuleSpec) -> &mut Vec<String>;
    let lists: [(&mut Vec<String>, List); 5] = [
        (&mut http.request.error_pages, |rule| &mut rule.request.error_pages),
        (&mut http.set_request_headers, |rule| &mut rule.set_request_headers),
        (&mut http.remove_request_headers, |rule| &mut rule.remove_request_headers),
        (&mut http.set_response_headers, |rule| &mut rule.set_response_headers),
        (&mut http.remove_response_headers, |rule| &mut rule.remove_response_headers),
    ];
    for (shared, of) in lists {
        let mut forwarding = http.rules.iter_mut().filter(|rule| rule.group.is_some()).map(of);
        *shared = forwarding.next().cloned().unwrap_or_default();
        forwarding.for_each(|list| shared.retain(|item| list.contains(item)));
        http.rules.iter_mut().map(of).for_each(|list| list.retain(|item| !shared.contains(item)));
    }
    let is_plain = |rule: &mut RuleSpec| {
        let mut keys = 0;
        rule.for_each_newer_key(&mut |key, _| keys += usize::from(key != "group"));
        keys == 0 && (rule.group.is_some() || service.protocol == Some(ListenerProtocol::Tls))
    };
    service.pool = http.rules.pop_if(is_plain).and_then(|rule| rule.group?.parse().ok());
}

/// Gives the listener the last forwarding rule's value of each setting that all forwarding rules have.
fn move_overrides(service: &mut Service) {
    let http = &mut service.options.http;
    if http.rules.iter().all(|rule| rule.response_timeout_ms == rule.idle_timeout_ms) {
        http.rules.iter_mut().for_each(|rule| rule.response_timeout_ms = None);
    }
    let Some(last) = http.rules.iter().rfind(|rule| rule.group.is_some()).cloned() else { return };
    let mut shared = last.clone();
    for keys in OVERRIDES {
        let clear = |rule: &mut RuleSpec| keys.iter().for_each(|key| _ = rule.set(key, None));
        let lacks = |rule: &RuleSpec| keys.iter().all(|key| rule.get(key).is_none());
        if http.rules.iter().any(|rule| rule.group.is_some() && lacks(rule)) {
            clear(&mut shared);
        } else {
            let rules = http.rules.iter_mut();
            rules.filter(|rule| keys.iter().all(|key| rule.same(&last, key))).for_each(clear);
        }
    }
    service.tcp_idle_ms = shared.idle_timeout_ms.or(service.tcp_idle_ms);
    for key in OVERRIDES[1..].concat() {
        http.set(key, shared.get(key).as_ref());
    }
}
