//! `holdfast-proxy` enrols in a cluster, and serves its HTTP, HTTPS and TLS listeners.
//!
//! # Terms
//!
//! - *Feed*: the *links* (connections) to all directors. Only the *source* sends the configuration.
//! - *Position*: the version of the cluster's state that a director's message reflects.
#![forbid(unsafe_code)]

mod process;

use std::process::ExitCode;

use clap::Parser;
use holdfast_manual::Section;
use process::{Arguments, NotEnrolled};
use tracing_subscriber::EnvFilter;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    if let Some(code) = holdfast_manual::write_if_requested::<Arguments>(Section::Administration) {
        return code;
    }
    let arguments = Arguments::parse();
    let filter = EnvFilter::try_from_env("HOLDFAST_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    // Standard output carries the access log.
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .init();
    match process::execute(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            if error.is::<NotEnrolled>() { ExitCode::from(3) } else { ExitCode::FAILURE }
        }
    }
}
