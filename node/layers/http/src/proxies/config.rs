//! Derives the proxies' configuration from the cluster's state and the backends' health. This module does no I/O.

use std::collections::{BTreeSet, HashSet};

use holdfast_node_backends::health::aggregate::HealthVersion;
use holdfast_schema::availability::RAMP_STEPS;
use holdfast_schema::cluster::{Backend, BackendId, ClusterState, Group, PROXY_GROUP};
use holdfast_schema::config::{ClusterSpec, GroupSpec, ListenerSpec, NoBackend, SiteSpec, UsedKey};
use holdfast_schema::format::Format;
use holdfast_schema::proxy::{ProxyBackend, ProxyConfig, ProxyGroup, Reserve};

/// The configuration, without the certificates and secrets that must be decrypted.
pub fn derive(cluster: &ClusterState, health: &HealthVersion) -> ProxyConfig {
    let healthy = |id: BackendId| health.healthy.get(&id) == Some(&true);
    let proxies = cluster.groups.get(PROXY_GROUP).into_iter().flat_map(|g| g.backends.values());
    let proxies = proxies.filter(|proxy| proxy.is_available(&healthy)).count().max(1) as u32;
    let groups = group_names(&cluster.spec).into_iter().filter_map(|name| {
        let mut group = group(cluster.groups.get(name)?, health, proxies);
        // The switch to format 12 sets `backend-unverified` in the stored groups, which may depend on it.
        group.trusts_system_cas &= cluster.format >= Format::TWELFTH;
        Some((name.to_owned(), group))
    });
    let sites = cluster.spec.site_listeners();
    let declared = |listener: &ListenerSpec| {
        let mut copy = without_access_lists(listener);
        if listener.exposes_site(sites.of(&listener.name)) {
            copy.group.clear();
        }
        copy
    };
    let listeners = cluster.proxied_listeners().map(declared).collect();
    ProxyConfig {
        revision: cluster.revision,
        lips: cluster.spec.lip_pool.clone(),
        listeners,
        sites: sites.into_vec(),
        groups: groups.collect(),
        header_key: cluster.required_header_key(),
        ..ProxyConfig::default()
    }
}

/// The names of the groups that the proxies need.
pub fn group_names(spec: &ClusterSpec) -> BTreeSet<&str> {
    let proxied = spec.listeners.iter().filter(|listener| listener.protocol.is_proxied());
    proxied
        .flat_map(ListenerSpec::groups)
        .chain(spec.sites.iter().flat_map(SiteSpec::groups))
        .collect()
}

/// The groups to which a listener sends traffic. A group that appears only in splits, with weight 0, receives none.
pub fn used_groups(listener: &ListenerSpec) -> Vec<&str> {
    let used = listener.answering_groups().chain(listener.options.http.authentication_groups());
    let used: HashSet<&str> = used.collect();
    listener.groups().into_iter().filter(|group| used.contains(group)).collect()
}

/// A proxy's share of a backend's `max-connections`. Each proxy admits at least one request.
fn share(limit: u32, proxies: u32) -> u32 {
    (limit / proxies).max(1)
}

/// Explains each new `max-connections` that the proxies cannot divide evenly.
pub fn uneven_limits(cluster: &ClusterState, old: &ClusterSpec, new: &ClusterSpec) -> Vec<String> {
    let proxies = cluster.proxies.enrolled.len().max(1) as u32;
    let uneven = |spec: &ClusterSpec| {
        let names = group_names(spec);
        let mut found = BTreeSet::new();
        for group in spec.groups.iter().filter(|group| names.contains(group.name.as_str())) {
            let declared = group.backends.iter().map(|backend| backend.max_connections);
            let limits =
                declared.chain(group.discovery.iter().map(|source| source.max_connections));
            let limits = limits.flatten().filter(|limit| limit % proxies != 0);
            found.extend(limits.map(|limit| (group.name.clone(), limit)));
        }
        found
    };
    let describe = |(group, limit): &(String, u32)| {
        let each = share(*limit, proxies);
        format!(
            "`max-connections` of {limit} in group {group} admits {} requests, because each of the {proxies} proxies \
             counts alone and admits {each}; use a multiple of {proxies}",
            each * proxies
        )
    };
    uneven(new).difference(&uneven(old)).map(describe).collect()
}

