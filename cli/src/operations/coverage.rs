//! Warns when a configuration change leaves host names without a certificate.

use std::collections::{BTreeSet, HashMap, HashSet};

use holdfast_admin::CertificateList;
use holdfast_schema::cluster::Coverage;
use holdfast_schema::config::{ClusterSpec, ListenerSpec, SiteSpec};

use crate::client::Client;

/// Returns the notes about a change from `old` to `new`. Errors are ignored, because notes must not prevent a change.
/// If `unchanged` is true, the notes also cover listeners that do not change.
pub async fn notes(
    client: &Client,
    old: &ClusterSpec,
    new: &ClusterSpec,
    unchanged: bool,
) -> Vec<String> {
    let previous: HashMap<&str, &ListenerSpec> =
        old.listeners.iter().map(|listener| (listener.name.as_str(), listener)).collect();
    let https = new.listeners.iter().filter(|l| !l.options.http.certificates.is_empty());
    let is_changed = |l: &ListenerSpec| previous.get(l.name.as_str()) != Some(&l);
    let listeners: Vec<_> = https.filter(|l| unchanged || is_changed(l)).collect();
    let known: HashMap<&str, &SiteSpec> = old.sites.iter().map(|s| (s.name.as_str(), s)).collect();
    let secure = new.sites.iter().filter(|site| !site.http.certificates.is_empty());
    let sites = secure.filter(|site| unchanged || known.get(site.name.as_str()) != Some(site));
    let sites: HashSet<&str> = sites.map(|site| site.name.as_str()).collect();
    if listeners.is_empty() && sites.is_empty() {
        return Vec::new();
    }
    let Ok(list) = client.get_parsed::<CertificateList>("/v1/certificates").await else {
        return Vec::new();
    };
    let names: HashMap<&str, &[String]> =
        list.certificates.iter().map(|c| (c.name.as_str(), &c.names[..])).collect();
    let coverage =
        |listener: &ListenerSpec| Coverage::of(listener, |name| names.get(name).copied());
    let lowered = new.site_listeners();
    let lowered = lowered.iter().filter(|site| sites.contains(site.site.as_str()));
    let of_sites: BTreeSet<_> =
        lowered.filter_map(|site| coverage(&site.spec).site_warning(site)).collect();
    listeners
        .into_iter()
        .filter_map(|listener| coverage(listener).warning(listener))
        .chain(of_sites)
        .collect()
}
