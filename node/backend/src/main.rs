//! `holdfast-backend` restores client addresses on backends and decapsulates the directors' tunnel packets.
//!
//! [`desired`] derives the desired state from the facts. [`survey`] collects the machine's actual state, and
//! [`validate`] checks that state. [`agent`] applies changes, through [`programs`] and [`maps`] for BPF and through
//! [`machine`] for addresses and kernel settings.
//!
//! # Terms
//!
//! - *Facts*: the addresses, listeners and backend groups that the directors publish for backends.
//! - *LIP* (local IP): an address that directors use as the source of full-NAT and tunnel packets.
//! - *TOA*: a TCP option that carries the client's address.
//! - *Direct listener*: a listener with direct server return, whose backends reply to clients without passing a
//!   director.
//! - *Pin*: a file in the BPF file system that keeps a map or link alive without a process.
#![deny(unsafe_code)]

mod agent;
mod check;
mod config;
mod counters;
mod desired;
mod machine;
mod maps;
mod port_blocks;
mod programs;
mod retirement;
mod run;
mod source;
mod status;
mod survey;
#[allow(unsafe_code)]
mod sys;
mod tcx;
mod uninstall;
mod validate;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use config::Config;
use holdfast_manual::Section;
use tracing_subscriber::EnvFilter;

/// Restores client addresses on backends and decapsulates the directors' tunnel packets.
#[derive(Parser, Debug)]
#[command(
    name = "holdfast-backend",
    version = holdfast_version::version!(),
    about,
    after_help = "Logging: HOLDFAST_LOG=debug (same syntax as RUST_LOG).\nExit codes: 0 success, 1 error or failed \
                  check, 2 usage error."
)]
struct Arguments {
    /// The configuration file.
    #[arg(long, global = true, value_name = "FILE", default_value = config::DEFAULT_FILE)]
    config: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Attach the BPF programs and keep their maps up to date. The programs keep running after this command exits.
    Run,
    /// Check this machine, and list each problem with its remedy.
    Check {
        /// Print the output as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show the attached programs, the known addresses and the counters.
    Status {
        /// Print the output as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Remove the programs, pins and addresses, and restore the kernel settings.
    Uninstall,
}

async fn run_command(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let config = || Config::read(&arguments.config);
    match arguments.command {
        Command::Run => run::run(config()?).await?,
        Command::Check { json } => {
            let passed = check::check(&config()?, json).await?;
            return Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        Command::Status { json } => status::status(&config()?, json).await?,
        Command::Uninstall => {
            uninstall::uninstall(&Config::read_pins(&arguments.config)?).await?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn main() -> ExitCode {
    if let Some(code) = holdfast_manual::write_if_requested::<Arguments>(Section::Administration) {
        return code;
    }
    let arguments = Arguments::parse();
    let filter = EnvFilter::try_from_env("HOLDFAST_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .init();
    let result = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(anyhow::Error::from)
        .and_then(|runtime| runtime.block_on(run_command(arguments)));
    result.unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}
