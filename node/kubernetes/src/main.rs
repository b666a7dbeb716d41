//! `holdfast-kubernetes`, the controller for Kubernetes Services of type LoadBalancer. See docs/how-to/kubernetes.md.
//!
//! [`core`] makes the decisions, and [`shell`] exchanges requests with the API server and the directors. A *Service* is
//! Kubernetes' object, and a *service* is its counterpart in Holdfast.
#![forbid(unsafe_code)]

mod args;
mod core;
mod shell;

use std::process::ExitCode;

use clap::Parser;
use holdfast_manual::Section;
use tracing_subscriber::EnvFilter;

use args::Arguments;

fn main() -> ExitCode {
    if let Some(code) = holdfast_manual::write_if_requested::<Arguments>(Section::Administration) {
        return code;
    }
    let arguments = Arguments::parse();
    // Turn off kube's log by default, because it would report every repetition of a failure that the controller has
    // already logged.
    let filter = EnvFilter::try_from_env("HOLDFAST_LOG")
        .unwrap_or_else(|_| EnvFilter::new("info,kube_client=off"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .init();
    match run(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: Arguments) -> anyhow::Result<()> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let result = runtime.block_on(shell::run(arguments));
    // Do not wait for blocking tasks, because a name lookup that hangs would delay the exit.
    runtime.shutdown_background();
    result
}
