//! Declares the keys of a node file, which are the settings of one machine.

use std::net::SocketAddr;
use std::path::PathBuf;

use holdfast_schema::cluster::{lan_marker, translation_marker};
use holdfast_schema::config::keys::{Key, Kind, Section};
use holdfast_schema::config::{AnnounceMode, XdpMode, limits};
use holdfast_schema::prefix::Prefix;
use holdfast_schema::protection::SecondCopy;
use holdfast_schema::settings;

use super::{PEER, POLICY};

/// The file in which a daemon without `--config` saves the node file that it has generated.
pub const GENERATED_NODE_FILE: &str = "/var/lib/holdfast/node.toml";

/// The file that the Kubernetes controller beside a director keeps locked until it has written its last list of peers.
pub const LIST_WRITER_LOCK: &str = "/run/holdfast-peers.lock";

/// The default path of the admin API's socket. Both the node file and the `holdfast` command use this default.
pub const DEFAULT_ADMIN_SOCKET: &str = "/run/holdfast/admin.sock";

settings! {
    /// The settings of one machine (`kind = "node"`).
    pub struct NodeSpec {
        /// The director's name, unique in the cluster: the NAME of `holdfast node add NAME`.
        "id" id: String = String::new() => Kind::Name, required();
        /// The address on which this director listens for the other directors (QUIC over UDP).
        "peer-address" peer_address: SocketAddr = ([0; 4], 0).into() => Kind::Socket, required();
        /// The rack, room or host that this director shares with others. The copies of a session are spread over as
        /// many domains as possible.
        "failure-domain" failure_domain: Option<String> = None => Kind::Name, absent("the director fails on its own");
        /// The director that must have a copy of a new connection before it is forwarded. `auto` or `other-domain`: the
        /// nearest one in another failure domain if possible, at any distance. `nearest`: the same, but one in its own domain
        /// if only that is within a round trip of 2 ms. `no-wait`: none.
        #[serde(default)]
        "second-copy" second_copy: SecondCopy = SecondCopy::Auto => Kind::OneOf(SecondCopy::WORDS);
        /// The interface that carries VIP and LIP traffic.
        "interface" interface: String = String::new() => Kind::Interface, required();
        /// A second interface that carries VIP and LIP traffic, for example towards the backends. Packets leave through
        /// the interface of their route.
        #[serde(default)]
        "second-interface" second_interface: Option<String> = None => Kind::Interface,
            absent("only `interface` is used");
        /// Further data interfaces, such as the VLANs of a trunk, up to 64 in total. A director that lacks one of them
        /// still serves, but the other directors are preferred.
        #[serde(default)]
        "extra-interfaces" extra_interfaces: Vec<String> = Vec::new() => Kind::Texts, absent("there are none");
        /// The directory for the director's identity, the control group's log and the sessions saved at a stop. Never copy it to another machine.
        "data-dir" data_dir: PathBuf = "/var/lib/holdfast".into() => Kind::Path;
        /// The number of threads for the packets that the fast lane does not forward. It is independent of the
        /// interfaces' queues.
        "workers" workers: u16 = 1 => Kind::Integer(limits::WORKERS);
        /// The hook at which packets are handled. `auto`, `tc`, or its former name `skb`: tc. `native`: native XDP,
        /// which resets the link of many cards at each start and stop; the daemon does not start if it cannot attach.
        "xdp-mode" xdp_mode: XdpMode = XdpMode::Auto => Kind::OneOf(&["auto", "native", "tc", "skb"]);
        /// Whether packets of established sessions are forwarded inside the kernel. With `false`, workers forward every
        /// packet.
        "fast-lane" fast_lane: bool = true => Kind::Bool;
        /// Whether this machine's kernel translates the VIPs to local servers, as kube-proxy does. The machine can then be a
        /// [`dsr-l2` backend](how-to/forwarding.md#backends-on-directors).
        #[serde(default)]
        "translates-vips" translates_vips: bool = false => Kind::Bool;
        /// The unix socket of the admin API, to which `holdfast` connects. Any user who can open it has full control of
        /// the cluster.
        "admin-socket" admin_socket: PathBuf = DEFAULT_ADMIN_SOCKET.into() => Kind::Path;
        /// The address on which the admin API is served over TLS, to clients with a token. See
        /// docs/how-to/remote-access.md.
        "admin-address" admin_address: Option<SocketAddr> = None => Kind::Socket,
            absent("only `admin-socket` serves the API");
        /// The address on which Prometheus metrics are served over HTTP, at `/metrics`.
        "metrics-address" metrics_address: Option<SocketAddr> = None => Kind::Socket, absent("no metrics are served");
        /// The address from which `holdfast-backend` fetches the cluster's addresses and listeners over HTTPS. Clients
        /// need a certificate from `holdfast cluster backend-certificate`.
        "backends-address" backends_address: Option<SocketAddr> = None => Kind::Socket,
            absent("backends cannot fetch this information");
        /// The folder with the files that discovery sources name: lists of backends, and TLS files for etcd. The
        /// cluster file cannot name a file outside it.
        "discovery-dir" discovery_dir: PathBuf = "/etc/holdfast/discovery".into() => Kind::Path;
        /// The maximum number of sessions on this director, including those replicated from other directors. The
        /// session table and the fast lane are allocated for this number at startup, and each replicated session uses
        /// additional memory; see [memory](concepts/sizing.md#what-a-director-needs).
        "max-sessions" max_sessions: u32 = 1_000_000 => Kind::Integer(limits::MAX_SESSIONS);
        /// The maximum number of young (not yet replicated) sessions that this director holds as a witness for other
        /// directors. Each uses a slot of the session table. If live sessions reach the limit, the director rejects new
        /// sessions, and for a while its "no such session" answers are not authoritative.
        "max-young-sessions" max_young_sessions: u32 = 0 => Kind::Integer(limits::MAX_YOUNG_SESSIONS),
            absent("a quarter of `max-sessions`");
        /// The number of clients whose backend this director can remember for listeners with `persistence`. Give all
        /// directors the same value. Each entry uses about 130 bytes, allocated when a listener first needs it.
        "max-persistence-entries" max_persistence_entries: u32 = 250_000 => Kind::Integer(limits::MAX_PERSISTENCE_ENTRIES);
        /// The maximum number of queries per second that this director sends for packets of unknown sessions. Above the
        /// limit, such packets are dropped and counted. Known sessions are not affected.
        "asks-per-second" asks_per_second: u32 = 20_000 => Kind::Integer(limits::ASKS_PER_SECOND);
        /// The maximum number of these queries per second for the clients in one /24.
        "asks-per-second-and-prefix" asks_per_second_and_prefix: u32 = 5000 => Kind::Integer(limits::ASKS_PER_SECOND);
        /// The folder of the programs that health checks of type `program` may run. The role `admin` can run them with
        /// any arguments. See docs/how-to/health-checks.md.
        "check-programs" check_programs: Option<PathBuf> = None => Kind::Path, absent("no program is run");
        /// The user as which check programs run if the daemon runs as root.
        "check-user" check_user: String = "nobody".into() => Kind::Name;
        /// The folder with the files that the key `password-file` of health checks names. The role `admin` can have
        /// them sent to any server. The cluster file cannot name a file outside it.
        "check-passwords" check_passwords: PathBuf = "/etc/holdfast/passwords".into() => Kind::Path;
        /// The program in `check-programs` that runs when an address, a director or a backend changes its state. See
        /// docs/how-to/monitoring.md.
        "notify-program" notify_program: Option<String> = None => Kind::Name, absent("no program is run");
        /// The `http` or `https` URL to which these changes are posted as JSON.
        // The URL may contain a secret.
        #[serde(skip)]
        "notify-url" notify_url: Option<String> = None => Kind::Text, absent("nothing is posted");
        /// How long the control loop or a worker may pause. After a longer pause, the guard withdraws the routes within
        /// 45 ms. In LAN mode, any time above 200 ms is also added to the timeout of the directors' heartbeats.
        "guard-timeout" guard_timeout_ms: u32 = 200 => Kind::Millis(limits::GUARD_TIMEOUT_MS);
        /// For this long after a change of membership, announcements or configuration, the director queries the other
        /// directors before it selects a backend for an unknown UDP flow. It stops early for a listener whose queries
        /// find no sessions.
        "udp-ask" udp_ask_ms: u32 = 10_000 => Kind::Millis(limits::UDP_ASK_MS);
    }
    other {
        /// Route announcement settings. With `None` nothing is announced, which suits tests and trials.
        announce: Option<AnnounceSpec>,
    }
}

