//! Dispatches a parsed command line to the module that implements the command.

mod apply;
mod backend;
mod backend_drain;
pub mod capture;
pub mod certificate;
mod cluster;
pub mod config;
pub mod context;
pub mod discovery;
mod drain;
pub mod explain;
pub mod group;
pub mod history;
pub mod import;
mod listener;
mod node;
pub mod owner;
pub mod persistence;
pub mod problems;
mod progress;
pub mod proxy;
mod recovery;
pub mod session;
pub mod status;
pub mod support_bundle;
pub mod syn_floods;
pub mod token;
pub mod top;

use clap::CommandFactory;
use holdfast_schema::config::{closest, list_existing};
use serde_json::json;

use crate::args::{Arguments, Command};
use crate::client::Client;
use crate::contexts;
use crate::failure::Failure;
use crate::output::Output;

/// The state shared by all commands.
#[derive(Debug)]
pub struct Context {
    /// The printer for the command's results.
    pub output: Output,
    /// The client of the director's admin API.
    pub client: Client,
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
        Command::RouterConfig(args) => crate::router_config::run(&context, args).await,
        Command::Doctor(options) => crate::doctor::run(&context, &options).await,
        Command::Cluster(command) => cluster::run(&context, command).await,
        Command::Status(args) => status::run(&context, &args).await,
        Command::Top(args) => top::run(&context, args).await,
        Command::Console(args) => crate::console::run(&context, args).await,
        Command::SupportBundle(args) => support_bundle::run(&context, args).await,
        Command::Node(command) => node::run(&context, command).await,
        Command::Proxy(command) => proxy::run(&context, command).await,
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

/// Builds the error for an unknown name. The hint suggests the closest existing name.
fn unknown_name<'n>(kind: &str, name: &str, all: impl Iterator<Item = &'n str> + Clone) -> Failure {
    let hint = match closest(name, all.clone()) {
        Some(suggestion) => format!("did you mean \"{suggestion}\"?"),
        None => match all.collect::<Vec<_>>() {
            none if none.is_empty() => format!("there is no {kind} at all"),
            all => list_existing(&all),
        },
    };
    Failure::not_found(format!("there is no {kind} \"{name}\""), hint)
}
