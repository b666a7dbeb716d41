//! Detects changes to the cluster's state that could reveal a secret stored on a director's machine. This module does
//! no I/O.
//!
//! A health check sends the contents of its `password-file` to the backends, and a check program may do anything. A
//! discovery source may report the lines of a file, or log in to etcd with a key. A user who chooses these files, their
//! arguments or their recipients can therefore obtain the secrets.
//!
//! The rules apply to the result of a change. For example, adding, changing or removing a listener needs an admin if it
//! makes such a check use another port.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;

use holdfast_admin::Role;
use holdfast_node_backends::discovery::report::with_discovered;
use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::{
    ClusterSpec, DiscoverySpec, EtcdEndpoint, GroupSpec, HealthCheck, HealthSpec, ListenerSpec,
    implied_check_port, parse_endpoint,
};
use holdfast_schema::flow::Protocol;

use super::changed_items::changed;

const CHECK: &str = "the check with `password-file` or `program` of group";

/// Looks for a change from `old` to `new` that only an admin may make, and returns its description. `restorable` lists
/// the groups that a rollback may restore. Their health checks are protected like those in `new`.
pub fn find(
    old: &ClusterState,
    new: &ClusterState,
    restorable: &[GroupSpec],
    role: Role,
) -> Option<String> {
    let mut groups = changed(&old.spec.groups, &new.spec.groups, |group| &group.name);
    groups.find_map(|(old, new)| added(old, new)).or_else(|| {
        new.spec.groups.iter().chain(restorable).find(|group| has_secret_check(group))?;
        let (before, after) = (served(old), served(new));
        let recipients = Recipients::of(&after, restorable);
        recipients
            .diverted(&before, &after, role)
            .or_else(|| recipients.other_port(&before, &after))
            .or_else(|| recipients.pooled(&before, &after))
            .or_else(|| recipients.allocatable(old, new))
    })
}

/// The configuration with the discovered backends, and with the listeners and groups of the services.
fn served(cluster: &ClusterState) -> ClusterSpec {
    let mut all = with_discovered(cluster, &cluster.spec).into_owned();
    for (name, service) in cluster.services.live() {
        let (listeners, groups) = service.spec.running(name, &service.vips);
        all.listeners.extend(listeners);
        all.groups.extend(groups);
    }
    all
}

fn has_secret_check(group: &GroupSpec) -> bool {
    let mut overriding = group.backends.iter().filter(|backend| !backend.health.is_empty());
    secret_key(&group.health).is_some()
        || overriding.any(|backend| secret_key(&group.health_of(backend)).is_some())
}

/// The first [`file_key`] in a list of checks.
fn secret_key(health: &HealthSpec) -> Option<&'static str> {
    health.checks().find_map(file_key)
}

/// Whether every check of `new` that uses a file is also a check of `old`.
fn keeps_secret_checks(old: &HealthSpec, new: &HealthSpec) -> bool {
    let mut secret = new.checks().filter(|check| file_key(check).is_some());
    secret.all(|check| old.checks().any(|before| before == check))
}

/// The configuration key, if any, that makes a check use a file on the director.
fn file_key(check: &HealthCheck) -> Option<&'static str> {
    let password = check.password_file.as_ref().map(|_| "password-file");
    password.or(check.program.as_ref().map(|_| "program"))
}

/// Returns a copy of `source` with its scheduling settings reset to their defaults.
fn origin(source: &DiscoverySpec) -> DiscoverySpec {
    let DiscoverySpec {
        weight,
        backup,
        max_connections,
        draining,
        priority,
        drained,
        interval_ms,
        ..
    } = DiscoverySpec::default();
    DiscoverySpec {
        weight,
        backup,
        max_connections,
        draining,
        priority,
        drained,
        interval_ms,
        ..source.clone()
    }
}

