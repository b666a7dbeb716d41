//! Finds the changes of a group or a listener that could reveal a secret of the directors' machines. This module does no I/O.
//!
//! A health check sends its `password-file` to the backends, a check program may do anything, and a discovery source
//! reports the lines of its file and logs in to etcd with its key. A user who chooses these files, their arguments or their
//! recipients can therefore obtain the secrets.

use std::collections::HashMap;
use std::net::IpAddr;

use holdfast_schema::config::{
    DiscoverySpec, EtcdEndpoint, GroupSpec, HealthCheck, ListenerSpec, parse_endpoint,
};

/// The key with which a check uses a file of the director, if any.
fn file_key(check: &HealthCheck) -> Option<&'static str> {
    let password = check.password_file.as_ref().map(|_| "password-file");
    password.or(check.program.as_ref().map(|_| "program"))
}

/// A source without the settings that only affect scheduling.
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

/// Describes a use of the directors' files that `new` has and `old` lacks.
pub fn added(old: Option<&GroupSpec>, new: &GroupSpec) -> Option<String> {
    let (empty, group) = (GroupSpec::default(), &new.name);
    let old = old.unwrap_or(&empty);
    let known: HashMap<_, _> = old.backends.iter().map(|b| (b.name.as_str(), b)).collect();
    for backend in &new.backends {
        let check = new.health_of(backend).check;
        let Some(key) = file_key(&check) else { continue };
        let before = known.get(backend.name.as_str()).filter(|b| b.address == backend.address);
        if before.is_none_or(|before| old.health_of(before).check != check) {
            let name = &backend.name;
            return Some(format!("a new or changed check with `{key}` for backend {group}/{name}"));
        }
    }
    let check_key = file_key(&new.health.check);
    if let Some(key) = check_key.filter(|_| old.health.check != new.health.check) {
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

/// The addresses and ports on which the checks that use the directors' files depend.
#[derive(Default)]
pub struct Recipients<'s> {
    /// The servers that receive these checks or select their backends, each with a group. A listener could take over
    /// such an address.
    addresses: HashMap<IpAddr, &'s str>,
    /// The groups whose checks take their port from the group's listeners.
    implied_ports: Vec<&'s str>,
}

impl<'s> Recipients<'s> {
    /// Collects the recipients of all groups.
    pub fn of(groups: &'s [GroupSpec]) -> Recipients<'s> {
        let mut all = Recipients::default();
        for group in groups {
            let mut add = |check: &HealthCheck, servers: &[IpAddr], has_port: bool| {
                if file_key(check).is_some() {
                    let servers = servers.iter().chain(&check.address);
                    all.addresses.extend(servers.map(|ip| (ip.to_canonical(), &*group.name)));
                    all.implied_ports
                        .extend((!has_port && check.port.is_none()).then_some(&*group.name));
                }
            };
            for backend in &group.backends {
                add(
                    &group.health_of(backend).check,
                    &[backend.address.ip()],
                    backend.address.port() != 0,
                );
            }
            for source in &group.discovery {
                let resolvers =
                    source.resolvers.iter().filter_map(|r| Some(parse_endpoint(r).ok()?.ip()));
                let etcd = source
                    .endpoints
                    .iter()
                    .filter_map(|url| EtcdEndpoint::parse(url)?.host.parse().ok());
                add(
                    &group.health.check,
                    &Vec::from_iter(resolvers.chain(etcd)),
                    source.port.is_some(),
                );
            }
        }
        all
    }

    /// Describes how a new or changed listener could divert one of the checks.
    pub fn diverted(&self, old: Option<&ListenerSpec>, new: &ListenerSpec) -> Option<String> {
        const CHECK: &str = "the check with `password-file` or `program` of group";
        if let Some(group) = self.addresses.get(&new.vip.to_canonical()) {
            return Some(format!("a listener on {}, on which {CHECK} {group} depends,", new.vip));
        }
        let ports = |l: &ListenerSpec| (l.ports(), l.options.backend_port, l.transport());
        let had = |group| {
            old.is_some_and(|old| ports(old) == ports(new) && old.groups().contains(&group))
        };
        let group =
            new.groups().into_iter().find(|g| self.implied_ports.contains(g) && !had(*g))?;
        Some(format!("a listener that determines the port for {CHECK} {group}"))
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
        let changes: [Change; 5] = [
            |g| g.health.check.password_file = Some("db".to_owned()),
            |g| g.health.check.program = Some("check".to_owned()),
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
            let (recipients, old) =
                (Recipients::of(&groups), listener([192, 0, 2, 1], 6_379, "db"));
            for (vip, port, group, diverts) in [
                ([10, 0, 0, 53], 53, "other", true),
                ([10, 0, 0, 9], 6_379, "other", true),
                ([192, 0, 2, 1], 9_001, "db", true),
                ([192, 0, 2, 2], 6_379, "db", false),
                ([192, 0, 2, 1], 9_001, "other", false),
            ] {
                let found = recipients.diverted(Some(&old), &listener(vip, port, group));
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
