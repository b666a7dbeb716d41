//! Declares the keys of a listener.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::health::decode_hex;
use super::keys::{Kind, Only, Section, Unsupported};
use super::settings::{section, settings};
use super::value::keywords;
use super::{
    AccessLog, Fields, HttpOptions, NumberSet, PROXIED_IDLE_TIMEOUT_MS, Setting, Settings, Value,
    ValueError, http_rules, limits,
};
use crate::flow::Protocol;
use crate::prefix::PrefixList;
use crate::session::{ForwardingMode, default_idle_timeout_ms};

/// The name of the group that a listener uses if it names none.
pub const DEFAULT_GROUP: &str = "default";

pub(super) const CLIENT_ADDRESS_HINT: &str = "set `client-address` on the listener";

const TCP: Only = Only::Is("protocol", &["tcp"]);
const QUIC_LB: Only = Only::Is("scheduler", &["quic-lb"]);
const OVER_TCP: Only = Only::Is("protocol", &["tcp", "http", "https", "tls"]);

/// The keys of a `[[listener]]` in a cluster file.
pub static LISTENER: Section = Section {
    title: "[[listener]]",
    intro: "The VIP, ports and protocol that clients connect to, and how their traffic is handled.",
    parts: &[
        ListenerSpec::KEYS,
        ListenerOptions::KEYS,
        HttpOptions::KEYS,
        super::RequestOptions::KEYS,
    ],
    unsupported: &[
        Unsupported { name: "toa", hint: CLIENT_ADDRESS_HINT },
        Unsupported { name: "uoa", hint: CLIENT_ADDRESS_HINT },
        Unsupported { name: "proxy-protocol", hint: CLIENT_ADDRESS_HINT },
        Unsupported {
            name: "persistence-timeout",
            hint: "set `persistence` to the duration, such as \"5m\"",
        },
    ],
};

settings! {
    /// A VIP, its ports and protocol, and how their traffic is handled.
    pub struct ListenerSpec {
        /// The listener's name, unique among the listeners.
        "name" name: String = String::new() => Kind::Name, required();
        /// The virtual IP that clients connect to. It must not lie in the LIP pool. In LAN mode it lies in the directors'
        /// subnet, and with BGP outside it.
        "vip" vip: IpAddr = Ipv4Addr::UNSPECIFIED.into() => Kind::Address, required();
        /// The port that clients connect to. For several ports, set `ports` instead.
        "port" port: u16 = 0 => Kind::Integer(limits::PORT), required(), only(&[Only::Without("ports")]);
        /// The protocol. Directors forward `tcp` and `udp` to the backends, and the others to the proxies. With `https`
        /// a proxy terminates TLS; with `tls` it relays the connection, and decrypts it only with `certificates`. See docs/reference/http.md.
        "protocol" protocol: ListenerProtocol = ListenerProtocol::Tcp => Kind::OneOf(ListenerProtocol::WORDS);
        /// The server group whose backends receive the sessions. A listener that has `redirect`, rules or sites has no group
        /// unless it names one.
        "group" group: String = DEFAULT_GROUP.to_owned() => Kind::Name;
        /// How packets reach the backends. `full-nat`: the source is rewritten to a LIP and the destination to the
        /// backend. `dnat`: only the destination is rewritten, and replies must return through a director. `dsr-l2`:
        /// only the destination MAC address is rewritten. `dsr-tunnel`: the whole packet is sent through a tunnel. In
        /// both `dsr` modes, backends reply directly to clients. See docs/how-to/forwarding.md.
        "mode" mode: ForwardingMode = ForwardingMode::FullNat => Kind::OneOf(ForwardingMode::WORDS);
        /// The age at which an established session is replicated in the store. 0 replicates
        /// immediately. `"never"` disables replication, which suits DNS-like UDP; such sessions end when their director
        /// is drained or fails.
        "replicate-after" replicate_after: ReplicateAfter = ReplicateAfter::Millis(3_000)
            => Kind::MillisOrNever(limits::REPLICATE_AFTER_MS);
        /// How long an established session may be idle. After this time a UDP flow expires, and both ends of a TCP
        /// connection are probed. If both respond, the session is kept; if one stays silent for a minute while no
        /// director is down, the other receives a reset. The probes can be late by a quarter of the timeout plus six seconds. The timeout restarts if the
        /// session's director stops, and no session expires while there is no quorum. With `http`, `https` and `tls`, the
        /// proxy closes a connection that is idle for this time.
        "idle-timeout" idle_timeout_ms: u32 = default_idle_timeout_ms(Protocol::Tcp)
            => Kind::Millis(limits::IDLE_TIMEOUT_MS),
            absent("`\"15m\"` for TCP, `\"2m\"` for UDP, `\"5m\"` for the others");
        /// The action for a TCP packet whose session exists on no director: send a RST, or drop the packet silently.
        /// The RST is sent only after all directors have denied the session twice, at least 150 ms apart, because the
        /// record of a new session may still be in transit. Once a director has been unreachable for 30 s, the RST is
        /// sent to a client that then retransmits for 20 s.
        "unknown-session" unknown_session: UnknownSession = UnknownSession::Reset
            => Kind::OneOf(UnknownSession::WORDS), absent("`\"reset\"` for TCP; UDP supports only `\"drop\"`");
        /// The action for the first datagram of an unknown UDP flow. `schedule`: select a backend immediately. `ask`:
        /// query the other directors first, and select a backend if none reports a session in time.
        "new-udp" new_udp: NewUdp = NewUdp::Schedule
            => Kind::OneOf(NewUdp::WORDS), only(&[Only::Is("protocol", &["udp"])]);
    }
    nested {
        /// The keys that were added after the first release.
        #[serde(flatten, default)]
        options: ListenerOptions
    }
    other {
        /// See [`Settings::unknown`].
        #[serde(skip)]
        unknown: Fields,
    }
}