/// If `new` uses a file on the directors in a way that `old` does not, returns a description of that use.
fn added(old: Option<&GroupSpec>, new: &GroupSpec) -> Option<String> {
    let (empty, group) = (GroupSpec::default(), &new.name);
    let old = old.unwrap_or(&empty);
    let [before, after] = if has_secret_check(new) {
        [&old.backends[..], &new.backends[..]]
    } else {
        Default::default()
    };
    let known: HashMap<_, _> = before.iter().map(|b| (b.name.as_str(), b)).collect();
    for backend in after {
        let health = new.health_of(backend);
        let Some(key) = secret_key(&health) else { continue };
        let before = known.get(backend.name.as_str()).filter(|b| b.address == backend.address);
        if before.is_none_or(|before| !keeps_secret_checks(&old.health_of(before), &health)) {
            let name = &backend.name;
            return Some(format!("a new or changed check with `{key}` for backend {group}/{name}"));
        }
    }
    let check_key = secret_key(&new.health);
    if let Some(key) = check_key.filter(|_| !keeps_secret_checks(&old.health, &new.health)) {
        return Some(format!("a new or changed check with `{key}` for group {group}"));
    }
    new.discovery.iter().find_map(|source| {
        let is_known = old.discovery.iter().any(|before| origin(before) == origin(source));
        let key = match (&source.file, &source.key_file) {
            (Some(_), _) if !is_known => "file",
            (_, Some(_)) if !is_known => "key-file",
            _ => check_key.filter(|_| !is_known)?,
        };
        Some(format!(
            "a new or changed use of `{key}` for discovery source {group}/{}",
            source.name
        ))
    })
}

/// Returns the addresses of the DNS and etcd servers that a discovery source is configured to query.
fn servers_of(source: &DiscoverySpec) -> impl Iterator<Item = IpAddr> {
    let resolvers = source.resolvers.iter().filter_map(|r| Some(parse_endpoint(r).ok()?.ip()));
    let etcd =
        source.endpoints.iter().filter_map(|url| EtcdEndpoint::parse(url)?.host.parse().ok());
    resolvers.chain(etcd)
}

/// The addresses and groups that determine where *secret checks* are sent. A secret check is a health check that uses a
/// file on the director.
#[derive(Default)]
struct Recipients<'s> {
    /// Maps a server's address to the group with the secret check. The server is either a target of that check, or a
    /// DNS or etcd server whose answers determine which backends receive the check. A listener with this address as its
    /// VIP could intercept the server's traffic.
    addresses: BTreeMap<IpAddr, &'s str>,
    /// The groups of all listeners whose VIP is already in `addresses`. Each value names the group whose secret check
    /// depends on that VIP.
    serving: HashMap<&'s str, &'s str>,
    /// The groups whose checks take their port from the group's listeners.
    implied_ports: Vec<&'s str>,
}

