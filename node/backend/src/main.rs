//! `holdfast-backend`: shows backends their clients and takes packets out of the directors' tunnels.
//!
//! [`agent`] changes the machine, [`programs`] and [`maps`] are the BPF side of it, [`machine`] the rest.
//! [`judge`] decides what is missing, from what [`survey`] has seen; [`wanted`] what the cluster's facts mean here.
#![deny(unsafe_code)]

mod agent;
mod check;
mod config;
mod counters;
mod judge;
mod machine;
mod maps;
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
mod wanted;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use config::Config;
use tracing_subscriber::EnvFilter;

/// Shows backends their clients and takes packets out of the directors' tunnels.
#[derive(Parser, Debug)]
#[command(
    name = "holdfast-backend",
    version,
    about,
    after_help = "Logging: HOLDFAST_LOG=debug (or as in RUST_LOG).\nExit codes: 0 ok, 1 error or something \
                  missing, 2 usage."
)]
struct Arguments {
    /// The configuration.
    #[arg(long, global = true, value_name = "FILE", default_value = config::DEFAULT_FILE)]
    config: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Attach everything and keep it up to date. What is attached goes on when this ends.
    Run,
    /// Name everything that this machine lacks, with its remedy.
    Check {
        /// As JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show what is attached, known and counted.
    Status {
        /// As JSON.
        #[arg(long)]
        json: bool,
    },
    /// Take programs, pins, addresses and settings away again.
    Uninstall,
}

async fn obey(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let config = || Config::read(&arguments.config);
    match arguments.command {
        Command::Run => run::run(config()?).await?,
        Command::Check { json } => {
            let fine = check::check(&config()?, json).await?;
            return Ok(if fine { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        Command::Status { json } => status::status(&config()?, json).await?,
        Command::Uninstall => {
            uninstall::uninstall(&Config::read_pins(&arguments.config)?).await?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn main() -> ExitCode {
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
        .and_then(|runtime| runtime.block_on(obey(arguments)));
    result.unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}