settings! {
    /// The keys of a listener that were added after the first release.
    #[serde(default)]
    pub struct ListenerOptions {
        /// The tunnel to the backends. With `gue`, the packet directly follows a UDP header with destination port 6080,
        /// and the UDP source port spreads sessions over network paths.
        "tunnel" tunnel: Tunnel = Tunnel::Ipip
            => Kind::OneOf(Tunnel::WORDS), since(3), only(&[Only::Is("mode", &["dsr-tunnel"])]);
        /// How the client's address is passed to backends, which otherwise see only a LIP. `toa`: in TCP option 254,
        /// which `holdfast-backend` reads. `proxy-v1` and `proxy-v2`: in a PROXY protocol header before the client's
        /// data; the server must expect this header. A client can forge the header unless the backend has
        /// `net.ipv4.tcp_syncookies=0`.
        "client-address" client_address: ClientAddress = ClientAddress::None
            => Kind::OneOf(ClientAddress::WORDS), since(3), only(&[Only::Is("protocol", &["tcp", "tls"])]);
        /// The largest TCP segment that client and backend may announce to each other, in bytes. With `dsr-l2` and
        /// `dsr-tunnel`, `holdfast-backend` applies it to the backend's SYN-ACK, which directors do not see.
        "mss" mss: Option<u16> = None
            => Kind::Integer(limits::MSS), since(3), only(&[OVER_TCP]), absent("the announced values are not changed");
        /// The delay before clients of established TCP connections are reset, so that they reconnect, after health
        /// checks have marked their backend unhealthy. With `"never"` they are not reset, because a server that fails
        /// its check may still serve existing connections. With `http`, `https` and `tls`, this concerns the
        /// connections of an unhealthy proxy.
        "reset-dead-after" reset_dead_after_ms: Option<u32> = None
            => Kind::MillisOrNever(limits::RESET_DEAD_MS), since(3), only(&[OVER_TCP]),
            absent("`\"never\"` for `tcp`, otherwise `0`");
        /// Whether the XDP program may forward packets of established sessions by itself.
        "fast-lane" fast_lane: bool = true => Kind::Bool, since(3);
    }
    since 4 {
        /// The ports that clients connect to, instead of a single `port`. A listener with a single port takes
        /// precedence over a listener whose `ports` include that port.
        "ports" ports: Option<NumberSet> => Kind::Numbers(limits::PORT), absent("`port` is required");
        /// The port of the backends whose `address` has none.
        "backend-port" backend_port: Option<u16> => Kind::Integer(limits::PORT),
            only(&[Only::Is("mode", &["full-nat", "dnat"])]), absent("the port that the client used");
        /// How the backend for a new session is selected. `maglev`: by a consistent
        /// hash of the client's address and port. `source-hash`: by a consistent hash of the address alone.
        /// `round-robin`: in turn. `least-connections`: the backend with the fewest open sessions in the whole cluster.
        /// `first`: the first backend of the group that is below its `max-connections`. `quic-lb`: the backend whose
        /// `server-id` is in the QUIC connection ID. See docs/how-to/groups.md#schedulers.
        "scheduler" scheduler: Scheduler => Kind::OneOf(Scheduler::WORDS);
        /// How long a client keeps its backend after its last connection. See docs/how-to/groups.md#persistence.
        "persistence" persistence_ms: Option<u32> => Kind::Millis(limits::PERSISTENCE_MS),
            only(&[Only::Is("protocol", &["tcp", "udp"])]), absent("each connection is scheduled separately");
        /// The length of the prefix whose IPv4 clients share a backend.
        "persistence-prefix" persistence_prefix: Option<u8> => Kind::Integer(limits::PREFIX_LENGTH),
            only(&[Only::With("persistence")]), absent("32");
        /// The length of the prefix whose IPv6 clients share a backend.
        "persistence-prefix6" persistence_prefix6: Option<u8> => Kind::Integer(limits::PREFIX6_LENGTH),
            only(&[Only::With("persistence")]), absent("128");
        /// The name of the table that holds the clients' backends. Listeners with the same table send a client to the
        /// same server, even if they use different groups.
        "persistence-table" persistence_table: Option<String> => Kind::Name,
            only(&[Only::With("persistence")]), absent("the listener's name");
        /// The clients that may use the listener. If a client is in prefixes of both `allow` and `deny`, the longest
        /// prefix decides.
        "allow" allow: PrefixList => Kind::Prefixes, absent("all clients that are not denied");
        /// The clients whose packets are dropped. This also applies to their existing connections.
        "deny" deny: PrefixList => Kind::Prefixes, absent("no client is denied");
        /// The maximum number of open sessions in the whole cluster. Packets that would open more are dropped.
        "max-connections" max_connections: Option<u32> => Kind::Integer(limits::CONNECTIONS), absent("no limit");
        /// The maximum number of open sessions of one client prefix.
        "max-connections-per-client" max_connections_per_client: Option<u32>
            => Kind::Integer(limits::CONNECTIONS), absent("no limit");
        /// The maximum number of new sessions per second in the whole cluster. A second's worth may arrive at once.
        "max-new-connections" max_new_connections: Option<u32>
            => Kind::Integer(limits::NEW_CONNECTIONS), absent("no limit");
        /// The maximum number of new sessions per second of one client prefix.
        "max-new-connections-per-client" max_new_connections_per_client: Option<u32>
            => Kind::Integer(limits::NEW_CONNECTIONS), absent("no limit");
        /// The length of the prefix whose IPv4 addresses count as one client in the limits per client.
        "client-prefix" client_prefix: Option<u8> => Kind::Integer(limits::PREFIX_LENGTH), absent("32");
        /// The length of the prefix whose IPv6 addresses count as one client in the limits per client.
        "client-prefix6" client_prefix6: Option<u8> => Kind::Integer(limits::PREFIX6_LENGTH), absent("64");
        /// The number of other backends to try when a backend answers a client's SYN with a reset or an ICMP error, or has
        /// not answered when the client repeats the SYN.
        "retries" retries: Option<u8> => Kind::Integer(limits::RETRIES),
            only(&[TCP, Only::Is("mode", &["full-nat"])]), absent("2");
        /// The action for a new connection when no backend is available. `drop`: the client retries until it times
        /// out. `reject`: the client receives a TCP reset or an ICMP port unreachable error. `withdraw`: as
        /// `drop`, and with BGP the VIP is withdrawn while none of its listeners has an available backend. See
        /// docs/how-to/routers.md#anycast.
        "no-backend" no_backend: NoBackend => Kind::OneOf(NoBackend::WORDS);
    }
    since 6 {
        /// In LAN mode, the director that holds the VIP whenever it can. See docs/how-to/lan.md.
        "preferred-holder" preferred_holder: Option<String> => Kind::Name, absent("the VIPs are spread evenly");
        /// How long the preferred holder must be in service before the VIP returns to it.
        "return-after" return_after_ms: Option<u32> => Kind::Millis(limits::RETURN_AFTER_MS),
            only(&[Only::With("preferred-holder")]), absent("`\"30s\"`");
        /// In LAN mode, VIPs with the same address group have the same holder.
        "address-group" address_group: Option<String> => Kind::Name,
            absent("the VIPs of all listeners with this listener's `group`");
        /// In LAN mode, whether the VIP may lie outside the directors' subnets. It is then answered on `interface`.
        "outside-subnet" outside_subnet: bool => Kind::Bool;
        /// The number in the first three bits of the servers' QUIC connection IDs. See docs/how-to/listeners.md#quic-and-http3.
        "quic-config-id" quic_config_id: u8 => Kind::Integer(limits::QUIC_CONFIG_ID), only(&[QUIC_LB]);
        /// The AES-128 key with which the servers encrypt their connection IDs, as 32 hexadecimal digits.
        "quic-key" quic_key: Option<String> => Kind::Text, only(&[QUIC_LB]), absent("the IDs are not encrypted");
        /// The number of bytes that follow the server ID in an encrypted connection ID.
        "quic-nonce-length" quic_nonce_length: Option<u8> => Kind::Integer(limits::QUIC_NONCE_BYTES),
            only(&[QUIC_LB, Only::With("quic-key")]), absent("an error with `quic-key`");
        /// When directors answer SYNs with a cookie, so that forged SYNs cost no session and reach no backend. `auto`:
        /// during a SYN flood. Modes other than `full-nat` cannot use cookies, so `auto` forwards their SYNs without a
        /// session instead. See docs/how-to/floods.md.
        "syn-cookies" syn_cookies: SynCookies => Kind::OneOf(SynCookies::WORDS), only(&[OVER_TCP]);
    }
    since 8 {
        /// The number of replies that the backend sends for each datagram. When no reply is outstanding, the flow
        /// ends, and the client's next datagram is scheduled again. With 0, every datagram is scheduled separately.
        /// See docs/how-to/listeners.md.
        "udp-replies" udp_replies: Option<u8> => Kind::Integer(limits::UDP_REPLIES),
            only(&[Only::Is("protocol", &["udp"])]), absent("1 on ports 53 and 123, except with direct server return; other flows end after `idle-timeout`");
    }
    since 9 {
        /// The protocol of independent requests, which the kernel forwards without a session. `any` suits other
        /// protocols whose servers send one reply, and do not recognise a repeated request by its source port. Implies
        /// `udp-replies = 1`. See docs/how-to/listeners.md.
        "udp-requests" udp_requests: Option<UdpRequests> => Kind::OneOf(UdpRequests::WORDS),
            only(&[
                Only::Is("protocol", &["udp"]),
                Only::Is("mode", &["full-nat"]),
                Only::Is("scheduler", &["maglev", "source-hash", "round-robin"]),
            ]),
            absent("`dns` on port 53 and `ntp` on port 123");
    }
    nested {
        /// The keys that proxies apply.
        #[serde(flatten)]
        http: HttpOptions
    }
}

