//! Divides the rules of HTTP listeners into sites, and judges whether each site serves.
//!
//! The rules stay on the listener if its hosts share a rate limit, or if copying their common rules into each site
//! would more than double the rules.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;

use holdfast_schema::cluster::name_list;
use holdfast_schema::config::{
    ClusterSpec, ListenerProtocol, ListenerSpec, RuleSpec, SiteSpec, limits, shadowed_rules,
};

use super::{Names, OpenLists};
use crate::certificates::Certificates;
use crate::routing::number_reviews;

/// Returns a site for each set of hosts that the listener treats alike. The last site has no names.
fn split(listener: &ListenerSpec) -> Vec<SiteSpec> {
    if !matches!(listener.protocol, ListenerProtocol::Http | ListenerProtocol::Https) {
        return Vec::new();
    }
    let rules = &listener.options.http.rules;
    let mut positions: HashMap<&str, Vec<usize>> = HashMap::new();
    for (position, rule) in rules.iter().enumerate() {
        let hosts = rule.hosts.iter().map(|host| host.trim_start_matches('*'));
        for host in hosts.chain(rule.hosts.is_empty().then_some("")) {
            positions.entry(host).or_default().push(position);
        }
    }
    let mut sites: Vec<SiteSpec> = Vec::new();
    let mut by_rules: HashMap<Vec<usize>, usize> = HashMap::new();
    let mut seen = HashSet::new();
    let hosts = rules.iter().flat_map(|rule| &rule.hosts).filter(|host| seen.insert(*host));
    for host in hosts.map(Some).chain([None]) {
        let name = host.map_or("", String::as_str);
        let patterns = name.match_indices('.').map(|(at, _)| &name[at..]).chain([name, ""]);
        let mut own = Vec::from_iter(patterns.filter_map(|p| positions.get(p)).flatten().copied());
        own.sort_unstable();
        own.dedup();
        let index = *by_rules.entry(own).or_insert_with_key(|own| {
            sites.push(site(listener, own));
            sites.len() - 1
        });
        sites[index].hosts.extend(host.cloned());
    }
    sites.retain(|site| site.group.is_some() || !site.http.rules.is_empty());
    sites
}

/// Builds a site from the listener's rules at these positions.
fn site(listener: &ListenerSpec, positions: &[usize]) -> SiteSpec {
    let without_hosts =
        |at: &usize| RuleSpec { hosts: Vec::new(), ..listener.options.http.rules[*at].clone() };
    let mut rules = Vec::from_iter(positions.iter().map(without_hosts));
    // A reviewed rule stays, because it applies once its review rule is deleted.
    let open = Vec::from_iter((0..rules.len()).filter(|at| rules[*at].name.is_none()));
    let shadowed = shadowed_rules(&Vec::from_iter(open.iter().map(|at| rules[*at].clone())));
    for at in shadowed.into_iter().rev().map(|(position, _)| open[position]) {
        let is_reviewed = at > 0 && rules[at - 1].name.is_some();
        rules.drain(at - usize::from(is_reviewed)..=at);
    }
    let last = rules.iter().position(|rule| rule.name.is_none() && rule.is_unconditional());
    let group = match last {
        Some(last) => {
            rules.truncate(last + 1);
            rules[last].group.clone()
        }
        None => Some(listener.group.clone()).filter(|group| !group.is_empty()),
    };
    rules.pop_if(|rule| *rule == RuleSpec { group: group.clone(), ..Default::default() });
    number_reviews(&mut rules);
    let mut site = SiteSpec { group, ..Default::default() };
    site.http.rules = rules.into();
    site
}

/// Whether the listener's rules should become these sites.
fn suit(listener: &ListenerSpec, sites: &[SiteSpec]) -> bool {
    let http = &listener.options.http;
    let copies: usize = sites.iter().map(|site| site.http.rules.len()).sum();
    // Each site would count a rate separately, and needs its own copy of the rules for all hosts.
    listener.options.ports.is_none()
        && http.request.rate().is_none()
        && copies <= 2 * http.rules.len()
        && sites.iter().any(|site| site.groups().next().is_some())
}

