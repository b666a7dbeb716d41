//! Defines the configuration of the cluster's services.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::keys::KEY_LEVEL;
use super::{GroupSpec, HealthSpec, ListenerSpec, OwnerSpec, SessionCopies, Settings, SiteSpec};
use crate::format::Format;
use crate::prefix::Prefix;
use crate::session::ForwardingMode;
use crate::shared::{ListCache, Shared};

/// The services that the cluster provides, as configured in a cluster file (`kind = "cluster"`).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterSpec {
    /// The prefixes from which LIPs are allocated.
    pub lip_pool: Vec<Prefix>,
    /// The number of LIPs that each director gets.
    pub lips_per_director: u16,
    /// The number of directors that store each replicated session.
    #[serde(default, skip_serializing_if = "SessionCopies::is_default")]
    pub session_copies: SessionCopies,
    /// Listeners.
    pub listeners: Shared<Vec<ListenerSpec>, ListCache>,
    /// Server groups.
    pub groups: Vec<GroupSpec>,
    /// The grants of the owners.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub owners: Vec<OwnerSpec>,
    /// Web sites.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub sites: Shared<Vec<SiteSpec>, ListCache>,
}

impl ClusterSpec {
    /// The lowest `KEY_LEVEL` (the version of the set of configuration keys) that supports `[[owner]]`.
    pub const OWNERS_SINCE: u16 = 6;

    /// The lowest `KEY_LEVEL` that supports `session-copies`.
    pub const COPIES_SINCE: u16 = 6;

    /// The oldest format that can encode this configuration.
    pub fn layout(&self) -> Format {
        if !self.sites.is_empty() {
            return Format::TWELFTH;
        }
        if !self.session_copies.is_default() {
            return Format::NINTH;
        }
        if !self.owners.is_empty() {
            return Format::EIGHTH;
        }
        let listeners = self.listeners.iter().map(ListenerSpec::layout);
        listeners.chain(self.groups.iter().map(GroupSpec::layout)).max().unwrap_or(Format::FIRST)
    }

    /// Lists the keys whose values a release of key level `level` does not support.
    pub fn keys_above(&self, level: u16) -> Vec<UsedKey> {
        let mut used = Vec::new();
        for site in &self.sites {
            let item = || format!("site \"{}\"", site.name);
            let since = SiteSpec::SINCE;
            used.extend((since > level).then(|| UsedKey {
                key: "address".into(),
                item: item(),
                since,
            }));
            collect_above(site, level, item, &mut used);
        }
        for listener in &self.listeners {
            let (http, item) =
                (&listener.options.http, || format!("listener \"{}\"", listener.name));
            collect_above(listener, level, item, &mut used);
            // These keys gained new values in later releases, so the required `KEY_LEVEL` depends on the value.
            let decrypts =
                listener.protocol == super::ListenerProtocol::Tls && !http.certificates.is_empty();
            let offers_protocols =
                listener.protocol == super::ListenerProtocol::Https && !http.alpn.is_empty();
            let logs_sessions =
                !listener.protocol.is_proxied() && http.access_log != super::AccessLog::Off;
            for (key, since) in [
                ("access-log", if logs_sessions { 9 } else { 1 }),
                ("certificates", if decrypts { 6 } else { 1 }),
                ("redirect", http.redirect_level()),
                ("header", if http.rules.summary().tests_host_header { 9 } else { 1 }),
                ("alpn", if offers_protocols { 9 } else { 1 }),
                ("set-request-headers", if http.sends_certificate() { 9 } else { 1 }),
                // At level 8, 0 is the default, which a director omits when it stores or sends the configuration.
                ("retries", if listener.options.retries == Some(0) { 9 } else { 1 }),
            ] {
                used.extend((since > level.max(1)).then(|| UsedKey {
                    key: key.into(),
                    item: item(),
                    since,
                }));
            }
        }
        for group in &self.groups {
            let name = &group.name;
            collect_above(group, level, || format!("group \"{name}\""), &mut used);
            collect_above(
                &group.health,
                level,
                || format!("the health check of group \"{name}\""),
                &mut used,
            );
            for backend in &group.backends {
                collect_above(
                    backend,
                    level,
                    || format!("backend \"{name}/{}\"", backend.name),
                    &mut used,
                );
            }
        }
        if !self.session_copies.is_default() && Self::COPIES_SINCE > level {
            let (key, item) = ("session-copies".into(), "the cluster".into());
            used.push(UsedKey { key, item, since: Self::COPIES_SINCE });
        }
        for owner in &self.owners {
            let (item, since) = (|| format!("owner \"{}\"", owner.name), Self::OWNERS_SINCE);
            used.extend((since > level).then(|| UsedKey {
                key: "vip-pool".into(),
                item: item(),
                since,
            }));
            collect_above(owner, level, item, &mut used);
        }
        used
    }