impl Settings for ListenerSpec {
    section!(LISTENER);

    fn complete(&mut self, given: &dyn Fn(&str) -> bool) {
        if given("protocol") && !given("idle-timeout") {
            self.idle_timeout_ms = self.protocol.default_idle_timeout_ms();
        }
        if given("protocol") && !given("unknown-session") && self.protocol == ListenerProtocol::Udp
        {
            self.unknown_session = UnknownSession::Drop;
        }
        if given("protocol") && !given("group") && self.can_omit_group() {
            self.group.clear();
        }
        if given("port") && !given("ports") {
            self.options.ports = None;
        }
        // The admin API always has the field `port`, because older clients require it.
        if let Some(ports) = &self.options.ports {
            self.port = ports.first();
        }
    }

    fn conflict(&self, key: &str) -> Option<ValueError> {
        let options = &self.options;
        let (message, hint) = match key {
            "unknown-session"
                if (self.protocol, self.unknown_session)
                    == (ListenerProtocol::Udp, UnknownSession::Reset) =>
            {
                ("cannot be \"reset\" with protocol = \"udp\"", "UDP has no resets; omit it")
            }
            "client-prefix" | "client-prefix6"
                if options
                    .max_connections_per_client
                    .or(options.max_new_connections_per_client)
                    .is_none() =>
            {
                (
                    "has no effect without a limit per client",
                    "omit it, or set `max-connections-per-client` or `max-new-connections-per-client`",
                )
            }
            "scheduler"
                if options.scheduler == Scheduler::QuicLb
                    && self.protocol != ListenerProtocol::Udp =>
            {
                (
                    "can be \"quic-lb\" only with protocol = \"udp\"",
                    "set that protocol, or use another scheduler",
                )
            }
            "syn-cookies"
                if options.syn_cookies == SynCookies::Always
                    && self.mode != ForwardingMode::FullNat =>
            {
                (
                    "can be \"always\" only with mode = \"full-nat\"",
                    "use \"auto\", and enable SYN cookies on the backends",
                )
            }
            "udp-replies" if options.udp_replies > Some(0) && self.mode.is_direct() => (
                "can only be 0 with direct server return, whose replies bypass the directors",
                "use 0 to schedule every datagram separately, or omit it",
            ),
            "udp-requests" if options.udp_requests.is_some() && options.needs_sessions() => (
                "cannot be combined with a key that needs sessions",
                "omit it, or omit `scheduler`, `persistence`, the connection limits, `access-log`, `fast-lane` and `udp-replies`",
            ),
            "persistence" if options.scheduler == Scheduler::QuicLb => (
                "cannot be combined with scheduler = \"quic-lb\"",
                "omit it; the connection ID keeps a connection on its backend",
            ),
            "quic-key" if options.quic_key.is_some() && options.quic_key_bytes().is_none() => (
                "is not 32 hexadecimal digits",
                "copy the servers' key; `openssl rand -hex 16` creates one",
            ),
            "quic-key" if options.quic_key.is_some() && options.quic_nonce_length.is_none() => {
                ("needs `quic-nonce-length`", "set it to the nonce length that the servers use")
            }
            _ if self.protocol.is_proxied() => return http_rules::listener_conflict(self, key),
            _ => return http_rules::request_conflict(self, key),
        };
        Some(ValueError { message: message.to_owned(), hint: hint.to_owned() })
    }
}

