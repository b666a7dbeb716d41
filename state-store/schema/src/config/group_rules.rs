//! Validates each group against the listeners that use it. The listeners must support the group's keys, and the group
//! must have the settings that their schedulers require.

use std::collections::{HashMap, HashSet};

use super::validate::{Location, Validator};
use super::{GroupSpec, ListenerSpec, Scheduler, limits};

impl Validator<'_> {
    pub(super) fn check_group_uses(&mut self) {
        let spec = self.spec;
        let groups: HashMap<&str, _> =
            spec.groups.iter().enumerate().map(|group| (group.1.name.as_str(), group)).collect();
        let (mut proxied, mut with_ids) = (HashSet::new(), HashSet::new());
        for (position, listener) in spec.listeners.iter().enumerate() {
            for &(index, group) in listener.groups().iter().filter_map(|name| groups.get(name)) {
                if listener.protocol.is_proxied() && proxied.insert(index) {
                    self.check_proxied_use(listener, index, group);
                }
                if listener.options.scheduler == Scheduler::QuicLb {
                    self.check_nonce(position, listener, group);
                    if with_ids.insert(index) {
                        self.check_server_ids(index, group);
                    }
                }
            }
        }
    }

    /// Rejects settings such as `single-active` if proxies serve the group's listener, because directors cannot end the
    /// connections that proxies open to backends.
    fn check_proxied_use(&mut self, listener: &ListenerSpec, index: usize, group: &GroupSpec) {
        let mut refuse = |location, what: &str| {
            let message = format!(
                "group \"{}\" cannot have {what}, because proxies serve its listener \"{}\"",
                group.name, listener.name
            );
            self.add(
                location,
                message,
                "omit it, or use the group only with protocol \"tcp\" or \"udp\"",
            );
        };
        if group.single_active {
            refuse(Location::Group(index, "single-active"), "`single-active`");
        }
        if let Some(at) = group.backends.iter().position(|b| b.drain_deadline_ms.is_some()) {
            refuse(Location::Backend(index, at, "drain-deadline"), "a drain deadline");
        }
        if let Some(at) = group.discovery.iter().position(|source| source.has_drain_deadline()) {
            refuse(Location::Discovery(index, at, "drained"), "a drain deadline");
        }
    }

    fn check_nonce(&mut self, position: usize, listener: &ListenerSpec, group: &GroupSpec) {
        let id = group.backends.iter().find_map(|b| b.server_id_bytes()).unwrap_or_default();
        let total = id.len() + listener.options.quic_nonce_length.map_or(0, usize::from);
        let (name, max) = (&listener.name, limits::QUIC_PLAINTEXT_BYTES);
        if total > max {
            let message = format!(
                "server ID and nonce of listener \"{name}\" have {total} bytes; the limit is {max}"
            );
            self.add(
                Location::Listener(position, "quic-nonce-length"),
                message,
                "shorten one of them",
            );
        }
    }

    fn check_server_ids(&mut self, index: usize, group: &GroupSpec) {
        let name = &group.name;
        if !group.discovery.is_empty() {
            let message = format!(
                "scheduler \"quic-lb\" cannot use the discovered backends of group \"{name}\""
            );
            self.add(
                Location::Discovery(index, 0, "name"),
                message,
                "declare each backend with its `server-id`",
            );
        }
        let (mut owners, mut first_length) = (HashMap::new(), None);
        for (position, backend) in group.backends.iter().enumerate() {
            let (key, problem) = match backend.server_id_bytes() {
                None if backend.server_id.is_some() => continue,
                None => ("name", "no `server-id`, which scheduler \"quic-lb\" needs".to_owned()),
                Some(id) if *first_length.get_or_insert(id.len()) != id.len() => (
                    "server-id",
                    "a `server-id` of another length than the first backend".to_owned(),
                ),
                Some(id) => match owners.insert(id, &backend.name) {
                    Some(other) => ("server-id", format!("the same `server-id` as \"{other}\"")),
                    None => continue,
                },
            };
            let message = format!("backend \"{name}/{}\" has {problem}", backend.name);
            let hint = "give each backend of the group its own ID, all of one length";
            self.add(Location::Backend(index, position, key), message, hint);
        }
    }
}
