//! Defines the command line, and dispatches it. The doc comments on commands and options are the `--help` text, and
//! docs/cli.md is generated from them.

use std::path::PathBuf;

use clap::{CommandFactory, Parser, Subcommand};
use clap_complete::Shell;
use serde_json::json;

use crate::client::Client;
use crate::commands::{
    apply, backend, capture, certificate, cluster, config, context, discovery, events, explain,
    group, import, listener, node, owner, persistence, proxy, session, site, status,
    support_bundle, token, top,
};
use crate::contexts;
use crate::failure::Failure;
use crate::output::{Context, Format, Output};

/// Load balancing whose connections do not break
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

/// The commands.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Set up this machine as a director, and create or join a cluster
    ///
    /// Detects the interface, its queues and its address, shows the changes, and asks for confirmation. Writes the node
    /// file and BIRD's configuration, and starts the services. Running it again resumes after a failure, and otherwise
    /// changes nothing. See docs/how-to/install.md#set-up-a-director.
    Setup(crate::setup::SetupArgs),
    /// The programs beside a director in a container: bird, proxy
    ///
    /// See docs/how-to/automation.md#docker-compose.
    #[command(subcommand)]
    Container(crate::setup::container::ContainerCommand),
    /// Print the configuration of a router in front of this cluster
    ///
    /// Run it on a director, and again whenever directors, VIPs or the LIP pool change. See docs/how-to/routers.md.
    RouterConfig(crate::router_config::RouterConfigArgs),
    /// Check this machine and its cluster, and give a remedy for each fault
    ///
    /// Also works before the machine is set up. Changes nothing. Exits with 5 if it finds a problem. See
    /// docs/how-to/install.md#check-a-machine.
    Doctor(crate::doctor::Options),
    /// Create, back up, recover and maintain a cluster
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Show the cluster's members, Raft groups, backends and problems
    Status(status::StatusArgs),
    /// Show directors, listeners, backends and problems live, with their rates
    Top(top::TopArgs),
    /// List recent failures and recoveries of directors, listeners and backends
    Events(events::EventsArgs),
    /// Serve the web console
    ///
    /// Listens on loopback and prints a link that works once. With `--listen` and a certificate it serves a team, whose
    /// members log in with their tokens. See docs/how-to/remote-access.md#web-console.
    Console(crate::console::ConsoleArgs),
    /// Collect what a bug report needs into one file, without secrets
    ///
    /// Also works while the daemon is down. Lists the sources that could not be collected. See docs/how-to/troubleshooting.md#support-bundle.
    SupportBundle(support_bundle::BundleArgs),
    /// Directors: list, add, drain, undrain, remove
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Proxies, which serve http, https and tls listeners: list, add, drain, undrain, remove
    #[command(subcommand)]
    Proxy(proxy::ProxyCommand),
    /// Sites, which combine a group, a certificate and listeners: add
    #[command(subcommand)]
    Site(site::SiteCommand),
    /// Listeners: list, add, set, remove
    #[command(subcommand)]
    Listener(listener::ListenerCommand),
    /// Server groups: list, add, set, remove
    #[command(subcommand)]
    Group(group::GroupCommand),
    /// Backends: list, add, set, drain, undrain, remove
    #[command(subcommand)]
    Backend(backend::BackendCommand),
    /// Sources of discovered backends (DNS, etcd, files): list, add, set, remove
    #[command(subcommand)]
    Discovery(discovery::DiscoveryCommand),
    /// Owners, such as Kubernetes clusters, which create services of their own: list, add, set, remove
    #[command(subcommand)]
    Owner(owner::OwnerCommand),
    /// The services of owners: list, remove
    #[command(subcommand)]
    Service(owner::ServiceCommand),
    /// Certificates of `https` listeners, and trusted CAs: list, add, replace, remove
    #[command(subcommand)]
    Certificate(certificate::CertificateCommand),
    /// Replace the cluster's configuration with a cluster file
    ///
    /// Shows the changes first, and asks for confirmation if run at a terminal. Anything that is not in the file is
    /// removed.
    Apply(apply::ApplyArgs),
    /// Translate a configuration of keepalived, IPVS, haproxy or nginx into a cluster file
    ///
    /// Prints the cluster file to standard output. Standard error lists, by line, every setting that was approximated
    /// or left out. Exit code 0 means that the file is valid. Needs no director. See docs/how-to/import.md.
    Import(import::ImportArgs),
    /// The configuration: check, show, diff, history, rollback, confirm
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Sessions: list, show, count
    #[command(subcommand)]
    Session(session::SessionCommand),
    /// Show where a client's connections went or would go, and why
    ///
    /// Shows the listener, its lists and limits, persistence, the eligible backends, the session on each director, next
    /// hops and the client's recent drops. It also works after a connection has closed. For a URL, it shows the rule,
    /// the rewritten request and the backend. See docs/how-to/troubleshooting.md#explain-a-connection.
    Explain(explain::ExplainArgs),
    /// Capture packets on the directors, before and after translation, in a file for Wireshark
    ///
    /// A filter that matches one side of a session captures both sides. Each packet has its session or its drop reason
    /// as a comment. The file contains payload. See docs/how-to/troubleshooting.md#capture-packets.
    Capture(capture::CaptureArgs),
    /// Persistence entries, which keep clients on their backends: list, clear
    #[command(subcommand)]
    Persistence(persistence::PersistenceCommand),
    /// Tokens for remote administration: list, add, remove
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Contexts, which are the tokens saved on this machine: list, add, use, show, remove
    #[command(subcommand)]
    Context(context::ContextCommand),
    /// Print the version of this client; `holdfast status` shows the director's version
    Version,
    /// Print completions for a shell
    Completions {
        /// The shell
        shell: Shell,
    },
}

