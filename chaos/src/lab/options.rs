//! Defines the command-line options that select a lab.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Args, FromArgMatches};

use super::{Families, Hooks, LabSpec, Sysctls, Topology};

/// The values of `session-copies`.
pub const SESSION_COPIES: [&str; 3] = ["3", "5", "all"];

/// The options common to all labs.
#[derive(Args, Debug, Clone)]
pub struct LabOptions {
    /// Number of directors
    #[arg(long, default_value_t = 3)]
    pub directors: u8,
    /// Number of backends
    #[arg(long, default_value_t = 3)]
    pub backends: u8,
    /// Number of clients
    #[arg(long, default_value_t = 1)]
    pub clients: u8,
    /// Directory of holdfastd, holdfast-guard and holdfast [default: the directory of this program]
    #[arg(long)]
    pub bin_dir: Option<PathBuf>,
    /// Start the directors and the proxies with an older release's binaries from this directory
    #[arg(long, value_name = "DIR")]
    pub older_bin_dir: Option<PathBuf>,
    /// guard-timeout of the directors, in milliseconds [default: Holdfast's default]
    #[arg(long)]
    pub guard_timeout: Option<u32>,
    /// max-sessions of the directors [default: 65536]
    #[arg(long)]
    pub max_sessions: Option<u32>,
    /// The Linux distribution whose network sysctls are applied to the directors, clients and backends
    #[arg(long, value_enum, default_value_t)]
    pub sysctls: Sysctls,
    /// The hooks at which the directors handle packets [default: mixed in a demo, otherwise tc]
    #[arg(long, value_enum)]
    pub hooks: Option<Hooks>,
    /// replicate-after of the lab's listeners: a duration, or `never`
    #[arg(long, default_value = "3s")]
    pub replicate_after: String,
    /// session-copies of the cluster [default: Holdfast's default]
    #[arg(long, value_name = "COPIES", value_parser = SESSION_COPIES, conflicts_with = "older_bin_dir")]
    pub session_copies: Option<String>,
    /// Disable the fast lane, so that the workers forward all packets
    #[arg(long)]
    pub no_fast_lane: bool,
    /// The address families that the lab's traffic uses
    #[arg(long, value_enum, default_value_t)]
    pub families: Families,
    /// Add listeners and traffic for every forwarding mode; requires holdfast-backend next to the other binaries
    #[arg(long)]
    pub modes: bool,
    /// Run holdfast-proxy on each director's machine and store a certificate; `demo` then adds HTTPS, gRPC and
    /// WebSocket traffic
    #[arg(long)]
    pub proxies: bool,
    /// Put directors, clients and backends on one bridge and in one subnet, instead of separate links to the router
    #[arg(long)]
    pub bridge: bool,
    /// Build a plain LAN without BGP: one bridge and subnet, a gateway, and one more client behind the gateway
    #[arg(long, conflicts_with = "bridge")]
    pub lan: bool,
    /// The router topology [default: one-router; two-routers for a demo's default steps]
    #[arg(long, value_enum, conflicts_with_all = ["bridge", "lan"])]
    pub topology: Option<Topology>,
    /// MTU of all links
    #[arg(long, default_value_t = 1500, value_parser = clap::value_parser!(u16).range(1500..=9216))]
    pub mtu: u16,
}

impl Default for LabOptions {
    /// The defaults of the command line.
    fn default() -> LabOptions {
        let matches = LabOptions::augment_args(clap::Command::new("lab")).get_matches_from(["lab"]);
        LabOptions::from_arg_matches(&matches).expect("every option has a default")
    }
}

impl LabOptions {
    /// The lab that the options request, with or without a cluster.
    pub fn spec(&self, cluster: bool) -> Result<LabSpec> {
        let own_directory = || -> Result<PathBuf> {
            let exe =
                std::env::current_exe().context("cannot determine the path of this program")?;
            Ok(exe.parent().context("the path of this program has no directory")?.to_owned())
        };
        Ok(LabSpec {
            older_bin_dir: self.older_bin_dir.clone(),
            directors: self.directors,
            backends: self.backends,
            clients: self.clients,
            guard_timeout_ms: self.guard_timeout,
            max_sessions: self.max_sessions,
            sysctls: self.sysctls,
            hooks: self.hooks.unwrap_or_default(),
            no_fast_lane: self.no_fast_lane,
            families: self.families,
            modes: self.modes,
            proxies: self.proxies,
            topology: self.topology(),
            mtu: self.mtu,
            replicate_after: self.replicate_after.clone(),
            session_copies: self.session_copies.clone(),
            bin_dir: self.bin_dir.clone().map_or_else(own_directory, Ok)?,
            cluster,
            clocks: false,
            own_disk: None,
        })
    }

    /// The topology that the options select.
    pub fn topology(&self) -> Topology {
        match (self.lan, self.bridge) {
            (true, _) => Topology::Lan,
            (false, true) => Topology::Bridge,
            (false, false) => self.topology.unwrap_or_default(),
        }
    }
}
