//! Defines the *key table*, which lists every key of the two kinds of configuration file. A node file configures one
//! machine, and a cluster file configures the services of the whole cluster.
//!
//! The parsers take each key's allowed values and default from this table. The configuration reference
//! (docs/configuration.md) is generated from the same table, so the parsers and the reference cannot disagree.

use std::ops::RangeInclusive;

use super::limits;

/// One TOML table of a file.
#[derive(Debug)]
pub struct Section {
    /// The header as written in the file, such as `[[listener]]`; empty for the top level.
    pub title: &'static str,
    /// The text that introduces the section in the reference.
    pub intro: &'static str,
    /// The section's keys.
    pub keys: &'static [Key],
    /// Keys that are recognised but not supported.
    pub unsupported: &'static [Unsupported],
}

/// One key.
#[derive(Debug)]
pub struct Key {
    /// The key's name.
    pub name: &'static str,
    /// The type and range of its value.
    pub kind: Kind,
    /// The behaviour when the key is absent.
    pub presence: Presence,
    /// The key's description in the reference.
    pub description: &'static str,
}

/// The type and range of a value.
#[derive(Debug)]
pub enum Kind {
    /// A name, which consists of letters, digits, `.`, `_` and `-`.
    Name,
    /// Any text.
    Text,
    /// `true` or `false`.
    Bool,
    /// A whole number.
    Integer(RangeInclusive<u32>),
    /// A duration. The range is in milliseconds.
    Millis(RangeInclusive<u32>),
    /// Either a duration or `"never"`. The range is in milliseconds.
    MillisOrNever(RangeInclusive<u32>),
    /// One of the words in the first list. The second list has words that are recognised but not supported yet.
    OneOf(&'static [&'static str], &'static [Unsupported]),
    /// An IP address.
    Address,
    /// A socket address in the form `ADDRESS:PORT`.
    Socket,
    /// A list of prefixes.
    Prefixes,
    /// An absolute path.
    Path,
    /// The name of a network interface.
    Interface,
    /// A table.
    Table(&'static Section),
    /// Any number of tables.
    Tables(&'static Section),
}

/// The behaviour when a key is absent.
#[derive(Debug)]
pub enum Presence {
    /// The key must be present.
    Required,
    /// The key takes this default value, which is written in TOML syntax.
    Default(&'static str),
    /// The key has no fixed default. The text describes what happens when the key is absent.
    Absent(&'static str),
}

/// A key or value that is recognised but not supported.
#[derive(Debug)]
pub struct Unsupported {
    /// The key or value.
    pub name: &'static str,
    /// A sentence that suggests an alternative.
    pub hint: &'static str,
}

const ONLY_DEFAULT_GROUPS: &str = "only `default` groups are supported";
const ONLY_MAGLEV: &str = "only `maglev` is supported";
const CLIENT_ADDRESS: &str = "set `client-address` on the listener";

/// The top-level keys of a node file.
pub static NODE: Section = Section {
    title: "",
    intro: "The settings of one machine. `holdfastd --config FILE` reads them at startup.",
    keys: &[
        Key {
            name: "kind",
            kind: Kind::OneOf(&["node"], &[]),
            presence: Presence::Required,
            description: "The kind of file. Write this key first.",
        },
        Key {
            name: "id",
            kind: Kind::Name,
            presence: Presence::Required,
            description: "The director's name, unique in the cluster: the NAME of `holdfast node add NAME`.",
        },
        Key {
            name: "peer-address",
            kind: Kind::Socket,
            presence: Presence::Required,
            description: "The address on which this director listens for the other directors (QUIC over UDP).",
        },
        Key {
            name: "interface",
            kind: Kind::Interface,
            presence: Presence::Required,
            description: "The interface that carries VIP and LIP traffic. The XDP program is attached to it.",
        },
        Key {
            name: "second-interface",
            kind: Kind::Interface,
            presence: Presence::Absent("only `interface` is used"),
            description: "A second interface that carries VIP and LIP traffic, for example towards the backends. Packets \
                      leave through the interface of their route.",
        },
        Key {
            name: "data-dir",
            kind: Kind::Path,
            presence: Presence::Default("\"/var/lib/holdfast\""),
            description: "The directory for the director's identity, Raft log and checkpoints. Never copy it to another \
                      machine.",
        },
        Key {
            name: "workers",
            kind: Kind::Integer(limits::WORKERS),
            presence: Presence::Default("1"),
            description: "The number of receive queues of `interface` that have a worker, each with one thread and one \
                      AF_XDP socket. The same number applies to `second-interface`.",
        },
        Key {
            name: "xdp-mode",
            kind: Kind::OneOf(&["auto", "native", "skb"], &[]),
            presence: Presence::Default("\"auto\""),
            description: "How the XDP program is attached. `auto`: in native mode if the driver supports it, otherwise in \
                      SKB mode. `native`: in native mode; the daemon does not start if that fails. `skb`: in SKB \
                      mode.",
        },
        Key {
            name: "fast-lane",
            kind: Kind::Bool,
            presence: Presence::Default("true"),
            description: "Whether the XDP program forwards packets of established sessions by itself. With `false`, \
                      workers forward every packet.",
        },
        Key {
            name: "admin-socket",
            kind: Kind::Path,
            presence: Presence::Default("\"/run/holdfast/admin.sock\""),
            description: "The unix socket of the admin API, to which `holdfast` connects. Any user who can open it has \
                      full control of the cluster.",
        },
        Key {
            name: "metrics-address",
            kind: Kind::Socket,
            presence: Presence::Absent("no metrics are served"),
            description: "The address on which Prometheus metrics are served over HTTP, at `/metrics`.",
        },
        Key {
            name: "backends-address",
            kind: Kind::Socket,
            presence: Presence::Absent("backends cannot fetch this information"),
            description: "The address from which `holdfast-backend` fetches the cluster's addresses and listeners over \
                      HTTPS. Clients need a certificate from `holdfast cluster backend-certificate`.",
        },
        Key {
            name: "max-sessions",
            kind: Kind::Integer(limits::MAX_SESSIONS),
            presence: Presence::Default("1000000"),
            description: "The maximum number of sessions on this director, including those replicated from other \
                      directors. The session table and the fast lane are allocated for this number at startup, and \
                      each replicated session uses additional memory; see [memory](performance.md#memory).",
        },
        Key {
            name: "max-young-sessions",
            kind: Kind::Integer(limits::MAX_YOUNG_SESSIONS),
            presence: Presence::Absent("a quarter of `max-sessions`"),
            description: "The maximum number of young (not yet replicated) sessions that this director holds as a witness \
                      for other directors. Each uses about 500 bytes, allocated on demand. At the limit the director \
                      rejects new sessions, and for a while its \"no such session\" answers are not authoritative.",
        },
        Key {
            name: "asks-per-second",
            kind: Kind::Integer(limits::ASKS_PER_SECOND),
            presence: Presence::Default("20000"),
            description: "The maximum number of queries per second that this director sends for packets of unknown \
                      sessions. Above the limit, such packets are dropped and counted. Known sessions are not \
                      affected.",
        },
        Key {
            name: "asks-per-second-and-prefix",
            kind: Kind::Integer(limits::ASKS_PER_SECOND),
            presence: Presence::Default("5000"),
            description: "The maximum number of these queries per second for the clients in one /24.",
        },
        Key {
            name: "guard-timeout",
            kind: Kind::Millis(limits::GUARD_TIMEOUT_MS),
            presence: Presence::Default("\"50ms\""),
            description: "How long the control loop or a worker may be unresponsive before the guard withdraws the routes.",
        },
        Key {
            name: "udp-ask",
            kind: Kind::Millis(limits::UDP_ASK_MS),
            presence: Presence::Default("\"10s\""),
            description: "For this long after a membership or announcement change, the director queries the other \
                      directors before it selects a backend for an unknown UDP flow. It stops early for a listener \
                      whose queries find no sessions.",
        },
        Key {
            name: "announce",
            kind: Kind::Table(&ANNOUNCE),
            presence: Presence::Absent("nothing is announced; the director attracts no traffic"),
            description: "How routes are announced.",
        },
    ],
    unsupported: &[],
};

/// The keys of `[announce]` in a node file.
pub static ANNOUNCE: Section = Section {
    title: "[announce]",
    intro: "How VIP and LIP routes reach the router. The guard holds the routes on a TUN device, in a dedicated \
            routing table, and BIRD announces that table.",
    keys: &[
        Key {
            name: "bird-socket",
            kind: Kind::Path,
            presence: Presence::Default("\"/run/bird/bird.ctl\""),
            description: "BIRD's control socket.",
        },
        Key {
            name: "device",
            kind: Kind::Interface,
            presence: Presence::Default("\"hf0\""),
            description: "The name of the TUN device. When the process that holds it dies, the kernel removes the device \
                      and its routes.",
        },
        Key {
            name: "table",
            kind: Kind::Integer(limits::ROUTING_TABLE),
            presence: Presence::Default("4242"),
            description: "The routing table from which BIRD imports the routes.",
        },
        Key {
            name: "blackhole-table",
            kind: Kind::Integer(limits::ROUTING_TABLE),
            presence: Presence::Default("4243"),
            description: "The routing table for the blackhole routes that prevent the kernel from responding to packets \
                      for VIPs and LIPs.",
        },
    ],
    unsupported: &[],
};

/// The top-level keys of a cluster file.
pub static CLUSTER: Section = Section {
    title: "",
    intro: "The cluster's services. `holdfast apply -f FILE` shows the changes and applies them to all directors.",
    keys: &[
        Key {
            name: "kind",
            kind: Kind::OneOf(&["cluster"], &[]),
            presence: Presence::Required,
            description: "The kind of file. Write this key first.",
        },
        Key {
            name: "revision",
            kind: Kind::Integer(limits::REVISION),
            presence: Presence::Absent("the file applies to any revision"),
            description: "The configuration revision that the file was made from; `holdfast config show` writes it. \
                      `holdfast apply` refuses the file when the configuration has changed since, unless `--overwrite` \
                      is given.",
        },
        Key {
            name: "lip-pool",
            kind: Kind::Prefixes,
            presence: Presence::Default("[]"),
            description: "The prefixes from which LIPs are allocated. Only Holdfast may announce routes for them, and they \
                      must not lie in a subnet that a director is connected to. The pool has at most 65,536 addresses, \
                      so an IPv6 prefix must be /112 or longer. Required if there is a listener.",
        },
        Key {
            name: "lips-per-director",
            kind: Kind::Integer(limits::LIPS_PER_DIRECTOR),
            presence: Presence::Default("2"),
            description: "The number of LIPs for each director. One LIP supports about 64,000 sessions to each backend.",
        },
        Key {
            name: "listener",
            kind: Kind::Tables(&LISTENER),
            presence: Presence::Absent("no listeners"),
            description: "The listeners.",
        },
        Key {
            name: "group",
            kind: Kind::Tables(&GROUP),
            presence: Presence::Absent("no groups"),
            description: "The server groups.",
        },
    ],
    unsupported: &[],
};

/// The keys of a `[[listener]]` in a cluster file.
pub static LISTENER: Section = Section {
    title: "[[listener]]",
    intro: "The VIP, port and protocol that clients connect to, and how their traffic is handled.",
    keys: &[
        Key {
            name: "name",
            kind: Kind::Name,
            presence: Presence::Required,
            description: "The listener's name, unique among the listeners.",
        },
        Key {
            name: "vip",
            kind: Kind::Address,
            presence: Presence::Required,
            description: "The virtual IP that clients connect to. It must not lie in the LIP pool, or in a subnet that a \
                      director is connected to.",
        },
        Key {
            name: "port",
            kind: Kind::Integer(limits::PORT),
            presence: Presence::Required,
            description: "The port that clients connect to.",
        },
        Key {
            name: "protocol",
            kind: Kind::OneOf(&["tcp", "udp"], &[]),
            presence: Presence::Default("\"tcp\""),
            description: "The transport protocol.",
        },
        Key {
            name: "group",
            kind: Kind::Name,
            presence: Presence::Required,
            description: "The server group whose backends receive the sessions.",
        },
        Key {
            name: "mode",
            kind: Kind::OneOf(&["full-nat", "dnat", "dsr-l2", "dsr-tunnel"], &[]),
            presence: Presence::Default("\"full-nat\""),
            description: "How packets reach the backends. `full-nat`: the source is rewritten to a LIP and the destination \
                      to the backend. `dnat`: only the destination is rewritten, and replies must return through a \
                      director. `dsr-l2`: only the destination MAC address is rewritten. `dsr-tunnel`: the whole \
                      packet is sent through a tunnel. In both `dsr` modes, backends reply directly to clients. See \
                      docs/forwarding.md.",
        },
        Key {
            name: "scheduler",
            kind: Kind::OneOf(
                &["maglev"],
                &[
                    Unsupported { name: "round-robin", hint: ONLY_MAGLEV },
                    Unsupported { name: "weighted-round-robin", hint: ONLY_MAGLEV },
                    Unsupported { name: "least-connections", hint: ONLY_MAGLEV },
                    Unsupported { name: "random", hint: ONLY_MAGLEV },
                    Unsupported { name: "source-hash", hint: ONLY_MAGLEV },
                ],
            ),
            presence: Presence::Default("\"maglev\""),
            description: "How the backend for a new session is selected. `maglev`: weighted consistent hashing.",
        },
        Key {
            name: "replicate-after",
            kind: Kind::MillisOrNever(limits::REPLICATE_AFTER_MS),
            presence: Presence::Default("\"3s\""),
            description: "The age at which an established session is replicated, so that it survives its director. 0 \
                      replicates immediately. `\"never\"` disables replication, which suits DNS-like UDP; such \
                      sessions end when their director is drained or fails.",
        },
        Key {
            name: "idle-timeout",
            kind: Kind::Millis(limits::IDLE_TIMEOUT_MS),
            presence: Presence::Absent("`\"15m\"` for TCP, `\"2m\"` for UDP"),
            description: "How long an established session may be idle. After this time a UDP flow expires, and both ends \
                      of a TCP connection are probed. If both respond, the session is kept; if one is gone, the other \
                      receives a reset. This can be delayed by up to a quarter of the timeout plus eight seconds. The \
                      timeout restarts if the session's director stops, and no session expires while there is no \
                      quorum.",
        },
        Key {
            name: "unknown-session",
            kind: Kind::OneOf(&["reset", "drop"], &[]),
            presence: Presence::Absent("`\"reset\"` for TCP; UDP supports only `\"drop\"`"),
            description: "The action for a TCP packet whose session exists on no director: send a RST, or drop the packet \
                      silently. The RST is sent only after all directors have denied the session twice, at least 150 \
                      ms apart, because the record of a new session may still be in transit.",
        },
        Key {
            name: "new-udp",
            kind: Kind::OneOf(&["schedule", "ask"], &[]),
            presence: Presence::Default("\"schedule\""),
            description: "The action for the first datagram of an unknown UDP flow. `schedule`: select a backend \
                      immediately. `ask`: query the other directors first, and select a backend if no answer arrives \
                      within 20 ms. UDP only.",
        },
        Key {
            name: "tunnel",
            kind: Kind::OneOf(&["ipip", "gre", "gue"], &[]),
            presence: Presence::Absent("`\"ipip\"`; only mode `dsr-tunnel` uses a tunnel"),
            description: "The tunnel to the backends. With `gue`, the packet directly follows a UDP header with \
                      destination port 6080, and the UDP source port spreads sessions over network paths.",
        },
        Key {
            name: "client-address",
            kind: Kind::OneOf(&["none", "toa", "proxy-v2"], &[]),
            presence: Presence::Default("\"none\""),
            description: "How the client's address is passed to backends, which otherwise see only a LIP. `toa`: in TCP \
                      option 254, which `holdfast-backend` reads. `proxy-v2`: in a PROXY protocol header before the \
                      client's data; the server must expect this header. TCP only.",
        },
        Key {
            name: "mss",
            kind: Kind::Integer(limits::MSS),
            presence: Presence::Absent("the announced values are not changed"),
            description: "Largest TCP segment that client and backend may announce to each other, in bytes. TCP only. With \
                      `dsr-l2` and `dsr-tunnel`, `holdfast-backend` applies it to the backend's SYN-ACK, which \
                      directors do not see.",
        },
        Key {
            name: "reset-dead-after",
            kind: Kind::MillisOrNever(limits::RESET_DEAD_MS),
            presence: Presence::Default("\"never\""),
            description: "The delay before clients of established TCP connections are reset, so that they reconnect, after \
                      health checks have marked their backend unhealthy. With `\"never\"` they are not reset, because \
                      a server that fails its check may still serve existing connections. TCP only.",
        },
        Key {
            name: "fast-lane",
            kind: Kind::Bool,
            presence: Presence::Default("true"),
            description: "Whether the XDP program may forward packets of established sessions by itself.",
        },
    ],
    unsupported: &[
        Unsupported { name: "toa", hint: CLIENT_ADDRESS },
        Unsupported { name: "uoa", hint: CLIENT_ADDRESS },
        Unsupported { name: "proxy-protocol", hint: CLIENT_ADDRESS },
    ],
};

/// The keys of a `[[group]]` in a cluster file.
pub static GROUP: Section = Section {
    title: "[[group]]",
    intro: "A set of backends.",
    keys: &[
        Key {
            name: "name",
            kind: Kind::Name,
            presence: Presence::Required,
            description: "The group's name, unique among the groups.",
        },
        Key {
            name: "kind",
            kind: Kind::OneOf(
                &["default"],
                &[
                    Unsupported { name: "virtual", hint: ONLY_DEFAULT_GROUPS },
                    Unsupported { name: "primary-backup", hint: ONLY_DEFAULT_GROUPS },
                ],
            ),
            presence: Presence::Default("\"default\""),
            description: "`default`: sessions are spread over all healthy backends by weight.",
        },
        Key {
            name: "health",
            kind: Kind::Table(&HEALTH),
            presence: Presence::Default("{ type = \"tcp\" }"),
            description: "How the backends are checked.",
        },
        Key {
            name: "backend",
            kind: Kind::Tables(&BACKEND),
            presence: Presence::Absent("no backends: its listeners drop new sessions"),
            description: "The backends.",
        },
    ],
    unsupported: &[],
};

/// The keys of a group's `health` table.
pub static HEALTH: Section = Section {
    title: "health = { ... }",
    intro: "How the backends of a group are checked; also written as a table `[group.health]`. Every director checks \
            every backend.",
    keys: &[
        Key {
            name: "type",
            kind: Kind::OneOf(
                &["tcp", "http", "none"],
                &[
                    Unsupported {
                        name: "https",
                        hint: "only `tcp`, `http` and `none` are supported",
                    },
                    Unsupported {
                        name: "udp",
                        hint: "only `tcp`, `http` and `none` are supported",
                    },
                    Unsupported {
                        name: "icmp",
                        hint: "only `tcp`, `http` and `none` are supported",
                    },
                ],
            ),
            presence: Presence::Required,
            description: "The kind of check. `tcp`: passes if a connection can be opened. `http`: passes if `GET path` \
                      returns the expected status. `none`: the backend is always healthy.",
        },
        Key {
            name: "interval",
            kind: Kind::Millis(limits::HEALTH_INTERVAL_MS),
            presence: Presence::Default("\"2s\""),
            description: "Time between two checks of a backend.",
        },
        Key {
            name: "timeout",
            kind: Kind::Millis(limits::HEALTH_TIMEOUT_MS),
            presence: Presence::Absent("`\"1s\"`, or `interval` if that is shorter"),
            description: "The time after which a check counts as failed. It must not exceed `interval`.",
        },
        Key {
            name: "rise",
            kind: Kind::Integer(limits::HEALTH_COUNT),
            presence: Presence::Default("2"),
            description: "Successes in a row that make a backend healthy.",
        },
        Key {
            name: "fall",
            kind: Kind::Integer(limits::HEALTH_COUNT),
            presence: Presence::Default("3"),
            description: "Failures in a row that make a backend unhealthy.",
        },
        Key {
            name: "port",
            kind: Kind::Integer(limits::PORT),
            presence: Presence::Absent("the backend's own port"),
            description: "The port to check (`tcp`, `http`).",
        },
        Key {
            name: "path",
            kind: Kind::Text,
            presence: Presence::Absent("`\"/\"`"),
            description: "The request path (`http`).",
        },
        Key {
            name: "host",
            kind: Kind::Text,
            presence: Presence::Absent("the backend's address"),
            description: "The `Host` header (`http`).",
        },
        Key {
            name: "status",
            kind: Kind::Integer(limits::HTTP_STATUS),
            presence: Presence::Absent("any 2xx or 3xx"),
            description: "The expected status (`http`).",
        },
    ],
    unsupported: &[],
};

/// The keys of a `[[group.backend]]` in a cluster file.
pub static BACKEND: Section = Section {
    title: "[[group.backend]]",
    intro: "One server of the preceding `[[group]]`.",
    keys: &[
        Key {
            name: "name",
            kind: Kind::Name,
            presence: Presence::Required,
            description: "The backend's name, unique within the group. A backend whose address changes is treated as a new \
                      backend.",
        },
        Key {
            name: "address",
            kind: Kind::Socket,
            presence: Presence::Required,
            description: "The backend's address and port.",
        },
        Key {
            name: "weight",
            kind: Kind::Integer(limits::WEIGHT),
            presence: Presence::Default("100"),
            description: "The backend's share of new sessions, relative to the other backends of the group. With 0 it \
                      receives none.",
        },
        Key {
            name: "drain",
            kind: Kind::Bool,
            presence: Presence::Default("false"),
            description: "If `true`, the backend receives no new sessions. Existing sessions continue.",
        },
    ],
    unsupported: &[Unsupported { name: "proxy-protocol", hint: CLIENT_ADDRESS }],
};

impl Section {
    /// Finds the key with this name.
    pub fn key(&self, name: &str) -> Option<&'static Key> {
        self.keys.iter().find(|key| key.name == name)
    }
}