/// The ports of DNS and NTP, whose servers answer each datagram once.
pub const REQUEST_PORTS: [(u16, UdpRequests); 2] =
    [(53, UdpRequests::Dns), (123, UdpRequests::Ntp)];

impl ListenerOptions {
    /// The `udp-replies` for the flows to one port of a listener: the given value, or 1 for requests.
    #[inline]
    pub fn udp_replies_in_force(
        &self,
        protocol: Protocol,
        mode: ForwardingMode,
        port: u16,
    ) -> Option<u8> {
        let has_requests =
            self.udp_requests.is_some() || REQUEST_PORTS.iter().any(|(known, _)| *known == port);
        let is_implied = protocol == Protocol::Udp && !mode.is_direct() && has_requests;
        self.udp_replies.or(is_implied.then_some(1))
    }

    /// Whether a key needs a session for each UDP request.
    pub fn needs_sessions(&self) -> bool {
        let is_stateless = matches!(
            self.scheduler,
            Scheduler::Maglev | Scheduler::SourceHash | Scheduler::RoundRobin
        );
        !is_stateless
            || !self.fast_lane
            || self.has_limits()
            || self.persistence_ms.is_some()
            || self.http.access_log != AccessLog::Off
            || self.udp_replies.is_some_and(|replies| replies != 1)
    }

