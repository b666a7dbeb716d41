//! Finds the host names that the stored certificates do not cover, now or after a change. This module
//! does no I/O.
//!
//! A replacement loses a name if the new certificate lacks it, and no other unexpired certificate of the listener
//! covers it. If the old certificate has an RSA key, only other RSA certificates count. A change of a listener's
//! `certificates` may drop a name if it also removes that site's rules. An ACME certificate counts only once it is
//! issued.

use std::collections::BTreeSet;

use holdfast_schema::cluster::{
    CertificateContent, Chain, ClusterState, Coverage, certificate_uses, name_list,
};
use holdfast_schema::config::ListenerSpec;

use super::inspect::revocation::{self, has_lists};

fn content<'c>(cluster: &'c ClusterState, name: &str) -> Option<&'c CertificateContent> {
    Some(&cluster.certificates.items.get(name)?.content)
}

/// The names that a certificate covers now. If ACME has not issued it yet, these are the requested names.
pub fn current_names(content: &CertificateContent) -> Option<&[String]> {
    content.chain().map(|chain| &chain.names[..]).or_else(|| planned_names(content))
}

/// The names that a certificate has once ACME has issued it.
fn planned_names(content: &CertificateContent) -> Option<&[String]> {
    match content.acme() {
        Some(acme) => Some(&acme.settings.hosts),
        None => Some(&content.chain()?.names),
    }
}

/// Returns a warning for each listener or site that lacks a certificate for one of its hosts.
pub fn warnings(cluster: &ClusterState) -> impl Iterator<Item = String> {
    let coverage = |listener: &ListenerSpec| {
        Coverage::of(listener, |name| current_names(content(cluster, name)?))
    };
    let sites = cluster.spec.site_listeners();
    let of_sites: BTreeSet<_> =
        sites.iter().filter_map(|site| coverage(&site.spec).site_warning(site)).collect();
    let listeners = cluster.spec.listeners.iter();
    listeners.filter_map(move |listener| coverage(listener).warning(listener)).chain(of_sites)
}

/// If no client could verify the certificate of an `https` listener, returns the reason.
pub fn listener_problem(
    cluster: &ClusterState,
    listener: &ListenerSpec,
    now_s: i64,
) -> Option<String> {
    let certificates = listener.options.http.certificates.iter();
    let mut chains = certificates.filter_map(|name| content(cluster, name)?.chain());
    let client_ca =
        listener.options.http.client_ca.as_deref().and_then(|name| content(cluster, name)?.chain());
    let cause = match client_ca.filter(|ca| has_lists(ca) && ca.expires_s <= now_s) {
        Some(_) => "its `client-ca` or the revocation list has expired",
        None if listener.options.http.certificates.is_empty() => return None,
        None if chains.clone().next().is_some()
            && chains.clone().all(|chain| chain.names.is_empty()) =>
        {
            "its certificates are for clients"
        }
        None if chains.any(|chain| chain.expires_s > now_s) => return None,
        None => "each of its certificates has expired or is not issued yet",
    };
    Some(format!("{cause}; see `holdfast certificate list`"))
}

/// Describes the harm to clients if `new` replaced the certificate `name`.
pub fn losses(
    cluster: &ClusterState,
    name: &str,
    new: &CertificateContent,
    now_s: i64,
) -> Option<String> {
    let old = content(cluster, name)?;
    // Report nothing if a CA would replace a server certificate or vice versa. The control group already refuses that
    // change if the certificate is in use.
    let chain = old.chain().filter(|_| old.is_authority() == new.is_authority())?;
    let new_names = planned_names(new)?;
    if old.is_authority() {
        return lost_authority(cluster, name, chain, new_names)
            .or_else(|| revocation::losses(chain, new.chain()?));
    }
    // Clients can fall back to another certificate of the listener only if they accept it. That substitute must not
    // have expired. If the old certificate uses RSA, the substitute must too, because some clients support only RSA.
    let is_rsa = |chain: &Chain| chain.key_type.starts_with("RSA");
    let substitute = |other: &str| {
        content(cluster, other).filter(|other| {
            other.chain().is_some_and(|c| c.expires_s > now_s && (is_rsa(c) || !is_rsa(chain)))
        })
    };
    let (mut names, mut users) = (BTreeSet::new(), Vec::new());
    let sites = cluster.spec.site_listeners();
    let of_sites = sites.iter().map(|site| (format!("site {}", site.site), &site.spec));
    let declared = cluster.spec.listeners.iter().map(|l| (format!("listener {}", l.name), l));
    for (user, listener) in declared.chain(of_sites) {
        let own = |names| Coverage::of(listener, |other| if other == name { names } else { None });
        let served = own(Some(&chain.names[..]));
        if served.names().next().is_none() {
            continue;
        }
        // A pending ACME replacement may already omit some names of the current chain. Those names do not count as lost
        // by this change.
        let intended = own(planned_names(old));
        let after = [current_names, planned_names].map(|names_of| {
            Coverage::of(listener, |other| {
                if other == name { Some(new_names) } else { names_of(substitute(other)?) }
            })
        });
        let is_lost = |host: &&str| intended.covers(host) && !after.iter().all(|a| a.covers(host));
        let lost: Vec<String> = served.names().filter(is_lost).map(str::to_owned).collect();
        if !lost.is_empty() {
            names.extend(lost);
            users.push(user);
        }
    }
    (!users.is_empty()).then(|| {
        let names = name_list(names.iter().map(String::as_str));
        format!(
            "{} would lose the certificate for {names}",
            name_list(users.iter().map(String::as_str))
        )
    })
}

