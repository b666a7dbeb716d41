//! Defines the command line. The doc comments on commands and options are the `--help` text, and docs/cli.md is
//! generated from them.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use holdfast_schema::admin::{Endpoint, SESSION_STATES};

use crate::commands::discovery::DiscoveryCommand;
use crate::flags::{self, Flags, Unset};
use crate::values;

/// Layer-4 load balancing whose connections do not break
///
/// Connects to a director's admin API over its unix socket, or from another machine with a token. You can use any director
/// of the cluster.
#[derive(Parser, Debug)]
#[command(name = "holdfast", version = holdfast_version::version!(), max_term_width = 100)]
#[command(after_long_help = crate::failure::exit_codes())]
pub struct Arguments {
    /// Output format: `table` for people, `json` for programs (also applies to errors)
    #[arg(long, short, global = true, value_enum, default_value_t = Format::Table, value_name = "FORMAT")]
    pub output: Format,
    /// The director's admin socket [default: $HOLDFAST_SOCKET, else /run/holdfast/admin.sock]
    #[arg(long, global = true, value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Use this context instead of the socket [default: the token in $HOLDFAST_TOKEN, else $HOLDFAST_CONTEXT, else the
    /// context that `holdfast context use` selected]
    #[arg(long, global = true, value_name = "NAME", conflicts_with = "socket")]
    pub context: Option<String>,
    #[command(subcommand)]
    pub command: Command,
}

/// The output format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Format {
    /// Aligned text.
    Table,
    /// JSON.
    Json,
}

/// The commands.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Set up this machine as a director, and create or join a cluster
    ///
    /// Detects the interface, its queues and its address, shows the changes, and asks for confirmation. Writes the node
    /// file and BIRD's configuration, and starts the services. Running it again resumes after a failure, and otherwise
    /// changes nothing. See docs/setup.md.
    Setup(crate::setup::SetupArgs),
    /// Print the configuration of a router in front of this cluster
    ///
    /// Run it on a director, and again whenever directors, VIPs or the LIP pool change. See docs/routers.md.
    RouterConfig(crate::router_config::RouterConfigArgs),
    /// Check this machine and its cluster, and give a remedy for each fault
    ///
    /// Also works before the machine is set up. Changes nothing. Exits with 5 if it finds a problem. See
    /// docs/doctor.md.
    Doctor(crate::doctor::Options),
    /// Create, back up, recover and maintain a cluster
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Show the cluster's members, Raft groups, backends and problems
    Status(StatusArgs),
    /// Show directors, listeners, backends and problems live, with their rates
    Top(crate::commands::top::TopArgs),
    /// Serve the web console
    ///
    /// Listens on loopback and prints a link that works once. With `--listen` and a certificate it serves a team, whose
    /// members log in with their tokens. See docs/console.md.
    Console(crate::console::ConsoleArgs),
    /// Collect what a bug report needs into one file, without secrets
    ///
    /// Also works while the daemon is down. Lists the sources that could not be collected. See docs/support-bundle.md.
    SupportBundle(crate::commands::support_bundle::BundleArgs),
    /// Directors: list, add, drain, undrain, remove
    #[command(subcommand)]
    Node(NodeCommand),
    /// Proxies, which serve http, https and tls listeners: list, add, drain, undrain, remove
    #[command(subcommand)]
    Proxy(crate::commands::proxy::ProxyCommand),
    /// Listeners: list, add, set, remove
    #[command(subcommand)]
    Listener(ListenerCommand),
    /// Server groups: list, add, set, remove
    #[command(subcommand)]
    Group(GroupCommand),
    /// Backends: list, add, set, drain, undrain, remove
    #[command(subcommand)]
    Backend(BackendCommand),
    /// Sources of discovered backends (DNS, etcd, files): list, add, set, remove
    #[command(subcommand)]
    Discovery(DiscoveryCommand),
    /// Owners, such as Kubernetes clusters, which create services of their own: list, add, set, remove
    #[command(subcommand)]
    Owner(crate::commands::owner::OwnerCommand),
    /// The services of owners: list, remove
    #[command(subcommand)]
    Service(crate::commands::owner::ServiceCommand),
    /// Certificates of `https` listeners, and trusted CAs: list, add, replace, remove
    #[command(subcommand)]
    Certificate(crate::commands::certificate::CertificateCommand),
    /// Replace the cluster's configuration with a cluster file
    ///
    /// Shows the changes first, and asks for confirmation if run at a terminal. Anything that is not in the file is
    /// removed.
    Apply(ApplyArgs),
    /// Translate a configuration of keepalived, IPVS, haproxy or nginx into a cluster file
    ///
    /// Prints the cluster file to standard output. Standard error lists, by line, every setting that was approximated
    /// or left out. Exit code 0 means that the file is valid. Needs no director. See docs/import.md.
    Import(crate::commands::import::ImportArgs),
    /// The configuration: check, show, diff, history, rollback, confirm
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Sessions: list, show, count
    #[command(subcommand)]
    Session(SessionCommand),
    /// Show where a client's connections went or would go, and why
    ///
    /// Shows the listener, its lists and limits, persistence, the eligible backends, the session on each director, next
    /// hops and the client's recent drops. It also works after a connection has closed. For a URL, it shows the rule,
    /// the rewritten request and the backend. See docs/explain.md.
    Explain(crate::commands::explain::ExplainArgs),
    /// Capture packets on the directors, before and after translation, in a file for Wireshark
    ///
    /// A filter that matches one side of a session captures both sides. Each packet has its session or its drop reason
    /// as a comment. The file contains payload. See docs/capture.md.
    Capture(crate::commands::capture::CaptureArgs),
    /// Persistence entries, which keep clients on their backends: list, clear
    #[command(subcommand)]
    Persistence(crate::commands::persistence::PersistenceCommand),
    /// Tokens for remote administration: list, add, remove
    #[command(subcommand)]
    Token(crate::commands::token::TokenCommand),
    /// Contexts, which are the tokens saved on this machine: list, add, use, show, remove
    #[command(subcommand)]
    Context(crate::commands::context::ContextCommand),
    /// Print the version of this client; `holdfast status` shows the director's version
    Version,
    /// Print completions for a shell
    Completions {
        /// The shell
        shell: Shell,
    },
}

