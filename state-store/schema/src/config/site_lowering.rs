//! *Lowers* each site to a listener of its own, which shares the address of a declared listener. A proxy selects such a
//! listener by the request's host, and then treats it like any other.
//!
//! The selection is one lookup by host, or by server name in a handshake. Flat rules could not give a site its own
//! `client-ca`, cookie or log.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::http_bypass::is_restricted;
use super::site_rules::is_protective;
use super::{
    ClusterSpec, DiscoverySpec, GroupSpec, HttpOptions, Keys, ListenerProtocol, ListenerSpec,
    SiteSpec, keys, split_header,
};
use crate::flow::Protocol;

/// A site at one address, or its redirect from port 80.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SiteListener {
    /// The site's name.
    pub site: String,
    /// The host patterns that select the site. The empty text stands for all names.
    pub hosts: Vec<String>,
    /// The settings. They have the name and the address of the declared listener.
    pub spec: ListenerSpec,
}

impl SiteListener {
    /// The name in messages and forecasts, as `LISTENER/SITE`.
    pub fn label(&self) -> String {
        format!("{}/{}", self.spec.name, self.site)
    }
}

/// The lowered sites, by the name of their declared listener.
#[derive(Default)]
pub struct SiteListeners(BTreeMap<String, Vec<SiteListener>>);

impl SiteListeners {
    /// The sites of one listener.
    pub fn of(&self, listener: &str) -> &[SiteListener] {
        self.0.get(listener).map_or(&[], Vec::as_slice)
    }

    /// A declared listener, followed by the listeners of its sites.
    pub fn with<'a>(
        &'a self,
        listener: &'a ListenerSpec,
    ) -> impl Iterator<Item = &'a ListenerSpec> {
        std::iter::once(listener).chain(self.of(&listener.name).iter().map(|site| &site.spec))
    }

    /// The sites of all listeners.
    pub fn iter(&self) -> impl Iterator<Item = &SiteListener> {
        self.0.values().flatten()
    }

    /// Like [`SiteListeners::iter`], but returns the values.
    pub fn into_vec(self) -> Vec<SiteListener> {
        self.0.into_values().flatten().collect()
    }
}

/// Finds the TCP listener that receives the connections to an address.
pub struct Fronts<'s>(HashMap<IpAddr, Vec<&'s ListenerSpec>>);

impl<'s> Fronts<'s> {
    /// Indexes the listeners of a configuration.
    pub fn of(spec: &'s ClusterSpec) -> Fronts<'s> {
        let mut by_vip: HashMap<_, Vec<_>> = HashMap::new();
        for listener in spec.listeners.iter().filter(|l| l.transport() == Protocol::Tcp) {
            by_vip.entry(listener.vip).or_default().push(listener);
        }
        Fronts(by_vip)
    }

    /// The listener at an address. One with a single port takes precedence.
    pub fn at(&self, front: SocketAddr) -> Option<&'s ListenerSpec> {
        let has_port = |listener: &&ListenerSpec| match &listener.options.ports {
            Some(ports) => ports.contains(front.port()),
            None => listener.port == front.port(),
        };
        let candidates = self.0.get(&front.ip())?.iter().copied().filter(has_port);
        candidates.min_by_key(|listener| listener.options.ports.is_some())
    }

    /// The listeners that serve a site.
    pub fn serving(&self, site: &SiteSpec) -> impl Iterator<Item = &'s ListenerSpec> {
        let listeners = site.fronts().filter_map(|front| self.at(front));
        listeners.filter(|listener| listener.protocol == site.protocol())
    }

    /// The listeners that redirect to a site.
    pub fn redirecting(&self, site: &SiteSpec) -> impl Iterator<Item = &'s ListenerSpec> {
        let listeners = site.redirecting_fronts().filter_map(|front| self.at(front));
        listeners.filter(|listener| listener.protocol == ListenerProtocol::Http)
    }
}

