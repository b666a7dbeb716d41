//! The entry point of the director daemon, `holdfastd`. It parses the command line, sets up logging and the process's
//! limits, and runs the daemon.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use tracing_subscriber::EnvFilter;

use anyhow::Context;
use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, ValueEnum};
use holdfast_config::{NodeSpec, TextError, decode, parse_node};
use holdfast_manual::Section;
use holdfast_node::daemon::{self, container, install, peers};
use holdfast_node_api::metrics;
use holdfast_node_backends::health::program::launcher;
use holdfast_node_os::fd_store::FdStorage;
use holdfast_node_os::{privileges, sys};
use holdfast_state_store::StoreError;

/// The Holdfast director daemon: forwards packets, replicates sessions and announces routes.
#[derive(Parser, Debug)]
#[command(
    name = "holdfastd",
    version = holdfast_version::version!(),
    about,
    after_help = "With HOLDFAST_PEERS=ADDRESS,... and HOLDFAST_SECRET, directors form a cluster by themselves.\n\
                  Logging: HOLDFAST_LOG=debug (or as in RUST_LOG).\nExit codes: 0 ok, 1 error, 2 usage, \
                  3 the director was removed, or its data directory is lost or is a copy."
)]
struct Arguments {
    /// The node file (`kind = "node"`). It is optional if HOLDFAST_PEERS is set.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Run as the tie-breaker of two directors, with this data directory. A tie-breaker needs no node file and no
    /// privileges.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["config", "check", "install_rules", "clean_up"])]
    tie_breaker: Option<PathBuf>,
    /// The tie-breaker's UDP address. The default is the address from which it reaches the directors, with their port.
    #[arg(long, value_name = "ADDRESS:PORT", requires = "tie_breaker", conflicts_with = "config")]
    peer_address: Option<std::net::SocketAddr>,
    /// Join a cluster with a token from `holdfast node add`. The environment variable
    /// HOLDFAST_JOIN_TOKEN does the same and keeps the token out of `ps`.
    #[arg(long, value_name = "TOKEN")]
    join: Option<String>,
    /// Check the node file and exit.
    #[arg(long, conflicts_with_all = ["join", "install_rules"])]
    check: bool,
    /// Install the routing rule and the blackhole routes for the last known configuration, and exit.
    #[arg(long, conflicts_with = "join")]
    install_rules: bool,
    /// Remove the veth devices and tc filters that a stopped or crashed daemon has left, and exit.
    #[arg(long, conflicts_with_all = ["join", "check", "install_rules"])]
    clean_up: bool,
    /// Wait until the container with this volume has stopped, then delete the volume's data and the director's routing
    /// rules, devices and filters, and exit.
    #[arg(long, value_name = "DIR", exclusive = true)]
    purge: Option<PathBuf>,
    /// The format of the log, which is written to stderr.
    #[arg(long, value_enum, default_value_t = LogFormat::Text)]
    log_format: LogFormat,
    /// Print docs/metrics.md and exit.
    #[arg(long, hide = true)]
    print_metrics_reference: bool,
}

/// The exit code when the data directory is lost. A restart would not help, so the systemd unit does not restart the
/// daemon after it exits with this code.
const EXIT_DATA_LOST: u8 = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum LogFormat {
    /// Human-readable lines.
    Text,
    /// One JSON object per line.
    Json,
}

fn start_logging(format: LogFormat) {
    let filter = EnvFilter::try_from_env("HOLDFAST_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    match format {
        LogFormat::Text => log.with_ansi(false).init(),
        LogFormat::Json => log.json().init(),
    }
}

fn read_config(path: &Path) -> anyhow::Result<NodeSpec> {
    let bytes = std::fs::read(path)
        .with_context(|| format!("cannot read the node file {}", path.display()))?;
    let name = path.display().to_string();
    let text =
        decode(bytes).map_err(|e| anyhow::anyhow!("{}; {}", e.in_file(&name), TextError::HINT))?;
    Ok(parse_node(&text, &name)?)
}