/// Commands for the whole cluster.
#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Create a cluster on this director; other directors then join it
    ///
    /// With `--from`, restores a cluster from a backup after all its directors were lost. The old directors are no
    /// longer members, and must not be restarted with their old data.
    Init {
        /// Number of session groups (Raft shards); cannot be changed later
        #[arg(long, default_value_t = 64, value_name = "N", conflicts_with = "from",
              value_parser = clap::value_parser!(u16).range(1..=64))]
        shards: u16,
        /// Restore from this file, which `holdfast cluster backup` created
        #[arg(long, value_name = "FILE")]
        from: Option<PathBuf>,
        /// Read the backup's passphrase from this file instead of prompting for it
        #[arg(long, value_name = "FILE", requires = "from")]
        passphrase_file: Option<PathBuf>,
    },
    /// Save the members, configuration and keys to a file that is protected by a passphrase
    ///
    /// If all directors are lost, `cluster init --from` restores the cluster from this file. Sessions are not saved.
    Backup {
        /// The backup file; an existing file is replaced
        file: PathBuf,
        /// Read the passphrase from this file instead of prompting for it
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
    },
    /// Make this director of a pair accept changes while the other one is down
    ///
    /// The other director stays a member, and rejoins by itself when it returns. If both were changed meanwhile, the
    /// changes are merged, and `holdfast status` lists what was replaced.
    TakeOver,
    /// Recover the control group after a majority of the directors is permanently lost
    ///
    /// Without `--lost`, shows which directors respond and which command to run. With `--lost`, removes those directors
    /// and re-creates the control group from this director's data. The lost directors must never be restarted with
    /// their old data.
    Recover {
        /// A director that is permanently lost; repeat the option for each director
        #[arg(long, value_name = "NAME", value_parser = values::name)]
        lost: Vec<String>,
        /// The reason for the recovery, which is recorded
        #[arg(long, value_name = "REASON", value_parser = values::reason, requires = "lost")]
        force: Option<String>,
    },
    /// Replace the cluster's CA, for example after a director's disk was stolen
    ///
    /// Connections are not interrupted, and every director renews its certificate automatically. Unused join tokens
    /// become invalid.
    RotateCa,
    /// Create a certificate with which `holdfast-backend` fetches the cluster's addresses and listeners from directors
    ///
    /// Writes `backend.crt`, `backend.key` and `ca.crt` to the folder. The certificate is valid for two years, or until
    /// the CA is replaced.
    BackendCertificate {
        /// A descriptive name for the backend
        #[arg(value_parser = values::name)]
        name: String,
        /// The output folder; existing files are replaced
        #[arg(long, value_name = "FOLDER", default_value = ".")]
        folder: PathBuf,
    },
    /// Keep the cluster at its current data format, so that directors can be downgraded to the previous release
    ///
    /// By default, the cluster upgrades to a newer format once all directors have supported it for a minute. The hold
    /// lasts until `release-format`, even if the director that received this command restarts.
    HoldFormat,
    /// Allow the cluster to upgrade to a newer data format once all directors support it
    ReleaseFormat,
}