/// The newest key above `level` in the part of the configuration that proxies receive.
pub fn unsupported_key(spec: &ClusterSpec, level: u16) -> Option<UsedKey> {
    let names = group_names(spec);
    let listeners = spec.listeners.iter().filter(|listener| listener.protocol.is_proxied());
    // Directors apply the other keys of a group.
    let proxied_keys = |group: &GroupSpec| GroupSpec {
        backend_protocol: group.backend_protocol,
        backend_tls: group.backend_tls,
        backend_ca: group.backend_ca.clone(),
        backend_server_name: group.backend_server_name.clone(),
        backend_sni: group.backend_sni,
        backend_keep_alive_ms: group.backend_keep_alive_ms,
        queue_timeout_ms: group.queue_timeout_ms,
        backend_certificate: group.backend_certificate.clone(),
        backend_tls_version: group.backend_tls_version,
        ..GroupSpec::new(&group.name)
    };
    let groups = spec.groups.iter().filter(|group| names.contains(group.name.as_str()));
    let part = ClusterSpec {
        listeners: listeners.map(without_access_lists).collect(),
        groups: groups.map(proxied_keys).collect(),
        sites: spec.sites.clone(),
        ..ClusterSpec::default()
    };
    part.keys_above(level).into_iter().min_by_key(|key| std::cmp::Reverse(key.since))
}

/// Copies a listener without its access lists. Directors enforce those lists, so proxies do not need them. The lists
/// can be larger than the rest of the configuration. A listener with `trusted-proxies` keeps its lists, because
/// directors cannot see the addresses of clients behind a trusted proxy.
fn without_access_lists(listener: &ListenerSpec) -> ListenerSpec {
    let mut listener = listener.clone();
    // Reset these values, because only directors apply them and a proxy of an older release would refuse them.
    listener.options.syn_cookies = Default::default();
    if listener.options.no_backend == NoBackend::Withdraw {
        listener.options.no_backend = NoBackend::Drop;
    }
    if listener.options.http.trusted_proxies.is_empty() {
        (listener.options.allow, listener.options.deny) = Default::default();
    }
    listener
}