/// The top-level keys of a node file.
pub static NODE: Section = Section {
    title: "",
    intro: "The settings of one machine. `holdfastd --config FILE` reads them at startup.",
    parts: &[
        &[Key::new("kind", Kind::OneOf(&["node"]), "The kind of file. Write this key first.")
            .required()],
        NodeSpec::KEYS,
        &[Key::new("announce", Kind::Table(&ANNOUNCE), "How VIPs and LIPs are announced.")
            .absent("nothing is announced; the director attracts no traffic")],
    ],
    unsupported: &[],
};

impl NodeSpec {
    /// The interfaces that carry VIP and LIP traffic.
    pub fn interfaces(&self) -> impl Iterator<Item = &str> {
        std::iter::once(&self.interface)
            .chain(&self.second_interface)
            .chain(&self.extra_interfaces)
            .map(String::as_str)
    }

    /// The number of interfaces that the director needs in order to become ready: `interface`, and `second-interface`
    /// if it is set. They come first in the list of data interfaces.
    pub fn required_interfaces(&self) -> usize {
        1 + usize::from(self.second_interface.is_some())
    }

    /// The markers that the director lists among its connected prefixes.
    pub fn markers(&self) -> impl Iterator<Item = Prefix> {
        self.is_lan()
            .then(lan_marker)
            .into_iter()
            .chain(self.translates_vips.then(translation_marker))
    }

