//! Validates the oldest keys. These rules are frozen, because replaying a stored log must produce the same messages in
//! the same order. New rules belong in `rules.rs`.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use super::validate::{Location, SpecError, Validator, only_udp};
use super::{
    CheckType, DEFAULT_GROUP, HealthSpec, ListenerSpec, NumberSet, ReplicateAfter, check_name,
    closest, format_millis, is_unicast, limits,
};
use crate::flow::Protocol;
use crate::session::ForwardingMode;

/// Once this many errors have been found, the expensive check of every listener against each of its backends is
/// skipped. The configuration is refused anyway.
const ERROR_CUTOFF: usize = 1_000;

/// The maximum number of unknown group names that get a "did you mean" suggestion. The limit bounds the cost, because
/// each such name is compared with every group.
const MAX_SUGGESTIONS: usize = 100;

/// Rewords a frozen message for display.
pub(super) fn reworded(message: &str) -> String {
    let rewordings = [
        ("not there yet", "not supported yet"),
        (" at the most are of use", " at most can be used"),
        (" at the most", " at most"),
        ("which nobody can be reached at", "which is not a usable address"),
    ];
    rewordings.iter().fold(message.to_owned(), |text, (old, new)| text.replace(old, new))
}

impl Validator<'_> {
    /// Returns whether the configuration is within the limits on its size.
    pub(super) fn check_first_keys(&mut self) -> bool {
        self.check_sizes();
        let within_limits = self.errors.is_empty();
        self.check_pool();
        self.check_listeners(within_limits);
        self.check_groups();
        within_limits
    }

    fn add_unsupported(&mut self, location: Location, message: String, hint: &str) {
        self.errors.push(SpecError { location, message, hint: hint.to_owned(), unsupported: true });
    }

    fn name(&mut self, location: Location, subject: &str, name: &str) {
        if let Err(message) = check_name(name) {
            self.add(location, format!("the name of {subject} {message}"), "for example `web-1`");
        }
    }

    fn millis(
        &mut self,
        location: Location,
        subject: String,
        value: u32,
        range: &RangeInclusive<u32>,
    ) {
        if !range.contains(&value) {
            let shown = format_millis;
            let (from, to) = (shown(*range.start()), shown(*range.end()));
            let message = format!("{subject} is {}; it must be from {from} to {to}", shown(value));
            self.add(location, message, "");
        }
    }

    fn number(
        &mut self,
        location: Location,
        subject: String,
        value: u32,
        range: &RangeInclusive<u32>,
    ) {
        if !range.contains(&value) {
            let (from, to) = (range.start(), range.end());
            self.add(location, format!("{subject} is {value}; it must be from {from} to {to}"), "");
        }
    }

    fn check_sizes(&mut self) {
        let backends = self.spec.groups.iter().map(|g| g.backends.len()).sum();
        for (key, subject, count, max) in [
            ("listener", "listeners", self.spec.listeners.len(), limits::LISTENERS),
            ("group", "groups", self.spec.groups.len(), limits::GROUPS),
            ("group", "backends in all groups", backends, limits::BACKENDS),
            (
                "lip-pool",
                "prefixes in the LIP pool",
                self.spec.lip_pool.len(),
                limits::POOL_PREFIXES,
            ),
        ] {
            if count > max {
                let message = format!("{count} {subject}; a cluster has {max} at the most");
                self.add(Location::Cluster(key), message, "spread them over several clusters");
            }
        }
    }

    fn check_pool(&mut self) {
        let spec = self.spec;
        let lips = u32::from(spec.lips_per_director);
        let location = Location::Cluster("lips-per-director");
        self.number(location, "`lips-per-director`".into(), lips, &limits::LIPS_PER_DIRECTOR);
        let mut size = 0u64;
        for (index, prefix) in spec.lip_pool.iter().enumerate() {
            size = size.saturating_add(prefix.size());
            if self.restrictions.only_ipv4_full_nat && !prefix.address().is_ipv4() {
                let message = format!("`lip-pool` holds {prefix}; IPv6 is not there yet");
                self.add_unsupported(
                    Location::LipPool(index),
                    message,
                    "use IPv4 prefixes for now",
                );
            } else if !is_unicast(prefix.address()) || prefix.length() == 0 {
                let message = format!("`lip-pool` holds {prefix}, which are not unicast addresses");
                self.add(Location::LipPool(index), message, "for example \"198.51.100.0/28\"");
            }
            for other in spec.lip_pool.iter().take(index.min(limits::POOL_PREFIXES)) {
                if prefix.overlaps(other) {
                    let message = format!("`lip-pool` holds {prefix} and {other}, which overlap");
                    self.add(Location::LipPool(index), message, "keep the larger one");
                }
            }
        }
        let location = Location::Cluster("lip-pool");
        if size > limits::POOL_ADDRESSES {
            let max = limits::POOL_ADDRESSES;
            let message = format!("`lip-pool` has {size} addresses; {max} at the most are of use");
            self.add(location, message, "use longer prefixes");
        } else if size == 0 && self.listeners_needing_lips().next().is_some() {
            let message = if self.listeners_needing_lips().all(|l| l.protocol.is_proxied()) {
                "`lip-pool` is empty, but directors need LIPs to reach the proxies"
            } else {
                "`lip-pool` is empty, but full-nat listeners need LIPs"
            };
            let message = message.to_owned();
            self.add(location, message, "for example lip-pool = [\"198.51.100.0/28\"]");
        } else if size > 0 && size < u64::from(lips) {
            let message =
                format!("`lip-pool` has {size} addresses; one director alone needs {lips}");
            self.add(location, message, "use a shorter prefix, or fewer `lips-per-director`");
        }
    }

    /// The listeners that use a LIP as source address, either in place of the client's address or for a tunnel.
    fn listeners_needing_lips(&self) -> impl Iterator<Item = &ListenerSpec> {
        let all = self.restrictions.only_ipv4_full_nat;
        let needs = |mode| matches!(mode, ForwardingMode::FullNat | ForwardingMode::DsrTunnel);
        self.spec.listeners.iter().filter(move |l| all || needs(l.mode))
    }

    fn pool_prefix_containing(&self, address: IpAddr) -> Option<crate::prefix::Prefix> {
        let pool = self.spec.lip_pool.iter().take(limits::POOL_PREFIXES);
        pool.copied().find(|prefix| prefix.contains(address))
    }

    fn check_listeners(&mut self, within_limits: bool) {
        let spec = self.spec;
        let groups: HashSet<&str> = spec.groups.iter().map(|g| g.name.as_str()).collect();
        let mut names = HashSet::new();
        let with_sites = spec.listeners_with_sites();
        let mut suggestions = 0..MAX_SUGGESTIONS;
        let mut endpoints: HashMap<(IpAddr, u16, Protocol), &str> = HashMap::new();
        for (index, listener) in spec.listeners.iter().enumerate() {
            let ListenerSpec { name, vip, port, protocol, group, .. } = listener;
            let location = |key| Location::Listener(index, key);
            self.name(location("name"), "a listener", name);
            if !names.insert(name) {
                let message = format!("two listeners are called \"{name}\"");
                self.add(location("name"), message, "listener names must be unique");
            }
            self.check_vip(index, listener);
            let subject = format!("the port of listener \"{name}\"");
            self.number(location("port"), subject, u32::from(*port), &limits::PORT);
            if listener.options.ports.is_none()
                && let Some(other) = endpoints.insert((*vip, *port, listener.transport()), name)
            {
                let endpoint = SocketAddr::new(*vip, *port);
                let message =
                    format!("listeners \"{other}\" and \"{name}\" are both {protocol} {endpoint}");
                self.add(
                    location("port"),
                    message,
                    "give one of them another VIP, port or protocol",
                );
            }
            if group.is_empty() && protocol.is_proxied() {
                if !listener.can_omit_group() && !with_sites.contains(name.as_str()) {
                    let message =
                        format!("listener \"{name}\" has no `group`, `redirect`, rule or site");
                    self.add(location("group"), message, "set one of them, or remove the listener");
                }
            } else if !groups.contains(group.as_str()) {
                let message =
                    format!("listener \"{name}\" sends to group \"{group}\", which does not exist");
                let candidates = spec.groups.iter().take(limits::GROUPS).map(|g| g.name.as_str());
                let hint = match suggestions.next().and_then(|_| closest(group, candidates)) {
                    _ if group == DEFAULT_GROUP => {
                        "set the listener's `group`, or add a group named \"default\"".to_owned()
                    }
                    Some(suggestion) => format!("did you mean \"{suggestion}\"?"),
                    None => "add a [[group]] of this name".to_owned(),
                };
                self.add(location("group"), message, hint);
            }
            // Proxies connect to backends from their own addresses, so the rules of the modes do not apply.
            if !self.restrictions.only_ipv4_full_nat && !protocol.is_proxied() {
                self.check_forwarding(index, listener);
                if within_limits && self.errors.len() < ERROR_CUTOFF {
                    self.check_backends(listener);
                }
            }
            if self.restrictions.only_ipv4_full_nat && listener.mode != ForwardingMode::FullNat {
                let mode = match listener.mode {
                    ForwardingMode::Dnat => "dnat",
                    ForwardingMode::DsrL2 => "dsr-l2",
                    _ => "dsr-tunnel",
                };
                let message = format!("mode \"{mode}\" of listener \"{name}\" is not there yet");
                self.add_unsupported(location("mode"), message, "only `full-nat` is supported");
            }
            if let ReplicateAfter::Millis(millis) = listener.replicate_after {
                let subject = format!("`replicate-after` of listener \"{name}\"");
                self.millis(
                    location("replicate-after"),
                    subject,
                    millis,
                    &limits::REPLICATE_AFTER_MS,
                );
            }
            let subject = format!("`idle-timeout` of listener \"{name}\"");
            let idle = listener.idle_timeout_ms;
            self.millis(location("idle-timeout"), subject, idle, &limits::IDLE_TIMEOUT_MS);
        }
    }

    fn check_vip(&mut self, index: usize, listener: &ListenerSpec) {
        let ListenerSpec { name, vip, .. } = listener;
        let location = Location::Listener(index, "vip");
        if self.restrictions.only_ipv4_full_nat && !vip.is_ipv4() {
            let message =
                format!("VIP {vip} of listener \"{name}\": IPv6 listeners are not there yet");
            self.add_unsupported(location, message, "use an IPv4 VIP for now");
        } else if !is_unicast(*vip) {
            let message = format!("VIP {vip} of listener \"{name}\" is not a unicast address");
            self.add(location, message, "for example \"203.0.113.10\"");
        } else if let Some(prefix) = self.pool_prefix_containing(*vip) {
            let message =
                format!("VIP {vip} of listener \"{name}\" lies in the LIP pool ({prefix})");
            self.add(
                location,
                message,
                "VIPs and LIPs must be different addresses: move one of them",
            );
        }
    }

    fn check_groups(&mut self) {
        let spec = self.spec;
        let only_udp = only_udp(spec);
        let vips: HashSet<IpAddr> = spec.listeners.iter().map(|l| l.vip).collect();
        let mut names = HashSet::new();
        for (index, group) in spec.groups.iter().enumerate() {
            let name = &group.name;
            self.name(Location::Group(index, "name"), "a group", name);
            if !names.insert(name) {
                let message = format!("two groups are called \"{name}\"");
                self.add(Location::Group(index, "name"), message, "group names must be unique");
            }
            let only_udp = only_udp.get(name.as_str()) == Some(&true);
            self.check_health(&group.health, &format!("group \"{name}\""), only_udp, |key| {
                Location::Group(index, key)
            });
            let mut backends = HashSet::new();
            let mut addresses: HashMap<SocketAddr, &str> = HashMap::new();
            for (backend_index, backend) in group.backends.iter().enumerate() {
                let location = |key| Location::Backend(index, backend_index, key);
                let full_name = format!("{name}/{}", backend.name);
                self.name(location("name"), "a backend", &backend.name);
                if !backends.insert(&backend.name) {
                    let message = format!("two backends are called \"{full_name}\"");
                    self.add(
                        location("name"),
                        message,
                        "backend names must be unique within a group",
                    );
                }
                if let Some(other) = addresses.insert(backend.address, &backend.name) {
                    let message = format!(
                        "backends \"{name}/{other}\" and \"{full_name}\" are both {}",
                        super::endpoint_text(backend.address)
                    );
                    self.add(location("address"), message, "use one backend with a larger weight");
                }
                self.check_backend_address(location("address"), &full_name, backend.address, &vips);
                let weight = u32::from(backend.weight);
                if !limits::WEIGHT.contains(&weight) {
                    let subject = format!("the weight of backend \"{full_name}\"");
                    self.number(location("weight"), subject, weight, &limits::WEIGHT);
                }
            }
        }
    }

    fn check_backend_address(
        &mut self,
        location: Location,
        name: &str,
        address: SocketAddr,
        vips: &HashSet<IpAddr>,
    ) {
        let ip = address.ip();
        if self.restrictions.only_ipv4_full_nat && !ip.is_ipv4() {
            let message =
                format!("backend \"{name}\" is {address}; IPv6 backends are not there yet");
            self.add_unsupported(location, message, "use an IPv4 address for now");
        } else if !is_unicast(ip) || address.port() == 0 && self.restrictions.only_first_keys {
            let message =
                format!("backend \"{name}\" is {address}, which nobody can be reached at");
            self.add(location, message, "use a unicast address and a port from 1 to 65535");
        } else if vips.contains(&ip) {
            let message = format!("backend \"{name}\" is {address}, but {ip} is a VIP");
            self.add(location, message, "its packets would come back to the directors");
        } else if let Some(prefix) = self.pool_prefix_containing(ip) {
            let message =
                format!("backend \"{name}\" is {address}, inside the LIP pool ({prefix})");
            self.add(location, message, "its packets would come back to the directors");
        }
    }

    /// Checks a health check. `item` describes the group or backend that has the check.
    pub(super) fn check_health(
        &mut self,
        health: &HealthSpec,
        item: &str,
        only_udp: bool,
        location: impl Fn(&'static str) -> Location,
    ) {
        let subject = |key: &str| format!("health `{key}` of {item}");
        self.millis(
            location("interval"),
            subject("interval"),
            health.interval_ms,
            &limits::HEALTH_INTERVAL_MS,
        );
        self.millis(
            location("timeout"),
            subject("timeout"),
            health.timeout_ms,
            &limits::HEALTH_TIMEOUT_MS,
        );
        if health.timeout_ms > health.interval_ms && self.restrictions.only_short_timeouts {
            let (timeout, interval) = (health.timeout_ms, health.interval_ms);
            let message = format!(
                "{} ({}) is longer than its `interval` ({})",
                subject("timeout"),
                format_millis(timeout),
                format_millis(interval)
            );
            self.add(location("timeout"), message, "a check must end before the next one begins");
        }
        self.number(
            location("rise"),
            subject("rise"),
            u32::from(health.rise),
            &limits::HEALTH_COUNT,
        );
        self.number(
            location("fall"),
            subject("fall"),
            u32::from(health.fall),
            &limits::HEALTH_COUNT,
        );
        if health.check.port == Some(0) {
            self.add(location("port"), format!("{} is 0", subject("port")), "use 1 to 65535");
        }
        let super::HealthCheck {
            kind: CheckType::Http | CheckType::Https,
            port,
            path,
            host,
            status,
            ..
        } = &health.check
        else {
            return;
        };
        // A value must not be able to terminate the request line or a header (RFC 9112 section 11).
        let bad = |c: char| c.is_control() || c.is_whitespace() || !c.is_ascii();
        if !path.starts_with('/') || path.contains(bad) {
            let message = format!("{} is \"{}\"", subject("path"), path.escape_debug());
            self.add(location("path"), message, "it must begin with `/` and contain no spaces");
        }
        if let Some(host) = host.as_deref().filter(|host| host.is_empty() || host.contains(bad)) {
            let message = format!("{} is \"{}\"", subject("host"), host.escape_debug());
            self.add(location("host"), message, "write a host name");
        }
        if let Some(status) = status.as_ref().and_then(NumberSet::only) {
            self.number(
                location("status"),
                subject("status"),
                u32::from(status),
                &limits::HTTP_STATUS,
            );
        }
        if port.is_none() && only_udp {
            let message =
                format!("{item} serves UDP only, but is checked by HTTP on the same port");
            self.add(location("health"), message, "set `port` to a port that serves HTTP");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{BackendSpec, ClusterSpec, GroupSpec, Restrictions, validate_for};
    use crate::format::Format;

    #[test]
    fn messages_keep_their_wording_and_order() {
        let mut group = GroupSpec::new("g");
        group.backends.push(BackendSpec::new("b", "0.0.0.0:80".parse().unwrap()));
        let listener =
            ListenerSpec::new("l", "2001:db8::1".parse().unwrap(), 0, Protocol::Tcp, "h");
        let spec = ClusterSpec {
            lip_pool: vec!["10.0.0.0/15".parse().unwrap()],
            listeners: [listener].into(),
            groups: vec![group],
            ..ClusterSpec::default()
        };
        let restrictions = Restrictions {
            only_ipv4_full_nat: true,
            only_first_keys: true,
            only_short_timeouts: true,
        };
        let errors = validate_for(&spec, Format::FIRST, restrictions);
        let expected = [
            "`lip-pool` has 131072 addresses; 65536 at the most are of use",
            "VIP 2001:db8::1 of listener \"l\": IPv6 listeners are not there yet",
            "the port of listener \"l\" is 0; it must be from 1 to 65535",
            "listener \"l\" sends to group \"h\", which does not exist",
            "backend \"g/b\" is 0.0.0.0:80, which nobody can be reached at",
        ];
        assert_eq!(Vec::from_iter(errors.iter().map(|error| error.message.as_str())), expected);
        assert_eq!(errors[0].text(), "`lip-pool` has 131072 addresses; 65536 at most can be used");
    }
}
