//! Declares the keys of a node file.

use super::{Key, Kind, Section};
use crate::config::limits;

/// The top-level keys of a node file.
pub static NODE: Section = Section {
    title: "",
    intro: "The settings of one machine. `holdfastd --config FILE` reads them at startup.",
    parts: &[&[
        Key::new(
            "kind",
            Kind::OneOf(&["node"]),
            "The kind of file. Write this key first.",
        ).required(),
        Key::new(
            "id",
            Kind::Name,
            "The director's name, unique in the cluster: the NAME of `holdfast node add NAME`.",
        ).required(),
        Key::new(
            "peer-address",
            Kind::Socket,
            "The address on which this director listens for the other directors (QUIC over UDP).",
        ).required(),
        Key::new(
            "failure-domain",
            Kind::Name,
            "The rack, room or host that this director shares with others. The copies of a session are spread over as \
             many domains as possible.",
        ).absent("the director fails on its own"),
        Key::new(
            "interface",
            Kind::Interface,
            "The interface that carries VIP and LIP traffic.",
        ).required(),
        Key::new(
            "second-interface",
            Kind::Interface,
            "A second interface that carries VIP and LIP traffic, for example towards the backends. Packets leave \
             through the interface of their route.",
        ).absent("only `interface` is used"),
        Key::new(
            "extra-interfaces",
            Kind::Texts,
            "Further data interfaces, such as the VLANs of a trunk, up to 64 in total. A director that lacks one of \
             them still serves, but the other directors are preferred.",
        ).absent("there are none"),
        Key::new(
            "data-dir",
            Kind::Path,
            "The directory for the director's identity, Raft log and checkpoints. Never copy it to another machine.",
        ).default("\"/var/lib/holdfast\""),
        Key::new(
            "workers",
            Kind::Integer(limits::WORKERS),
            "The number of threads for the packets that the fast lane does not forward. It is independent of the \
             interfaces' queues.",
        ).default("1"),
        Key::new(
            "xdp-mode",
            Kind::OneOf(&["auto", "native", "tc", "skb"]),
            "The hook at which packets are handled. `auto`: native XDP for physical cards that support it, otherwise tc. \
             `native`: native XDP; the daemon does not start if that fails. `tc`, or its former name `skb`: tc.",
        ).default("\"auto\""),
        Key::new(
            "fast-lane",
            Kind::Bool,
            "Whether packets of established sessions are forwarded inside the kernel. With `false`, workers \
             forward every packet.",
        ).default("true"),
        Key::new(
            "admin-socket",
            Kind::Path,
            "The unix socket of the admin API, to which `holdfast` connects. Any user who can open it has full \
             control of the cluster.",
        ).default("\"/run/holdfast/admin.sock\""),
        Key::new(
            "admin-address",
            Kind::Socket,
            "The address on which the admin API is served over TLS, to clients with a token. See docs/how-to/remote-access.md.",
        ).absent("only `admin-socket` serves the API"),
        Key::new(
            "metrics-address",
            Kind::Socket,
            "The address on which Prometheus metrics are served over HTTP, at `/metrics`.",
        ).absent("no metrics are served"),
        Key::new(
            "backends-address",
            Kind::Socket,
            "The address from which `holdfast-backend` fetches the cluster's addresses and listeners over HTTPS. \
             Clients need a certificate from `holdfast cluster backend-certificate`.",
        ).absent("backends cannot fetch this information"),
        Key::new(
            "discovery-dir",
            Kind::Path,
            "The folder with the files that discovery sources name: lists of backends, and TLS files for etcd. The \
             cluster file cannot name a file outside it.",
        )
        .default("\"/etc/holdfast/discovery\""),
        Key::new(
            "max-sessions",
            Kind::Integer(limits::MAX_SESSIONS),
            "The maximum number of sessions on this director, including those replicated from other directors. The \
             session table and the fast lane are allocated for this number at startup, and each replicated session \
             uses additional memory; see [memory](concepts/performance.md#memory).",
        ).default("1000000"),
        Key::new(
            "max-young-sessions",
            Kind::Integer(limits::MAX_YOUNG_SESSIONS),
            "The maximum number of young (not yet replicated) sessions that this director holds as a witness for \
             other directors. Each uses a slot of the session table. If live sessions reach the limit, the director rejects new \
             sessions, and for a while its \"no such session\" answers are not authoritative.",
        ).absent("a quarter of `max-sessions`"),
        Key::new(
            "max-persistence-entries",
            Kind::Integer(limits::MAX_PERSISTENCE_ENTRIES),
            "The number of clients whose backend this director can remember for listeners with `persistence`. Give \
             all directors the same value. Each entry uses about 130 bytes, allocated when a listener first needs it.",
        ).default("250000"),
        Key::new(
            "asks-per-second",
            Kind::Integer(limits::ASKS_PER_SECOND),
            "The maximum number of queries per second that this director sends for packets of unknown sessions. Above \
             the limit, such packets are dropped and counted. Known sessions are not affected.",
        ).default("20000"),
        Key::new(
            "asks-per-second-and-prefix",
            Kind::Integer(limits::ASKS_PER_SECOND),
            "The maximum number of these queries per second for the clients in one /24.",
        ).default("5000"),
        Key::new(
            "check-programs",
            Kind::Path,
            "The folder of the programs that health checks of type `program` may run. The role `admin` \
             can run them with any arguments. See docs/how-to/health-checks.md.",
        ).absent("no program is run"),
        Key::new(
            "check-user",
            Kind::Name,
            "The user as which check programs run if the daemon runs as root.",
        ).default("\"nobody\""),
        Key::new(
            "check-passwords",
            Kind::Path,
            "The folder with the files that the key `password-file` of health checks names. The role \
             `admin` can have them sent to any server. The cluster file cannot name a file outside it.",
        ).default("\"/etc/holdfast/passwords\""),
        Key::new(
            "notify-program",
            Kind::Name,
            "The program in `check-programs` that runs when an address, a director or a backend changes its state. \
             See docs/how-to/monitoring.md.",
        ).absent("no program is run"),
        Key::new(
            "notify-url",
            Kind::Text,
            "The `http` or `https` URL to which these changes are posted as JSON.",
        ).absent("nothing is posted"),
        Key::new(
            "guard-timeout",
            Kind::Millis(limits::GUARD_TIMEOUT_MS),
            "How long the control loop or a worker may pause. After a longer pause, the guard withdraws the routes within \
             45 ms. In LAN mode, any time above 200 ms is also added to the timeout of the directors' heartbeats.",
        ).default("\"200ms\""),
        Key::new(
            "udp-ask",
            Kind::Millis(limits::UDP_ASK_MS),
            "For this long after a change of membership, announcements or configuration, the director queries the \
             other directors before it selects a backend for an unknown UDP flow. It stops early for a listener whose \
             queries find no sessions.",
        ).default("\"10s\""),
        Key::new(
            "announce",
            Kind::Table(&ANNOUNCE),
            "How VIPs and LIPs are announced.",
        ).absent("nothing is announced; the director attracts no traffic"),
    ]],
    unsupported: &[],
};