/// The names that lose their issued, unexpired certificate if the listener `old` becomes `new`. The names of a site
/// that is removed do not count: neither a host whose rule goes, nor the other names of a certificate whose rules all go.
pub fn lost_names(
    cluster: &ClusterState,
    [old, new]: [&ListenerSpec; 2],
    now_s: i64,
) -> BTreeSet<String> {
    let mut lost = BTreeSet::new();
    if new.options.http.certificates.is_empty() {
        return lost;
    }
    let issued = |name: &str| {
        let chain = content(cluster, name)?.chain()?;
        (chain.expires_s > now_s).then_some(&chain.names[..])
    };
    let (before, after) = (Coverage::of(old, issued), Coverage::of(new, issued));
    let [old_hosts, new_hosts] = [old, new].map(|listener| {
        let hosts = listener.options.http.rules.iter().flat_map(|rule| &rule.hosts);
        BTreeSet::from_iter(hosts.map(String::as_str))
    });
    let is_removed = |host: &str| old_hosts.contains(host) && !new_hosts.contains(host);
    for certificate in &old.options.http.certificates {
        let own = Coverage::of(old, |name| issued(name).filter(|_| name == certificate));
        let is_lost = |name: &&str| before.covers(name) && !after.covers(name) && !is_removed(name);
        let names = Vec::from_iter(own.names().filter(is_lost));
        let mut hosts = old_hosts.iter().filter(|host| own.covers(host)).peekable();
        if !names.is_empty() && (hosts.peek().is_none() || !hosts.all(|host| is_removed(host))) {
            lost.extend(names.into_iter().map(str::to_owned));
        }
    }
    lost
}

