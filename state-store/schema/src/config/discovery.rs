//! Declares the keys of a discovery source, from which a group gets backends that the cluster file does not list.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::keys::{Kind, Only, Section};
use super::settings::{nested_table, section, settings};
use super::value::keywords;
use super::values::{ValueError, problem};
use super::{Fields, Keys, Setting, Settings, Value, limits};

/// The keys of a `[[group.discovery]]` in a cluster file.
pub static DISCOVERY: Section = Section {
    title: "[[group.discovery]]",
    intro: "A source of backends for the preceding `[[group]]`. See docs/how-to/groups.md#discovery.",
    parts: &[DiscoverySpec::KEYS],
    unsupported: &[],
};

const DNS: &[Only] = &[Only::Is("type", &["dns", "srv"])];
const ETCD: &[Only] = &[Only::Is("type", &["etcd"])];

settings! {
    /// A source of backends.
    pub struct DiscoverySpec {
        /// The source's name, unique within the group.
        "name" name: String = String::new() => Kind::Name, required();
        /// The kind of source. `dns`: the addresses of a host name. `srv`: the targets of a DNS SRV record. `etcd`: the
        /// values under a key prefix. `file`: the lines of a file on the directors.
        #[serde(rename = "type")]
        "type" kind: DiscoveryType = DiscoveryType::Dns => Kind::OneOf(DiscoveryType::WORDS);
        /// The weight of each discovered backend, unless the source gives a weight.
        "weight" weight: u16 = 100 => Kind::Integer(limits::WEIGHT);
    }
    since 4 {
        /// The DNS name to resolve.
        "host" host: Option<String> => Kind::Text, only(DNS), absent("an error");
        /// The port of each discovered backend, unless the source gives a port.
        "port" port: Option<u16> => Kind::Integer(limits::PORT), only(&[Only::Is("type", &["dns", "etcd", "file"])]),
            absent("the backends have no port of their own");
        /// Whether the discovered backends are backup backends.
        "backup" backup: bool => Kind::Bool;
        /// The `max-connections` of each discovered backend.
        "max-connections" max_connections: Option<u32> => Kind::Integer(limits::CONNECTIONS), absent("no limit");
        /// If `true`, the discovered backends receive no new sessions. Existing sessions continue.
        "drain" draining: bool => Kind::Bool;
        /// The addresses to look up. `auto`: those of each family that all the group's listeners can reach. `ipv4`: A
        /// records. `ipv6`: AAAA records.
        "family" family: AddressFamily => Kind::OneOf(AddressFamily::WORDS), only(DNS);
        /// The name servers to query, each as `ADDRESS` or `ADDRESS:PORT`.
        "resolvers" resolvers: Vec<String> => Kind::Texts, only(DNS),
            absent("the leader's `/etc/hosts` and `/etc/resolv.conf` apply");
        /// The client URLs of the etcd cluster, such as `http://10.0.0.5:2379`.
        "endpoints" endpoints: Vec<String> => Kind::Texts, only(ETCD), absent("an error");
        /// The prefix of the etcd keys whose values are the backends.
        "prefix" prefix: Option<String> => Kind::Text, only(ETCD), absent("an error");
        /// The PEM file in `discovery-dir` with the CA certificates for `https` endpoints.
        "ca-file" ca_file: Option<String> => Kind::Text, only(ETCD), absent("only `http` endpoints are allowed");
        /// The PEM file in `discovery-dir` with the client certificate for etcd.
        "certificate-file" certificate_file: Option<String> => Kind::Text,
            only(&[Only::Is("type", &["etcd"]), Only::With("ca-file")]), absent("no client certificate");
        /// The PEM file in `discovery-dir` with the client certificate's private key.
        "key-file" key_file: Option<String> => Kind::Text,
            only(&[Only::Is("type", &["etcd"]), Only::With("certificate-file")]), absent("no client certificate");
        /// The file in `discovery-dir` that lists the backends.
        "file" file: Option<String> => Kind::Text, only(&[Only::Is("type", &["file"])]), absent("an error");
        /// The longest time between two queries. A DNS name is resolved earlier if its TTL is shorter.
        "interval" interval_ms: Option<u32> => Kind::Millis(limits::DISCOVERY_INTERVAL_MS),
            absent("`\"5m\"` for `dns` and `srv`, `\"1s\"` for `etcd` and `file`");
    }
    since 6 {
        /// The `priority` of each discovered backend.
        "priority" priority: u16 => Kind::Integer(limits::PRIORITY);
        /// The addresses of single discovered backends that receive no new sessions. A `drain-deadline` may follow an
        /// address, as in `"10.0.0.5:80 30s"`.
        "drained" drained: Vec<String> => Kind::Texts, absent("`drain` applies");
    }
    since 8 {
        /// How long the backends of a source that lists nothing stay in reserve.
        "remove-after" remove_after_ms: Option<u32> => Kind::Millis(limits::REMOVE_AFTER_MS),
            absent("`\"30s\"`");
    }
    other {
        /// See [`Settings::unknown`].
        #[serde(skip)]
        unknown: Fields,
    }
}