    /// Whether a key limits the open or new sessions.
    pub fn has_limits(&self) -> bool {
        let limits = [
            self.max_connections,
            self.max_connections_per_client,
            self.max_new_connections,
            self.max_new_connections_per_client,
        ];
        limits.iter().any(Option::is_some)
    }

    /// The bytes of `quic-key`, if it is set and valid.
    pub fn quic_key_bytes(&self) -> Option<[u8; 16]> {
        decode_hex(self.quic_key.as_deref()?)?.try_into().ok()
    }
}

impl ListenerSpec {
    /// A listener with defaults for all optional settings.
    pub fn new(
        name: impl Into<String>,
        vip: IpAddr,
        port: u16,
        protocol: impl Into<ListenerProtocol>,
        group: impl Into<String>,
    ) -> ListenerSpec {
        let (name, protocol, group) = (name.into(), protocol.into(), group.into());
        let mut listener = ListenerSpec { name, vip, port, protocol, group, ..Default::default() };
        listener.complete(&|key| key == "protocol");
        listener
    }

    /// The transport protocol.
    pub fn transport(&self) -> Protocol {
        match self.protocol {
            ListenerProtocol::Udp => Protocol::Udp,
            _ => Protocol::Tcp,
        }
    }

    /// Whether the listener is complete without a group of its own.
    pub(super) fn can_omit_group(&self) -> bool {
        let http = &self.options.http;
        self.protocol.is_proxied() && (http.redirect.is_some() || !http.rules.is_empty())
    }