#[derive(Args, Debug)]
pub struct StatusArgs {
    /// Exit with 5 unless this director is ready and the cluster has settled
    #[arg(long)]
    pub check: bool,
    /// Exit with 5 if a listener has no healthy backend, no director announces the VIPs, or there is an outage
    #[arg(long)]
    pub check_services: bool,
    /// Show every Raft group
    #[arg(long)]
    pub groups: bool,
}

/// Directors.
#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    /// List the directors
    List,
    /// Prepare for a new director to join; prints a one-time token and the command to run on the new machine
    Add {
        /// The new director's name: `id` in its node file
        #[arg(value_parser = values::name)]
        name: String,
        /// How long the token is valid
        #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = values::expiry)]
        expires: u64,
        /// Add a tie-breaker to two directors: a member that votes but forwards nothing
        #[arg(long)]
        tie_breaker: bool,
    },
    /// Move a director's traffic to the other directors; takes seconds and does not interrupt connections
    ///
    /// Also drains the proxies on the director's machine. Shows progress and exits when all of them are drained and the
    /// director's replicas have moved. Interrupting the command does not stop the drain.
    Drain {
        /// The director
        #[arg(value_parser = values::name)]
        name: String,
        /// How long to wait; the drain continues after a timeout [default: 2m, plus --proxy-deadline]
        #[arg(long, value_name = "DURATION", value_parser = values::time)]
        timeout: Option<u32>,
        /// When a proxy on the machine closes the connections that remain, such as WebSockets [default: 1m]
        #[arg(long, value_name = "DURATION", value_parser = values::time)]
        proxy_deadline: Option<u32>,
        /// Start the drain and exit without waiting
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        force: Force,
    },
    /// Return a drained director to service, with the proxies that were drained with it
    Undrain {
        /// The director
        #[arg(value_parser = values::name)]
        name: String,
    },
    /// Remove a director from the cluster; revokes its key and quarantines its LIPs
    Remove {
        /// The director
        #[arg(value_parser = values::name)]
        name: String,
        /// How long to wait until the replicas of the drained director have moved
        #[arg(long, default_value = "10m", value_name = "DURATION", value_parser = values::time)]
        timeout: u32,
        #[command(flatten)]
        force: Force,
    },
}

#[derive(Args, Debug)]
pub struct Force {
    /// Proceed even if a precondition fails; the reason is recorded
    #[arg(long, value_name = "REASON", value_parser = values::reason)]
    pub force: Option<String>,
}

#[derive(Args, Debug)]
pub struct Note {
    /// The reason for the change, for `holdfast config history` [default: a summary of the change]
    #[arg(long, short = 'm', value_name = "TEXT", value_parser = values::message)]
    pub message: Option<String>,
}

/// Listeners.
#[derive(Subcommand, Debug)]
pub enum ListenerCommand {
    /// List the listeners
    List,
    /// Add a listener
    Add {
        /// The listener's name
        #[arg(value_parser = values::name)]
        name: String,
        #[command(flatten)]
        flags: Flags<flags::NewListener>,
        #[command(flatten)]
        note: Note,
    },
    /// Change a listener; settings that you omit keep their values
    Set {
        /// The listener's name
        #[arg(value_parser = values::name)]
        name: String,
        #[command(flatten)]
        flags: Flags<flags::ChangedListener>,
        #[command(flatten)]
        unset: Unset,
        #[command(flatten)]
        force: Force,
        #[command(flatten)]
        note: Note,
    },
    /// Remove a listener; refused while it has sessions, unless forced
    Remove {
        /// The listener's name
        #[arg(value_parser = values::name)]
        name: String,
        #[command(flatten)]
        force: Force,
        #[command(flatten)]
        note: Note,
    },
}

