//! Defines the options of `holdfast setup`. The doc comments are the `--help` text.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::Args;
use holdfast_config::{PeerSpec, PolicySpec};
use holdfast_schema::config::{limits, parse_socket};

use super::peer_list::{PeerList, secret_path};
use crate::machine::{bird, interface_name, unicast_address};
use crate::values;

#[derive(Args, Clone, Debug, Default)]
pub struct SetupArgs {
    /// Answer ARP and neighbour solicitations on a plain LAN, without BGP
    #[arg(long, conflicts_with_all = ["routers", "peers", "router_as", "local_as", "bfd_interval", "bird_config"])]
    pub lan: bool,
    /// Announce routes to this router with BGP; repeat the option for each router
    #[arg(long = "router", value_name = "ADDRESS", value_parser = unicast_address)]
    pub routers: Vec<IpAddr>,
    /// Declare a BGP peer and learn the default route from it, such as `name=r1,address=192.0.2.1,as=65001` or
    /// `interface=eth0,as=65001`; further keys are `password-file`, `bfd` and `multihop` (no route is learned from a
    /// multihop peer); repeatable
    #[arg(long = "peer", value_name = "KEYS", value_parser = PeerSpec::from_flag, conflicts_with_all = ["routers", "router_as"])]
    pub peers: Vec<PeerSpec>,
    /// Attach BGP communities to addresses, or announce addresses to only some declared peers, such as
    /// `prefixes=203.0.113.0/28,communities=65000:1+no-export,peers=r1`; repeatable [default: the node file's policies]
    #[arg(long = "policy", value_name = "KEYS", value_parser = PolicySpec::from_flag)]
    pub policies: Vec<PolicySpec>,
    /// The routers' AS number
    #[arg(long, value_name = "N", value_parser = bird::as_number)]
    pub router_as: Option<u32>,
    /// The directors' AS number; the same on all directors
    #[arg(long, value_name = "N", value_parser = bird::as_number)]
    pub local_as: Option<u32>,
    /// The interval of BFD packets; a router detects a failed machine after three. With 50ms, connections lose only one
    /// retransmission, but a pause of the machine for 0.15 s ends its BGP sessions [default: the current one, or 100ms]
    #[arg(long, value_name = "TIME", value_parser = bird::bfd_interval)]
    pub bfd_interval: Option<u32>,
    /// Join a cluster instead of creating one; `-` reads the token from standard input
    #[arg(long, value_name = "TOKEN")]
    pub join: Option<String>,
    /// The addresses or host names of all directors, separated by commas; the daemons then create the cluster, and keep
    /// its members equal to this list. The director is named after its host
    #[arg(id = "peer_list", long = "peers", value_name = "LIST", value_parser = PeerList::parse, requires = "secret_file",
          conflicts_with_all = ["join", "new_cluster", "invite"])]
    pub peer_list: Option<PeerList>,
    /// The file from which the daemon reads the secret that all machines of --peers share
    #[arg(long, value_name = "FILE", value_parser = secret_path, requires = "peer_list")]
    pub secret_file: Option<PathBuf>,
    /// Create a cluster although this machine appears to belong to another one
    #[arg(long, conflicts_with = "join")]
    pub new_cluster: bool,
    /// Print a command with a new token for a further director, even if this machine is already set up
    #[arg(long, value_name = "NAME", value_parser = values::name, conflicts_with_all = ["no_start", "root", "dry_run"])]
    pub invite: Option<Option<String>>,
    /// Do not ask questions or ask for confirmation
    #[arg(long, short = 'y')]
    pub yes: bool,
    /// Show the changes and the files in full, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Also replace files that were written or edited by hand; backups are kept
    #[arg(long)]
    pub overwrite: bool,
    /// Only write the files; a later run without this option does the rest
    #[arg(long)]
    pub no_start: bool,
    /// The director's name [default: the name in the token, else d1]
    #[arg(long, value_name = "NAME", value_parser = values::name)]
    pub name: Option<String>,
    /// Name the director and its proxy after this host; the printed token then does the same for the next machine
    #[arg(long, conflicts_with = "name")]
    pub name_from_host: bool,
    /// Also enrol and start this machine's proxy, which serves HTTP and HTTPS; it gets the director's name
    #[arg(long)]
    pub proxy: bool,
    /// The interface for VIP and LIP traffic [default: detected]
    #[arg(long, value_name = "NAME", value_parser = interface_name)]
    pub interface: Option<String>,
    /// The address at which other directors reach this machine [default: detected]
    #[arg(long, value_name = "ADDRESS", value_parser = unicast_address)]
    pub address: Option<IpAddr>,
    /// The UDP port at which other directors reach this machine [default: the port in the token, else 7400]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// The number of workers [default: one for each receive queue, at most one for each processor, and at most 2]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    pub workers: Option<u16>,
    /// The size of the session table [default: 100000 with --lan, otherwise 1000000; less with little memory]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(i64::from(*limits::MAX_SESSIONS.start())..=i64::from(*limits::MAX_SESSIONS.end())))]
    pub max_sessions: Option<u32>,
    /// Serve the admin API over TLS on this address, to clients with a token
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = socket)]
    pub admin_address: Option<SocketAddr>,
    /// Serve Prometheus metrics, without authentication, on this address
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = socket)]
    pub metrics_address: Option<SocketAddr>,
    /// BIRD's configuration file [default: /etc/bird/bird.conf, or /etc/bird.conf if only that exists]
    #[arg(long, value_name = "FILE")]
    pub bird_config: Option<PathBuf>,
    /// Read and write all files below this folder instead of `/`; implies --no-start
    #[arg(long, value_name = "FOLDER")]
    pub root: Option<PathBuf>,
    /// How long to wait for the services and the cluster
    #[arg(long, default_value = "2m", value_name = "DURATION", value_parser = values::time)]
    pub timeout: u32,
}

impl SetupArgs {
    /// Whether the options select LAN mode or name a router.
    pub fn has_mode(&self) -> bool {
        self.lan || !self.routers.is_empty() || !self.peers.is_empty()
    }

    /// Whether only files are written.
    pub fn writes_only(&self) -> bool {
        self.no_start || self.root.is_some()
    }
}

fn socket(text: &str) -> Result<SocketAddr, String> {
    parse_socket(text).map_err(|e| e.hint)
}
