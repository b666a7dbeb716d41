//! The `holdfast` command, a client of the directors' admin API.
//!
//! [`args`] defines the command line, [`client`] implements HTTP, [`commands`] has a module for each family of
//! commands, and [`failure`] defines the errors and exit codes.
//!
//! # Terms
//!
//! - *LIP* (local IP): an address that directors use as the source of their packets to backends.
//! - *Data interface*: the interface that carries VIP and LIP traffic.
//! - *Control group*: the Raft group that stores the membership and the configuration.
//! - *Fast lane*: the XDP program's forwarding of packets inside the kernel.
//! - *Drain*: moves a director's traffic to the other directors without interrupting connections.
#![forbid(unsafe_code)]

mod args;
mod commands;
mod console;
mod contexts;
mod describe;
mod diff;
mod doctor;
mod files;
mod flags;
mod machine;
mod operations;
mod output;
mod passphrase;
mod private_file;
#[cfg(test)]
mod reference;
mod router_config;
mod setup;
mod table;
mod values;

use std::process::ExitCode;

use clap::Parser;
use clap::error::ErrorKind;
use holdfast_client::{self as client, failure};
use holdfast_manual::Section;

use args::Arguments;
use failure::Failure;
use output::Format;

fn main() -> ExitCode {
    if let Some(code) = holdfast_manual::write_if_requested::<Arguments>(Section::Commands) {
        return code;
    }
    let arguments = match Arguments::try_parse() {
        Ok(arguments) => arguments,
        Err(error) => return usage(&error),
    };
    let as_json = matches!(arguments.output, Format::Json);
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            let failure = Failure::error(format!("cannot start the async runtime: {error}"), "");
            return ExitCode::from(failure.report(as_json));
        }
    };
    match runtime.block_on(args::run(arguments)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => ExitCode::from(failure.report(as_json)),
    }
}

/// Handles a command line that is invalid, or that asks for help or the version.
fn usage(error: &clap::Error) -> ExitCode {
    let is_help_or_version =
        matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion);
    if is_help_or_version || !wants_json() {
        // Ignore write errors, such as a closed pipe.
        let _ = error.print();
        return ExitCode::from(if is_help_or_version { 0 } else { 2 });
    }
    let text = error.to_string();
    let message = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
    let failure = Failure::usage(message, "holdfast --help");
    ExitCode::from(failure.report(true))
}

/// Whether a command line that could not be parsed appears to contain `--output json`.
fn wants_json() -> bool {
    let args: Vec<_> = std::env::args_os().map(|arg| arg.to_string_lossy().into_owned()).collect();
    args.iter().any(|arg| matches!(arg.as_str(), "--output=json" | "-ojson" | "-o=json"))
        || args
            .windows(2)
            .any(|pair| matches!(pair[0].as_str(), "--output" | "-o") && pair[1] == "json")
}