impl ClusterSpec {
    /// Lowers all sites. A site that lacks a suitable listener is omitted, and fails validation.
    pub fn site_listeners(&self) -> SiteListeners {
        let mut all = SiteListeners::default();
        if self.sites.is_empty() {
            return all;
        }
        let fronts = Fronts::of(self);
        let mut bases: HashMap<&str, ListenerSpec> = HashMap::new();
        let mut taken: HashSet<(&str, &str)> = HashSet::new();
        let serving = self.sites.iter().flat_map(|s| fronts.serving(s).map(move |l| (s, l, false)));
        let redirecting =
            self.sites.iter().flat_map(|s| fronts.redirecting(s).map(move |l| (s, l, true)));
        // The redirects come last, so that a site on port 80 keeps its names.
        for (site, front, is_redirect) in serving.chain(redirecting) {
            let free = site.patterns().filter(|host| taken.insert((&front.name, host)));
            let hosts: Vec<String> = free.map(str::to_owned).collect();
            if hosts.is_empty() {
                continue;
            }
            let mut spec = bases.entry(&front.name).or_insert_with(|| front.inherited()).clone();
            if is_redirect {
                spec.options.http.redirect = Some("https".to_owned());
            } else {
                site.apply_to(&mut spec);
            }
            let lowered = SiteListener { site: site.name.clone(), hosts, spec };
            all.0.entry(front.name.clone()).or_default().push(lowered);
        }
        self.reserve_restricted_names(&mut all);
        all
    }

    /// Answers the names of a restricted site with status 404 at the listeners where a wider site would forward them to
    /// the same servers. Those servers would otherwise show the site without its restriction.
    fn reserve_restricted_names(&self, all: &mut SiteListeners) {
        let restricted = Vec::from_iter(self.sites.iter().filter(|site| site.is_restricted()));
        if restricted.is_empty() {
            return;
        }
        let groups: HashMap<&str, _> = self.groups.iter().map(|g| (g.name.as_str(), g)).collect();
        let share_servers = |one: &str, other: &str| {
            one == other
                || groups.get(one).zip(groups.get(other)).is_some_and(|(a, b)| a.shares_server(b))
        };
        for sites in all.0.values_mut() {
            let by_host: HashMap<&str, &SiteListener> =
                sites.iter().flat_map(|s| s.hosts.iter().map(move |h| (h.as_str(), s))).collect();
            let mut reserved = Vec::new();
            for site in &restricted {
                for host in site.hosts.iter().filter(|host| !by_host.contains_key(host.as_str())) {
                    let wildcards =
                        host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..]));
                    let wider =
                        wildcards.chain([String::new()]).find_map(|p| by_host.get(p.as_str()));
                    let Some(wider) = wider else { continue };
                    if site.groups().any(|group| share_servers(group, &wider.spec.group)) {
                        let spec = wider.spec.inherited();
                        let hosts = vec![host.clone()];
                        reserved.push(SiteListener { site: site.name.clone(), hosts, spec });
                    }
                }
            }
            sites.append(&mut reserved);
        }
    }

    /// The names of the listeners that serve a site or redirect to one.
    pub fn listeners_with_sites(&self) -> HashSet<&str> {
        let fronts = Fronts::of(self);
        let listeners =
            self.sites.iter().flat_map(|s| fronts.serving(s).chain(fronts.redirecting(s)));
        listeners.map(|listener| listener.name.as_str()).collect()
    }

    /// Each use of a group, with the listener at which the requests or connections arrive.
    pub fn group_uses(&self) -> Vec<(&str, &ListenerSpec)> {
        let mut uses = Vec::new();
        for listener in &self.listeners {
            uses.extend(listener.groups().into_iter().map(|group| (group, listener)));
        }
        let fronts = Fronts::of(self);
        for site in &self.sites {
            for listener in fronts.serving(site) {
                uses.extend(site.groups().map(|group| (group, listener)));
            }
        }
        uses
    }

    /// The listeners at which a group's requests or connections arrive.
    pub fn listeners_of(&self, group: &str) -> Vec<&ListenerSpec> {
        let uses = self.group_uses().into_iter().filter(|(name, _)| *name == group);
        uses.map(|(_, listener)| listener).collect()
    }
}

impl ListenerSpec {
    /// The settings that the listener passes on to its sites.
    pub fn inherited(&self) -> ListenerSpec {
        let mut base = self.clone();
        base.group.clear();
        base.options.allow = Default::default();
        base.options.deny = Default::default();
        base.options.http.rules = Default::default();
        base.options.http.redirect = None;
        base
    }

    /// Whether the listener's `group` would show a restricted site to clients that ask for any other name. Release 0.6.0
    /// gave a listener the name and the group of its first site, and stored that site as a rule of the same name.
    pub fn exposes_site(&self, sites: &[SiteListener]) -> bool {
        let mut rules = self.options.http.rules.iter();
        let by_rule = rules.any(|rule| {
            rule.name.as_ref() == Some(&self.group)
                && rule.group == rule.name
                && !rule.hosts.is_empty()
                && is_restricted(rule)
        });
        by_rule && self.name == self.group
            || sites
                .iter()
                .any(|site| site.spec.group == self.group && self.admits_more(&site.spec))
    }

