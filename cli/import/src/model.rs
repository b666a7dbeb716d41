//! Defines the intermediate model into which every imported configuration is parsed. Its values may still exceed
//! Holdfast's limits, and its addresses may be unusable in a cluster.

use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;

use holdfast_schema::config::{
    BackendSni, CheckType, GroupSpec, HealthCheck, HealthSpec, HttpOptions, ListenerOptions,
    ListenerProtocol, ListenerSpec, NoBackend, NumberSet, Scheduler, TlsVersion, limits,
};
use holdfast_schema::flow::Protocol;
use holdfast_schema::prefix::Prefix;
use holdfast_schema::session::ForwardingMode;

use super::context::Context;
use super::routing::is_valid;
use super::statement::Origin;
use super::{Class, values};

#[derive(Default)]
pub struct Model {
    pub services: Vec<Service>,
    pub pools: Vec<Pool>,
    /// The listening addresses of the services that could not be translated. No other service may receive their
    /// clients.
    pub reserved: Vec<Front>,
    /// Set if the source program moves its addresses between machines on a LAN.
    pub lan: Option<Lan>,
}

/// The facts that matter for directors in LAN mode.
#[derive(Clone, Default)]
pub struct Lan {
    /// The addresses through which servers route their replies, at most one of each address family.
    pub gateways: Vec<IpAddr>,
    /// The sets of addresses that move together.
    pub together: Vec<Vec<IpAddr>>,
}

/// An address as the file gives it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Host {
    /// An address, which may be a wildcard or a loopback address.
    Address(IpAddr),
    /// The IPv4 side of a dual-stack socket that is bound to `::`. It accepts clients on every IPv4 address.
    Ipv4OfDualStack,
    /// An address that accepts clients only from one interface or network namespace.
    Confined { scope: String, address: Box<Host> },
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
    /// Creates a front with one port, or with all ports if `port` is 0.
    pub fn new(origin: Origin, host: Host, port: u16, protocol: Protocol) -> Front {
        let all = NumberSet::new([1..=u16::MAX]).filter(|_| port == 0);
        Front { origin, host, ports: all.unwrap_or(NumberSet::single(port)), protocol, tls: false }
    }
}

/// An access rule. Within a phase, the first matching rule decides, and a client that matches no rule is admitted. A
/// client must be admitted in every phase.
#[derive(Clone, PartialEq, Debug)]
pub struct Rule {
    /// A number below [`Rule::PHASES`].
    pub phase: usize,
    pub allow: bool,
    /// Whether the rule matches the clients that are outside the prefixes.
    pub negated: bool,
    pub prefixes: Rc<[Prefix]>,
}

impl Rule {
    pub const PHASES: usize = 9;

    /// The rule that denies every client.
    pub fn deny_all(phase: usize) -> Rule {
        Rule { phase, allow: false, negated: true, prefixes: Rc::new([]) }
    }
}

/// A set of listening addresses (*fronts*) that share their settings and servers. It becomes one listener for each
/// address and protocol.
#[derive(Clone, Debug)]
pub struct Service {
    pub origin: Origin,
    /// The name in the file; empty if there is none.
    pub name: String,
    pub fronts: Vec<Front>,
    /// An index into [`Model::pools`]. A service whose rules decide every request has none.
    pub pool: Option<usize>,
    pub mode: ForwardingMode,
    /// The builder removes the options that do not fit a listener's protocol. Rules name groups by [`pool_label`].
    pub options: ListenerOptions,
    pub tcp_idle_ms: Option<u32>,
    pub udp_idle_ms: Option<u32>,
    /// The length of the prefix whose clients share a backend, in either address family.
    pub persistence_prefix: Option<u8>,
    pub rules: Vec<Rule>,
    /// The listeners' protocol, if proxies serve them.
    pub protocol: Option<ListenerProtocol>,
    /// Whether the program connects to the servers with TLS.
    pub server_tls: bool,
    /// Whether the service's listeners refuse all clients until an operator has reviewed them.
    pub is_closed: bool,
}

impl Service {
    pub fn new(origin: Origin, name: &str, pool: usize) -> Service {
        Service {
            origin,
            name: name.chars().take(limits::NAME_CHARS).collect(),
            fronts: Vec::new(),
            pool: Some(pool),
            mode: ForwardingMode::FullNat,
            // None of the programs lets a client wait when no server is available.
            options: ListenerOptions { no_backend: NoBackend::Reject, ..Default::default() },
            tcp_idle_ms: None,
            udp_idle_ms: None,
            persistence_prefix: None,
            rules: Vec::new(),
            protocol: None,
            server_tls: false,
            is_closed: false,
        }
    }

