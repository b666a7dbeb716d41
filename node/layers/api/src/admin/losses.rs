//! Finds the changes that fail a listener's clients although its backends stay healthy. This module does no I/O.

use std::collections::{HashMap, HashSet};

use holdfast_admin::ErrorCode;
use holdfast_node_backends::health::aggregate::{Finding, HealthVersion};
use holdfast_node_http::site_certificates::coverage;
use holdfast_schema::cluster::{Backend, ClusterState, name_list};
use holdfast_schema::config::{ClusterSpec, ListenerSpec, SiteListener};

use super::error::ApiError;

/// Describes each way in which the change from `old` to `new` would fail clients.
pub fn find(
    old: &ClusterState,
    new: &ClusterState,
    health: &HealthVersion,
    now_s: i64,
) -> Vec<String> {
    let mut losses = plain_http(&old.spec, &new.spec);
    losses.extend(forgotten_writers(old, new, health));
    losses.extend(uncertified_sites(&old.spec, new, now_s));
    // A renamed listener keeps its clients, so its old version is found by address, ports and protocol.
    let front = |listener: &ListenerSpec| (listener.front(), listener.transport());
    let removed = old.listeners.iter().filter(|(name, _)| !new.listeners.contains_key(*name));
    let removed: HashMap<_, _> = removed.map(|(_, l)| (front(&l.spec), l)).collect();
    for (name, listener) in &new.listeners {
        let former =
            old.listeners.get(name).or_else(|| removed.get(&front(&listener.spec)).copied());
        let Some(former) = former else { continue };
        let (was, is) = (old.as_written(former), new.as_written(listener));
        if was == is {
            continue;
        }
        if is.allows_only_other_family() && !was.allows_only_other_family() {
            let family = if is.vip.is_ipv4() { "IPv4" } else { "IPv6" };
            losses.push(format!(
                "listener {name} would admit no client, because its VIP is {family} and `allow` has no {family} prefix"
            ));
        }
        let names = coverage::lost_names(new, [was, is], now_s);
        if !names.is_empty() {
            let names = name_list(names.iter().map(String::as_str));
            losses.push(format!("listener {name} would have no issued certificate for {names}"));
        }
    }
    losses
}

/// Finds the sites that keep a name but lose its certificate.
fn uncertified_sites(old: &ClusterSpec, new: &ClusterState, now_s: i64) -> Vec<String> {
    let [before, after] = [old, &new.spec].map(ClusterSpec::site_listeners);
    let before: HashMap<String, _> = before.iter().map(|site| (site.label(), site)).collect();
    let describe = |site: &SiteListener| {
        let was = before.get(&site.label()).filter(|was| was.spec != site.spec)?;
        let mut names = coverage::lost_names(new, [&was.spec, &site.spec], now_s);
        let parent = |host: &str| host.split_once('.').map(|(_, parent)| format!("*.{parent}"));
        let is_served = |host: &String, name: &String| {
            host.is_empty() || host == name || parent(host).as_ref() == Some(name)
        };
        names.retain(|name| site.hosts.iter().any(|host| is_served(host, name)));
        let list = name_list(names.iter().map(String::as_str));
        (!names.is_empty())
            .then(|| format!("site {} would have no issued certificate for {list}", site.site))
    };
    after.iter().filter_map(describe).collect()
}

/// A renamed backend or group gets a new ID, and so loses its place as the writer or as a former one.
fn forgotten_writers(
    old: &ClusterState,
    new: &ClusterState,
    health: &HealthVersion,
) -> Vec<String> {
    let is_rival = |backend: &&Backend| {
        let is_fenced = health.transitions.fenced.contains(&backend.id);
        health.withheld.contains(&backend.id)
            || is_fenced && !health.has(backend.id, Finding::Standby)
    };
    let mut losses = Vec::new();
    for (name, group) in old.groups.iter().filter(|(_, group)| group.spec.has_one_writer()) {
        for rival in group.backends.values().filter(is_rival) {
            let writer = health.transitions.active.get(&group.id);
            let writer = group.backends.values().find(|backend| Some(&backend.id) == writer);
            let mut groups = new.groups.values().filter(|group| group.spec.has_one_writer());
            let forgets = groups.any(|group| {
                let at = |was: &Backend| {
                    group.backends.values().find(|is| is.spec.address == was.spec.address)
                };
                let is_renamed = |was: &Backend| at(was).is_some_and(|is| is.id != was.id);
                let is_added = !old.groups.values().any(|old| old.id == group.id);
                (is_added || group.spec.name == *name)
                    && at(rival).is_some_and(|is| !is.spec.draining)
                    && (is_renamed(rival) || writer.is_some_and(is_renamed))
            });
            if forgets {
                losses.push(format!(
                    "clients could reach {name}/{}, which may lack confirmed writes, because the cluster would forget \
                     which server is the writer; first drain that backend, or make it a standby",
                    rival.spec.name
                ));
            }
        }
    }
    losses
}

/// Also covers new listeners, because their requests would leave unencrypted for a port that nobody has chosen.
fn plain_http(old: &ClusterSpec, new: &ClusterSpec) -> Vec<String> {
    let [before, after] = [old, new].map(|spec| {
        let pairs = spec.plain_http_to_port_443().into_iter();
        Vec::from_iter(pairs.map(|(index, group)| (spec.listeners[index].name.as_str(), group)))
    });
    let before: HashSet<_> = before.into_iter().collect();
    let describe = |(listener, group)| {
        format!(
            "listener {listener} would send plain HTTP to port 443 of the backends in group {group} that have no \
             port; set the listener's `backend-port`, or the group's `backend-tls`"
        )
    };
    after.into_iter().filter(|pair| !before.contains(pair)).map(describe).collect()
}

/// Fails if there is a loss.
pub fn require_none(losses: &[String]) -> Result<(), ApiError> {
    let Some(first) = losses.first() else { return Ok(()) };
    let hint = "nothing was changed; correct the change, or repeat with --force REASON";
    Err(ApiError::new(ErrorCode::Precondition, first.clone(), hint))
}
