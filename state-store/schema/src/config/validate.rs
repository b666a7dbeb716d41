//! Validates a cluster configuration against the rules that do not depend on the state of a running cluster.
//!
//! The parsers apply the rules to files. The control group applies the same rules to changes from the admin API, so the
//! rules cannot be bypassed. Validation is deterministic and takes linear time, except for the checks of the few
//! prefixes in the LIP pool.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use super::forwarding::is_unicast;
use super::values::check_name;
use super::{
    CheckType, ClusterSpec, DEFAULT_GROUP, HealthSpec, ListenerSpec, NumberSet, ReplicateAfter,
    closest, format_millis, limits,
};
use crate::flow::Protocol;
use crate::format::Format;
use crate::session::ForwardingMode;

/// Once this many errors have been found, the expensive check of every listener against each of its backends is
/// skipped. The configuration is refused anyway.
const ERROR_CUTOFF: usize = 1_000;

/// The maximum number of unknown group names that get a "did you mean" suggestion. The limit bounds the cost, because
/// each such name is compared with every group.
const MAX_SUGGESTIONS: usize = 100;

/// A rule that the configuration breaks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SpecError {
    /// The location of the error.
    pub location: Location,
    /// A description of the error that names every object involved.
    pub message: String,
    /// A hint on how to fix the error. The hint may be empty.
    pub hint: String,
    /// Whether the only problem is that Holdfast does not support the feature yet.
    pub unsupported: bool,
}

impl SpecError {
    /// Returns the message to display, which is `message` with some phrases reworded. The wording of `message` itself
    /// must not change. In clusters at format 1, `message` is part of the replicated state, and that state must be
    /// identical on directors that run different releases.
    pub fn text(&self) -> String {
        let rewordings = [
            ("not there yet", "not supported yet"),
            (" at the most are of use", " at most can be used"),
            (" at the most", " at most"),
            ("which nobody can be reached at", "which is not a usable address"),
        ];
        rewordings.iter().fold(self.message.clone(), |text, (old, new)| text.replace(old, new))
    }
}

impl fmt::Display for SpecError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text())
    }
}

