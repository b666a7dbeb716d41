//! Defines the command line of `holdfast-chaos`.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::lab::options::{LabOptions, SESSION_COPIES};
use crate::lab::{Families, Hooks, Topology};
use crate::process::Process;
use crate::scenario::burst::DEFAULT_YOUNG;
use crate::scenario::failover::Failover;
use crate::scenario::failover::single::SingleFailures;
use crate::scenario::steps::StepName;
use crate::workload::flood::FloodKind;

/// Runs Holdfast in network namespaces, injects faults under traffic, and reports which connections survived.
///
/// Exit codes of `demo` and `chaos`: 0 pass, 1 fail, 2 unknown (the run is inconclusive), 3 setup or cleanup
/// failed, 128 + N interrupted by signal N. `lab shell` exits with its command's code. Other commands exit with 0 on
/// success and 1 on failure. An invalid command line always exits with 3.
#[derive(Parser, Debug)]
#[command(name = "holdfast-chaos")]
pub struct Arguments {
    /// The subcommand.
    #[command(subcommand)]
    pub action: Action,
}

/// The subcommands.
#[derive(Subcommand, Debug)]
pub enum Action {
    /// Check whether this machine can run the lab, and suggest a remedy for each unmet requirement
    Doctor,
    /// Create, enter, list and remove labs
    #[command(subcommand)]
    Lab(LabAction),
    /// Create a lab, inject faults under traffic, report which connections survived, and clean up
    ///
    /// Exit codes: 0 pass, 1 fail, 2 unknown (the run is inconclusive), 3 setup or cleanup failed,
    /// 128 + N interrupted by signal N.
    Demo(Demo),
    /// Run the fault matrix in several labs, report the surviving connections by fault and age, and clean up
    ///
    /// The exit codes are the same as for `demo`.
    Chaos(Chaos),
    /// Compare the failover of Holdfast in LAN mode with that of keepalived and nftables NAT
    ///
    /// Exit codes: 0 if Holdfast lost no connection and kept its limits, otherwise 1; 3 if a measurement failed.
    Failover(Failover),
    /// Measure the single failures of two machines on a LAN, for Holdfast and for keepalived
    ///
    /// The exit codes are the same as for `failover`.
    SingleFailures(SingleFailures),
    /// Summarize the reports of several runs: total surviving connections and worst stalls
    Summary {
        /// Reports written by `demo --report`
        #[arg(required = true, value_name = "REPORT")]
        reports: Vec<PathBuf>,
    },
    /// Render a report as a self-contained HTML file
    Html {
        /// A report written by `demo --report` or `chaos --report`
        report: PathBuf,
        /// The output file [default: next to the report]
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Run the scenario's traffic against a running lab, without faults
    Workload(Workload),
    /// The processes that carry a lab's traffic.
    #[command(flatten)]
    Process(Process),
    /// Send the floods of a step until standard input is closed
    #[command(hide = true)]
    StepFlood {
        /// The lab's run ID
        run: String,
        /// The step
        step: StepName,
    },
    /// Print the machines that answer ARP or neighbour solicitations; run this in the bridge's namespace
    #[command(hide = true)]
    Solicit {
        /// The addresses
        addresses: Vec<IpAddr>,
    },
    /// Forward connections from the listening socket on standard input to an address in the current namespace
    #[command(hide = true, name = "way-to")]
    ForwardPort {
        /// The destination address
        inside: SocketAddr,
    },
    /// Fetch a page over HTTP from the current namespace
    #[command(hide = true)]
    Fetch {
        /// The server's address
        address: SocketAddr,
        /// The URL path
        path: String,
    },
}

/// The subcommands of `lab`.
#[derive(Subcommand, Debug)]
pub enum LabAction {
    /// Create a lab and leave it running
    Up(LabUp),
    /// Remove a lab, regardless of its state
    Down(LabDown),
    /// Run an interactive shell or a command on a machine of a running lab
    ///
    /// The directory of the Holdfast binaries is first on PATH. HOLDFAST_SOCKET is set to the machine's own admin
    /// socket on a director, and to that of the first director on other machines. The exit code is the command's.
    Shell {
        /// The machine: a director (d1, d2, ...), a backend (b1, ...), a client (c1, ...) or a router (r1, ...)
        machine: String,
        /// The lab's description file
        #[arg(long, default_value = "lab.json")]
        lab: PathBuf,
        /// The command and its arguments [default: $SHELL]
        #[arg(last = true)]
        command: Vec<OsString>,
    },
    /// Print a new link to the web console of a lab with --console
    Console {
        /// The lab's description file
        #[arg(long, default_value = "lab.json")]
        lab: PathBuf,
    },
    /// Kill a director's daemon with SIGKILL
    Kill(LabDirector),
    /// Start a director's daemon again
    Start(LabDirector),
    /// Update the description file of a running lab; process IDs change when a daemon restarts
    Refresh {
        /// The lab's description file
        #[arg(long, default_value = "lab.json")]
        lab: PathBuf,
    },
    /// Show which machines answer ARP requests and neighbour solicitations in a lab with --lan
    Holders {
        /// The addresses to query [default: the lab's VIPs and LIPs]
        addresses: Vec<IpAddr>,
        /// The lab's description file
        #[arg(long, default_value = "lab.json")]
        lab: PathBuf,
    },
    /// Flood one of the lab's VIPs from forged sources, and print the number of packets sent
    Flood {
        /// The kind of packet
        kind: FloodKind,
        /// The VIP and the port
        to: SocketAddr,
        /// Packets per second
        #[arg(long, default_value_t = 10_000)]
        rate: u32,
        /// The duration
        #[arg(long, default_value_t = 5)]
        seconds: u32,
        /// The lab's description file
        #[arg(long, default_value = "lab.json")]
        lab: PathBuf,
    },
    /// List the labs on this machine
    List,
}

/// `lab up`.
#[derive(Args, Debug)]
pub struct LabUp {
    /// The lab's options.
    #[command(flatten)]
    pub options: LabOptions,
    /// The file to write the lab's description to
    #[arg(long, default_value = "lab.json")]
    pub lab: PathBuf,
    /// Do not form a cluster; set up only the namespaces, links, BIRD and the backends' servers
    #[arg(long, conflicts_with = "proxies")]
    pub no_cluster: bool,
    /// Return as soon as the cluster serves, about ten seconds before the directors' joins end
    #[arg(long, conflicts_with = "no_cluster")]
    pub no_settle: bool,
    /// Offset each daemon's wall clock by the seconds (an 8-byte integer) in the file `clock` next to its log
    #[arg(long)]
    pub clocks: bool,
    /// Start Prometheus with the shipped rules and consoles, and print the consoles' URL
    #[arg(long, conflicts_with = "no_cluster")]
    pub prometheus: bool,
    /// Start the web console and some traffic, and print the console's link
    #[arg(long, conflicts_with_all = ["no_cluster", "older_bin_dir"])]
    pub console: bool,
    /// The process that owns the lab; after it has exited, `lab down --stale` removes the lab
    #[arg(long, value_name = "PID")]
    pub owner: Option<u32>,
}

/// A director of a running lab.
#[derive(Args, Debug)]
pub struct LabDirector {
    /// The director (d1, d2, ...)
    pub director: String,
    /// The lab's description file
    #[arg(long, default_value = "lab.json")]
    pub lab: PathBuf,
}

/// `lab down`.
#[derive(Args, Debug)]
pub struct LabDown {
    /// The lab's description file
    #[arg(long, default_value = "lab.json", conflicts_with_all = ["run", "stale"])]
    pub lab: PathBuf,
    /// Select the lab by its run ID instead of its description file
    #[arg(long, conflicts_with = "stale")]
    pub run: Option<String>,
    /// Remove everything whose owning process has exited: labs of killed runs, labs created with --owner, and
    /// the namespaces and directories of tests
    #[arg(long)]
    pub stale: bool,
}

/// The maximum number of young connections that are opened before a fault. It is limited by a client's port range.
const MAX_YOUNG: i64 = 8_000;

/// `demo`.
#[derive(Args, Debug, Clone)]
pub struct Demo {
    /// The lab's options.
    #[command(flatten)]
    pub options: LabOptions,
    /// The seed that selects the target of each step
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Write the report to this file as JSON, and next to it as HTML
    #[arg(long)]
    pub report: Option<PathBuf>,
    /// Write the HTML report to this file instead of next to the JSON report
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
    /// Print every event of the run, and the detailed tables instead of the overview
    #[arg(short, long)]
    pub verbose: bool,
    /// Run only these steps, in this order; faults of the matrix are also accepted
    #[arg(long, value_enum, value_delimiter = ',')]
    pub steps: Vec<StepName>,
    /// Number of young connections to open on the failing director; five in seven (at most 1000) must change director
    #[arg(long, default_value_t = DEFAULT_YOUNG, value_name = "N", value_parser = clap::value_parser!(u32).range(..=MAX_YOUNG))]
    pub young: u32,
    /// Start Prometheus with the shipped rules and consoles, and print the consoles' URL
    #[arg(long)]
    pub prometheus: bool,
    /// Positive control: run without injecting the faults; the verdict must be unknown
    #[arg(long)]
    pub no_inject: bool,
    /// Positive control: disable a protection; the verdict must be fail
    #[arg(long, value_enum)]
    pub control: Option<Control>,
    /// The commit that was built, to be recorded in the report
    #[arg(long)]
    pub commit: Option<String>,
    /// Save the run's logs and configuration files in this directory
    #[arg(long)]
    pub keep_logs: Option<PathBuf>,
}

/// `chaos`.
#[derive(Args, Debug, Clone)]
pub struct Chaos {
    /// Run only these faults
    #[arg(long, value_enum, value_delimiter = ',')]
    pub faults: Vec<StepName>,
    /// Run all faults in one lab, in the given order, to save the time of creating several labs
    #[arg(long, requires = "faults")]
    pub one_lab: bool,
    /// Inject N faults that the seed draws, in one lab, each as soon as the cluster is protected; at the end, no session
    /// may be left
    #[arg(long, value_name = "N", conflicts_with_all = ["faults", "topology"], value_parser = clap::value_parser!(u16).range(1..))]
    pub random: Option<u16>,
    /// Run the matrix with each seed from 1 to N
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub seeds: u64,
    /// Run the matrix with this seed only
    #[arg(long, conflicts_with = "seeds")]
    pub seed: Option<u64>,
    /// Enlarge the labs to N directors; the lab that adds four directors starts with N - 2
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(3..=6))]
    pub directors: Option<u8>,
    /// session-copies of the cluster [default: Holdfast's default]
    #[arg(long, value_name = "COPIES", value_parser = SESSION_COPIES)]
    pub session_copies: Option<String>,
    /// Number of young connections to open on the failing directors; five in seven (at most 1000) must change director
    #[arg(long, default_value_t = DEFAULT_YOUNG, value_name = "N", value_parser = clap::value_parser!(u32).range(..=MAX_YOUNG))]
    pub young: u32,
    /// Write the report to this file as JSON, and next to it as HTML
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
    /// Write the HTML report to this file instead of next to the JSON report
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
    /// Disable the fast lane, so that the workers forward all packets
    #[arg(long)]
    pub no_fast_lane: bool,
    /// The hooks at which the directors handle packets
    #[arg(long, value_enum, default_value = "mixed")]
    pub hooks: Hooks,
    /// Run the matrix on a plain LAN without BGP
    #[arg(long)]
    pub lan: bool,
    /// The router topology. With more than one router, the matrix has a single lab, which runs only the faults that
    /// depend on the network [default: one-router]
    #[arg(long, value_enum, conflicts_with = "lan")]
    pub topology: Option<Topology>,
    /// The address families that the labs' traffic uses
    #[arg(long, value_enum, default_value_t = Families::Both)]
    pub families: Families,
    /// Start Prometheus with the shipped rules and consoles in each lab, and print the consoles' URL
    #[arg(long)]
    pub prometheus: bool,
    /// Directory of holdfastd, holdfast-guard and holdfast [default: the directory of this program]
    #[arg(long)]
    pub bin_dir: Option<PathBuf>,
    /// The commit that was built, to be recorded in the report
    #[arg(long)]
    pub commit: Option<String>,
    /// Save the runs' logs and configuration files in this directory
    #[arg(long)]
    pub keep_logs: Option<PathBuf>,
}

impl Chaos {
    /// Returns the options for the labs in which the matrix runs. Each lab overrides the number of directors and the
    /// topology.
    pub fn lab_options(&self) -> LabOptions {
        LabOptions {
            bin_dir: self.bin_dir.clone(),
            no_fast_lane: self.no_fast_lane,
            hooks: Some(self.hooks),
            session_copies: self.session_copies.clone(),
            families: self.families,
            modes: true,
            proxies: true,
            lan: self.lan,
            topology: self.topology,
            ..LabOptions::default()
        }
    }
}

/// The positive controls that disable a feature.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Control {
    /// Never replicate sessions.
    Never,
    /// Kill and restart the proxies in `upgrade-proxies`, instead of handing their sockets over.
    KillProxies,
}

/// `workload`.
#[derive(Args, Debug)]
pub struct Workload {
    /// The lab's description file
    #[arg(long, default_value = "lab.json")]
    pub lab: PathBuf,
    /// The duration in seconds
    #[arg(long, default_value_t = 30)]
    pub seconds: u64,
    /// Write all connection records to this file as JSON
    #[arg(long)]
    pub records: Option<PathBuf>,
}