    /// The listener's own group. A listener with `redirect`, rules or sites may have none; its field `group` is then empty.
    pub fn default_group(&self) -> Option<&str> {
        (!self.group.is_empty() || !self.protocol.is_proxied()).then_some(&self.group)
    }

    /// The names of all groups that the listener and its rules use, each once.
    pub fn groups(&self) -> Vec<&str> {
        let of_rules = self.options.http.rules.summary().groups.iter().map(String::as_str);
        let of_rules = of_rules.chain(self.options.http.authentication_groups());
        let mut seen = HashSet::new();
        self.default_group().into_iter().chain(of_rules).filter(|name| seen.insert(*name)).collect()
    }

    /// The groups that answer the listener's clients, unlike those that only authenticate them. A group may appear twice.
    pub fn answering_groups(&self) -> impl Iterator<Item = &str> {
        let of_rules = &self.options.http.rules.summary().receiving_groups;
        self.default_group().into_iter().chain(of_rules.iter().map(String::as_str))
    }

    /// The ports that clients connect to.
    pub fn ports(&self) -> NumberSet {
        self.options.ports.clone().unwrap_or_else(|| NumberSet::single(self.port))
    }

    /// The VIP and the ports as text, such as `203.0.113.10:80,443`.
    pub fn front(&self) -> String {
        match self.vip {
            IpAddr::V4(vip) => format!("{vip}:{}", self.ports()),
            IpAddr::V6(vip) => format!("[{vip}]:{}", self.ports()),
        }
    }

