//! Finds the changes of a group that could reveal a secret of the directors' machines. This module does no I/O.
//!
//! A health check sends its `password-file` to the backends, a check program may do anything, and a discovery source
//! reports the lines of its file and logs in to etcd with its key. Whoever chooses these files, their arguments or their
//! recipients can therefore obtain the secrets.

use std::collections::HashMap;

use holdfast_schema::config::{DiscoverySpec, GroupSpec, HealthCheck};

/// The key with which a check uses a file of the director, if any.
fn file_key(check: &HealthCheck) -> Option<&'static str> {
    let password = check.password_file.as_ref().map(|_| "password-file");
    password.or(check.program.as_ref().map(|_| "program"))
}

/// A source without the settings that only affect scheduling.
fn origin(source: &DiscoverySpec) -> DiscoverySpec {
    let DiscoverySpec { weight, backup, max_connections, draining, priority, drained, interval_ms, .. } =
        DiscoverySpec::default();
    DiscoverySpec { weight, backup, max_connections, draining, priority, drained, interval_ms, ..source.clone() }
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
    new.discovery.iter().find_map(|source| {
        let is_known = old.discovery.iter().any(|before| origin(before) == origin(source));
        let key = match (&source.file, &source.key_file) {
            (Some(_), _) if !is_known => "file",
            (_, Some(_)) if !is_known => "key-file",
            _ => check_key.filter(|_| !is_known || old.health.check != new.health.check)?,
        };
        Some(format!("a new or changed use of `{key}` for discovery source {group}/{}", source.name))
    })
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
        assert!(added(None, &group(Some("db"))).unwrap().contains("`password-file`"));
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
