//! Defines the description of services that every reader produces. Its values may still be outside Holdfast's limits,
//! and its addresses may be unusable in a cluster.

use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;

use holdfast_schema::config::{
    CheckType, HealthCheck, HealthSpec, ListenerOptions, NoBackend, NumberSet, limits,
};
use holdfast_schema::flow::Protocol;
use holdfast_schema::prefix::Prefix;
use holdfast_schema::session::ForwardingMode;

use super::statement::Origin;
use super::values;

#[derive(Default)]
pub struct Model {
    pub services: Vec<Service>,
    pub pools: Vec<Pool>,
}

/// An address as the file gives it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Host {
    /// An address, which may be a wildcard or a loopback address.
    Address(IpAddr),
    /// A DNS name.
    Name(String),
    /// The destinations of packets with this firewall mark.
    Mark { mark: u32, ipv6: bool },
    /// A text that cannot be resolved, such as a variable or the path of a unix socket.
    Unknown(String),
}

impl Host {
    pub fn parse(text: &str) -> Host {
        let is_label = |label: &str| {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
            (1..=limits::NAME_CHARS).contains(&label.len()) && label.chars().all(is_allowed)
        };
        let name = text.strip_suffix('.').unwrap_or(text);
        let has_letter = name.contains(|c: char| c.is_ascii_alphabetic());
        match values::address(text) {
            Some(address) => Host::Address(address),
            None if matches!(text, "" | "*") => Host::Address(Ipv4Addr::UNSPECIFIED.into()),
            None if text == "localhost" => Host::Address(Ipv4Addr::LOCALHOST.into()),
            None if has_letter && name.len() <= 253 && name.split('.').all(is_label) => {
                Host::Name(text.to_ascii_lowercase())
            }
            None => Host::Unknown(super::text::excerpt([text])),
        }
    }
}

/// An address on which a service accepts clients.
#[derive(Clone, Debug)]
pub struct Front {
    pub origin: Origin,
    pub host: Host,
    pub ports: NumberSet,
    pub protocol: Protocol,
    /// Whether the program terminates TLS on this address.
    pub tls: bool,
}

impl Front {
    /// A front with one port. Port 0 stands for all ports.
    pub fn new(origin: Origin, host: Host, port: u16, protocol: Protocol) -> Front {
        let all = NumberSet::new([1..=u16::MAX]).filter(|_| port == 0);
        Front { origin, host, ports: all.unwrap_or(NumberSet::single(port)), protocol, tls: false }
    }
}

/// One of the rules that admit clients. Within a phase, the first matching rule decides, and a client that matches no
/// rule is admitted. A client must be admitted in every phase.
#[derive(Clone, Debug)]
pub struct Rule {
    /// A number below [`Rule::PHASES`].
    pub phase: usize,
    pub allow: bool,
    /// Whether the rule matches the clients that are outside the prefixes.
    pub negated: bool,
    pub prefixes: Rc<[Prefix]>,
}

impl Rule {
    pub const PHASES: usize = 6;
}

/// Fronts that share their settings and servers. It becomes one listener for each address and protocol.
#[derive(Clone, Debug)]
pub struct Service {
    pub origin: Origin,
    /// The name in the file, or an empty text.
    pub name: String,
    pub fronts: Vec<Front>,
    /// An index into [`Model::pools`].
    pub pool: usize,
    pub mode: ForwardingMode,
    /// The options. The builder removes those that do not apply to a listener's protocol.
    pub options: ListenerOptions,
    pub tcp_idle_ms: Option<u32>,
    pub udp_idle_ms: Option<u32>,
    /// The length of the prefix whose clients share a backend, in either address family.
    pub persistence_prefix: Option<u8>,
    pub rules: Vec<Rule>,
    /// Whether the program proxies HTTP requests instead of connections.
    pub http: bool,
    /// Whether the program connects to the servers with TLS.
    pub server_tls: bool,
}

impl Service {
    pub fn new(origin: Origin, name: &str, pool: usize) -> Service {
        Service {
            origin,
            name: name.chars().take(limits::NAME_CHARS).collect(),
            fronts: Vec::new(),
            pool,
            mode: ForwardingMode::FullNat,
            // None of the programs lets a client wait when no server is available.
            options: ListenerOptions { no_backend: NoBackend::Reject, ..Default::default() },
            tcp_idle_ms: None,
            udp_idle_ms: None,
            persistence_prefix: None,
            rules: Vec::new(),
            http: false,
            server_tls: false,
        }
    }
}

/// A set of servers. It becomes a group.
#[derive(Clone, Debug, Default)]
pub struct Pool {
    pub origin: Origin,
    /// The name in the file. If it is empty, the group is named after its first listener.
    pub name: String,
    pub servers: Vec<Server>,
    pub min_healthy: Option<u32>,
    pub slow_start_ms: u32,
}

#[derive(Clone, Debug)]
pub struct Server {
    pub origin: Origin,
    /// The name in the file, or an empty text.
    pub name: String,
    pub host: Host,
    /// 0 stands for the port that the client used.
    pub port: u16,
    pub weight: u32,
    pub backup: bool,
    pub drain: bool,
    pub max_connections: Option<u32>,
    pub health: HealthSpec,
}

impl Server {
    /// An unchecked server of weight 1.
    pub fn new(origin: Origin, host: Host, port: u16) -> Server {
        let health = HealthSpec { check: HealthCheck::new(CheckType::None), ..Default::default() };
        let name = String::new();
        Server {
            origin,
            name,
            host,
            port,
            weight: 1,
            backup: false,
            drain: false,
            max_connections: None,
            health,
        }
    }
}

/// Converts a number of check results, such as `fall`. The builder reports a number that is too large.
pub fn check_count(count: u32) -> u8 {
    u8::try_from(count).unwrap_or(u8::MAX)
}

/// The reason for the note on a proxy's idle timeout.
pub const IDLE_REASON: &str = "became `idle-timeout`, after which an idle TCP connection is probed, \
    and is kept if both ends respond";
/// The reason for the note on a proxy's connect timeout.
pub const CONNECT_REASON: &str =
    "directors forward the client's own SYN, so the client's connect timeout applies";
/// The reason for the note on logging and statistics.
pub const MONITORING_REASON: &str = "logging and monitoring; Holdfast has metrics, alerts and \
    `holdfast status` (docs/monitoring.md)";
/// The reason for the note on process settings.
pub const PROCESS_REASON: &str = "concerns the process or its sockets, not the service";
/// The reason for the note on a setting that needs an HTTP proxy.
pub const HTTP_REASON: &str =
    "needs HTTP processing, and a TCP listener forwards requests unchanged";
/// The reason for the note on a TLS setting.
pub const TLS_REASON: &str = "directors do not terminate or originate TLS";
