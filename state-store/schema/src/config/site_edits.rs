//! Adds, replaces and removes a site, together with the listeners and groups that exist only for it.

use std::collections::HashSet;
use std::net::SocketAddr;

use super::health_rules::tracked_groups;
use super::values::problem;
use super::{
    CheckType, ClusterSpec, Fronts, GroupSpec, HealthCheck, ListenerProtocol, ListenerSpec,
    RuleSpec, Server, SiteSpec, ValueError, check_name,
};

impl RuleSpec {
    /// Whether the rule matches every request for its hosts.
    pub fn is_unconditional(&self) -> bool {
        [&self.path, &self.path_prefix, &self.path_start] == [&None; 3]
            && !self.has_further_conditions()
    }
}

impl SiteSpec {
    /// If the site's only rule forwards all its requests, makes that rule's login and address lists the site's own.
    pub fn absorb_sole_rule(&mut self) {
        let [rule] = &mut self.http.rules[..] else { return };
        if !rule.is_unconditional() || rule.group.is_none() || rule.group != self.group {
            return;
        }
        self.http.request.basic_auth = rule.request.basic_auth.take();
        self.http.request.basic_auth_realm = rule.request.basic_auth_realm.take();
        self.allow = std::mem::take(&mut rule.allow);
        self.deny = std::mem::take(&mut rule.deny);
        let plain =
            RuleSpec { name: rule.name.clone(), group: rule.group.clone(), ..Default::default() };
        if *rule == plain {
            self.http.rules.clear();
        }
    }

    /// Replaces the short form `servers` with `group`, and returns that group.
    pub fn take_servers(&mut self) -> Result<Option<GroupSpec>, ValueError> {
        if self.servers.is_empty() || self.group.is_some() {
            return Ok(None);
        }
        let mut group = GroupSpec::new(&self.name);
        let servers: Result<Vec<_>, _> = self.servers.iter().map(|text| Server::at(text)).collect();
        servers.and_then(|servers| group.add_servers(servers, Some(80))).map_err(|cause| {
            problem(format!("is invalid: {cause}"), "for example \"192.0.2.21:8080\"")
        })?;
        group.set_check_path(self.check.take(), &[]);
        self.servers.clear();
        self.group = Some(self.name.clone());
        Ok(Some(group))
    }
}

impl GroupSpec {
    /// Gives the group an HTTP check of this path, or else the check that suits its listeners.
    pub fn set_check_path(&mut self, path: Option<String>, listeners: &[&ListenerSpec]) {
        let kind = if self.backend_tls { CheckType::Https } else { CheckType::Http };
        self.health.check = match path {
            Some(path) => HealthCheck { kind, path, ..Default::default() },
            None => self.default_check(listeners),
        };
    }
}

impl ClusterSpec {
    /// The site with this name.
    pub fn site(&self, name: &str) -> Option<&SiteSpec> {
        self.sites.iter().find(|site| site.name == name)
    }

    /// The addresses of a site that have no listener yet, each with the protocol that it needs.
    fn missing_listeners(&self, sites: &[SiteSpec]) -> Vec<(SocketAddr, ListenerProtocol)> {
        let fronts = Fronts::of(self);
        let serving = sites.iter().flat_map(|site| site.fronts().map(|at| (at, site.protocol())));
        let redirecting = sites.iter().flat_map(SiteSpec::redirecting_fronts);
        let needed = serving.chain(redirecting.map(|at| (at, ListenerProtocol::Http)));
        let mut seen = HashSet::new();
        needed.filter(|(at, _)| fronts.at(*at).is_none() && seen.insert(*at)).collect()
    }

    fn add_listener(
        &mut self,
        preferred: Option<String>,
        at: SocketAddr,
        protocol: ListenerProtocol,
    ) {
        let is_free = |name: &String| {
            check_name(name).is_ok() && self.listeners.iter().all(|l| l.name != *name)
        };
        let name = preferred
            .filter(is_free)
            .unwrap_or_else(|| format!("sites-{}-{}", at.ip(), at.port()).replace(':', "_"));
        self.listeners.push(ListenerSpec::new(name, at.ip(), at.port(), protocol, ""));
    }

    /// Adds the listeners that the sites of a file lack. Their names depend only on their addresses, because a listener
    /// that is renamed loses its connections.
    pub fn add_site_listeners(&mut self) {
        for (at, protocol) in self.missing_listeners(&self.sites) {
            self.add_listener(None, at, protocol);
        }
    }