/// A location in a [`ClusterSpec`]. The numbers are indexes into its lists, and the string is the name of a TOML key.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Location {
    /// A top-level key.
    Cluster(&'static str),
    /// A prefix of the LIP pool.
    LipPool(usize),
    /// A listener's key.
    Listener(usize, &'static str),
    /// A rule's key. The indexes are those of the listener and of the rule within the listener.
    Rule(usize, usize, &'static str),
    /// A key of a group or of its health check.
    Group(usize, &'static str),
    /// A backend's key. The indexes are those of the group and of the backend within the group.
    Backend(usize, usize, &'static str),
    /// A discovery source's key. The indexes are those of the group and of the source within the group.
    Discovery(usize, usize, &'static str),
    /// A configuration key of the owner with this index.
    Owner(usize, &'static str),
}

impl Location {
    /// The location of another key of the same table. The empty key stands for the table's header.
    pub fn with_key(self, key: &'static str) -> Location {
        match self {
            Location::Cluster(_) | Location::LipPool(_) => self,
            Location::Listener(index, _) => Location::Listener(index, key),
            Location::Rule(listener, index, _) => Location::Rule(listener, index, key),
            Location::Group(index, _) => Location::Group(index, key),
            Location::Backend(group, index, _) => Location::Backend(group, index, key),
            Location::Discovery(group, index, _) => Location::Discovery(group, index, key),
            Location::Owner(index, _) => Location::Owner(index, key),
        }
    }
}

/// Returns an error for every rule that the configuration breaks. The list is empty if the configuration is valid.
pub fn validate(spec: &ClusterSpec) -> Vec<SpecError> {
    validate_for(spec, Format::NEWEST)
}

/// Returns an error for every rule that the configuration breaks in a cluster of this format.
pub fn validate_for(spec: &ClusterSpec, format: Format) -> Vec<SpecError> {
    let mut validator = Validator { spec, format, errors: Vec::new() };
    validator.check_sizes();
    let within_limits = validator.errors.is_empty();
    validator.check_pool();
    validator.check_listeners(within_limits);
    validator.check_groups();
    if format >= Format::FOURTH {
        validator.check_newer_keys();
        validator.check_patterns_and_steps();
        validator.check_tracking();
    }
    if within_limits {
        validator.check_owners();
    }
    validator.errors
}

/// Returns warnings about settings that are valid but probably unintended.
pub fn warnings(spec: &ClusterSpec) -> Vec<SpecError> {
    let mut validator = Validator { spec, format: Format::NEWEST, errors: Vec::new() };
    validator.check_list_families();
    validator.check_passive_ftp();
    let tracked = super::health_rules::tracked_groups(spec);
    let only_udp = only_udp(spec);
    for (index, group) in spec.groups.iter().enumerate() {
        let name = &group.name;
        let accepts_sessions = |b: &super::BackendSpec| b.weight > 0 && !b.draining;
        if !group.discovery.is_empty() {
            // The group may have discovered backends.
        } else if group.backends.is_empty() {
            validator.add(
                Location::Group(index, "name"),
                format!("group \"{name}\" has no backends"),
                "new sessions of its listeners are dropped",
            );
        } else if !group.backends.iter().any(accepts_sessions) {
            validator.add(
                Location::Group(index, "name"),
                format!("every backend of group \"{name}\" has weight 0 or is draining"),
                "new sessions of its listeners are dropped",
            );
        }
        if !only_udp.contains_key(name.as_str()) && !tracked.contains(name.as_str()) {
            let message = format!("no listener uses group \"{name}\"");
            validator.add(
                Location::Group(index, "name"),
                message,
                "use it in a listener, or remove it",
            );
        } else if (group.health.check.kind, group.health.check.port) == (CheckType::Tcp, None)
            && group.health.check.track.is_none()
            && only_udp.get(name.as_str()) == Some(&true)
        {
            let message = format!(
                "group \"{name}\" serves UDP only, but is checked by TCP connections to the same port"
            );
            let hint = "set a port that accepts TCP: health = { type = \"tcp\", port = ... }, or type = \"udp\"";
            validator.add(Location::Group(index, "health"), message, hint);
        }
    }
    validator.warn_about_check_targets();
    validator.warn_about_unverified_servers();
    validator.warn_about_proxied_listeners();
    validator.errors
}

/// For each group that a listener uses, returns whether all of the group's listeners are UDP, keyed by group name.
fn only_udp(spec: &ClusterSpec) -> HashMap<&str, bool> {
    let mut groups = HashMap::new();
    for listener in &spec.listeners {
        for group in listener.groups() {
            *groups.entry(group).or_insert(true) &= listener.transport() == Protocol::Udp;
        }
    }
    groups
}

pub(super) struct Validator<'s> {
    pub(super) spec: &'s ClusterSpec,
    format: Format,
    errors: Vec<SpecError>,
}

impl Validator<'_> {
    /// Whether the cluster's format is older than 3. In that case, some directors may lack the features of format 3.
    fn is_before_format_3(&self) -> bool {
        self.format < Format::THIRD
    }

    pub(super) fn add(&mut self, location: Location, message: String, hint: impl Into<String>) {
        self.errors.push(SpecError { location, message, hint: hint.into(), unsupported: false });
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
            if self.is_before_format_3() && !prefix.address().is_ipv4() {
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
            let message = match self.listeners_needing_lips().all(|l| l.protocol.is_proxied()) {
                true => "`lip-pool` is empty, but directors need LIPs to reach the proxies",
                false => "`lip-pool` is empty, but full-nat listeners need LIPs",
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
        let before = self.is_before_format_3();
        let needs = |mode| matches!(mode, ForwardingMode::FullNat | ForwardingMode::DsrTunnel);
        self.spec.listeners.iter().filter(move |l| before || needs(l.mode))
    }

    fn pool_prefix_containing(&self, address: IpAddr) -> Option<crate::prefix::Prefix> {
        let pool = self.spec.lip_pool.iter().take(limits::POOL_PREFIXES);
        pool.copied().find(|prefix| prefix.contains(address))
    }

    fn check_listeners(&mut self, within_limits: bool) {
        let spec = self.spec;
        let groups: HashSet<&str> = spec.groups.iter().map(|g| g.name.as_str()).collect();
        let mut names = HashSet::new();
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
                if listener.default_group().is_some() {
                    let message = format!("listener \"{name}\" has no `group`, `redirect` or rule");
                    self.add(location("group"), message, "set one of them");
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
            if !self.is_before_format_3() && !protocol.is_proxied() {
                self.check_forwarding(index, listener);
                if within_limits && self.errors.len() < ERROR_CUTOFF {
                    self.check_backends(listener);
                }
            }
            if self.is_before_format_3() && listener.mode != ForwardingMode::FullNat {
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
        if self.is_before_format_3() && !vip.is_ipv4() {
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
        if self.is_before_format_3() && !ip.is_ipv4() {
            let message =
                format!("backend \"{name}\" is {address}; IPv6 backends are not there yet");
            self.add_unsupported(location, message, "use an IPv4 address for now");
        } else if !is_unicast(ip) || address.port() == 0 && self.format < Format::FOURTH {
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
        if health.timeout_ms > health.interval_ms {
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
