//! Defines the settings of one machine, as a node file gives them.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The default path of the admin API's socket. Both the node file and the `holdfast` command use this default.
pub const DEFAULT_ADMIN_SOCKET: &str = "/run/holdfast/admin.sock";

/// The settings of one machine (`kind = "node"`).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeSpec {
    /// The director's name.
    pub id: String,
    /// The address on which this director listens for the other directors (QUIC over UDP).
    pub peer_address: SocketAddr,
    /// The name of this director's failure domain. Directors in the same domain may fail together.
    pub failure_domain: Option<String>,
    /// Data directory.
    pub data_dir: PathBuf,
    /// The interface that carries VIP and LIP traffic.
    pub interface: String,
    /// An optional second interface, for example towards the backends.
    #[serde(default)]
    pub second_interface: Option<String>,
    /// Additional data interfaces. The director still serves if any of them is missing.
    #[serde(default)]
    pub extra_interfaces: Vec<String>,
    /// The number of worker threads.
    pub workers: u16,
    /// The hook at which packets are handled.
    pub xdp_mode: XdpMode,
    /// Whether the XDP program forwards established sessions by itself.
    pub fast_lane: bool,
    /// Unix socket of the admin API.
    pub admin_socket: PathBuf,
    /// The address on which the admin API is served over TLS, if any.
    pub admin_address: Option<SocketAddr>,
    /// The address on which `/metrics` is served, if any.
    pub metrics_address: Option<SocketAddr>,
    /// The address from which backends fetch the cluster's addresses and listeners, if any.
    pub backends_address: Option<SocketAddr>,
    /// The folder with the files that discovery sources name.
    pub discovery_dir: PathBuf,
    /// Maximum number of sessions that this director can hold.
    pub max_sessions: u32,
    /// The maximum number of young sessions that this director keeps copies of for other directors. A session is young
    /// until it has been replicated.
    pub max_young_sessions: u32,
    /// The number of clients whose backend this director can remember for listeners with `persistence`.
    pub max_persistence_entries: u32,
    /// The maximum number of queries per second in which this director asks other directors for an unknown session.
    pub asks_per_second: u32,
    /// The maximum number of queries per second for unknown sessions whose clients are in the same /24 prefix.
    pub asks_per_second_and_prefix: u32,
    /// The folder of the programs that health checks may run. With `None`, no program is run.
    pub check_programs: Option<PathBuf>,
    /// The user as which a daemon that runs as root starts those programs.
    pub check_user: String,
    /// The folder with the password files of health checks.
    pub check_passwords: PathBuf,
    /// The program in `check_programs` that receives notifications.
    pub notify_program: Option<String>,
    /// The URL that receives notifications. It may contain a secret.
    #[serde(skip)]
    pub notify_url: Option<String>,
    /// Route announcement settings. With `None` nothing is announced, which suits tests and trials.
    pub announce: Option<AnnounceSpec>,
    /// The guard withdraws the routes if the daemon sends no heartbeat for this many milliseconds.
    pub guard_timeout_ms: u32,
    /// For this many milliseconds after the membership or the route announcements change, the director asks the other
    /// directors about unknown UDP flows.
    pub udp_ask_ms: u32,
}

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

    /// Whether the director answers ARP and neighbour solicitations instead of announcing routes.
    pub fn is_lan(&self) -> bool {
        self.announce.as_ref().is_some_and(|announce| announce.mode == AnnounceMode::Lan)
    }
}

/// How routes are announced.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AnnounceSpec {
    /// The protocol with which the director attracts traffic.
    #[serde(default)]
    pub mode: AnnounceMode,
    /// BIRD's control socket.
    pub bird_socket: PathBuf,
    /// Name of the TUN device that carries the routes. The guard process holds the device open.
    pub device: String,
    /// The routing table from which BIRD imports the routes.
    pub table: u32,
    /// The routing table that holds the blackhole routes for the VIP and LIP prefixes.
    pub blackhole_table: u32,
    /// The longest time for which a drain or a stop waits for the routers, in milliseconds.
    pub convergence_ms: u32,
    /// The directors' AS number, if peers are declared.
    pub local_as: Option<u32>,
    /// The declared BGP peers.
    pub peers: Vec<super::PeerSpec>,
    /// The policies for announced addresses.
    pub policies: Vec<super::PolicySpec>,
}

/// The protocol with which a director attracts traffic.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum AnnounceMode {
    /// BIRD announces the VIPs and LIPs to routers.
    #[default]
    Bgp,
    /// The director answers ARP and neighbour solicitations for the VIPs and LIPs.
    Lan,
}

/// The hook at which packets are handled.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum XdpMode {
    /// Use native XDP for physical cards that support it, and otherwise tc.
    Auto,
    /// Use native mode, and fail if it is unavailable.
    Native,
    /// Use tc.
    Tc,
}