/// Builds the group's configuration for one proxy. `proxies` is the number of proxies.
pub fn group(group: &Group, health: &HealthVersion, proxies: u32) -> ProxyGroup {
    // A change may direct requests to a group that has not been checked yet. A proxy fails requests at once if their
    // group has no backend, so the unchecked backends serve until one backend is known to be available.
    let passed = |id: BackendId| health.healthy.get(&id) == Some(&true);
    let uses_unchecked = !group.backends.values().any(|backend| backend.is_available(&passed));
    let healthy = |id: BackendId| health.healthy.get(&id).copied().unwrap_or(uses_unchecked);
    let ramp = &health.transitions.ramp;
    let tier = group.serving_tier(&healthy, &health.transitions);
    let has_ramp = group.backends.values().any(|backend| ramp.contains_key(&backend.id));
    // Rank the tiers that are not serving, in the order in which retries use them. Tiers of lower priority than the
    // serving tier come first. Tiers of higher priority come last, because `min-healthy` or `failback-delay` is holding
    // them back.
    let place = |backend: &Backend| {
        let own = backend.tier(&health.transitions);
        (own != tier && backend.is_available(&healthy)).then_some((own < tier, own))
    };
    let places: BTreeSet<_> = group.backends.values().filter_map(place).collect();
    let backend = |backend: &Backend| {
        let Backend { id, spec } = backend;
        let serves = healthy(*id) && !spec.draining && backend.tier(&health.transitions) == tier;
        let step = ramp.get(id).map_or(RAMP_STEPS, |step| (*step).clamp(1, RAMP_STEPS));
        let factor = if has_ramp { u32::from(step) } else { 1 };
        let weight = u32::from(spec.weight) * factor;
        ProxyBackend {
            id: *id,
            name: spec.name.clone(),
            address: spec.address,
            weight: if serves { weight } else { 0 },
            keeps_clients: serves,
            max_requests: spec.max_connections.map(|limit| share(limit, proxies)),
            reserve: place(backend)
                .map(|own| Reserve { rank: places.range(..=own).count() as u32, weight }),
        }
    };
    ProxyGroup {
        protocol: group.spec.backend_protocol,
        tls: group.spec.backend_tls,
        ca: group.spec.backend_ca.clone(),
        trusts_system_cas: group.spec.trusts_system_cas(),
        server_name: group.spec.backend_server_name.clone(),
        sends_host: group.spec.sends_host_as_server_name(),
        keep_alive_ms: group.spec.backend_keep_alive_ms,
        queue_timeout_ms: Some(group.spec.queue_timeout_ms()),
        max_queued: group.spec.max_queued,
        certificate: group.spec.backend_certificate.clone(),
        tls_version: group.spec.backend_tls_version,
        backends: group.in_order().into_iter().map(backend).collect(),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use holdfast_node_fixture::{id, with_proxies as cluster};
    use holdfast_schema::format::Format;

    use super::*;

    pub fn all_healthy(cluster: &ClusterState) -> HealthVersion {
        let backends = cluster.groups.values().flat_map(|group| group.backends.values());
        HealthVersion { healthy: backends.map(|b| (b.id, true)).collect(), ..Default::default() }
    }

    #[test]
    fn proxies_receive_only_their_listeners_and_groups() {
        let cluster = cluster();
        let config = derive(&cluster, &all_healthy(&cluster));
        assert_eq!(config.groups.keys().collect::<Vec<_>>(), ["api", "next", "web"]);
        let [site] = &config.listeners[..] else { panic!("{:?}", config.listeners) };
        assert_eq!((site.group.as_str(), site.options.http.rules.len()), ("web", 1));
        assert!(site.options.deny.is_empty());
        assert_eq!(used_groups(site), ["web", "api"]);
    }

    #[test]
    fn withdrawal_needs_new_directors_but_no_new_proxies() {
        let mut spec = cluster().spec;
        spec.listeners[0].options.no_backend = NoBackend::Withdraw;
        assert_eq!(spec.keys_above(8)[0].key, "no-backend");
        assert_eq!(unsupported_key(&spec, 8), None);
    }

    #[test]
    fn header_key_survives_replacement_of_the_ca() {
        let mut cluster = ClusterState { format: Format::ELEVENTH, ..cluster() };
        let key = derive(&cluster, &all_healthy(&cluster)).header_key.unwrap();
        (cluster.ca_certificate, cluster.ca_key) = ("new".to_owned(), "new".to_owned());
        assert_eq!(derive(&cluster, &all_healthy(&cluster)).header_key, Some(key));
    }

    #[test]
    fn weights_follow_health_drain_tiers_and_slow_start() {
        let cluster = cluster();
        let shares = |health: &HealthVersion, group: &str| -> Vec<(u32, bool)> {
            let backends = derive(&cluster, health).groups.remove(group).unwrap().backends;
            backends.iter().map(|backend| (backend.weight, backend.keeps_clients)).collect()
        };
        let mut health = all_healthy(&cluster);
        assert_eq!(shares(&health, "web"), [(100, true), (0, true), (0, false), (0, false)]);
        health.healthy.insert(id(&cluster, "web", "a"), false);
        assert_eq!(shares(&health, "web"), [(0, false), (0, false), (0, false), (100, true)]);
        health.transitions.ramp.insert(id(&cluster, "api", "b"), 3);
        assert_eq!(shares(&health, "api"), [(1_000, true), (300, true)]);
    }

    #[test]
    fn available_backends_of_other_tiers_are_reserves() {
        let cluster = cluster();
        let reserves = |health: &HealthVersion| -> Vec<_> {
            derive(&cluster, health).groups["web"].backends.iter().map(|b| b.reserve).collect()
        };
        let next = Some(Reserve { rank: 1, weight: 100 });
        let mut health = all_healthy(&cluster);
        assert_eq!(reserves(&health), [None, None, None, next]);
        health.transitions.on_backup.insert(cluster.groups["web"].id);
        assert_eq!(reserves(&health), [next, None, None, None]);
        health.healthy.insert(id(&cluster, "web", "a"), false);
        assert_eq!(reserves(&health), [None; 4]);
    }

    #[test]
    fn unchecked_backends_serve_only_while_none_is_available() {
        let cluster = cluster();
        let weights = |first: Option<bool>| -> Vec<u32> {
            let mut health = HealthVersion::default();
            health.healthy.extend(first.map(|healthy| (id(&cluster, "api", "a"), healthy)));
            let config = derive(&cluster, &health);
            config.groups["api"].backends.iter().map(|backend| backend.weight).collect()
        };
        assert_eq!(weights(None), [100, 100]);
        assert_eq!(weights(Some(false)), [0, 100]);
        assert_eq!(weights(Some(true)), [100, 0]);
    }

    #[test]
    fn connection_limit_is_divided_among_serving_proxies() {
        let cluster = cluster();
        let share = |health: &_| derive(&cluster, health).groups["web"].backends[0].max_requests;
        let mut health = all_healthy(&cluster);
        assert_eq!(share(&health), Some(4));
        health.healthy.insert(id(&cluster, PROXY_GROUP, "p2"), false);
        assert_eq!(share(&health), Some(9));
    }

    #[test]
    fn only_keys_of_proxied_listeners_need_support() {
        let mut spec = cluster().spec;
        assert_eq!(unsupported_key(&spec, 4).unwrap().item, "listener \"site\"");
        assert_eq!(unsupported_key(&spec, 5), None);
        spec.listeners.remove(0);
        assert_eq!(unsupported_key(&spec, 1), None);
    }
}
