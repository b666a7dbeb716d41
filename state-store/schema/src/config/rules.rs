//! Validates the keys of key level 3 and later. Each value is checked against the key table, and then against the rules
//! that involve several items. `first_keys.rs` checks the older keys, because their messages are replicated state.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use super::keys::{HEALTH, Kind};
use super::validate::{Location, Validator};
use super::{BackendSpec, GroupKind, GroupSpec, Keys, ListenerSpec, Settings, limits};
use crate::flow::Protocol;

impl Validator<'_> {
    /// Checks the newer keys of one table against the key table. `item` describes the table in messages.
    pub(super) fn check_keys<T: Settings>(
        &mut self,
        settings: &T,
        item: impl Fn() -> String,
        location: impl Fn(&'static str) -> Location,
    ) {
        settings.for_each_newer_key(&mut |name, _| {
            let Some(key) = T::section().key(name).filter(|key| !key.is_nested()) else { return };
            // Converting a long list of prefixes is slow, and its type allows no invalid items.
            let value = (!matches!(key.kind, Kind::Prefixes))
                .then_some(name)
                .and_then(|_| settings.get(name));
            let invalid = value.and_then(|value| key.check(&value).err());
            if let Some(error) = invalid.or_else(|| settings.objection(key)) {
                self.add(
                    location(name),
                    format!("`{name}` of {} {}", item(), error.message),
                    error.hint,
                );
            }
        });
    }

    /// Checks the values of key level 3. The control group omits this check, because replicas of earlier releases
    /// accept any value, and all replicas must reach the same result.
    pub(super) fn check_level_3_values(&mut self) {
        let keys = Vec::from_iter(ListenerSpec::section().keys().filter(|key| key.since == 3));
        for (index, listener) in self.spec.listeners.iter().enumerate() {
            for key in &keys {
                if let Some(Err(error)) = listener.get(key.name).map(|value| key.check(&value)) {
                    let message = format!(
                        "`{}` of listener \"{}\" {}",
                        key.name, listener.name, error.message
                    );
                    self.add(Location::Listener(index, key.name), message, error.hint);
                }
            }
        }
    }

    pub(super) fn check_listener_keys(&mut self) {
        for (index, listener) in self.spec.listeners.iter().enumerate() {
            let item = || format!("listener \"{}\"", listener.name);
            self.check_keys(listener, item, |key| Location::Listener(index, key));
            self.check_lists(index, listener);
        }
    }

    pub(super) fn check_newer_keys(&mut self) {
        let spec = self.spec;
        self.check_listener_keys();
        self.check_proxied_listeners();
        self.check_list_total();
        self.check_port_ranges();
        self.check_discovery();
        self.check_persistence_tables();
        self.check_group_uses();
        for (index, group) in spec.groups.iter().enumerate() {
            let (name, location) = (&group.name, |key| Location::Group(index, key));
            self.check_keys(group, || format!("group \"{name}\""), location);
            self.check_keys(
                &group.health,
                || format!("the health check of group \"{name}\""),
                location,
            );
            self.check_health_values(&group.health.check, &format!("group \"{name}\""), location);
            self.check_tiers(index, group);
            for (position, backend) in group.backends.iter().enumerate() {
                let location = |key| Location::Backend(index, position, key);
                self.check_keys(
                    backend,
                    || format!("backend \"{name}/{}\"", backend.name),
                    location,
                );
                self.check_overrides(group, backend, location("health"));
            }
            for (position, source) in group.discovery.iter().enumerate() {
                let item = || format!("discovery source \"{name}/{}\"", source.name);
                self.check_keys(source, item, |key| Location::Discovery(index, position, key));
            }
        }
    }

    fn check_lists(&mut self, index: usize, listener: &ListenerSpec) {
        let (name, options) = (&listener.name, &listener.options);
        for (key, list) in [("allow", &options.allow), ("deny", &options.deny)] {
            if list.len() > limits::LIST_PREFIXES {
                let (count, max) = (list.len(), limits::LIST_PREFIXES);
                let message = format!(
                    "`{key}` of listener \"{name}\" has {count} prefixes; the limit is {max}"
                );
                self.add(Location::Listener(index, key), message, "merge neighbouring prefixes");
            }
        }
        // Replicas of an earlier release refuse a longer list, and all replicas must reach the same result.
        let certificates = options.http.certificates.len();
        if self.format < crate::format::Format::TWELFTH && certificates > limits::TEXTS {
            let message = format!(
                "`certificates` of listener \"{name}\" has {certificates} items; the limit is {}",
                limits::TEXTS
            );
            self.add(Location::Listener(index, "certificates"), message, "switch to format 12");
        }
        if options.allow.is_empty() || options.deny.is_empty() {
            return;
        }
        let allowed: HashSet<_> = options.allow.iter().collect();
        if let Some(both) = options.deny.iter().find(|prefix| allowed.contains(prefix)) {
            let message = format!("listener \"{name}\" has {both} in both `allow` and `deny`");
            self.add(Location::Listener(index, "deny"), message, "remove it from one list");
        }
    }

    fn check_list_total(&mut self) {
        let total: usize =
            self.spec.listeners.iter().map(|l| l.options.allow.len() + l.options.deny.len()).sum();
        let max = limits::ALL_LIST_PREFIXES;
        if total > max {
            let message = format!(
                "the allow and deny lists have {total} prefixes in total; the limit is {max}"
            );
            let hint = "listeners that differ only in their port can share a list through `ports`";
            self.add(Location::Cluster("listener"), message, hint);
        }
    }

    /// Checks that no two listeners with `ports` share a port.
    fn check_port_ranges(&mut self) {
        let spec = self.spec;
        let mut ranges: Vec<(IpAddr, Protocol, u16, u16, usize)> = Vec::new();
        for (index, listener) in spec.listeners.iter().enumerate() {
            let Some(ports) = &listener.options.ports else { continue };
            if listener.port != ports.first() {
                let message = format!("listener \"{}\" has both `port` and `ports`", listener.name);
                let hint = "with `ports`, the admin API requires `port` to be the lowest of them";
                self.add(Location::Listener(index, "ports"), message, hint);
            }
            let all = ports.ranges().iter();
            ranges.extend(all.map(|range| {
                (listener.vip, listener.transport(), *range.start(), *range.end(), index)
            }));
        }
        ranges.sort_unstable();
        let mut reported = HashSet::new();
        for pair in ranges.windows(2) {
            let ((vip, protocol, _, end, first), (next_vip, next_protocol, port, _, second)) =
                (pair[0], pair[1]);
            if (vip, protocol) == (next_vip, next_protocol)
                && port <= end
                && reported.insert(first.max(second))
            {
                let (one, other) = (&spec.listeners[first].name, &spec.listeners[second].name);
                let message = format!(
                    "listeners \"{one}\" and \"{other}\" both have {protocol} port {port} of {vip}"
                );
                let hint = "only a listener with a single `port` may lie within another listener's `ports`";
                self.add(Location::Listener(first.max(second), "ports"), message, hint);
            }
        }
    }

    /// Checks that the listeners of one persistence table and address family have the same prefix length.
    fn check_persistence_tables(&mut self) {
        let mut first_users: HashMap<(&str, bool), &ListenerSpec> = HashMap::new();
        for (index, listener) in self.spec.listeners.iter().enumerate() {
            let Some(table) = listener.persistence_table() else { continue };
            let first = *first_users.entry((table, listener.vip.is_ipv4())).or_insert(listener);
            let lengths = (first.persistence_prefix_length(), listener.persistence_prefix_length());
            if lengths.0 != lengths.1 {
                let message = format!(
                    "listeners \"{}\" and \"{}\" share persistence table \"{table}\", but have prefix lengths {} and {}",
                    first.name, listener.name, lengths.0, lengths.1
                );
                let location = Location::Listener(index, "persistence-table");
                self.add(location, message, "give both the same length, or separate tables");
            }
        }
    }

    /// Checks a group's kind and its backup settings against its backends.
    fn check_tiers(&mut self, index: usize, group: &GroupSpec) {
        let name = &group.name;
        let backups = group.backends.iter().filter(|backend| backend.backup).count();
        let primaries = group.backends.len() - backups;
        if group.kind == GroupKind::PrimaryBackup && (primaries > 1 || backups > 1) {
            let message = format!(
                "group \"{name}\" is of kind primary-backup, but has {primaries} primary and {backups} backup backends"
            );
            let hint = "give one of two backends `backup = true`, or omit `kind`: any group can have backups";
            self.add(Location::Group(index, "kind"), message, hint);
        }
        let without_port = group.backends.iter().position(|backend| backend.address.port() == 0);
        if let (GroupKind::Virtual, Some(position)) = (group.kind, without_port) {
            let backend = &group.backends[position].name;
            let message = format!(
                "backend \"{name}/{backend}\" has no port, but its group is of kind virtual"
            );
            self.add(
                Location::Backend(index, position, "address"),
                message,
                "add the port, or omit `kind`",
            );
        }
    }

    /// Checks the health check that results from a backend's overrides.
    fn check_overrides(&mut self, group: &GroupSpec, backend: &BackendSpec, location: Location) {
        if backend.health.is_empty() {
            return;
        }
        let item = format!("backend \"{}/{}\"", group.name, backend.name);
        let health = group.health_of(backend);
        for (name, value) in &backend.health {
            let error = match HEALTH.key(name) {
                Some(key) => key.check(value).err().or_else(|| health.objection(key)),
                None => Some(super::values::problem("does not exist", "see docs/configuration.md")),
            };
            if let Some(error) = error {
                let message =
                    format!("health `{}` of {item} {}", name.escape_debug(), error.message);
                return self.add(location, message, error.hint);
            }
        }
        self.check_health(&health, &item, false, |_| location);
        // An error in the group's own check is reported once, and not again for each backend.
        if super::health_rules::is_valid(&group.health.check) {
            self.check_health_values(&health.check, &item, |_| location);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ClusterSpec, validate, validate_for};
    use crate::format::Format;

    #[test]
    fn values_of_level_3_are_checked_only_outside_the_control_group() {
        let errors = |mss, reset_dead_after_ms| {
            let mut listener =
                ListenerSpec::new("l", "192.0.2.1".parse().unwrap(), 80, Protocol::Tcp, "g");
            listener.options.mss = mss;
            listener.options.reset_dead_after_ms = reset_dead_after_ms;
            let spec = ClusterSpec {
                lip_pool: vec!["10.0.0.0/24".parse().unwrap()],
                listeners: [listener].into(),
                groups: vec![GroupSpec::new("g")],
                ..ClusterSpec::default()
            };
            assert_eq!(validate_for(&spec, Format::NEWEST, Default::default()), []);
            Vec::from_iter(validate(&spec).into_iter().map(|error| error.location))
        };
        assert_eq!(errors(None, None), []);
        assert_eq!(errors(Some(536), Some(0)), []);
        let expected = ["mss", "reset-dead-after"].map(|key| Location::Listener(0, key));
        assert_eq!(errors(Some(535), Some(u32::MAX)), expected);
    }

    #[test]
    fn listener_presents_all_certificates_from_format_12() {
        let with = |count: usize| {
            let mut listener =
                ListenerSpec::new("l", "192.0.2.1".parse().unwrap(), 443, Protocol::Tcp, "g");
            listener.protocol = crate::config::ListenerProtocol::Https;
            listener.options.http.certificates = (0..count).map(|n| format!("c{n}")).collect();
            ClusterSpec {
                lip_pool: vec!["10.0.0.0/24".parse().unwrap()],
                listeners: [listener].into(),
                groups: vec![GroupSpec::new("g")],
                ..ClusterSpec::default()
            }
        };
        assert_eq!(validate(&with(limits::CERTIFICATES)), []);
        assert_eq!(validate(&with(limits::CERTIFICATES + 1)).len(), 1);
        assert_eq!(validate_for(&with(64), Format::ELEVENTH, Default::default()), []);
        assert_eq!(validate_for(&with(65), Format::ELEVENTH, Default::default()).len(), 1);
        assert!(with(64).required_format() < Format::TWELFTH);
        assert_eq!(with(65).required_format(), Format::TWELFTH);
    }
}