/// Server groups.
#[derive(Subcommand, Debug)]
pub enum GroupCommand {
    /// List the groups
    List,
    /// Add an empty group; add backends to it with `holdfast backend add`
    Add {
        /// The group's name
        #[arg(value_parser = values::name)]
        name: String,
        #[command(flatten)]
        flags: Flags<flags::Group>,
        #[command(flatten)]
        note: Note,
        #[command(flatten, next_help_heading = "Health check")]
        health: Flags<flags::Health>,
    },
    /// Change a group or its health check; settings that you omit keep their values
    Set {
        /// The group's name
        #[arg(value_parser = values::name)]
        name: String,
        #[command(flatten)]
        unset: Unset,
        #[command(flatten)]
        flags: Flags<flags::Group>,
        #[command(flatten)]
        note: Note,
        #[command(flatten, next_help_heading = "Health check")]
        health: Flags<flags::Health>,
    },
    /// Remove a group and its backends; refused while they have sessions, unless forced
    Remove {
        /// The group's name
        #[arg(value_parser = values::name)]
        name: String,
        #[command(flatten)]
        force: Force,
        #[command(flatten)]
        note: Note,
    },
}

/// Backends.
#[derive(Subcommand, Debug)]
pub enum BackendCommand {
    /// List the backends and their health
    List {
        /// List only the backends of this group
        #[arg(value_parser = values::running_name)]
        group: Option<String>,
    },
    /// Add a backend to a group
    Add {
        #[command(flatten)]
        id: BackendId,
        /// The backend's address, with or without a port
        #[arg(value_parser = values::endpoint)]
        address: SocketAddr,
        #[command(flatten)]
        flags: Flags<flags::Backend>,
        #[command(flatten)]
        note: Note,
        #[command(flatten, next_help_heading = "Overrides of the group's health check")]
        health: Flags<flags::Health>,
    },
    /// Change a backend; settings that you omit keep their values
    Set {
        #[command(flatten)]
        id: BackendId,
        #[command(flatten)]
        unset: Unset,
        #[command(flatten)]
        flags: Flags<flags::Backend>,
        #[command(flatten)]
        note: Note,
        #[command(flatten, next_help_heading = "Overrides of the group's health check")]
        health: Flags<flags::Health>,
    },
    /// Stop sending new sessions to a backend; existing sessions continue
    Drain {
        #[command(flatten)]
        id: DrainedBackend,
        /// After this time, reset the backend's TCP connections and move its UDP flows
        #[arg(long, value_name = "DURATION", value_parser = values::drain_deadline)]
        deadline: Option<u32>,
        /// Show progress, and exit when the backend has no open session; interrupting does not stop the drain
        #[arg(long)]
        wait: bool,
        /// How long to wait; the drain continues after a timeout
        #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = values::time, requires = "wait")]
        timeout: u32,
        #[command(flatten)]
        note: Note,
    },
    /// Resume sending new sessions to a drained backend
    Undrain {
        #[command(flatten)]
        id: DrainedBackend,
        #[command(flatten)]
        note: Note,
    },
    /// Remove a backend; refused while it has sessions, unless forced
    Remove {
        #[command(flatten)]
        id: BackendId,
        #[command(flatten)]
        force: Force,
        #[command(flatten)]
        note: Note,
    },
}

#[derive(Args, Debug)]
pub struct BackendId {
    /// The backend's group
    #[arg(value_parser = values::backend_group)]
    pub group: String,
    /// The backend's name
    #[arg(value_parser = values::declared_backend)]
    pub name: String,
}

#[derive(Args, Debug)]
pub struct DrainedBackend {
    /// The backend's group
    #[arg(value_parser = values::backend_group)]
    pub group: String,
    /// The backend's name; SOURCE@ADDRESS for a discovered backend
    #[arg(value_parser = values::any_backend)]
    pub name: String,
}

impl From<DrainedBackend> for BackendId {
    fn from(DrainedBackend { group, name }: DrainedBackend) -> BackendId {
        BackendId { group, name }
    }
}