/// The keys of `[announce]` in a node file.
pub static ANNOUNCE: Section = Section {
    title: "[announce]",
    intro: "How the director attracts the traffic for VIPs and LIPs. With BGP, the guard holds their routes on a TUN \
            device, in a dedicated routing table, and BIRD announces that table. LAN mode uses neither BIRD, nor the \
            device, nor `table`.",
    parts: &[&[
        Key::new(
            "mode",
            Kind::OneOf(&["bgp", "lan"]),
            "`bgp`: BIRD announces the addresses to routers. `lan`: the addresses are in the directors' subnet, and \
             the directors answer ARP and neighbour solicitations for them; see [a plain LAN](how-to/lan.md). All directors \
             of a cluster need the same mode.",
        ).default("\"bgp\""),
        Key::new(
            "bird-socket",
            Kind::Path,
            "BIRD's control socket.",
        ).default("\"/run/bird/bird.ctl\""),
        Key::new(
            "device",
            Kind::Interface,
            "The name of the TUN device. When the process that holds it dies, the kernel removes the device and its \
             routes.",
        ).default("\"hf0\""),
        Key::new(
            "table",
            Kind::Integer(limits::ROUTING_TABLE),
            "The routing table from which BIRD imports the routes.",
        ).default("4242"),
        Key::new(
            "blackhole-table",
            Kind::Integer(limits::ROUTING_TABLE),
            "The routing table for the blackhole routes that prevent the kernel from responding to packets for VIPs \
             and LIPs.",
        ).default("4243"),
        Key::new(
            "convergence-time",
            Kind::Millis(0..=300_000),
            "The longest time for which a drain or a stop keeps its BGP routes while probes show that a router has no \
             route to another director. See [planned changes](how-to/routers.md#planned-changes).",
        ).default("\"90s\""),
        Key::new(
            "local-as",
            Kind::Integer(1..=u32::MAX),
            "The directors' AS number, which must be the same on all directors.",
        ).absent("no peer can be declared"),
        Key::new(
            "peer",
            Kind::Tables(&PEER),
            "The BGP peers, at most 16.",
        ).absent("only BIRD's configuration names the routers"),
        Key::new(
            "policy",
            Kind::Tables(&POLICY),
            "Communities and limits for announced addresses, at most 64.",
        ).absent("all peers receive all addresses"),
    ]],
    unsupported: &[],
};