/// Describes the harm if the CA bundle `name` is in use and its replacement contains none of the old CAs. A proper
/// rotation is not reported, because it adds the new CA in one change and removes the old CA in a later change.
fn lost_authority(
    cluster: &ClusterState,
    name: &str,
    old: &Chain,
    new: &[String],
) -> Option<String> {
    let uses = certificate_uses(&cluster.spec);
    let users: Vec<String> =
        uses.iter().filter(|place| place.certificate == name).map(ToString::to_string).collect();
    (!users.is_empty() && !old.names.iter().any(|subject| new.contains(subject))).then(|| {
        format!(
            "{} would reject all certificates from the CA {}",
            name_list(users.iter().map(String::as_str)),
            name_list(old.names.iter().map(String::as_str))
        )
    })
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::KeyedChain;
    use holdfast_schema::config::ListenerProtocol;
    use holdfast_schema::config::RuleSpec;
    use holdfast_state_store::keyring::StorageKey;

    use super::*;
    use crate::site_certificates::tests::{DAY_S, acme, cluster, keyed};

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    fn chain(names: &str, days: i64, key_type: &str) -> KeyedChain {
        let mut keyed = keyed(&StorageKey::generate(), days);
        (keyed.chain.names, keyed.chain.key_type) = (words(names), key_type.to_owned());
        keyed
    }

    fn uploaded(names: &str) -> CertificateContent {
        CertificateContent::Uploaded(chain(names, 90, "ECDSA P-256"))
    }

    fn ordered(hosts: &str, in_force: Option<&str>) -> CertificateContent {
        let issued = in_force.map(|names| chain(names, 90, "ECDSA P-256"));
        acme(|acme| (acme.settings.hosts, acme.issued) = (words(hosts), issued))
    }

    /// A cluster whose listener `web` has the certificates `site` and `other`.
    fn serving(site: CertificateContent, other: CertificateContent) -> ClusterState {
        let mut cluster = cluster([("site", site), ("other", other), ("idle", uploaded("i.test"))]);
        let vip = [192, 0, 2, 1].into();
        let mut listener = ListenerSpec::new("web", vip, 443, ListenerProtocol::Https, "app");
        listener.options.http.certificates = words("site other");
        cluster.spec.listeners = vec![listener].into();
        cluster
    }

    #[test]
    fn replacement_that_loses_served_names_is_detected() {
        let unrelated = || uploaded("o.test");
        let expired = CertificateContent::Uploaded(chain("a.test", 1, "ECDSA P-256"));
        let rsa = || CertificateContent::Uploaded(chain("a.test", 90, "RSA 2048"));
        let cases = [
            (uploaded("a.test B.test"), unrelated(), uploaded("x.test"), "a.test, b.test"),
            (uploaded("a.test"), unrelated(), uploaded("A.test x.test"), ""),
            (uploaded("a.test w.a.test"), unrelated(), uploaded("*.a.test"), "a.test"),
            (uploaded("*.a.test"), unrelated(), uploaded("w.a.test"), "*.a.test"),
            (uploaded("a.test b.test"), unrelated(), ordered("a.test", None), "b.test"),
            (uploaded("a.test"), uploaded("a.test"), uploaded("x.test"), ""),
            (uploaded("a.test"), expired, uploaded("x.test"), "a.test"),
            (uploaded("a.test"), ordered("a.test", None), uploaded("x.test"), "a.test"),
            (uploaded("a.test"), ordered("o.test", Some("a.test")), uploaded("x.test"), "a.test"),
            (uploaded("a.test"), rsa(), uploaded("x.test"), ""),
            (rsa(), uploaded("a.test"), uploaded("x.test"), "a.test"),
            (uploaded("192.0.2.1"), uploaded("192.0.2.1"), uploaded("x.test"), "192.0.2.1"),
            (ordered("typo.test", None), unrelated(), ordered("a.test", None), ""),
            (ordered("x.test", Some("a.test")), unrelated(), ordered("x.test", None), ""),
        ];
        for (index, (old, other, new, lost)) in cases.into_iter().enumerate() {
            let expected = (!lost.is_empty())
                .then(|| format!("listener web would lose the certificate for {lost}"));
            assert_eq!(losses(&serving(old, other), "site", &new, DAY_S), expected, "case {index}");
        }
        let cluster = serving(uploaded("a.test"), unrelated());
        assert_eq!(losses(&cluster, "idle", &uploaded("x.test"), DAY_S), None);
    }

    #[test]
    fn dropped_certificate_loses_names_unless_its_site_goes() {
        let expired = || CertificateContent::Uploaded(chain("a.test", 1, "ECDSA P-256"));
        let both = || uploaded("a.test w.a.test");
        let cases = [
            (both(), uploaded("o.test"), ["", ""], "a.test, w.a.test"),
            (both(), uploaded("a.test *.a.test"), ["", ""], ""),
            (both(), ordered("a.test w.a.test", None), ["", ""], "a.test, w.a.test"),
            (both(), expired(), ["", ""], "a.test, w.a.test"),
            (expired(), uploaded("o.test"), ["", ""], ""),
            (both(), uploaded("o.test"), ["a.test o.test", "o.test"], ""),
            (both(), uploaded("o.test"), ["a.test o.test", "a.test"], "a.test, w.a.test"),
            (both(), uploaded("o.test"), ["a.test w.a.test", "a.test"], "a.test"),
        ];
        for (index, (dropped, kept, hosts, lost)) in cases.into_iter().enumerate() {
            let cluster = serving(dropped, kept);
            let [old, mut new] = hosts.map(|hosts| {
                let mut listener = cluster.spec.listeners[0].clone();
                let hosts = hosts.split_whitespace().map(str::to_owned).collect();
                listener.options.http.rules.push(RuleSpec { hosts, ..Default::default() });
                listener
            });
            new.options.http.certificates = words("other");
            let names = lost_names(&cluster, [&old, &new], DAY_S);
            assert_eq!(name_list(names.iter().map(String::as_str)), lost, "case {index}");
        }
    }

    #[test]
    fn replacing_every_trusted_ca_is_detected() {
        let ca = |subjects| CertificateContent::Authority(chain(subjects, 90, "RSA 2048").chain);
        let mut cluster = serving(uploaded("a.test"), ca("old older"));
        cluster.spec.listeners[0].options.http.certificates.pop();
        assert_eq!(losses(&cluster, "other", &ca("new"), 0), None, "the CA is not in use");
        cluster.spec.listeners[0].options.http.client_ca = Some("other".into());
        assert_eq!(losses(&cluster, "other", &ca("old new"), 0), None);
        assert_eq!(
            losses(&cluster, "other", &ca("new"), 0).unwrap(),
            "listener web would reject all certificates from the CA old, older"
        );
    }

    #[test]
    fn uncovered_host_of_a_rule_is_a_warning() {
        let mut cluster = serving(uploaded("a.test"), ordered("b.test", None));
        let rule = RuleSpec { hosts: words("a.test b.test c.test"), ..Default::default() };
        cluster.spec.listeners[0].options.http.rules.push(rule);
        let expected = "listener web has no certificate for these hosts of its rules: c.test";
        assert_eq!(warnings(&cluster).collect::<Vec<_>>(), [expected]);
        cluster.spec.listeners[0].protocol = ListenerProtocol::Tls;
        cluster.spec.listeners[0].options.http.certificates.clear();
        assert_eq!(warnings(&cluster).count(), 0);
    }

    #[test]
    fn listener_without_valid_certificate_has_a_problem() {
        let cluster = serving(uploaded("a.test"), ordered("b.test", None));
        let problem = |day| listener_problem(&cluster, &cluster.spec.listeners[0], day * DAY_S);
        assert_eq!(problem(89), None);
        assert!(problem(90).unwrap().contains("has expired or is not issued yet"));
    }
}
