//! Warns about rules that never match, and about HTTP settings that are valid but probably unintended.

use std::collections::{HashMap, HashSet};

use super::http_owned::assignments;
use super::http_rules::rule_text;
use super::validate::{Location, Validator};
use super::{
    ClusterSpec, DiscoveryType, FieldCondition, GroupSpec, HttpOptions, Keys, ListenerProtocol,
    ListenerSpec, RuleSpec, limits,
};

/// The paths that a rule matches.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Paths<'r> {
    Exact(&'r str),
    /// A prefix without its final `/`. The empty prefix matches every path.
    Below(&'r str),
    Start(&'r str),
}

impl<'r> Paths<'r> {
    pub(super) fn of(rule: &'r RuleSpec) -> Paths<'r> {
        match (&rule.path, &rule.path_start, &rule.path_prefix) {
            (Some(path), ..) => Paths::Exact(path),
            (_, Some(start), _) => Paths::Start(start),
            (.., prefix) => Paths::Below(prefix.as_deref().unwrap_or("").trim_end_matches('/')),
        }
    }

    /// Returns conditions that match every path that `self` matches. The list is incomplete: it has no
    /// `path-start` conditions for shorter prefixes of the path.
    pub(super) fn supersets(self) -> impl Iterator<Item = Paths<'r>> {
        let (Paths::Exact(path) | Paths::Below(path) | Paths::Start(path)) = self;
        let parents = path.match_indices('/').map(move |(at, _)| Paths::Below(&path[..at]));
        let below = (self != Paths::Start(path)).then_some(Paths::Below(path));
        parents.chain(below).chain([Paths::Start(path), self])
    }
}

/// Finds the rules that never match, because earlier rules match all their requests. Returns the position of each such
/// rule, and the position of one of those earlier rules.
pub fn shadowed_rules(rules: &[RuleSpec]) -> Vec<(usize, usize)> {
    // A wildcard is stored without its `*`, and the empty text stands for every host.
    let mut earlier: HashMap<&str, HashMap<Paths<'_>, usize>> = HashMap::new();
    let mut shadowed = Vec::new();
    for (position, rule) in rules.iter().enumerate() {
        let paths = Paths::of(rule);
        let mut hosts: Vec<&str> = rule.hosts.iter().map(|h| h.trim_start_matches('*')).collect();
        if hosts.is_empty() {
            hosts.push("");
        }
        let first_match = |host: &&str| {
            let patterns = host.match_indices('.').map(|(at, _)| &host[at..]).chain([*host, ""]);
            let tables = patterns.filter_map(|pattern| earlier.get(pattern));
            tables.filter_map(|t| paths.supersets().filter_map(|p| t.get(&p).copied()).min()).min()
        };
        if let Some(matches) = hosts.iter().map(first_match).collect::<Option<Vec<usize>>>() {
            shadowed.push((position, matches[0]));
        }
        for host in hosts.into_iter().filter(|_| !rule.has_further_conditions()) {
            earlier.entry(host).or_default().entry(paths).or_insert(position);
        }
    }
    shadowed
}

/// Whether a header line contains text that looks like a variable but would be sent literally.
fn has_literal_variable(line: &str) -> bool {
    let begins_name = |rest: &str| rest.starts_with(|c: char| c.is_ascii_lowercase() || c == '{');
    line.split('$').skip(1).any(begins_name) || line.contains("%[")
}

impl ClusterSpec {
    /// Lists the groups that receive an `https` listener's decrypted requests at port 443, although no key names that
    /// port. Each group follows the index of its listener.
    pub fn plain_http_to_port_443(&self) -> Vec<(usize, &str)> {
        let lacks_port = |group: &&GroupSpec| {
            group.backends.iter().any(|backend| backend.address.port() == 0)
                || group.discovery.iter().any(|s| s.kind == DiscoveryType::Dns && s.port.is_none())
        };
        let plain = self.groups.iter().filter(|group| !group.backend_tls).filter(lacks_port);
        let plain: HashSet<&str> = plain.map(|group| group.name.as_str()).collect();
        let mut found = Vec::new();
        for (index, listener) in self.listeners.iter().enumerate() {
            if listener.protocol == ListenerProtocol::Https
                && listener.options.backend_port.is_none()
                && listener.ports().contains(443)
            {
                let groups = listener.groups().into_iter().filter(|group| plain.contains(group));
                found.extend(groups.map(|group| (index, group)));
            }
        }
        found
    }
}

impl Validator<'_> {
    pub(super) fn warn_about_proxied_listeners(&mut self) {
        let spec = self.spec;
        for (index, listener) in spec.listeners.iter().enumerate() {
            if listener.protocol.is_proxied() {
                self.warn_about_shadowed_rules(index, listener);
                self.warn_about_variables(index, listener);
                self.warn_about_owned_headers(index, listener);
                self.warn_about_trusted_proxies(index, listener);
            }
        }
        for (index, group) in spec.plain_http_to_port_443() {
            let message = format!(
                "listener \"{}\" sends plain HTTP to port 443 of the backends in group \"{group}\" that have no port",
                spec.listeners[index].name
            );
            let hint = "set the listener's `backend-port`, or the group's `backend-tls`";
            self.add(Location::Listener(index, "protocol"), message, hint);
        }
    }

    pub(super) fn warn_about_http_groups(&mut self) {
        let spec = self.spec;
        let uses = spec.group_uses().into_iter();
        let uses = uses.filter(|(_, l)| {
            matches!(l.protocol, ListenerProtocol::Http | ListenerProtocol::Https)
        });
        let http_groups: HashSet<&str> = uses.map(|(group, _)| group).collect();
        let defaults = GroupSpec::default();
        for (index, group) in spec.groups.iter().enumerate() {
            let mut keys = ["backend-tls", "backend-protocol", "backend-keep-alive"].into_iter();
            if !http_groups.contains(group.name.as_str())
                && let Some(key) = keys.find(|key| !group.same(&defaults, key))
            {
                let message = format!(
                    "`{key}` of group \"{}\" has no effect, because no `http` or `https` listener uses the group",
                    group.name
                );
                let hint = "other listeners pass the client's bytes on unchanged";
                self.add(Location::Group(index, key), message, hint);
            }
        }
    }

    /// Warns about header values that look like the variables of other proxies.
    fn warn_about_variables(&mut self, index: usize, listener: &ListenerSpec) {
        let http = &listener.options.http;
        let own =
            (Location::Listener(index, ""), &http.set_request_headers, &http.set_response_headers);
        let of_rules = http.rules.iter().enumerate().map(|(position, rule)| {
            (
                Location::Rule(index, position, ""),
                &rule.set_request_headers,
                &rule.set_response_headers,
            )
        });
        for (location, request, response) in [own].into_iter().chain(of_rules) {
            for (key, lines) in
                [("set-request-headers", request), ("set-response-headers", response)]
            {
                if let Some(line) = lines.iter().find(|line| has_literal_variable(line)) {
                    let message = format!(
                        "listener \"{}\" sends \"{}\" literally",
                        listener.name,
                        line.escape_debug()
                    );
                    let hint = "variables have the form {client}";
                    self.add(location.with_key(key), message, hint);
                }
            }
        }
    }

    /// Warns if a setting depends on a header that the proxy removes. This is only a warning, because an
    /// already stored configuration may contain such settings.
    fn warn_about_owned_headers(&mut self, index: usize, listener: &ListenerSpec) {
        let (http, owned) = (&listener.options.http, listener.owned_headers());
        let trusts_headers = !http.trusted_proxies.is_empty() && !http.trusts_proxy_protocol();
        let mut check = |location: Location,
                         key: &'static str,
                         item: &str,
                         name: &str,
                         set: &[String]| {
            let canonical = HttpOptions::canonical_header(name);
            let is_owned =
                owned.contains(&canonical) || assignments(set).any(|(own, _)| own == canonical);
            let hint = if is_owned && key == "header" {
                "rules are chosen before logins and header edits; let the authentication server or the backend test it"
            } else if is_owned {
                "omit it; these requests count for the client's address"
            } else if HttpOptions::is_forwarding_header(&canonical) && !trusts_headers {
                "it is accepted only from `trusted-proxies` that name the client in an HTTP header"
            } else {
                return;
            };
            let name = name.escape_debug();
            let message = format!(
                "`{key}` of {item} never finds {name}, because clients cannot send that header"
            );
            self.add(location.with_key(key), message, hint);
        };
        if let Some(name) = &http.request.rate_header {
            let item = format!("listener \"{}\"", listener.name);
            check(Location::Listener(index, ""), "rate-header", &item, name, &[]);
        }
        for (position, rule) in http.rules.iter().enumerate() {
            let (location, item) =
                (|| Location::Rule(index, position, ""), rule_text(listener, position));
            for text in &rule.headers {
                check(location(), "header", &item, FieldCondition::parse(text, ':').name, &[]);
            }
            if let Some(name) = &rule.request.rate_header {
                check(location(), "rate-header", &item, name, &rule.set_request_headers);
            }
        }
    }

    fn warn_about_trusted_proxies(&mut self, index: usize, listener: &ListenerSpec) {
        let (options, trusted) = (&listener.options, &listener.options.http.trusted_proxies);
        let mut add = |cause: &str, hint: &str| {
            let message = format!("listener \"{}\" {cause}", listener.name);
            self.add(Location::Listener(index, "trusted-proxies"), message, hint);
        };
        if trusted.iter().any(|prefix| prefix.length() == 0) {
            add("lets every client forge its address", "list only the addresses of your proxies");
        }
        if trusted.first().is_some_and(|prefix| options.allow.contains(prefix)) {
            let hint = "to accept connections only from the trusted proxies, set trusted-only = true instead";
            add("has a trusted proxy in `allow`, but that list applies to the real clients", hint);
        }
        let per_client =
            options.max_connections_per_client.or(options.max_new_connections_per_client);
        if !trusted.is_empty() && per_client.is_some() {
            let hint = "limit the real clients with `requests-per-second`";
            add("counts each trusted proxy as one client in its connection limits", hint);
        }
    }

    fn warn_about_shadowed_rules(&mut self, index: usize, listener: &ListenerSpec) {
        let rules = &listener.options.http.rules;
        let rules = &rules[..rules.len().min(limits::RULES)];
        for (position, later) in super::bypassed_rules(rules) {
            let (rule, later) = (rule_text(listener, position), rules[later].label(later));
            let message = format!(
                "{rule} bypasses the restriction of rule {} for requests that match both",
                later.escape_debug()
            );
            let hint = "put the restricted rule first, or give this rule a login or an `allow` list of its own";
            self.add(Location::Rule(index, position, ""), message, hint);
        }
        for (position, earlier) in shadowed_rules(rules) {
            if super::site_rules::defeats(&rules[earlier], &rules[position]) {
                continue;
            }
            let message = format!(
                "{} never matches, because rule {} matches its requests first",
                rule_text(listener, position),
                rules[earlier].label(earlier).escape_debug()
            );
            let hint = "the first matching rule decides: put the more specific rule first";
            self.add(Location::Rule(index, position, ""), message, hint);
        }
    }
}