/// The keys of `[[announce.peer]]` in a node file.
pub static PEER: Section = Section {
    title: "[[announce.peer]]",
    intro: "A BGP session with a router. `holdfast setup` generates BIRD's configuration from these tables, and \
            `holdfast router-config` the router's. See [several routers](how-to/topologies.md).",
    parts: &[&[
        Key::new(
            "name",
            Kind::Name,
            "The router's name. Peers of different directors that have the same name are one router.",
        ).absent("the value of `address` or `interface`"),
        Key::new(
            "address",
            Kind::Address,
            "The router's address, or `127.0.0.1` for [FRR on this machine](how-to/topologies.md#a-machine-that-runs-frr).",
        ).absent("`interface` is required"),
        Key::new(
            "interface",
            Kind::Interface,
            "The director's interface on an unnumbered link. The router must open the session.",
        ).absent("`address` is required"),
        Key::new(
            "as",
            Kind::Integer(1..=u32::MAX),
            "The router's AS number. If it equals `local-as`, the session is iBGP.",
        ).required(),
        Key::new(
            "password-file",
            Kind::Path,
            "A file with the password for TCP MD5 signatures: up to 80 ASCII characters, without spaces, `\"`, `?` or `\\`.",
        ).absent("no password"),
        Key::new("bfd", Kind::Bool, "Whether the session uses BFD.").default("true"),
        Key::new(
            "multihop",
            Kind::Integer(2..=255),
            "The maximum number of hops to the router. No default route is learned from such a peer.",
        ).absent("the router is on-link"),
    ]],
    unsupported: &[],
};

/// The keys of `[[announce.policy]]` in a node file.
pub static POLICY: Section = Section {
    title: "[[announce.policy]]",
    intro: "A policy for the VIPs and LIPs in some prefixes. Every matching policy applies. `holdfast setup` writes \
            the policies into BIRD's configuration. See [policies](how-to/topologies.md#communities-and-limited-vips).",
    parts: &[&[
        Key::new("prefixes", Kind::Prefixes, "The addresses or prefixes, at most 64.").required(),
        Key::new(
            "communities",
            Kind::Texts,
            "The BGP communities to add, at most 64: `A:B`, the large `A:B:C`, `no-export` or `no-advertise`.",
        ).absent("none are added"),
        Key::new(
            "peers",
            Kind::Texts,
            "The names of the only peers that receive the addresses. With `[]`, this director does not announce them.",
        ).absent("all peers receive them"),
    ]],
    unsupported: &[],
};
