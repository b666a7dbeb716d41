//! Defines the types that hold a parsed configuration: the cluster's services, and the settings of one machine.
//!
//! A local IP (LIP) is an address that directors use as the source of their packets to backends. A format is a version
//! of the data that directors store and exchange.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::options::ListenerOptions;
use crate::flow::Protocol;
use crate::format::Format;
use crate::prefix::Prefix;
use crate::session::ForwardingMode;

/// The services that the cluster provides, as configured in a cluster file (`kind = "cluster"`).
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct ClusterSpec {
    /// The prefixes from which LIPs are allocated.
    pub lip_pool: Vec<Prefix>,
    /// The number of LIPs that each director gets.
    pub lips_per_director: u16,
    /// Listeners.
    pub listeners: Vec<ListenerSpec>,
    /// Server groups.
    pub groups: Vec<GroupSpec>,
}

impl ClusterSpec {
    /// The oldest format that can encode this configuration.
    pub fn layout(&self) -> Format {
        self.listeners.iter().map(ListenerSpec::layout).max().unwrap_or(Format::FIRST)
    }

    /// The oldest format whose members support every feature that this configuration uses.
    pub fn required_format(&self) -> Format {
        let is_ipv6 = |ip: &IpAddr| ip.is_ipv6();
        let backends = self.groups.iter().flat_map(|g| &g.backends);
        let needs_format_3 = self.lip_pool.iter().any(|prefix| is_ipv6(&prefix.address()))
            || backends.map(|b| b.address.ip()).any(|ip| is_ipv6(&ip))
            || self.listeners.iter().any(|l| is_ipv6(&l.vip) || l.mode != ForwardingMode::FullNat);
        if needs_format_3 { Format::THIRD } else { self.layout() }
    }
}

impl Default for ClusterSpec {
    /// The empty configuration of a new cluster.
    fn default() -> ClusterSpec {
        ClusterSpec {
            lip_pool: Vec::new(),
            lips_per_director: 2,
            listeners: Vec::new(),
            groups: Vec::new(),
        }
    }
}

/// A VIP, port and protocol, and how their traffic is handled. The binary encoding of this type is in `options.rs`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListenerSpec {
    /// Unique name.
    pub name: String,
    /// The virtual IP.
    pub vip: IpAddr,
    /// The port.
    pub port: u16,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// How packets reach the backends.
    pub mode: ForwardingMode,
    /// Name of the server group.
    pub group: String,
    /// The age at which a session is replicated to the other directors.
    pub replicate_after: ReplicateAfter,
    /// The time without packets after which a session expires, in milliseconds.
    pub idle_timeout_ms: u32,
    /// The policy for packets of unknown TCP sessions.
    pub unknown_session: UnknownSession,
    /// The policy for the first datagram of an unknown UDP flow.
    pub new_udp: NewUdp,
    /// Options added in format 3.
    #[serde(flatten, default)]
    pub options: ListenerOptions,
}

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

/// A set of backends.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct GroupSpec {
    /// Unique name.
    pub name: String,
    /// How backends are checked.
    pub health: HealthSpec,
    /// The backends.
    pub backends: Vec<BackendSpec>,
}

/// A server that receives sessions, with its address, port and weight.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct BackendSpec {
    /// The backend's name, which is unique within its group.
    pub name: String,
    /// The address and port on which the backend listens.
    pub address: SocketAddr,
    /// The backend's share of new sessions, relative to the other backends. A backend of weight 0 gets no new sessions.
    pub weight: u16,
    /// Whether the backend is excluded from new sessions. Existing sessions continue.
    pub draining: bool,
}

/// How backends are checked.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct HealthSpec {
    /// The check.
    pub check: HealthCheck,
    /// The time between two checks of a backend, in milliseconds.
    pub interval_ms: u32,
    /// The time after which an unanswered check counts as failed, in milliseconds.
    pub timeout_ms: u32,
    /// The number of consecutive successful checks that make a backend healthy.
    pub rise: u8,
    /// The number of consecutive failed checks that make a backend unhealthy.
    pub fall: u8,
}