fn current_thread_runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

fn run(args: Arguments) -> anyhow::Result<()> {
    if args.print_metrics_reference {
        print!("{}", metrics::reference::markdown());
        return Ok(());
    }
    let token =
        args.join.or_else(|| std::env::var("HOLDFAST_JOIN_TOKEN").ok()).filter(|t| !t.is_empty());
    if let Some(data_dir) = args.tie_breaker {
        start_logging(args.log_format);
        return daemon::tie_breaker::run(data_dir, args.peer_address, token);
    }
    if let Some(folder) = args.purge {
        return current_thread_runtime()?
            .block_on(container::purge(&folder))
            .with_context(|| format!("cannot purge {}", folder.display()));
    }
    start_logging(args.log_format);
    let has_list = peers::are_set();
    let (generated, mut spec) = match &args.config {
        Some(path) => (None, read_config(path)?),
        None if has_list => {
            let derive = if args.check { peers::node_file } else { peers::lasting_node_file };
            derive().map(|(text, spec)| (Some(text), spec))?
        }
        None => Arguments::command()
            .error(ErrorKind::MissingRequiredArgument, "--config or HOLDFAST_PEERS is required")
            .exit(),
    };
    if has_list {
        anyhow::ensure!(token.is_none(), "a join token cannot be used with HOLDFAST_PEERS");
        peers::follow_address(&mut spec);
    }
    if args.check {
        has_list.then(|| peers::check(&spec)).transpose()?;
        println!("{}: no errors", args.config.unwrap_or("HOLDFAST_NODE".into()).display());
        return Ok(());
    }
    if let Some(message) = privileges::missing() {
        anyhow::bail!(message);
    }
    let fd_store = FdStorage::receive();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name("hf-runtime")
        .enable_all()
        .build()?;
    if args.clean_up {
        return runtime.block_on(install::clean_up(&spec));
    }
    if args.install_rules {
        return runtime.block_on(install::rules(&spec));
    }
    if let Err(error) = sys::disable_core_dumps() {
        tracing::warn!(%error, "cannot disable core dumps; a core dump would delay a failover for seconds");
    }
    if let Err(error) = sys::raise_autogroup() {
        tracing::debug!(%error, "cannot raise the autogroup priority");
    }
    if let Err(error) = sys::raise_file_limit() {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
    let memory_dir = container::memory_dir(generated.is_some());
    let volume = generated.map(|text| container::prepare(&text, &spec)).transpose()?;
    has_list.then(|| peers::forget_removed_member(&spec)).transpose()?;
    let result = runtime.block_on(daemon::run(spec.clone(), token, fd_store, memory_dir));
    // A hung blocking task must not prevent the process from exiting.
    runtime.shutdown_timeout(std::time::Duration::from_secs(1));
    let is_removed = has_list && holdfast_state_store::is_removed(&spec.data_dir);
    // A director that has failed is restarted, so it need not wait for the list.
    if volume.map(drop).is_some() && (result.is_ok() || is_removed) {
        current_thread_runtime()?.block_on(container::purge_if_unwanted(&spec, is_removed))?;
    }
    // The service manager must restart the daemon, because the lists of peers decide whether the machine joins again.
    if is_removed {
        anyhow::bail!(
            "this director was removed; its machine joins again if the lists of peers name it"
        );
    }
    result
}

fn main() -> ExitCode {
    if let Some(code) = holdfast_manual::write_if_requested::<Arguments>(Section::Administration) {
        return code;
    }
    if launcher::is_requested() {
        return launcher::run();
    }
    match run(Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("holdfastd: {error:#}");
            match error.downcast_ref::<StoreError>() {
                Some(StoreError::Lost { .. }) => ExitCode::from(EXIT_DATA_LOST),
                _ => ExitCode::FAILURE,
            }
        }
    }
}
