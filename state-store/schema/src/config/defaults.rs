//! Resolves the defaults that are not a type's zero value or that depend on other items. Files, commands, the admin
//! API, the console and Kubernetes all get them from here.
//!
//! The encoding omits a key that has its type's default. A key with another default is therefore an `Option`, and is
//! read through its method.

use std::collections::HashMap;

use super::{
    CheckType, ClusterSpec, DiscoverySpec, GroupSpec, HealthCheck, ListenerOptions, ListenerSpec,
};
use crate::flow::Protocol;

const RETRIES: u8 = 2;
const QUEUE_TIMEOUT_MS: u32 = 30_000;
const REMOVE_AFTER_MS: u32 = 30_000;
pub(super) const MYSQL_PORT: u16 = 3306;
const DNS_PORT: u16 = 53;

/// A query for the root's name servers, without recursion. Any reply passes, even a refusal, because it repeats the ID.
const DNS_QUERY: &str = "4846 0000 0001 0000 0000 0000 00 0002 0001";
const DNS_QUERY_ID: &str = "4846";

impl ListenerOptions {
    /// The `retries` in force. Only TCP listeners with full NAT can retry.
    pub fn retries(&self) -> u8 {
        self.retries.unwrap_or(RETRIES)
    }
}

impl DiscoverySpec {
    /// The `remove-after` in force.
    pub fn remove_after_ms(&self) -> u32 {
        self.remove_after_ms.unwrap_or(REMOVE_AFTER_MS)
    }
}

impl GroupSpec {
    /// The `queue-timeout` in force.
    pub fn queue_timeout_ms(&self) -> u32 {
        self.queue_timeout_ms.unwrap_or(QUEUE_TIMEOUT_MS)
    }

    /// Whether proxies verify the backends' certificates against the CAs of their machines.
    pub fn trusts_system_cas(&self) -> bool {
        self.backend_tls && self.backend_ca.is_none() && !self.backend_unverified
    }

    /// The check that suits the group and the listeners that use it.
    pub fn default_check(&self, listeners: &[&ListenerSpec]) -> HealthCheck {
        let is_udp = |listener: &&ListenerSpec| listener.transport() == Protocol::Udp;
        let is_mysql = |listener: &&ListenerSpec| {
            listener.protocol == super::ListenerProtocol::Tcp
                && self.is_reached_only_at(MYSQL_PORT, listener)
        };
        let kind = if listeners.is_empty() {
            CheckType::Tcp
        } else if listeners.iter().all(is_udp) {
            CheckType::Udp
        } else if listeners.iter().all(is_mysql) {
            // MySQL blocks a host that repeatedly connects without logging in.
            CheckType::Mysql
        } else {
            CheckType::Tcp
        };
        let is_dns = kind == CheckType::Udp
            && listeners.iter().all(|listener| self.is_reached_only_at(DNS_PORT, listener));
        HealthCheck {
            kind,
            tls: self.backend_tls && kind == CheckType::Tcp,
            send_hex: is_dns.then(|| DNS_QUERY.to_owned()),
            expect_hex: is_dns.then(|| DNS_QUERY_ID.to_owned()),
            ..Default::default()
        }
    }

    /// Whether a listener sends all its connections to this port of the backends.
    fn is_reached_only_at(&self, wanted: u16, listener: &ListenerSpec) -> bool {
        let declared = self.backends.iter().map(|backend| backend.address.port());
        let discovered = self.discovery.iter().map(|source| source.port.unwrap_or(0));
        let mut ports: Vec<u16> = declared.chain(discovered).collect();
        if ports.is_empty() {
            ports.push(0);
        }
        let target = |port| listener.backend_ports((listener.vip, port).into()).only();
        ports.into_iter().all(|port| target(port) == Some(wanted))
    }
}

impl ClusterSpec {
    /// Gives the default check to each group that `selects` accepts. Returns the groups whose check has changed.
    pub fn derive_checks(&mut self, selects: impl Fn(&GroupSpec) -> bool) -> Vec<&GroupSpec> {
        let mut users: HashMap<&str, Vec<&ListenerSpec>> = HashMap::new();
        for (group, listener) in self.group_uses() {
            users.entry(group).or_default().push(listener);
        }
        let check_of = |group: &GroupSpec| {
            let listeners = users.get(group.name.as_str()).map_or(&[][..], Vec::as_slice);
            selects(group).then(|| group.default_check(listeners))
        };
        let checks: Vec<_> = self.groups.iter().map(check_of).collect();
        let mut changed = Vec::new();
        for (group, check) in self.groups.iter_mut().zip(checks) {
            if let Some(check) = check.filter(|check| *check != group.health.check) {
                group.health.check = check;
                changed.push(&*group);
            }
        }
        changed
    }
}