#[derive(Args, Debug)]
pub struct ApplyArgs {
    #[command(flatten)]
    pub file: ClusterFile,
    /// Show the changes and whether the cluster would accept them, without applying them
    #[arg(long)]
    pub dry_run: bool,
    /// Apply the file even if the configuration has changed since the file's `revision`
    #[arg(long)]
    pub overwrite: bool,
    /// Do not ask for confirmation
    #[arg(long, short = 'y')]
    pub yes: bool,
    /// Roll the change back unless `holdfast config confirm` is run within this time (5s to 1d)
    #[arg(long, value_name = "DURATION", value_parser = values::confirm_within)]
    pub confirm_within: Option<u32>,
    #[command(flatten)]
    pub force: Force,
    #[command(flatten)]
    pub note: Note,
}

/// The path of a cluster file, given as a positional argument or with `--file`.
#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub struct ClusterFile {
    /// The cluster file; `-` is standard input
    #[arg(value_name = "FILE")]
    path: Option<PathBuf>,
    /// The cluster file; an alternative to the positional argument
    #[arg(short = 'f', long = "file", value_name = "FILE")]
    file: Option<PathBuf>,
}

impl ClusterFile {
    /// The path, in whichever form it was given.
    pub fn path(self) -> PathBuf {
        self.path.or(self.file).unwrap_or_default()
    }
}

/// Configuration.
#[derive(Subcommand, Debug)]
pub enum ConfigCommand {
    /// Check node and cluster files offline, and report all errors
    Check {
        /// The files to check
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Show the cluster's configuration as a file for `holdfast apply`
    Show {
        /// Show this revision from the history instead of the current one
        #[arg(long, value_name = "REVISION")]
        revision: Option<u64>,
    },
    /// Show what `holdfast apply` would change, or what has changed since a revision
    ///
    /// Only compares. `holdfast apply --dry-run` also checks whether the cluster would accept the change.
    Diff(crate::commands::history::DiffArgs),
    /// List the last 100 revisions with time, user, director and message
    History {
        /// List only this many of the newest revisions
        #[arg(long, short = 'n', value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
        limit: Option<u16>,
    },
    /// Restore the configuration of an earlier revision, as a new revision
    ///
    /// Shows the changes first, and asks for confirmation if run at a terminal. The cluster validates the rollback like
    /// any other change.
    Rollback(crate::commands::history::RollbackArgs),
    /// Keep the change that `holdfast apply --confirm-within` has made
    Confirm {
        /// Fail unless this is the revision that awaits confirmation
        revision: Option<u64>,
    },
}

/// Sessions.
#[derive(Subcommand, Debug)]
pub enum SessionCommand {
    /// List sessions and the directors that forward them
    List {
        #[command(flatten)]
        filter: SessionFilter,
        /// Maximum number of sessions to list
        #[arg(long, default_value_t = 1_000, value_name = "N",
              value_parser = clap::value_parser!(u16).range(1..=10_000))]
        limit: u16,
    },
    /// Show all details of a client's sessions
    Show {
        /// The client: ADDRESS:PORT, or ADDRESS for all its ports
        client: Endpoint,
    },
    /// Count sessions by director and state
    Count {
        #[command(flatten)]
        filter: SessionFilter,
    },
}

#[derive(Args, Debug)]
pub struct SessionFilter {
    /// Only sessions of this client
    #[arg(long, value_name = "ADDRESS[:PORT]")]
    pub client: Option<Endpoint>,
    /// Only sessions to this VIP
    #[arg(long, value_name = "ADDRESS[:PORT]")]
    pub vip: Option<Endpoint>,
    /// Only sessions on this backend
    #[arg(long, value_name = "GROUP/NAME", value_parser = backend_path)]
    pub backend: Option<String>,
    /// Only sessions in this state
    #[arg(long, value_parser = SESSION_STATES)]
    pub state: Option<String>,
}

fn backend_path(text: &str) -> Result<String, String> {
    let (group, name) = text.split_once('/').ok_or("write it as GROUP/NAME")?;
    values::running_name(group)?;
    values::name(holdfast_schema::cluster::source_of(name).unwrap_or(name))?;
    Ok(text.to_owned())
}
