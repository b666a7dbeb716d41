//! Validates `http`, `https` and `tls` listeners and their rules. `http_syntax.rs` checks the single values.

use std::collections::HashSet;

use super::keys::{LISTENER, SPLIT};
use super::validate::{Location, Validator};
use super::values::{ValueError, problem};
use super::{
    ClientAddress, CookieMode, Keys, ListenerProtocol, ListenerSpec, RequestOptions, RuleSpec,
    Rules, Settings, Value, closest, http_syntax, limits, split_header,
};
use crate::prefix::PrefixList;
use crate::session::ForwardingMode;

/// The statuses whose `Location` a client follows (RFC 9110 section 15.4).
const REDIRECT_STATUSES: [u16; 5] = [301, 302, 303, 307, 308];

/// The keys that a rule of a `tls` listener can have.
const TLS_RULE_KEYS: [&str; 9] = [
    "name",
    "host",
    "client",
    "allow",
    "deny",
    "group",
    "split",
    "connect-timeout",
    "idle-timeout",
];

/// The maximum number of prefixes in `trusted-proxies`, and in each list of a rule.
const PROXY_LIST_PREFIXES: usize = 10_000;

/// The maximum number of unknown groups that get a suggestion. Each is compared with every group.
const MAX_SUGGESTIONS: usize = 100;

/// The reason why a listener that proxies serve cannot have a key, or this value of the key.
pub(super) fn listener_conflict(listener: &ListenerSpec, key: &str) -> Option<ValueError> {
    let (protocol, is_tls) = (listener.protocol, listener.protocol == ListenerProtocol::Tls);
    let http = &listener.options.http;
    let no_effect = |hint| problem(format!("has no effect with protocol = \"{protocol}\""), hint);
    Some(match key {
        "mode" if listener.mode != ForwardingMode::FullNat => problem(
            format!("cannot be \"{}\" with protocol = \"{protocol}\"", listener.mode.word()),
            "omit it; proxies open their own connections to the backends",
        ),
        _ if key.starts_with("persistence") && is_tls => {
            no_effect("omit it; scheduler = \"source-hash\" keeps a client on its backend")
        }
        _ if key.starts_with("persistence") => {
            no_effect("omit it; cookie = \"insert\" keeps a client on its backend")
        }
        "reset-dead-after" if listener.options.reset_dead_after_ms.is_none() => problem(
            format!("cannot be \"never\" with protocol = \"{protocol}\""),
            "omit it, or write a duration; it applies to the connections of a failed proxy",
        ),
        "retries" => no_effect("omit it; proxies try another backend whenever that is safe"),
        "client-address" if !is_tls => {
            no_effect("omit it; backends receive the client's address in X-Forwarded-For")
        }
        "client-address" if listener.options.client_address == ClientAddress::Toa => {
            problem("cannot be \"toa\" with protocol = \"tls\"", "use \"proxy-v2\" or \"proxy-v1\"")
        }
        "alpn" if !is_tls && http.alpn.iter().any(|name| name != "h2" && name != "http/1.1") => {
            problem("has a protocol other than HTTP", "list \"h2\", \"http/1.1\" or both")
        }
        "client-ca" | "alpn" | "tls-version" if is_tls && http.certificates.is_empty() => problem(
            "has no effect without `certificates`",
            "omit it, or set `certificates` to terminate TLS",
        ),
        "trusted-proxies" if is_tls && !http.trusts_proxy_protocol() => problem(
            "needs the PROXY protocol with protocol = \"tls\"",
            "set trusted-header = \"PROXY\"",
        ),
        "trusted-proxies" => return long_list(&http.trusted_proxies),
        // Skip the syntax check below, which is meant for a rule's `cookie` key. The listener's key has a different
        // syntax.
        "cookie" => return None,
        _ => return request_conflict(listener, key).or_else(|| http_syntax::check(listener, key)),
    })
}

/// The reason why a listener cannot have a key of [`RequestOptions`].
pub(super) fn request_conflict(listener: &ListenerSpec, key: &str) -> Option<ValueError> {
    let protocol = listener.protocol;
    if matches!(protocol, ListenerProtocol::Http | ListenerProtocol::Https) {
        return rate_conflict(&listener.options.http.request, key);
    }
    RequestOptions::KEYS.iter().any(|known| known.name == key).then(|| {
        let hint = "omit it; it applies to protocol `http`, `https`";
        problem(format!("has no effect with protocol = \"{protocol}\""), hint)
    })
}

fn rate_conflict(options: &RequestOptions, key: &str) -> Option<ValueError> {
    let is_unlimited = options.rate().is_none_or(|(count, _)| count == 0);
    (matches!(key, "request-burst" | "rate-header") && is_unlimited).then(|| {
        problem("has no effect without a rate", "omit it, or set `requests-per-second` beside it")
    })
}

fn long_list(list: &PrefixList) -> Option<ValueError> {
    (list.len() > PROXY_LIST_PREFIXES).then(|| {
        let message = format!("has {} prefixes; the limit is {PROXY_LIST_PREFIXES}", list.len());
        problem(message, "merge neighbouring prefixes")
    })
}