    /// The ports of a backend to which this listener sends packets.
    pub fn backend_ports(&self, backend: SocketAddr) -> NumberSet {
        let fixed = Some(backend.port()).filter(|port| *port != 0).or(self.options.backend_port);
        fixed.map_or_else(|| self.ports(), NumberSet::single)
    }

    /// Whether `new` is a changed version of this listener, which keeps its ID and its sessions. That requires the same
    /// name, VIP and transport protocol, and at least one common port.
    pub fn continues_as(&self, new: &ListenerSpec) -> bool {
        (&self.name, self.vip, self.transport()) == (&new.name, new.vip, new.transport())
            && (self.port == new.port || self.ports().first_common(&new.ports()).is_some())
    }

    /// The name of the listener's persistence table, if it has persistence.
    pub fn persistence_table(&self) -> Option<&str> {
        let name = self.options.persistence_table.as_deref().unwrap_or(&self.name);
        self.options.persistence_ms.map(|_| name)
    }

    /// The length of the prefix whose clients share a backend.
    pub fn persistence_prefix_length(&self) -> u8 {
        match self.vip {
            IpAddr::V4(_) => self.options.persistence_prefix.unwrap_or(32),
            IpAddr::V6(_) => self.options.persistence_prefix6.unwrap_or(128),
        }
    }

    /// The length of the prefix whose addresses count as one client in the limits per client.
    pub fn client_prefix_length(&self) -> u8 {
        match self.vip {
            IpAddr::V4(_) => self.options.client_prefix.unwrap_or(32),
            IpAddr::V6(_) => self.options.client_prefix6.unwrap_or(64),
        }
    }
}

/// The protocols of a listener.
// The first two variants have the same encoding as those of `Protocol`.
#[derive(
    Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug, Encode, Decode, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub enum ListenerProtocol {
    /// Directors forward TCP connections to the backends.
    Tcp,
    /// Directors forward UDP flows to the backends.
    Udp,
    /// Proxies forward HTTP requests.
    Http,
    /// Proxies terminate TLS and forward HTTP requests.
    Https,
    /// Proxies forward TLS connections by their server name, without decrypting them.
    Tls,
}

impl ListenerProtocol {
    /// Whether proxies serve the listener.
    pub fn is_proxied(self) -> bool {
        !matches!(self, ListenerProtocol::Tcp | ListenerProtocol::Udp)
    }

    /// The default of `idle-timeout`.
    pub fn default_idle_timeout_ms(self) -> u32 {
        match self {
            ListenerProtocol::Tcp => default_idle_timeout_ms(Protocol::Tcp),
            ListenerProtocol::Udp => default_idle_timeout_ms(Protocol::Udp),
            _ => PROXIED_IDLE_TIMEOUT_MS,
        }
    }
}

impl From<Protocol> for ListenerProtocol {
    fn from(protocol: Protocol) -> ListenerProtocol {
        match protocol {
            Protocol::Tcp => ListenerProtocol::Tcp,
            Protocol::Udp => ListenerProtocol::Udp,
        }
    }
}

impl std::fmt::Display for ListenerProtocol {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.word())
    }
}

keywords!(ListenerProtocol {
    Tcp = "tcp",
    Udp = "udp",
    Http = "http" since 5,
    Https = "https" since 5,
    Tls = "tls" since 5,
});
keywords!(Protocol { Tcp = "tcp", Udp = "udp", });
keywords!(ForwardingMode { FullNat = "full-nat", Dnat = "dnat", DsrL2 = "dsr-l2", DsrTunnel = "dsr-tunnel", });

/// When a session is replicated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReplicateAfter {
    /// The session is replicated once it is established and has reached this age in milliseconds. An age of 0 means
    /// that it is replicated immediately.
    Millis(u32),
    /// The session is never replicated, so it is lost if its director fails.
    Never,
}