    /// Names a listener or another site that uses a site's group.
    pub fn sharer_of_group(&self, site: &SiteSpec) -> Option<String> {
        let group = site.group.as_deref()?;
        let mut others = self.sites.iter().filter(|other| other.name != site.name);
        let other = others.find(|other| other.groups().any(|used| used == group));
        // The first site of release 0.6.0 has a listener of its name, which has its group too.
        let mut listeners = self.listeners.iter().filter(|listener| listener.name != site.name);
        let listener = listeners.find(|listener| listener.groups().contains(&group));
        other
            .map(|other| format!("site {}", other.name))
            .or(listener.map(|l| format!("listener {}", l.name)))
    }

    /// Adds or replaces a site. A new listener gets the site's name, or `NAME-http` if it only redirects.
    pub fn put_site(&mut self, mut site: SiteSpec) -> Result<(), ValueError> {
        self.adopt_site(&site.name);
        if let Some(group) = site.take_servers()? {
            let is_own = self.site(&site.name).is_some_and(|old| old.group == site.group)
                && self.sharer_of_group(&site).is_none();
            match self.groups.iter_mut().find(|old| old.name == group.name) {
                Some(old) if is_own => old.replace_servers(group),
                Some(_) => {
                    let message = format!("needs the name of group \"{}\"", group.name);
                    return Err(problem(message, "rename the site, or set `group` instead"));
                }
                None => self.groups.push(group),
            }
        }
        for (at, protocol) in self.missing_listeners(std::slice::from_ref(&site)) {
            let suffix = if protocol != site.protocol() {
                "-http"
            } else if self.listeners.iter().any(|listener| listener.name == site.name) {
                &format!("-{protocol}")
            } else {
                ""
            };
            self.add_listener(Some(format!("{}{suffix}", site.name)), at, protocol);
        }
        match self.sites.iter_mut().find(|old| old.name == site.name) {
            Some(old) => {
                let old = std::mem::replace(old, site);
                self.remove_leftovers(&old);
            }
            None => self.sites.push(site),
        }
        Ok(())
    }

    /// Removes a site, and the listeners and groups that nothing else uses. Returns the site, if it existed.
    pub fn remove_site(&mut self, name: &str) -> Option<SiteSpec> {
        self.adopt_site(name);
        let index = self.sites.iter().position(|site| site.name == name)?;
        let site = self.sites.remove(index);
        // The first site of release 0.6.0 was also its listener's group and certificate.
        for listener in self.listeners.iter_mut().filter(|l| l.name == name && l.group == name) {
            listener.group.clear();
            if listener.options.http.rules.is_empty() {
                listener.options.http.certificates.clear();
            }
        }
        self.remove_leftovers(&site);
        Some(site)
    }

    /// Removes the listeners and groups that only a site's former version needed.
    fn remove_leftovers(&mut self, old: &SiteSpec) {
        let fronts = Fronts::of(self);
        let in_use = self.listeners_with_sites();
        let is_idle = |listener: &&ListenerSpec| {
            listener.group.is_empty()
                && listener.options.http.rules.is_empty()
                && !in_use.contains(listener.name.as_str())
        };
        let serving = fronts.serving(old).filter(is_idle);
        let has_https = |vip| self.listeners.iter().any(|l| l.vip == vip && l.port == 443);
        let is_useless = |listener: &&ListenerSpec| match listener.options.http.redirect.as_deref()
        {
            Some("https") => !has_https(listener.vip),
            other => other.is_none(),
        };
        let serving: Vec<_> = serving.filter(is_useless).collect();
        let leads_nowhere =
            |listener: &&ListenerSpec| match listener.options.http.redirect.as_deref() {
                Some("https") => serving.iter().any(|removed| removed.vip == listener.vip),
                other => other.is_none(),
            };
        let redirecting = fronts.redirecting(old).filter(is_idle).filter(leads_nowhere);
        let idle: Vec<String> =
            redirecting.chain(serving.clone()).map(|l| l.name.clone()).collect();
        self.listeners.retain(|listener| !idle.contains(&listener.name));

        let mut unused: HashSet<&str> = old.groups().collect();
        let of_sites = self.sites.iter().flat_map(SiteSpec::groups);
        let of_listeners = self.listeners.iter().flat_map(ListenerSpec::groups);
        for group in of_sites.chain(of_listeners).chain(tracked_groups(self)) {
            unused.remove(group);
        }
        self.groups.retain(|group| !unused.contains(group.name.as_str()));
    }
}