impl Settings for DiscoverySpec {
    section!(DISCOVERY);

    fn conflict(&self, key: &str) -> Option<ValueError> {
        let value = self.get(key)?;
        let items = match &value {
            Value::List(items) => items.as_slice(),
            single => std::slice::from_ref(single),
        };
        items.iter().filter_map(Value::as_text).find_map(|text| {
            let (cause, hint) = text_problem(key, text)?;
            Some(problem(format!("has \"{}\", which {cause}", text.escape_debug()), hint))
        })
    }
}

/// Parses an item of `drained` into an address and a deadline in milliseconds.
fn parse_drained(text: &str) -> Option<(SocketAddr, Option<u32>)> {
    let Some((address, deadline)) = text.split_once(' ') else {
        return Some((super::parse_endpoint(text).ok()?, None));
    };
    let deadline_ms =
        super::parse_millis(deadline).ok().filter(|ms| limits::DRAIN_DEADLINE_MS.contains(ms))?;
    Some((super::parse_endpoint(address).ok()?, Some(deadline_ms)))
}

/// The cause and the remedy, if `text` is not valid for a key.
fn text_problem(key: &str, text: &str) -> Option<(&'static str, &'static str)> {
    match key {
        "host" if text.parse::<IpAddr>().is_ok() => {
            Some(("is an address", "declare it as a [[group.backend]]"))
        }
        "host" if !is_dns_name(text) => {
            Some(("is not a DNS name", "for example \"app.example.com\"; a port belongs in `port`"))
        }
        "drained" if parse_drained(text).is_none() => Some((
            "is not an address with an optional deadline of at most 7 days",
            "for example \"10.0.0.5:80\" or \"10.0.0.5:80 30s\"",
        )),
        "resolvers" if resolver_address(text).is_none() => {
            Some(("is not an address", "for example \"10.0.0.53\" or \"10.0.0.53:8600\""))
        }
        "endpoints" if EtcdEndpoint::parse(text).is_none() => Some((
            "is not the URL of an etcd server",
            "write http://HOST:PORT or https://HOST:PORT",
        )),
        "prefix" if text.is_empty() => {
            Some(("matches every key", "for example \"/services/web/\""))
        }
        "file" | "ca-file" | "certificate-file" | "key-file" if !is_relative_name(text) => Some((
            "is not a name within `discovery-dir`",
            "put the file into that folder on every director, and name it without a leading `/` and without `..`",
        )),
        _ => None,
    }
}

/// Whether a text is a DNS name (RFC 1035 section 2.3.4). Underscores are allowed, because SRV names contain them.
fn is_dns_name(text: &str) -> bool {
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    let is_label = |label: &str| {
        (1..=limits::NAME_CHARS).contains(&label.len())
            && !label.starts_with('-')
            && label.chars().all(is_allowed)
    };
    name.len() <= 253 && name.split('.').all(is_label)
}