/// The reason why the value of a rule's key is invalid, or contradicts the rule's other keys.
pub(super) fn rule_conflict(rule: &RuleSpec, key: &str) -> Option<ValueError> {
    let sets_location = || {
        let mut headers = rule.set_response_headers.iter().filter_map(|line| split_header(line));
        headers.any(|(name, _)| name.eq_ignore_ascii_case("location"))
    };
    Some(match (key, rule.status, &rule.redirect) {
        ("status", Some(status), Some(_)) if !REDIRECT_STATUSES.contains(&status) => problem(
            format!("is {status}, which is not the status of a redirect"),
            "use 301, 302, 303, 307 or 308",
        ),
        ("status", Some(status), None)
            if REDIRECT_STATUSES.contains(&status) && !sets_location() =>
        {
            problem(format!("is {status}, but the rule has no target"), "set `redirect`")
        }
        ("body", Some(status @ (204 | 205 | 304)), _) => {
            problem(format!("cannot be sent with status {status}"), "omit it, or use status 200")
        }
        ("rewrite", ..) if rule.path_start.as_ref().is_some_and(|start| !start.ends_with('/')) => {
            problem(
                "cannot replace a part of a segment",
                "use `path-prefix` instead of `path-start`",
            )
        }
        ("rewrite", ..)
            if rule.path_regex.is_some()
                && rule.path_prefix.is_none()
                && rule.path_start.is_none() =>
        {
            problem(
                "cannot replace the match of `path-regex`",
                "name the replaced text in `path-prefix`",
            )
        }
        ("client", ..) => return long_list(&rule.clients),
        ("allow", ..) => return long_list(&rule.allow),
        ("deny", ..) => {
            let allowed: HashSet<_> = rule.allow.iter().collect();
            let Some(both) = rule.deny.iter().find(|prefix| allowed.contains(prefix)) else {
                return long_list(&rule.deny);
            };
            problem(format!("has {both}, which is also in `allow`"), "remove it from one list")
        }
        _ => return rate_conflict(&rule.request, key).or_else(|| http_syntax::check(rule, key)),
    })
}

/// Describes a rule in messages.
pub(super) fn rule_text(listener: &ListenerSpec, position: usize) -> String {
    let (rule, listener) = (&listener.options.http.rules[position], &listener.name);
    match &rule.name {
        Some(name) => format!("rule \"{}\" of listener \"{listener}\"", name.escape_debug()),
        None => format!("rule {} of listener \"{listener}\"", position + 1),
    }
}