/// Runs the parsed command.
pub async fn run(arguments: Arguments) -> Result<(), Failure> {
    let client = match (&arguments.command, &arguments.context) {
        (Command::Setup(_), Some(_)) => {
            return Err(Failure::usage("`holdfast setup` sets up this machine", "omit --context"));
        }
        (Command::Setup(_), None) => contexts::local(arguments.socket),
        _ => contexts::select(arguments.socket, arguments.context).unwrap_or_else(Client::unusable),
    };
    let output = Output { format: arguments.output };
    let context = Context { output, client };
    match arguments.command {
        Command::Setup(args) => crate::setup::run(&context, args).await,
        Command::Container(command) => {
            crate::setup::container::run(&context, command).await.map(drop)
        }
        Command::RouterConfig(args) => crate::router_config::run(&context, args).await,
        Command::Doctor(options) => crate::doctor::run(&context, &options).await,
        Command::Cluster(command) => cluster::run(&context, command).await,
        Command::Status(args) => status::run(&context, &args).await,
        Command::Top(args) => top::run(&context, args).await,
        Command::Events(args) => events::run(&context, args).await,
        Command::Console(args) => crate::console::run(&context, args).await,
        Command::SupportBundle(args) => support_bundle::run(&context, args).await,
        Command::Node(command) => node::run(&context, command).await,
        Command::Proxy(command) => proxy::run(&context, command).await,
        Command::Site(command) => site::run(&context, command).await,
        Command::Listener(command) => listener::run(&context, command).await,
        Command::Group(command) => group::run(&context, command).await,
        Command::Backend(command) => backend::run(&context, command).await,
        Command::Discovery(command) => discovery::run(&context, command).await,
        Command::Owner(command) => owner::run(&context, command).await,
        Command::Service(command) => owner::run_service(&context, command).await,
        Command::Certificate(command) => certificate::run(&context, command).await,
        Command::Apply(args) => apply::run(&context, args).await,
        Command::Import(args) => import::run(&context, args),
        Command::Config(command) => config::run(&context, command).await,
        Command::Session(command) => session::run(&context, command).await,
        Command::Explain(args) => explain::run(&context, args).await,
        Command::Capture(args) => capture::run(&context, args).await,
        Command::Persistence(command) => persistence::run(&context, command).await,
        Command::Token(command) => token::run(&context, command).await,
        Command::Context(command) => context::run(&context, command).await,
        Command::Version => {
            let (version, commit) = (env!("CARGO_PKG_VERSION"), holdfast_version::commit!());
            output.result(&json!({ "version": version, "commit": commit }), || {
                format!("holdfast {version} ({commit})")
            })
        }
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "holdfast", &mut script);
            output.text(&String::from_utf8_lossy(&script))
        }
    }
}
