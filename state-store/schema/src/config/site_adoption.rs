//! Recognises the sites that release 0.6.0 stored as plain listeners and rules, and converts them when one of them is
//! changed as a site.
//!
//! Such a site is a rule that has host names and the name of its group, or else a listener with the name of its group.

use super::{ClusterSpec, ListenerProtocol, ListenerSpec, RuleSpec, SiteSpec};

/// The name of the site that a rule stands for.
fn site_name(rule: &RuleSpec) -> Option<&String> {
    let is_whole = !rule.hosts.is_empty() && rule.is_unconditional();
    rule.name.as_ref().filter(|_| is_whole && rule.name == rule.group)
}

/// Whether a host can match both patterns.
fn overlap(one: &str, other: &str) -> bool {
    let covers =
        |wide: &str, host: &str| wide.strip_prefix('*').is_some_and(|end| host.ends_with(end));
    one == other || covers(one, other) || covers(other, one)
}

impl ListenerSpec {
    /// The names of the sites that the listener and its rules stand for.
    fn stored_sites(&self) -> Vec<String> {
        let is_http = matches!(self.protocol, ListenerProtocol::Http | ListenerProtocol::Https);
        if !is_http || self.options.ports.is_some() {
            return Vec::new();
        }
        let rules = &self.options.http.rules;
        let mut names: Vec<String> = rules.iter().filter_map(site_name).cloned().collect();
        if self.name == self.group
            && !names.contains(&self.name)
            && self.options.http.redirect.is_none()
        {
            names.push(self.name.clone());
        }
        names
    }

    /// Moves one of the [stored sites](Self::stored_sites) out of the listener.
    fn take_site(&mut self, name: &str) -> SiteSpec {
        let http = &mut self.options.http;
        let position =
            http.rules.iter().position(|rule| site_name(rule).is_some_and(|n| n == name));
        let hosts = position.map(|at| http.rules[at].hosts.clone()).unwrap_or_default();
        let is_own = |rule: &RuleSpec| {
            rule.hosts.is_empty() == hosts.is_empty()
                && rule.hosts.iter().all(|h| hosts.contains(h))
        };
        // The site also gets a copy of the earlier rules that it shares with other hosts.
        let is_shared = |rule: &RuleSpec| {
            let mut patterns = rule.hosts.iter();
            site_name(rule).is_none()
                && (rule.hosts.is_empty() || patterns.any(|a| hosts.iter().any(|b| overlap(a, b))))
        };
        let mut rules = Vec::new();
        for (index, rule) in http.rules.iter().enumerate() {
            if is_own(rule) || position.is_some_and(|at| index < at) && is_shared(rule) {
                let mut rule = rule.clone();
                rule.hosts.retain(|_| rule_is_narrower(&http.rules[index], &hosts));
                if !rule.has_action() {
                    rule.group = Some(self.group.clone());
                }
                rules.push(rule);
            }
        }
        http.rules.retain(|rule| !is_own(rule));

        let mut site = SiteSpec { name: name.to_owned(), hosts, ..Default::default() };
        site.group = Some(name.to_owned());
        if let Some(last) = rules.last_mut().filter(|last| last.is_unconditional()) {
            site.http.request.request_body = last.request.request_body.take();
        }
        let plain =
            RuleSpec { name: site.group.clone(), group: site.group.clone(), ..Default::default() };
        rules.pop_if(|last| *last == plain);
        site.http.rules = rules.into();
        site.absorb_sole_rule();
        let own = http.certificates.iter().filter(|certificate| *certificate == name);
        site.http.certificates = own.cloned().collect();
        if site.http.certificates.is_empty() {
            site.http.certificates.clone_from(&http.certificates);
        }
        let default_port = if self.protocol == ListenerProtocol::Https { 443 } else { 80 };
        site.addresses =
            vec![if self.port == default_port { self.vip.to_string() } else { self.front() }];
        if position.is_none() {
            self.group.clear();
        }
        site
    }
}

/// Whether a rule still needs its hosts within a site that has these hosts.
fn rule_is_narrower(rule: &RuleSpec, hosts: &[String]) -> bool {
    hosts.iter().any(|host| !rule.hosts.contains(host))
}

impl ClusterSpec {
    /// Converts all stored sites, for a list of sites.
    pub fn adopt_sites(&mut self) {
        for index in 0..self.listeners.len() {
            self.adopt_sites_of(index);
        }
    }

    /// If a stored site has this name, converts the sites of its listener.
    pub fn adopt_site(&mut self, name: &str) {
        let has_site = |listener: &ListenerSpec| listener.stored_sites().iter().any(|n| n == name);
        if self.site(name).is_none()
            && let Some(index) = self.listeners.iter().position(has_site)
        {
            self.adopt_sites_of(index);
        }
    }

    fn adopt_sites_of(&mut self, index: usize) {
        let mut names = self.listeners[index].stored_sites();
        names.retain(|name| self.site(name).is_none());
        if names.is_empty() {
            return;
        }
        for name in names {
            let mut site = self.listeners[index].take_site(&name);
            site.no_http_redirect =
                site.protocol() == ListenerProtocol::Https && !self.take_redirect(&site);
            self.sites.push(site);
        }
        let listener = &mut self.listeners[index];
        if listener.group.is_empty() && listener.options.http.rules.is_empty() {
            listener.options.http.certificates.clear();
        }
    }

    /// Removes the rule that redirects to a stored site. Returns whether port 80 redirects to the site.
    fn take_redirect(&mut self, site: &SiteSpec) -> bool {
        let Some(at) = site.redirecting_fronts().next() else { return false };
        let is_plain = |l: &&mut ListenerSpec| {
            (l.vip, l.port, l.protocol) == (at.ip(), at.port(), ListenerProtocol::Http)
        };
        let Some(listener) = self.listeners.iter_mut().find(is_plain) else { return false };
        let http = &mut listener.options.http;
        let redirect = RuleSpec {
            name: Some(site.name.clone()),
            hosts: site.hosts.clone(),
            redirect: Some("https".to_owned()),
            ..Default::default()
        };
        let had_rule = http.rules.contains(&redirect);
        http.rules.retain(|rule| *rule != redirect);
        had_rule || http.redirect == redirect.redirect
    }
}