    /// Makes the listeners read the client's address from `header` if the request comes from one of `proxies`.
    /// `takes_last` is true if the source program uses the header's last address even if that address is a trusted
    /// proxy. Returns false if a listener cannot reproduce the source program's behaviour.
    pub fn trust(&mut self, mut proxies: Vec<Prefix>, header: &str, takes_last: bool) -> bool {
        let is_list = header.eq_ignore_ascii_case("x-forwarded-for");
        // Holdfast reads `X-Forwarded-For` from the end and skips trusted addresses. If a `/0` prefix is trusted,
        // Holdfast would skip the last entry and use an entry that the client wrote, so the client could forge its
        // address.
        let is_forgeable = is_list && takes_last && proxies.iter().any(|p| p.length() == 0);
        proxies.sort_unstable();
        proxies.dedup();
        let trusting = HttpOptions {
            trusted_proxies: proxies.into(),
            trusted_header: (!is_list).then(|| header.to_owned()),
            ..Default::default()
        };
        let is_usable = !is_forgeable
            && !trusting.trusted_proxies.is_empty()
            && !header.eq_ignore_ascii_case("forwarded")
            && accepts(trusting.clone());
        if is_usable {
            let http = &mut self.options.http;
            http.trusted_only = trusting.trusts_proxy_protocol();
            (http.trusted_proxies, http.trusted_header) =
                (trusting.trusted_proxies, trusting.trusted_header);
        }
        is_usable
    }

    /// Turns a TCP service that has certificates into a `tls` service. Proxies serve `tls` listeners, so the options
    /// that only directors implement are replaced or removed.
    pub fn terminate_tls(&mut self, context: &mut Context<'_>) {
        self.protocol = Some(ListenerProtocol::Tls);
        self.persistence_prefix = None;
        let options = &mut self.options;
        if options.persistence_ms.take().is_some() {
            options.scheduler = Scheduler::SourceHash;
            context.note(
                &self.origin,
                Class::Approximated,
                "its persistence became the scheduler `source-hash`",
            );
        }
        if options.reset_dead_after_ms == Some(0) {
            context.note(
                &self.origin,
                Class::LeftOut,
                "proxies do not end the connections of an unhealthy server",
            );
        }
        (options.retries, options.persistence_table) = (None, None);
        options.reset_dead_after_ms = ListenerOptions::default().reset_dead_after_ms;
    }

    /// Makes the listeners refuse all clients, because `setting` could not be translated.
    pub fn close(&mut self, context: &mut Context<'_>, setting: &Origin, cause: &str) {
        self.is_closed = true;
        context.note_closure(setting, cause);
    }
}

/// Whether an HTTP listener accepts these settings.
pub fn accepts(http: HttpOptions) -> bool {
    let mut listener = ListenerSpec { protocol: ListenerProtocol::Http, ..Default::default() };
    listener.options.http = http;
    is_valid(&listener)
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
    /// The setting that keeps all clients on one server.
    pub single_active: Option<Origin>,
    /// Whether the source program answers the pool's requests itself when the pool has no servers.
    pub answers: bool,
    /// The settings for connections to the servers. Only the keys for connections and queues are set.
    pub connection: GroupSpec,
    /// Whether the listeners and rules that use the pool refuse all clients until an operator has reviewed them.
    pub is_closed: bool,
}

impl Pool {
    /// Makes the pool's listeners and rules refuse all clients, because `setting` could not be translated.
    pub fn close(&mut self, context: &mut Context<'_>, setting: &Origin, cause: &str) {
        self.is_closed = true;
        context.note_closure(setting, cause);
    }

    /// Makes the servers in `order` backups with successive priorities, because the source program uses only the first
    /// available standby server.
    pub fn stand_by(&mut self, order: impl IntoIterator<Item = usize>) {
        for (position, index) in order.into_iter().enumerate() {
            let server = &mut self.servers[index];
            (server.backup, server.priority) = (true, u16::try_from(position).unwrap_or(u16::MAX));
        }
    }

    /// Enables TLS between proxies and the servers. `ca` names the CA against which proxies verify the servers.
    pub fn use_tls(
        &mut self,
        context: &mut Context<'_>,
        ca: Option<String>,
        server_name: Option<&str>,
    ) {
        let group = &mut self.connection;
        group.backend_unverified = ca.is_none();
        (group.backend_tls, group.backend_ca) = (true, ca);
        group.backend_server_name = server_name.map(str::to_owned);
        if !is_valid(group) {
            group.backend_server_name = None;
            context.note(
                &self.origin,
                Class::LeftOut,
                "its TLS server name is not a fixed host name",
            );
        }
        if group.backend_ca.is_some() && group.backend_server_name.is_none() {
            context.note(&self.origin, Class::Approximated, SERVER_NAME_REASON);
        } else if server_name.is_none() {
            // Neither nginx nor haproxy sends a name by default, and a name could select another virtual host.
            group.backend_sni = Some(BackendSni::None);
        }
    }
}

/// The temporary name of a pool's group, until the builder has named the groups.
pub fn pool_label(index: usize) -> String {
    index.to_string()
}