    /// Whether the director answers ARP and neighbour solicitations instead of announcing routes.
    pub fn is_lan(&self) -> bool {
        self.announce.as_ref().is_some_and(|announce| announce.mode == AnnounceMode::Lan)
    }
}

settings! {
    /// How routes are announced.
    pub struct AnnounceSpec {
        /// `bgp`: BIRD announces the addresses to routers. `lan`: the addresses are in the directors' subnet, and the
        /// directors answer ARP and neighbour solicitations for them; see [a plain LAN](how-to/lan.md). All directors
        /// of a cluster need the same mode.
        #[serde(default)]
        "mode" mode: AnnounceMode = AnnounceMode::Bgp => Kind::OneOf(AnnounceMode::WORDS);
        /// BIRD's control socket.
        "bird-socket" bird_socket: PathBuf = "/run/bird/bird.ctl".into() => Kind::Path;
        /// The name of the TUN device. When the process that holds it dies, the kernel removes the device and its
        /// routes.
        "device" device: String = "hf0".into() => Kind::Interface;
        /// The routing table from which BIRD imports the routes.
        "table" table: u32 = 4242 => Kind::Integer(limits::ROUTING_TABLE);
        /// The routing table for the blackhole routes that prevent the kernel from responding to packets for VIPs and
        /// LIPs.
        "blackhole-table" blackhole_table: u32 = 4243 => Kind::Integer(limits::ROUTING_TABLE);
        /// The longest time for which a drain or a stop keeps its BGP routes while probes show that a router has no
        /// route to another director. See [planned changes](how-to/routers.md#planned-changes).
        "convergence-time" convergence_ms: u32 = 90_000 => Kind::Millis(0..=300_000);
        /// How long a director that has lost contact with its cluster delays new connections while its traffic moves to
        /// the others. It should exceed the time that routers need to apply a changed route. Connections that still
        /// arrive afterwards are served, if necessary without a second copy.
        "isolation-pause" isolation_pause_ms: u32 = 500 => Kind::Millis(0..=30_000);
        /// The directors' AS number, which must be the same on all directors.
        "local-as" local_as: Option<u32> = None => Kind::Integer(1..=u32::MAX), absent("no peer can be declared");
        /// Whether the generated configuration of BIRD installs the default routes of the declared peers, and announces
        /// the loopback addresses.
        "manage-routes" manages_routes: bool = true => Kind::Bool;
    }
    other {
        /// The declared BGP peers.
        peers: Vec<super::PeerSpec>,
        /// The policies for announced addresses.
        policies: Vec<super::PolicySpec>,
    }
}

/// The keys of `[announce]` in a node file.
pub static ANNOUNCE: Section = Section {
    title: "[announce]",
    intro: "How the director attracts the traffic for VIPs and LIPs. With BGP, the guard holds their routes on a TUN \
            device, in a dedicated routing table, and BIRD announces that table. LAN mode uses neither BIRD, nor the \
            device, nor `table`.",
    parts: &[
        AnnounceSpec::KEYS,
        &[
            Key::new("peer", Kind::Tables(&PEER), "The BGP peers, at most 16.")
                .absent("only BIRD's configuration names the routers"),
            Key::new(
                "policy",
                Kind::Tables(&POLICY),
                "Communities and limits for announced addresses, at most 64.",
            )
            .absent("all peers receive all addresses"),
        ],
    ],
    unsupported: &[],
};
