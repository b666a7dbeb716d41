//! Finds the host names that a change takes from their site. This module does no I/O.

use std::collections::BTreeMap;

use holdfast_schema::config::{ClusterSpec, Fronts, ListenerProtocol};

/// The site or listener that answers each host pattern, by address and pattern. The empty pattern stands for all names.
type Owners = BTreeMap<(String, String), String>;

fn owners(spec: &ClusterSpec) -> Owners {
    let mut spec = spec.clone();
    spec.adopt_sites();
    let mut owners = Owners::new();
    let mut add = |front: String, host: &str, owner: String| {
        owners.entry((front, host.to_owned())).or_insert(owner);
    };
    let fronts = Fronts::of(&spec);
    let serving = spec.sites.iter().flat_map(|site| fronts.serving(site).map(move |l| (site, l)));
    let redirecting =
        spec.sites.iter().flat_map(|site| fronts.redirecting(site).map(move |l| (site, l)));
    for (site, listener) in serving.chain(redirecting) {
        for host in site.patterns() {
            add(listener.front(), host, format!("site {}", site.name));
        }
    }
    for listener in &spec.listeners {
        if matches!(listener.protocol, ListenerProtocol::Http | ListenerProtocol::Https) {
            let forwarding =
                listener.options.http.rules.iter().filter(|rule| rule.groups().next().is_some());
            let hosts = forwarding.flat_map(|rule| &rule.hosts).map(String::as_str);
            for host in hosts.chain(listener.default_group().map(|_| "")) {
                add(listener.front(), host, format!("listener {}", listener.name));
            }
        }
    }
    owners
}

/// The owner of the most specific pattern that covers a host which has no owner of its own.
fn successor<'o>(owners: &'o Owners, front: &str, host: &str) -> Option<&'o String> {
    let wildcards = host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..]));
    wildcards.chain([String::new()]).find_map(|pattern| owners.get(&(front.to_owned(), pattern)))
}

/// Describes the hosts that `old` serves and `new` does not, and where their requests would go.
pub fn lost(old: &ClusterSpec, new: &ClusterSpec) -> Vec<String> {
    let before = owners(old);
    let after = owners(new);
    let named = before.iter().filter(|((_, host), _)| !host.is_empty());
    let nameless = before.iter().filter(|((_, host), _)| host.is_empty());
    let mut lost: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for (key @ (front, host), owner) in named.chain(nameless) {
        let successor = successor(&after, front, host);
        if !after.contains_key(key) && successor != Some(owner) {
            let host = if host.is_empty() { "all other names" } else { host };
            lost.entry((front, successor)).or_default().push(host);
        }
    }
    let describe = |((front, successor), hosts): ((&String, Option<&String>), Vec<&str>)| {
        let fate = successor
            .map_or("will no longer be served".to_owned(), |owner| format!("will go to {owner}"));
        format!("requests for {} at {front} {fate}", hosts.join(", "))
    };
    lost.into_iter().map(describe).collect()
}

#[cfg(test)]
mod tests {
    use holdfast_schema::config::SiteSpec;

    use super::*;

    fn spec(sites: &[(&str, &str)]) -> ClusterSpec {
        let mut spec = ClusterSpec::default();
        for (name, hosts) in sites {
            let site = SiteSpec {
                name: (*name).to_owned(),
                addresses: vec!["192.0.2.1".to_owned()],
                hosts: hosts.split(' ').map(str::to_owned).collect(),
                ..Default::default()
            };
            spec.put_site(site).unwrap();
        }
        spec
    }

    #[test]
    fn lost_hosts_are_named_with_their_successor() {
        let old = spec(&[("a", "a.test x.b.test"), ("b", "*.b.test y.b.test")]);
        assert!(lost(&old, &old).is_empty());
        assert_eq!(
            lost(&old, &spec(&[("b", "*.b.test")])),
            [
                "requests for a.test at 192.0.2.1:80 will no longer be served",
                "requests for x.b.test at 192.0.2.1:80 will go to site b"
            ]
        );
    }
}