impl Default for HealthSpec {
    fn default() -> HealthSpec {
        HealthSpec {
            check: HealthCheck::Tcp { port: None },
            interval_ms: 2_000,
            timeout_ms: 1_000,
            rise: 2,
            fall: 3,
        }
    }
}

/// The kinds of health check.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "type")]
pub enum HealthCheck {
    /// The backend is not checked and always counts as healthy.
    None,
    /// The check passes if a TCP connection can be opened.
    Tcp {
        /// The port to check. The default is the backend's port.
        port: Option<u16>,
    },
    /// The check passes if `GET path` returns the expected status.
    Http {
        /// The port to check. The default is the backend's port.
        port: Option<u16>,
        /// The request path.
        path: String,
        /// The `Host` header. The default is the backend's address.
        host: Option<String>,
        /// The expected status. By default, any 2xx or 3xx status passes.
        status: Option<u16>,
    },
}

/// The default path of the admin API's socket. Both the node file and the `holdfast` command use this default.
pub const DEFAULT_ADMIN_SOCKET: &str = "/run/holdfast/admin.sock";

/// The settings of one machine (`kind = "node"`).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeSpec {
    /// The director's name.
    pub id: String,
    /// The address on which this director listens for the other directors (QUIC over UDP).
    pub peer_address: SocketAddr,
    /// Data directory.
    pub data_dir: PathBuf,
    /// The interface that carries VIP and LIP traffic.
    pub interface: String,
    /// An optional second interface, for example towards the backends.
    #[serde(default)]
    pub second_interface: Option<String>,
    /// The number of the interface's receive queues that have a worker. A worker is a thread with an AF_XDP socket.
    pub workers: u16,
    /// The mode in which the XDP program is attached: native mode, SKB mode, or native mode with fallback to SKB mode.
    pub xdp_mode: XdpMode,
    /// Whether the XDP program forwards established sessions by itself.
    pub fast_lane: bool,
    /// Unix socket of the admin API.
    pub admin_socket: PathBuf,
    /// The address on which `/metrics` is served, if any.
    pub metrics_address: Option<SocketAddr>,
    /// The address from which backends fetch the cluster's addresses and listeners, if any.
    pub backends_address: Option<SocketAddr>,
    /// Maximum number of sessions that this director can hold.
    pub max_sessions: u32,
    /// The maximum number of young sessions that this director keeps copies of for other directors. A session is young
    /// until it has been replicated.
    pub max_young_sessions: u32,
    /// The maximum number of queries per second in which this director asks other directors for an unknown session.
    pub asks_per_second: u32,
    /// The maximum number of queries per second for unknown sessions whose clients are in the same /24 prefix.
    pub asks_per_second_and_prefix: u32,
    /// Route announcement settings. With `None` nothing is announced, which suits tests and trials.
    pub announce: Option<AnnounceSpec>,
    /// The guard, a separate process, withdraws the routes if the daemon sends no heartbeat for this many milliseconds.
    pub guard_timeout_ms: u32,
    /// For this many milliseconds after the membership or the route announcements change, the director asks the other
    /// directors about unknown UDP flows.
    pub udp_ask_ms: u32,
}

impl NodeSpec {
    /// The interfaces that carry VIP and LIP traffic.
    pub fn interfaces(&self) -> impl Iterator<Item = &str> {
        std::iter::once(self.interface.as_str()).chain(self.second_interface.as_deref())
    }
}

/// How routes are announced.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AnnounceSpec {
    /// BIRD's control socket.
    pub bird_socket: PathBuf,
    /// Name of the TUN device that carries the routes. The guard process holds the device open.
    pub device: String,
    /// The routing table from which BIRD imports the routes.
    pub table: u32,
    /// The routing table that holds the blackhole routes for the VIP and LIP prefixes.
    pub blackhole_table: u32,
}

/// How the XDP program is attached.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum XdpMode {
    /// Use native mode, and fall back to SKB mode if that fails.
    Auto,
    /// Use native mode, and fail if it is unavailable.
    Native,
    /// SKB mode.
    Skb,
}