/// The policy for a TCP packet that has no session, once the cluster has confirmed that no director has the session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UnknownSession {
    /// Answer with a RST.
    Reset,
    /// Drop the packet silently.
    Drop,
}

/// Policy for the first datagram of an unknown UDP flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NewUdp {
    /// Select a backend immediately.
    Schedule,
    /// First ask the other directors whether one of them has a session for the flow.
    Ask,
}

/// The encapsulation of packets sent to a backend.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Tunnel {
    /// IP in IP (RFC 2003, RFC 2473).
    Ipip,
    /// GRE without key and checksum (RFC 2784).
    Gre,
    /// Generic UDP Encapsulation, variant 1: the IP packet directly follows the UDP header.
    Gue,
}

/// The methods by which backends can learn the client's address.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClientAddress {
    /// The address is not passed on. With full NAT, backends see only a LIP.
    None,
    /// The address is passed in TCP option 254 on the first packets of a connection.
    Toa,
    /// The address is passed in a PROXY protocol header, version 2, in front of the client's data.
    ProxyV2,
    /// The address is passed in a PROXY protocol header, version 1, which is a line of text.
    ProxyV1,
}

/// The methods of selecting the backend for a new session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub enum Scheduler {
    /// Consistent hashing of the client's address, port and protocol.
    #[default]
    Maglev,
    /// Consistent hashing of the client's address.
    SourceHash,
    /// The backends take turns.
    RoundRobin,
    /// The backend with the fewest open sessions for its weight.
    LeastConnections,
    /// The first backend in the group's order that is below its connection limit.
    First,
    /// The backend that a QUIC connection ID names, or else as `maglev`.
    QuicLb,
}

/// The action for a new connection when no backend is available.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NoBackend {
    /// Drop the packet silently.
    #[default]
    Drop,
    /// Answer with a TCP reset or an ICMP port unreachable error.
    Reject,
    /// Drop the packet, and withdraw the VIP's routes while none of its listeners can serve.
    Withdraw,
}

/// The protocol of independent UDP requests. It determines what a reply must repeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UdpRequests {
    /// DNS queries. A reply repeats the ID.
    Dns,
    /// Requests of NTP clients. A reply repeats a timestamp.
    Ntp,
    /// Any other protocol. A reply repeats nothing.
    Any,
}

/// When a listener uses SYN cookies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SynCookies {
    /// During a SYN flood.
    #[default]
    Auto,
    /// For every connection.
    Always,
    /// Every SYN opens a session.
    Never,
}

keywords!(SynCookies { Auto = "auto", Always = "always", Never = "never", });
keywords!(UdpRequests { Dns = "dns", Ntp = "ntp", Any = "any", });
keywords!(UnknownSession { Reset = "reset", Drop = "drop", });
keywords!(NewUdp { Schedule = "schedule", Ask = "ask", });
keywords!(Tunnel { Ipip = "ipip", Gre = "gre", Gue = "gue", });
keywords!(NoBackend { Drop = "drop", Reject = "reject", Withdraw = "withdraw" since 9, });
keywords!(ClientAddress { None = "none", Toa = "toa", ProxyV1 = "proxy-v1" since 4, ProxyV2 = "proxy-v2", });
keywords!(Scheduler {
    Maglev = "maglev",
    SourceHash = "source-hash",
    RoundRobin = "round-robin",
    LeastConnections = "least-connections",
    First = "first" since 6,
    QuicLb = "quic-lb" since 6,
});

impl Setting for ReplicateAfter {
    fn to_value(&self) -> Option<Value> {
        Some(match self {
            ReplicateAfter::Millis(millis) => Value::Number(*millis),
            ReplicateAfter::Never => Value::text("never"),
        })
    }

    fn from_value(value: &Value) -> Option<ReplicateAfter> {
        Some(Option::from_value(value)?.map_or(ReplicateAfter::Never, ReplicateAfter::Millis))
    }
}