impl Validator<'_> {
    /// Checks the listeners that proxies serve.
    pub(super) fn check_proxied_listeners(&mut self) {
        let spec = self.spec;
        let total: usize = spec.listeners.iter().map(|l| l.options.http.rules.len()).sum();
        if total > limits::ALL_RULES {
            let max = limits::ALL_RULES;
            let message = format!("the listeners have {total} rules in total; the limit is {max}");
            let hint = "one rule can list several hosts, and one listener several ports";
            return self.add(Location::Cluster("listener"), message, hint);
        }
        let groups: HashSet<&str> = spec.groups.iter().map(|g| g.name.as_str()).collect();
        let with_sites = spec.listeners_with_sites();
        let mut suggestions = 0..MAX_SUGGESTIONS;
        for (index, listener) in spec.listeners.iter().enumerate() {
            if !listener.protocol.is_proxied() {
                self.check_rules_absent(index, listener);
                continue;
            }
            self.check_proxied_keys(index, listener, with_sites.contains(listener.name.as_str()));
            self.check_protective_rules(index, listener);
            self.check_dependencies(index, listener);
            let has_valid_keys = self.has_valid_keys(&listener.options.http.rules);
            let mut labels = HashSet::new();
            for (position, rule) in listener.options.http.rules.iter().enumerate() {
                let location = |key| Location::Rule(index, position, key);
                let item = || rule_text(listener, position);
                if !has_valid_keys {
                    self.check_keys(rule, item, location);
                }
                self.check_action(listener, position, location);
                if !labels.insert(rule.label(position)) {
                    let (name, label) = (&listener.name, rule.label(position));
                    let message = format!(
                        "two rules of listener \"{name}\" are called \"{}\"",
                        label.escape_debug()
                    );
                    let hint = "rule names must be unique; a rule without a name is called by its position";
                    self.add(location("name"), message, hint);
                }
                for group in rule.groups().filter(|group| !groups.contains(group)) {
                    let names = spec.groups.iter().take(limits::GROUPS).map(|g| g.name.as_str());
                    let hint = match suggestions.next().and_then(|_| closest(group, names)) {
                        Some(suggestion) => format!("did you mean \"{suggestion}\"?"),
                        None => "add a [[group]] of this name".to_owned(),
                    };
                    let group = group.escape_debug();
                    let message =
                        format!("{} sends to group \"{group}\", which does not exist", item());
                    let key = if rule.split.is_empty() { "group" } else { "split" };
                    self.add(location(key), message, hint);
                }
            }
        }
    }

    /// Whether `check_keys` accepts all rules. An unchanged list is not checked again.
    fn has_valid_keys(&self, rules: &Rules) -> bool {
        let is_valid = |rule: &RuleSpec| {
            let mut trial = Validator { errors: Vec::new(), ..*self };
            trial.check_keys(rule, String::new, Location::Cluster);
            trial.errors.is_empty()
        };
        *rules.summary().has_valid_keys.get_or_init(|| rules.iter().all(is_valid))
    }

    fn check_rules_absent(&mut self, index: usize, listener: &ListenerSpec) {
        if !listener.options.http.rules.is_empty() {
            let (name, protocol) = (&listener.name, listener.protocol);
            let message = format!(
                "listener \"{name}\" has rules, which have no effect with protocol = \"{protocol}\""
            );
            let hint = "set `protocol` to \"http\", \"https\" or \"tls\"; a rule belongs to the listener above it";
            self.add(Location::Rule(index, 0, ""), message, hint);
        }
    }

    fn check_proxied_keys(&mut self, index: usize, listener: &ListenerSpec, has_sites: bool) {
        let (name, http) = (&listener.name, &listener.options.http);
        let mut add = |key, cause: &str, hint: &str| {
            self.add(Location::Listener(index, key), format!("listener \"{name}\" {cause}"), hint);
        };
        // `check_keys` covers only the keys of level 4 and later.
        let defaults = ListenerSpec::default();
        for key in ["mode", "new-udp", "client-address"].into_iter().filter_map(|k| LISTENER.key(k))
        {
            let is_older = key.name != "client-address"
                || listener.options.client_address != ClientAddress::ProxyV1;
            if is_older
                && !listener.same(&defaults, key.name)
                && let Some(error) = listener.objection(key)
            {
                add(key.name, &format!("has `{}`, which {}", key.name, error.message), &error.hint);
            }
        }
        if listener.protocol == ListenerProtocol::Https
            && http.certificates.is_empty()
            && !has_sites
        {
            let hint =
                "store one with `holdfast certificate add NAME`, and set certificates = [\"NAME\"]";
            add("protocol", "has protocol \"https\", but no `certificates`", hint);
        }
        if listener.protocol == ListenerProtocol::Https && http.redirect.as_deref() == Some("https")
        {
            add("redirect", "redirects HTTPS requests to themselves", LOOP_HINT);
        }
        if http.cookie == Some(CookieMode::Application) && http.cookie_name.is_none() {
            let hint = "set `cookie-name` to the name of the application's session cookie";
            add("cookie", "has cookie = \"application\", but no `cookie-name`", hint);
        }
        if http.rules.len() > limits::RULES {
            let cause = format!("has {} rules; the limit is {}", http.rules.len(), limits::RULES);
            add("", &cause, "one rule can list several hosts");
        }
    }

    /// Checks that a rule has an action that its listener can perform.
    fn check_action(
        &mut self,
        listener: &ListenerSpec,
        position: usize,
        location: impl Fn(&'static str) -> Location,
    ) {
        let rule = &listener.options.http.rules[position];
        let mut add = |key, cause: &str, hint: &str| {
            self.add(location(key), format!("{} {cause}", rule_text(listener, position)), hint);
        };
        if listener.protocol == ListenerProtocol::Tls {
            rule.for_each_newer_key(&mut |key, _| {
                if !TLS_RULE_KEYS.contains(&key) {
                    let cause = format!("has `{key}`, but a `tls` listener does not see requests");
                    add(
                        key,
                        &cause,
                        "use only `host` with `group` or `split`, or protocol = \"https\"",
                    );
                }
            });
        }
        if listener.protocol == ListenerProtocol::Https && rule.redirect.as_deref() == Some("https")
        {
            add("redirect", "redirects HTTPS requests to themselves", LOOP_HINT);
        }
        if !rule.has_action() && listener.default_group().is_none() {
            let hint = "give the rule `group`, `split`, `redirect` or `status`";
            add("", "has no action, and its listener has no `group`", hint);
        }
        if rule.group.is_some() && !rule.split.is_empty() {
            add("split", "has both `group` and `split`", "omit one of them");
        }
        if rule.split.len() > limits::SPLIT_GROUPS {
            let cause = format!(
                "splits between {} groups; the limit is {}",
                rule.split.len(),
                limits::SPLIT_GROUPS
            );
            return add("split", &cause, "merge groups; backends have weights too");
        }
        if !rule.split.is_empty() && rule.split.iter().all(|share| share.weight == 0) {
            add("split", "has only weights of 0 in `split`", "give a group a weight above 0");
        }
        let mut groups = HashSet::new();
        for share in &rule.split {
            let group = share.group.escape_debug();
            let weight = Value::Number(share.weight.into());
            if let Some(error) = SPLIT.key("weight").and_then(|key| key.check(&weight).err()) {
                let cause = format!("has a weight for group \"{group}\" that {}", error.message);
                add("split", &cause, "weights are relative: scale them down");
            }
            if !groups.insert(&share.group) {
                let cause = format!("has group \"{group}\" twice in `split`");
                add("split", &cause, "list it once, with the sum of the weights");
            }
        }
    }
}

const LOOP_HINT: &str = "put redirect = \"https\" on a listener with protocol = \"http\"";
