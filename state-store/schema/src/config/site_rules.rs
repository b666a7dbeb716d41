//! Validates sites. Most of their keys are checked on the listeners to which they are lowered.

use std::collections::{HashMap, HashSet};

use super::http_bypass::is_restricted;
use super::http_rules::rule_text;
use super::validate::{Location, SpecError, Validator};
use super::{
    ClusterSpec, Fronts, ListenerSpec, RuleSpec, Settings, SiteSpec, check_name, limits,
    shadowed_rules,
};

/// Whether a rule is meant to keep clients out.
pub(super) fn is_protective(rule: &RuleSpec) -> bool {
    is_restricted(rule) || rule.status >= Some(400)
}

impl Validator<'_> {
    pub(super) fn check_sites(&mut self) {
        let spec = self.spec;
        if spec.sites.len() > limits::SITES {
            let message = format!("{} sites; the limit is {}", spec.sites.len(), limits::SITES);
            return self.add(Location::Cluster("site"), message, "one site can have several names");
        }
        let fronts = Fronts::of(spec);
        let groups: HashSet<&str> = spec.groups.iter().map(|group| group.name.as_str()).collect();
        let mut names = HashSet::new();
        let mut owners = HashMap::new();
        for (index, site) in spec.sites.iter().enumerate() {
            let name = site.name.escape_debug();
            let mut add = |key, cause: String, hint: &str| {
                self.add(Location::Site(index, key), format!("site \"{name}\" {cause}"), hint);
            };
            if let Err(fault) = check_name(&site.name) {
                add("name", format!("has a name that {fault}"), "for example `shop`");
            } else if !names.insert(&site.name) {
                add("name", "is declared twice".to_owned(), "site names must be unique");
            }
            if let Some(error) = site.conflict("address") {
                add("address", format!("has an `address` that {}", error.message), &error.hint);
            }
            for front in site.fronts() {
                match fronts.at(front) {
                    Some(listener) if listener.protocol == site.protocol() => {
                        for host in site.patterns() {
                            let Some(other) = owners.insert((&listener.name, host), &site.name)
                            else {
                                continue;
                            };
                            let what = if host.is_empty() { "no host names" } else { host };
                            let cause = format!("and site \"{other}\" both have {what} at {front}");
                            add(
                                "host",
                                cause,
                                "give each site its own host names, or change the other site",
                            );
                        }
                    }
                    Some(ListenerSpec { name: other, protocol, .. }) => {
                        let needed = site.protocol();
                        let cause = format!(
                            "needs {needed} at {front}, where listener \"{other}\" has {protocol}"
                        );
                        add("address", cause, "choose another address or port");
                    }
                    None => {
                        let hint = "to remove the listener, first run `holdfast site remove` for its sites";
                        add("address", format!("would have no listener at {front}"), hint);
                    }
                }
            }
            match &site.group {
                _ if !site.servers.is_empty() => {
                    let hint =
                        "only files and `PUT /v1/sites/NAME` accept this short form; set `group`";
                    add("servers", "has `servers`".to_owned(), hint);
                }
                Some(group) if !groups.contains(group.as_str()) => {
                    let cause = format!(
                        "sends to group \"{}\", which does not exist",
                        group.escape_debug()
                    );
                    add("group", cause, "add a [[group]] of this name, or remove the site");
                }
                None if site.http.redirect.is_none() && site.http.rules.is_empty() => {
                    add(
                        "",
                        "has no `servers`, `group`, `redirect` or rule".to_owned(),
                        "set one of them",
                    );
                }
                _ => {}
            }
            self.check_keys(site, || format!("site \"{name}\""), |key| Location::Site(index, key));
        }
        // Every site would repeat the errors of its listener.
        if self.errors.is_empty() {
            self.check_lowered_sites(|lowered| {
                lowered.check_listener_keys();
                lowered.check_proxied_listeners();
                lowered.check_group_uses();
            });
            self.check_rules_beside_sites(true);
        }
    }

    /// Runs checks of listeners on the sites' listeners, and reports the findings for the sites.
    pub(super) fn check_lowered_sites(&mut self, check: impl Fn(&mut Validator<'_>)) {
        let spec = self.spec;
        let fronts = Fronts::of(spec);
        let mut bases = HashMap::new();
        let mut indexes = Vec::new();
        let mut listeners = Vec::new();
        for (index, site) in spec.sites.iter().enumerate() {
            let Some(front) = fronts.serving(site).next() else { continue };
            let mut listener =
                bases.entry(&front.name).or_insert_with(|| front.inherited()).clone();
            site.apply_to(&mut listener);
            listener.name.clone_from(&site.name);
            indexes.push(index);
            listeners.push(listener);
        }
        if listeners.is_empty() {
            return;
        }
        let lowered = ClusterSpec {
            listeners: listeners.into(),
            groups: spec.groups.clone(),
            ..Default::default()
        };
        let mut validator = Validator { spec: &lowered, errors: Vec::new(), ..*self };
        check(&mut validator);
        let reworded =
            |text: &str| text.replace("listener \"", "site \"").replace("the listener", "the site");
        for error in validator.errors {
            let location = match error.location {
                Location::Listener(index, key) => Location::Site(indexes[index], key),
                Location::Rule(index, rule, key) => Location::SiteRule(indexes[index], rule, key),
                other => other,
            };
            let message = reworded(&error.message);
            self.errors.push(SpecError { location, message, hint: reworded(&error.hint), ..error });
        }
    }

    /// Reports the rules of listeners that the listeners' sites override. With `errors`, these are the logins and denials
    /// that can never apply, and otherwise the remaining rules.
    pub(super) fn check_rules_beside_sites(&mut self, errors: bool) {
        let spec = self.spec;
        let fronts = Fronts::of(spec);
        let mut owners: HashMap<&str, HashMap<&str, &SiteSpec>> = HashMap::new();
        for site in &spec.sites {
            for listener in fronts.serving(site) {
                owners
                    .entry(&listener.name)
                    .or_default()
                    .extend(site.patterns().map(|host| (host, site)));
            }
        }
        for (index, listener) in spec.listeners.iter().enumerate() {
            let Some(owners) = owners.get(listener.name.as_str()) else { continue };
            let rules = &listener.options.http.rules;
            let serves_others = !owners.contains_key("")
                && (!listener.group.is_empty()
                    || rules.iter().any(|rule| rule.groups().next().is_some()));
            for (position, rule) in rules.iter().enumerate() {
                let named = rule.hosts.iter().find_map(|host| owners.get(host.as_str()));
                let any = || owners.values().min_by_key(|site| &site.name);
                let Some(site) = named.or_else(|| any().filter(|_| rule.hosts.is_empty())) else {
                    continue;
                };
                if (is_protective(rule) && (named.is_some() || !serves_others)) != errors {
                    continue;
                }
                let name = &site.name;
                let message =
                    format!("{} does not apply to site \"{name}\"", rule_text(listener, position));
                let hint = format!(
                    "a site has only its own rules; use [[site.rule]], or `holdfast site set {name} --rule`"
                );
                self.add(Location::Rule(index, position, ""), message, hint);
            }
        }
    }

    /// Warns about the sites that their listener's `allow` closes to other clients.
    pub(super) fn warn_about_closed_sites(&mut self) {
        let spec = self.spec;
        let fronts = Fronts::of(spec);
        for (index, site) in spec.sites.iter().enumerate().filter(|(_, site)| site.allow.is_empty())
        {
            if let Some(listener) = fronts.serving(site).find(|l| !l.options.allow.is_empty()) {
                let message = format!(
                    "site \"{}\" is not public, because `allow` of listener \"{}\" applies to all its sites",
                    site.name, listener.name
                );
                let hint = "to restrict only some sites, move `allow` from the listener to them";
                self.add(Location::Site(index, ""), message, hint);
            }
        }
    }

    /// Refuses a login or denial whose requests an earlier rule forwards without one.
    pub(super) fn check_protective_rules(&mut self, index: usize, listener: &ListenerSpec) {
        let rules = &listener.options.http.rules;
        if !rules.iter().any(is_protective) {
            return;
        }
        for (position, earlier) in shadowed_rules(&rules[..rules.len().min(limits::RULES)]) {
            if defeats(&rules[earlier], &rules[position]) {
                let message = format!(
                    "{} can never apply, because rule {} forwards its requests first",
                    rule_text(listener, position),
                    rules[earlier].label(earlier).escape_debug()
                );
                let hint = "the first matching rule decides: put the login or denial first";
                self.add(Location::Rule(index, position, ""), message, hint);
            }
        }
    }
}

/// Whether `earlier`, which matches all requests of `later`, admits clients that `later` is meant to keep out.
pub(super) fn defeats(earlier: &RuleSpec, later: &RuleSpec) -> bool {
    is_protective(later) && earlier.redirect.is_none() && earlier.status.is_none()
}