/// Gives each site its certificates. The listener keeps those that other names need.
fn move_certificates(listener: &mut ListenerSpec, sites: &mut [SiteSpec], known: &Certificates) {
    let hosts: HashSet<String> = sites.iter().flat_map(|site| site.hosts.clone()).collect();
    let listed = &mut listener.options.http.certificates;
    let Some(first) = listed.first().cloned() else { return };
    for site in sites {
        let is_own =
            |name: &&String| site.hosts.iter().any(|host| known.hosts(name).contains(host));
        site.http.certificates = listed.iter().filter(is_own).cloned().collect();
        if site.http.certificates.is_empty() {
            site.http.certificates.push(first.clone());
        }
        site.no_http_redirect = true;
    }
    listed.retain(|name| {
        let served = known.hosts(name);
        *name == first || served.iter().any(|host| !hosts.contains(host))
    });
}

/// Makes only those sites ask for an optional client certificate that use it.
fn move_client_ca(listener: &mut ListenerSpec, sites: &mut [SiteSpec]) {
    let reads = |lines: &[String]| lines.iter().any(|line| line.contains("{certificate"));
    let http = &mut listener.options.http;
    if !http.client_certificate_optional || reads(&http.set_request_headers) {
        return;
    }
    let uses = |rule: &RuleSpec| rule.require_certificate || reads(&rule.set_request_headers);
    let users = Vec::from_iter(sites.iter_mut().filter(|site| site.http.rules.iter().any(uses)));
    if users.is_empty() {
        return;
    }
    for site in users {
        site.http.client_ca.clone_from(&http.client_ca);
        site.http.client_certificate_optional = true;
    }
    http.client_ca = None;
    http.client_certificate_optional = false;
}

/// Returns the configuration with sites in place of the listeners' rules. The listeners keep their positions.
pub(super) fn convert(spec: &ClusterSpec, certificates: &Certificates) -> ClusterSpec {
    let mut spec = spec.clone();
    let mut names = Names::default();
    let mut all: Vec<SiteSpec> = Vec::new();
    for listener in &mut spec.listeners {
        let mut sites = split(listener);
        if !suit(listener, &sites) {
            continue;
        }
        move_certificates(listener, &mut sites, certificates);
        move_client_ca(listener, &mut sites);
        listener.group.clear();
        listener.options.http.rules.clear();
        let address = SocketAddr::new(listener.vip, listener.port).to_string();
        for mut site in sites {
            site.absorb_sole_rule();
            let is_twin = |other: &&mut SiteSpec| {
                (&other.hosts, &other.group, &other.http) == (&site.hosts, &site.group, &site.http)
                    && (&other.allow, &other.deny) == (&site.allow, &site.deny)
                    && other.addresses.len() < limits::TEXTS
            };
            if let Some(twin) = all.iter_mut().find(is_twin) {
                twin.addresses.push(address.clone());
                continue;
            }
            let name = names.unique(site.hosts.first().unwrap_or(&listener.name));
            all.push(SiteSpec { name, addresses: vec![address.clone()], ..site });
        }
    }
    spec.sites = all.into();
    spec
}

/// Says what the clients of a site get.
fn verdict(site: &SiteSpec) -> &'static str {
    let rules = &site.http.rules;
    let is_open = |at: usize| at == 0 || rules[at - 1].name.is_none();
    let forwards = (0..rules.len()).any(|at| rules[at].group.is_some() && is_open(at))
        || site.group.is_some() && !rules.iter().any(RuleSpec::is_unconditional);
    let has_reviews = rules.iter().any(|rule| rule.name.is_some());
    if forwards && has_reviews {
        "serves, but its REVIEW rules refuse some requests"
    } else if forwards {
        "serves"
    } else if has_reviews {
        "CLOSED by its REVIEW rules"
    } else if rules.iter().any(|rule| rule.redirect.is_some()) {
        "redirects"
    } else {
        "has no servers, and only sends fixed responses"
    }
}

/// Returns a line for each site of each HTTP listener, which says whether the site serves.
pub(super) fn verdicts(spec: &ClusterSpec, closed: &OpenLists) -> Vec<String> {
    let mut lines = Vec::new();
    for listener in &spec.listeners {
        let sites = split(listener);
        for site in &sites {
            let hosts = match name_list(site.hosts.iter().map(String::as_str)) {
                hosts if !hosts.is_empty() => hosts,
                _ if sites.len() == 1 => "all names".to_owned(),
                _ => "all other names".to_owned(),
            };
            let is_closed = closed.contains_key(&listener.name);
            let verdict =
                if is_closed { "CLOSED by `deny` of its listener" } else { verdict(site) };
            lines.push(format!(
                "{hosts} at {}://{}: {verdict}",
                listener.protocol,
                listener.front()
            ));
        }
    }
    lines
}