    /// Whether the configuration has an `http`, `https` or `tls` listener.
    pub fn has_proxied_listeners(&self) -> bool {
        self.listeners.iter().any(|listener| listener.protocol.is_proxied())
    }

    /// The oldest format whose members support every feature that this configuration uses.
    pub fn required_format(&self) -> Format {
        if !self.sites.is_empty()
            || self
                .listeners
                .iter()
                .any(|l| l.options.http.certificates.len() > super::limits::TEXTS)
        {
            return Format::TWELFTH;
        }
        let is_slow = |health: &HealthSpec| health.timeout_ms > health.interval_ms;
        let needs_format_11 = |group: &GroupSpec| {
            is_slow(&group.health)
                || group
                    .backends
                    .iter()
                    .any(|b| !b.health.is_empty() && is_slow(&group.health_of(b)))
                || group.discovery.iter().any(|source| source.remove_after_ms.is_some())
        };
        if self.groups.iter().any(needs_format_11) {
            return Format::ELEVENTH;
        }
        if self.has_proxied_listeners() {
            return self.layout().max(Format::FIFTH);
        }
        let is_ipv6 = |ip: &IpAddr| ip.is_ipv6();
        let backends = self.groups.iter().flat_map(|g| &g.backends);
        let needs_format_3 = self.lip_pool.iter().any(|prefix| is_ipv6(&prefix.address()))
            || backends.map(|b| b.address.ip()).any(|ip| is_ipv6(&ip))
            || self.listeners.iter().any(|l| is_ipv6(&l.vip) || l.mode != ForwardingMode::FullNat);
        if needs_format_3 { self.layout().max(Format::THIRD) } else { self.layout() }
    }
}

impl Default for ClusterSpec {
    /// The empty configuration of a new cluster.
    fn default() -> ClusterSpec {
        ClusterSpec {
            lip_pool: Vec::new(),
            lips_per_director: 2,
            session_copies: SessionCopies::default(),
            listeners: Default::default(),
            groups: Vec::new(),
            owners: Vec::new(),
            sites: Shared::default(),
        }
    }
}

/// A key that a configuration uses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UsedKey {
    /// The key's name.
    pub key: String,
    /// The item that has the key, such as `listener "web"`.
    pub item: String,
    /// The key level that introduced the key or its value.
    pub since: u16,
}

impl fmt::Display for UsedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` of {}", self.key.escape_debug(), self.item)
    }
}

fn collect_above<T: Settings>(
    settings: &T,
    level: u16,
    item: impl Fn() -> String,
    used: &mut Vec<UsedKey>,
) {
    let mut add = |key: &str, since: u16| {
        // The caller lists the keys within a group's health check and backends separately.
        let listed_separately =
            std::ptr::eq(T::section(), &super::keys::GROUP) && matches!(key, "health" | "backend");
        if since > level && !listed_separately {
            used.push(UsedKey { key: key.to_owned(), item: item(), since });
        }
    };
    settings.for_each_newer_key(&mut add);
    settings.unknown().keys().for_each(|key| add(key, KEY_LEVEL + 1));
}