fn is_relative_name(text: &str) -> bool {
    !text.contains(char::is_control) && text.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

fn resolver_address(text: &str) -> Option<SocketAddr> {
    let address = SocketAddr::from_value(&Value::text(text))?;
    Some(if address.port() == 0 { SocketAddr::new(address.ip(), 53) } else { address })
}

impl DiscoverySpec {
    /// Returns the address's drain deadline in milliseconds: `Some(None)` if the drain has no deadline, and `None` if
    /// `drained` does not list the address.
    pub fn drain_of(&self, address: SocketAddr) -> Option<Option<u32>> {
        self.drains().find(|(listed, _)| *listed == address).map(|(_, deadline_ms)| deadline_ms)
    }

    /// The addresses in `drained`, with their deadlines in milliseconds.
    pub(super) fn drains(&self) -> impl Iterator<Item = (SocketAddr, Option<u32>)> {
        self.drained.iter().filter_map(|text| parse_drained(text))
    }

    /// Lists an address in `drained`.
    pub fn drain(&mut self, address: SocketAddr, deadline_ms: Option<u32>) {
        if self.drain_of(address) != Some(deadline_ms) {
            self.undrain(address);
            let deadline = deadline_ms.map(|ms| format!(" {}", super::format_millis(ms)));
            self.drained.push(super::endpoint_text(address) + &deadline.unwrap_or_default());
        }
    }

    /// Removes an address from `drained`.
    pub fn undrain(&mut self, address: SocketAddr) {
        self.drained.retain(|text| parse_drained(text).is_none_or(|(listed, _)| listed != address));
    }

    /// Whether an item of `drained` has a deadline.
    pub(super) fn has_drain_deadline(&self) -> bool {
        self.drains().any(|(_, deadline_ms)| deadline_ms.is_some())
    }

    /// The DNS name, key prefix or file name that the source queries.
    pub fn target(&self) -> &str {
        [&self.host, &self.prefix, &self.file]
            .into_iter()
            .find_map(Option::as_deref)
            .unwrap_or_default()
    }

    /// The addresses of `resolvers`.
    pub fn resolver_addresses(&self) -> Vec<SocketAddr> {
        self.resolvers.iter().filter_map(|text| resolver_address(text)).collect()
    }

    /// The longest time between two queries, in milliseconds.
    pub fn longest_interval_ms(&self) -> u32 {
        self.interval_ms.unwrap_or(match self.kind {
            DiscoveryType::Dns | DiscoveryType::Srv => 300_000,
            DiscoveryType::Etcd | DiscoveryType::File => 1_000,
        })
    }
}

/// One item of `endpoints`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EtcdEndpoint {
    /// Whether the scheme is `https`.
    pub tls: bool,
    /// A DNS name, or an IP address without brackets.
    pub host: String,
    /// The port; 2379 if the URL has none.
    pub port: u16,
}

impl EtcdEndpoint {
    /// Parses a URL that has no user, path or query.
    pub fn parse(url: &str) -> Option<EtcdEndpoint> {
        let (scheme, rest) =
            url.split_once("://").filter(|(scheme, _)| matches!(*scheme, "http" | "https"))?;
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let (host, port) = match rest.rsplit_once(':').filter(|_| !rest.ends_with(']')) {
            Some((host, port)) => (host, port.parse().ok().filter(|port| *port != 0)?),
            None => (rest, 2379),
        };
        let host = match host.strip_prefix('[') {
            Some(bracketed) => {
                bracketed.strip_suffix(']').filter(|ip| ip.parse::<Ipv6Addr>().is_ok())?
            }
            None => Some(host).filter(|host| is_dns_name(host))?,
        };
        Some(EtcdEndpoint { tls: scheme == "https", host: host.to_owned(), port })
    }
}

nested_table!(DiscoverySpec);

/// The kinds of discovery source.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub enum DiscoveryType {
    /// The A and AAAA records of a host name.
    Dns,
    /// A DNS SRV record.
    Srv,
    /// The values under a key prefix in etcd.
    Etcd,
    /// A file on the directors.
    File,
}

keywords!(DiscoveryType { Dns = "dns", Srv = "srv", Etcd = "etcd", File = "file", });

/// The address families that a DNS source looks up.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AddressFamily {
    /// Each family that all the group's listeners can reach.
    #[default]
    Auto,
    /// IPv4 only.
    Ipv4,
    /// IPv6 only.
    Ipv6,
}

keywords!(AddressFamily { Auto = "auto", Ipv4 = "ipv4", Ipv6 = "ipv6", });