#[derive(Clone, Debug)]
pub struct Server {
    pub origin: Origin,
    /// The name in the file; empty if there is none.
    pub name: String,
    pub host: Host,
    /// The server's port; 0 means the port that the client used.
    pub port: u16,
    pub weight: u32,
    pub backup: bool,
    pub priority: u16,
    pub drain: bool,
    pub max_connections: Option<u32>,
    pub health: HealthSpec,
    /// If this server takes its health from another server (haproxy's `track`), the line that defines the other server.
    pub tracks: Option<usize>,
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
            priority: 0,
            drain: false,
            max_connections: None,
            health,
            tracks: None,
        }
    }

    /// Whether the server receives new clients while it is healthy.
    pub fn is_usable(&self) -> bool {
        !self.drain && self.weight > 0
    }
}

/// Returns the value of `tls-version` for a setting that allows the versions for which `allows` is true. Its argument is
/// the minor version, such as 2 for TLS 1.2.
pub fn tls_version(allows: impl Fn(u8) -> bool) -> Option<TlsVersion> {
    match (allows(2), allows(3)) {
        (true, false) => Some(TlsVersion::V12),
        (false, true) => Some(TlsVersion::V13),
        _ => None,
    }
}

/// Converts a count of check results, such as `fall`, with saturation. The builder reports a count that is too large.
pub fn check_count(count: u32) -> u8 {
    u8::try_from(count).unwrap_or(u8::MAX)
}

// Explanations that the importers of several programs use in their notes.
pub const IDLE_REASON: &str = "became `idle-timeout`, after which an idle TCP connection is probed, \
    and is kept if both ends respond";
pub const STATIC_REASON: &str = "proxies serve no files, store no responses and use only HTTP with servers; to keep this, \
    let nginx listen on another port and make it a backend (docs/how-to/import.md#keeping-nginx-as-a-backend)";
pub const CONNECT_REASON: &str =
    "directors forward the client's own SYN, so the client's connect timeout applies";
pub const MONITORING_REASON: &str = "logging and monitoring; Holdfast has metrics, alerts and \
    `holdfast status` (docs/how-to/monitoring.md)";
pub const PROCESS_REASON: &str = "concerns the process or its sockets, not the service";
pub const HTTP_REASON: &str = "has no equivalent in an HTTP listener";
pub const FORWARDED_REASON: &str = "proxies always set X-Forwarded-For, -Proto and -Host, and remove the client's values; behind a CDN or another \
    proxy, set `trusted-proxies`";
pub const COOKIE_REASON: &str =
    "a listener can only replace a header, which would remove the servers' own cookies";
pub const CREDENTIAL_REASON: &str = "the cluster file contains this credential, so every user who may read the configuration sees it";
pub const FORGEABLE_REASON: &str = "a listener cannot compute this value, so it removes the header, which clients could otherwise forge";
pub const HEADER_REASON: &str =
    "a listener cannot compute this value, or cannot change this header";
pub const REWRITE_REASON: &str = "proxies replace only the prefix of a path";
pub const RATE_REASON: &str = "became a rate of the rules or of their listener; each counts separately, has one rate \
    of at least one request a minute, and refuses with 429 instead of delaying";
pub const RETRY_REASON: &str =
    "proxies retry whenever that is safe, and only idempotent requests after a status";
pub const TRUST_REASON: &str = "the client is the last address in the header that is not a trusted proxy, and \
    X-Forwarded-Proto is accepted too";
pub const SINGLE_CAUSE: &str =
    "keeps different clients on one server, which this listener cannot do";
pub const GZIP_REASON: &str = "`gzip` compresses a fixed set of text types, for the whole listener";
pub const TICKET_REASON: &str = "proxies always issue session tickets";
pub const SERVER_NAME_REASON: &str =
    "each server's certificate must name its address, unless you set `backend-server-name`";
pub const CIPHERS_REASON: &str = "proxies use only TLS 1.2 and 1.3, with a fixed set of ciphers";
pub const ERROR_PAGE_REASON: &str = "proxies send a short text of their own with an error status";
pub const KEEP_ALIVE_REASON: &str =
    "proxies keep connections open for `idle-timeout`, and reuse those to servers";
pub const DENIED_REASON: &str = "a listener tests only the client's address, so it denies every client that this \
    may refuse; correct `allow` and `deny`";
/// The reason shown when listeners or rules refuse all clients because an unknown setting was not translated.
pub const UNKNOWN_CAUSE: &str = "may decide which clients reach which servers";
/// The reason shown when listeners or rules refuse all clients because part of a health check was not translated.
pub const CHECK_CAUSE: &str =
    "the imported check lacks this, and might pass on servers that the original excludes";
pub const TLS_REASON: &str =
    "only HTTP listeners originate TLS, and other listeners terminate it only with a certificate";
pub const INCOMPLETE_REASON: &str = "lists a host name or another item that is not an address, so the listener \
    denies every client that the item could affect; write the addresses";