impl<'s> Recipients<'s> {
    fn of(spec: &'s ClusterSpec, restorable: &'s [GroupSpec]) -> Recipients<'s> {
        let mut all = Recipients::default();
        for group in spec.groups.iter().chain(restorable).filter(|group| has_secret_check(group)) {
            let mut add = |health: &HealthSpec, servers: &[IpAddr], has_port: bool| {
                for check in health.checks().filter(|check| file_key(check).is_some()) {
                    let servers = servers.iter().chain(&check.address);
                    all.addresses.extend(servers.map(|ip| (ip.to_canonical(), &*group.name)));
                    all.implied_ports
                        .extend((!has_port && check.port.is_none()).then_some(&*group.name));
                }
            };
            for backend in &group.backends {
                let address = backend.address;
                add(&group.health_of(backend), &[address.ip()], address.port() != 0);
            }
            for source in &group.discovery {
                add(&group.health, &Vec::from_iter(servers_of(source)), source.port.is_some());
            }
        }
        all.implied_ports.dedup();
        let uses = spec.group_uses();
        while let Some((name, checked)) = uses.iter().find_map(|(group, listener)| {
            let checked = *all.addresses.get(&listener.vip.to_canonical())?;
            (!all.serving.contains_key(group)).then_some((*group, checked))
        }) {
            all.serving.insert(name, checked);
            let sources = spec.groups.iter().filter(|g| g.name == name).flat_map(|g| &g.discovery);
            all.addresses
                .extend(sources.flat_map(servers_of).map(|ip| (ip.to_canonical(), checked)));
        }
        all
    }

    /// Returns a description if a changed listener or a new backend could intercept traffic to one of `self.addresses`.
    /// An owner's token may still update a service that already has such an address, because a service's backends
    /// change all the time.
    fn diverted(&self, old: &ClusterSpec, new: &ClusterSpec, role: Role) -> Option<String> {
        let is_owner = role == Role::Owner;
        let front = |l: &ListenerSpec| (l.vip, l.ports(), l.transport());
        for (old, new) in changed(&old.listeners, &new.listeners, |listener| &listener.name) {
            let Some(group) = self.addresses.get(&new.vip.to_canonical()) else { continue };
            if !is_owner || old.map(front) != Some(front(new)) {
                return Some(format!(
                    "a listener on {}, on which {CHECK} {group} depends,",
                    new.vip
                ));
            }
        }
        for (_, site) in changed(&old.sites, &new.sites, |site| &site.name) {
            for vip in site.fronts().map(|front| front.ip()) {
                if let Some(group) = self.addresses.get(&vip.to_canonical()) {
                    return Some(format!("a site on {vip}, on which {CHECK} {group} depends,"));
                }
            }
        }
        changed(&old.groups, &new.groups, |group| &group.name).find_map(|(old, new)| {
            let (name, empty) = (new.name.as_str(), GroupSpec::default());
            let (group, old) =
                (self.serving.get(name).filter(|_| !is_owner)?, old.unwrap_or(&empty));
            let addresses: HashSet<_> = old.backends.iter().map(|b| b.address).collect();
            let sources: Vec<_> = old.discovery.iter().map(origin).collect();
            let has_new = new.backends.iter().any(|b| !addresses.contains(&b.address))
                || new.discovery.iter().any(|source| !sources.contains(&origin(source)));
            has_new
                .then(|| format!("a new server in group {name}, on which {CHECK} {group} depends,"))
        })
    }

    fn other_port(&self, old: &ClusterSpec, new: &ClusterSpec) -> Option<String> {
        let group = self.implied_ports.iter().find(|group| {
            let [old, new] = [old, new].map(|spec| {
                let users = spec.listeners_of(group);
                [Protocol::Tcp, Protocol::Udp].map(|protocol| implied_check_port(&users, protocol))
            });
            new != old && new != [None, None]
        })?;
        Some(format!("a change of the listener that determines the port for {CHECK} {group}"))
    }

    /// Returns a description of the change if `new` adds one of `self.addresses` to a VIP pool or to the LIP pool.
    fn pooled(&self, old: &ClusterSpec, new: &ClusterSpec) -> Option<String> {
        fn holder(spec: &ClusterSpec, ip: IpAddr) -> Option<&str> {
            let owner = spec.owners.iter().find(|owner| owner.grants(ip));
            let is_lip = spec.lip_pool.iter().any(|prefix| prefix.contains(ip));
            owner.map(|owner| owner.name.as_str()).or(is_lip.then_some(""))
        }
        if (&old.owners, &old.lip_pool) == (&new.owners, &new.lip_pool) {
            return None;
        }
        let is_gained = |ip| holder(new, ip).is_some_and(|new| holder(old, ip) != Some(new));
        let (ip, group) = self.addresses.iter().find(|(ip, _)| is_gained(**ip))?;
        Some(format!("a pool with {ip}, on which {CHECK} {group} depends,"))
    }

    /// Returns a description if a service is about to get a VIP from a pool in which one of `self.addresses` is free.
    /// Checking only the predicted VIP is not enough: if a concurrent request takes that VIP first, the service
    /// gets another address.
    fn allocatable(&self, old: &ClusterState, new: &ClusterState) -> Option<String> {
        new.services.live().find_map(|(name, service)| {
            let is_kept = old.services.get(name).is_some_and(|old| old.vips == service.vips);
            if is_kept || !service.spec.listeners.iter().any(|l| l.vip.is_unspecified()) {
                return None;
            }
            let (grant, used) = (new.spec.owner(&name.owner)?, old.vips());
            let (ip, group) =
                self.addresses.iter().find(|(ip, _)| grant.grants(**ip) && !used.contains(ip))?;
            Some(format!(
                "an allocation from the pool with {ip}, on which {CHECK} {group} depends,"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::config::{BackendSpec, Value};

    use super::*;

    type Change = fn(&mut GroupSpec);

    fn group(password_file: Option<&str>) -> GroupSpec {
        let mut group = GroupSpec::new("db");
        group.health.check = HealthCheck::new(holdfast_schema::config::CheckType::Redis);
        group.health.check.password_file = password_file.map(str::to_owned);
        group.backends.push(BackendSpec::new("b1", "10.0.0.1:6379".parse().unwrap()));
        let host = Some("db.example.com".to_owned());
        group.discovery.push(DiscoverySpec { name: "dns".to_owned(), host, ..Default::default() });
        group
    }

    fn is_exposed(old: &GroupSpec, change: Change) -> bool {
        let mut new = old.clone();
        change(&mut new);
        added(Some(old), &new).is_some()
    }

    #[test]
    fn new_recipient_of_a_password_is_found() {
        let changes: [Change; 6] = [
            |g| g.backends[0].address = "10.6.6.6:6379".parse().unwrap(),
            |g| g.backends.push(BackendSpec::new("b2", "10.6.6.6:6379".parse().unwrap())),
            |g| g.health.check.address = Some([10, 6, 6, 6].into()),
            |g| drop(g.backends[0].health.insert("address".to_owned(), Value::text("10.6.6.6"))),
            |g| g.discovery[0].host = Some("other.example.com".to_owned()),
            |g| g.discovery[0].resolvers = vec!["10.6.6.6".to_owned()],
        ];
        for (number, change) in changes.into_iter().enumerate() {
            assert!(is_exposed(&group(Some("db")), change), "change {number}");
            assert!(!is_exposed(&group(None), change), "change {number}");
        }
        let empty =
            GroupSpec { backends: Default::default(), discovery: vec![], ..group(Some("db")) };
        assert!(added(None, &empty).unwrap().contains("`password-file`"));
    }

    #[test]
    fn new_files_and_programs_are_found() {
        let changes: [Change; 6] = [
            |g| g.health.check.password_file = Some("db".to_owned()),
            |g| g.health.check.program = Some("check".to_owned()),
            |g| {
                g.health.also =
                    vec![HealthCheck { program: Some("check".to_owned()), ..Default::default() }]
            },
            |g| drop(g.backends[0].health.insert("password-file".to_owned(), Value::text("db"))),
            |g| g.discovery[0].file = Some("etcd.key".to_owned()),
            |g| g.discovery[0].key_file = Some("etcd.key".to_owned()),
        ];
        for (number, change) in changes.into_iter().enumerate() {
            assert!(is_exposed(&group(None), change), "change {number}");
        }
    }

    #[test]
    fn listener_that_could_divert_a_password_is_found() {
        let listener = |vip: [u8; 4], port, group| {
            ListenerSpec::new("l", vip.into(), port, holdfast_schema::flow::Protocol::Tcp, group)
        };
        for password_file in [Some("db"), None] {
            let mut groups = [group(password_file)];
            groups[0].discovery[0].resolvers = vec!["10.0.0.53:53".to_owned()];
            groups[0].health.check.address = Some([10, 0, 0, 9].into());
            let with = |listener| ClusterSpec {
                listeners: vec![listener].into(),
                groups: groups.to_vec(),
                ..Default::default()
            };
            let old = with(listener([192, 0, 2, 1], 6_379, "db"));
            for (vip, port, group, diverts) in [
                ([10, 0, 0, 53], 53, "other", true),
                ([10, 0, 0, 9], 6_379, "other", true),
                ([192, 0, 2, 1], 9_001, "db", true),
                ([192, 0, 2, 2], 6_379, "db", false),
                ([192, 0, 2, 1], 9_001, "other", false),
            ] {
                let [old, new] = [old.clone(), with(listener(vip, port, group))]
                    .map(|spec| ClusterState { spec, ..holdfast_node_fixture::cluster() });
                let found = find(&old, &new, &[], Role::Editor);
                assert_eq!(found.is_some(), diverts && password_file.is_some(), "{vip:?}:{port}");
            }
        }
    }

    #[test]
    fn scheduling_and_removals_expose_nothing() {
        let changes: [Change; 5] = [
            |g| (g.backends[0].weight, g.backends[0].draining) = (1, true),
            |g| (g.discovery[0].weight, g.discovery[0].draining) = (1, true),
            |g| g.health.interval_ms += 1,
            |g| g.backends.clear(),
            |g| g.health.check.password_file = None,
        ];
        for (number, change) in changes.into_iter().enumerate() {
            assert!(!is_exposed(&group(Some("db")), change), "change {number}");
        }
    }
}
