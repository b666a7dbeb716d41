//! Determines which host names and addresses the certificates of a listener cover.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::config::{ListenerSpec, SiteListener};

/// The maximum number of names that a message lists.
const LISTED_NAMES: usize = 20;

/// The names for which a listener presents a matching certificate.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Coverage(BTreeSet<String>);

impl Coverage {
    /// Collects the names that a listener's certificates cover. `names_of` returns the subject alternative names of a
    /// stored certificate, or `None` to ignore that certificate.
    pub fn of<'n>(
        listener: &ListenerSpec,
        names_of: impl Fn(&str) -> Option<&'n [String]>,
    ) -> Coverage {
        let certificates = listener.options.http.certificates.iter();
        let mut covered = BTreeSet::new();
        for (index, names) in certificates.filter_map(|name| names_of(name)).enumerate() {
            // Count IP addresses only in the first certificate. A client that connects by address sends no server name,
            // so it always receives that certificate.
            let served = names.iter().filter(|name| index == 0 || name.parse::<IpAddr>().is_err());
            covered.extend(served.map(|name| name.to_ascii_lowercase()));
        }
        Coverage(covered)
    }

    /// Whether any certificate is valid for `name`, which must be in lower case. A wildcard matches one label.
    pub fn covers(&self, name: &str) -> bool {
        let wildcard = name.split_once('.').map(|(_, parent)| format!("*.{parent}"));
        self.0.contains(name) || wildcard.is_some_and(|wildcard| self.0.contains(&wildcard))
    }

    /// The covered names, in lower case.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    /// Returns the hosts that an `https` listener's rules name but that its certificates do not cover. A rule's
    /// wildcard counts as covered if it matches any covered name.
    pub fn uncovered_hosts<'l>(&self, listener: &'l ListenerSpec) -> BTreeSet<&'l str> {
        if listener.options.http.certificates.is_empty() {
            return BTreeSet::new();
        }
        self.uncovered(listener.options.http.rules.iter().flat_map(|rule| &rule.hosts))
    }

    fn uncovered<'h>(&self, hosts: impl Iterator<Item = &'h String>) -> BTreeSet<&'h str> {
        let mut hosts: BTreeSet<&str> = hosts.map(String::as_str).collect();
        hosts.retain(|host| match host.strip_prefix('*') {
            Some(suffix) => !self.names().any(|name| name.ends_with(suffix)),
            None => !self.covers(host.trim_end_matches('.')),
        });
        hosts
    }

    /// The warning about an HTTPS site whose certificates do not cover all its names.
    pub fn site_warning(&self, site: &SiteListener) -> Option<String> {
        let hosts = self.uncovered(site.hosts.iter().filter(|host| !host.is_empty()));
        (!hosts.is_empty() && !site.spec.options.http.certificates.is_empty())
            .then(|| format!("site {} has no certificate for {}", site.site, name_list(hosts)))
    }

    /// The warning about a listener that has [uncovered hosts](Coverage::uncovered_hosts).
    pub fn warning(&self, listener: &ListenerSpec) -> Option<String> {
        let hosts = self.uncovered_hosts(listener);
        (!hosts.is_empty()).then(|| {
            format!(
                "listener {} has no certificate for these hosts of its rules: {}",
                listener.name,
                name_list(hosts)
            )
        })
    }
}

/// Formats a list of names for a message, with IP addresses last. After twenty names, the list ends with "and N more".
pub fn name_list<'n>(names: impl IntoIterator<Item = &'n str>) -> String {
    let mut names = Vec::from_iter(names);
    names.sort_by_key(|name| name.parse::<IpAddr>().is_ok());
    let mut names = names.into_iter();
    let first = names.by_ref().take(LISTED_NAMES).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ListenerProtocol, RuleSpec};

    fn uncovered(certificates: [&str; 2], hosts: &str) -> String {
        let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let names = certificates.map(words);
        let vip = [192, 0, 2, 1].into();
        let mut listener = ListenerSpec::new("web", vip, 443, ListenerProtocol::Https, "app");
        listener.options.http.certificates = words("0 1");
        listener.options.http.rules =
            [RuleSpec { hosts: words(hosts), ..Default::default() }].into();
        let coverage =
            Coverage::of(&listener, |name| Some(&names[name.parse::<usize>().ok()?][..]));
        name_list(coverage.uncovered_hosts(&listener))
    }

    #[test]
    fn wildcard_certificate_covers_one_label() {
        let hosts = "a.test x.b.test b.test y.x.b.test";
        assert_eq!(uncovered(["A.test", "*.b.test"], hosts), "b.test, y.x.b.test");
    }

    #[test]
    fn wildcard_rule_needs_one_matching_name() {
        let hosts = "*.a.test *.b.test *.x.a.test";
        assert_eq!(uncovered(["x.a.test", "*.b.test"], hosts), "*.x.a.test");
    }

    #[test]
    fn only_the_first_certificate_covers_addresses() {
        assert_eq!(uncovered(["192.0.2.1", "192.0.2.2"], "192.0.2.1 192.0.2.2"), "192.0.2.2");
    }

    #[test]
    fn long_list_of_names_is_abridged() {
        assert!(name_list(["a"; 23]).ends_with("a, a and 3 more"));
        assert_eq!(name_list(["192.0.2.1", "a"]), "a, 192.0.2.1");
    }
}