    /// Whether a site has a restriction that this listener lacks.
    fn admits_more(&self, site: &ListenerSpec) -> bool {
        let keys = ["basic-auth", "forward-auth", "client-ca"];
        let rules = &site.options.http.rules;
        keys.iter().any(|key| !site.same(self, key))
            || !site.options.allow.is_empty()
            || !site.options.deny.is_empty()
            || rules.iter().any(is_protective)
    }
}

impl GroupSpec {
    fn shares_server(&self, other: &GroupSpec) -> bool {
        let addresses: HashSet<_> = self.backends.iter().map(|backend| backend.address).collect();
        let is_listed = |source: &DiscoverySpec| {
            self.discovery
                .iter()
                .any(|own| (own.target(), own.port) == (source.target(), source.port))
        };
        other.backends.iter().any(|backend| addresses.contains(&backend.address))
            || other.discovery.iter().any(is_listed)
    }
}

impl SiteSpec {
    /// Whether the site or one of its rules keeps some clients out.
    fn is_restricted(&self) -> bool {
        let http = &self.http;
        http.request.basic_auth.is_some()
            || http.request.forward_auth.is_some()
            || http.client_ca.is_some()
            || !self.allow.is_empty()
            || !self.deny.is_empty()
            || http.rules.iter().any(is_protective)
    }

    /// Replaces the settings that a listener has passed on with the site's own.
    pub(super) fn apply_to(&self, spec: &mut ListenerSpec) {
        spec.group = self.group.clone().unwrap_or_default();
        spec.idle_timeout_ms = self.idle_timeout_ms.unwrap_or(spec.idle_timeout_ms);
        let options = &mut spec.options;
        options.scheduler = self.scheduler.unwrap_or(options.scheduler);
        options.allow.clone_from(&self.allow);
        options.deny.clone_from(&self.deny);
        let inherited = std::mem::replace(&mut options.http, self.http.clone());
        inherit(&mut options.http, &inherited, &self.http);
    }
}

/// Adds the `inherited` keys to `merged`, which begins as a copy of the site's `own` keys.
fn inherit(merged: &mut HttpOptions, inherited: &HttpOptions, own: &HttpOptions) {
    let defaults = HttpOptions::default();
    let is_own = |key: &str| !own.same(&defaults, key);
    inherited.for_each_newer_key(&mut |name, _| {
        // A site's own login or CA must not inherit the details of the listener's, such as optional certificates.
        let conditions = keys::LISTENER.key(name).map_or(&[][..], |key| key.only);
        let has_own_parent = conditions.iter().any(|only| is_own(only.key()));
        let is_rate =
            name.starts_with("request") && name != "request-body" || name == "rate-header";
        let has_own_rate = is_rate && own.request.rate().is_some();
        if !(is_own(name) || has_own_parent || has_own_rate) {
            merged.set(name, inherited.get(name).as_ref());
        }
    });
    // A site adds to these lists. Its own items take precedence.
    merged.certificates = joined(&own.certificates, &inherited.certificates, &[]);
    merged.request.error_pages =
        [&own.request.error_pages[..], &inherited.request.error_pages].concat();
    let request = [&own.set_request_headers[..], &own.remove_request_headers].concat();
    let response = [&own.set_response_headers[..], &own.remove_response_headers].concat();
    merged.set_request_headers =
        joined(&own.set_request_headers, &inherited.set_request_headers, &request);
    merged.remove_request_headers =
        joined(&own.remove_request_headers, &inherited.remove_request_headers, &request);
    merged.set_response_headers =
        joined(&own.set_response_headers, &inherited.set_response_headers, &response);
    merged.remove_response_headers =
        joined(&own.remove_response_headers, &inherited.remove_response_headers, &response);
}

/// Appends the inherited items, except duplicates and those for the headers that `edited` names.
fn joined(own: &[String], inherited: &[String], edited: &[String]) -> Vec<String> {
    fn name(item: &str) -> &str {
        split_header(item).map_or(item, |(name, _)| name)
    }
    let is_kept = |item: &&String| {
        !own.contains(item)
            && !edited.iter().any(|edit| name(edit).eq_ignore_ascii_case(name(item)))
    };
    own.iter().chain(inherited.iter().filter(is_kept)).cloned().collect()
}
