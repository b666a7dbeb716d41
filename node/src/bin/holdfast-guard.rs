//! The program `holdfast-guard` holds the TUN device that carries a director's routes. When holdfastd crashes or hangs,
//! the program closes the device, which withdraws the routes. holdfastd starts this program; operators do not.

use std::process::ExitCode;

use clap::Parser;
use holdfast_manual::Section;
use holdfast_node_os::guard::run::{Arguments, run};

/// Withdraws a director's routes when holdfastd crashes or hangs
///
/// holdfastd starts the holdfast-guard that is in its own directory, and passes it internal options. Both programs
/// must come from the same build. Do not start the guard yourself.
#[derive(Parser)]
#[command(name = "holdfast-guard", version = holdfast_version::version!())]
struct Help {}

fn main() -> ExitCode {
    if let Some(code) = holdfast_manual::write_if_requested::<Help>(Section::Administration) {
        return code;
    }
    if std::env::args().any(|arg| matches!(arg.as_str(), "-h" | "--help" | "-V" | "--version")) {
        // Prints the help or the version, and exits.
        Help::parse();
    }
    let args = match Arguments::parse(std::env::args().skip(1)) {
        Ok(args) => args,
        Err(message) => {
            eprintln!("holdfast-guard: {message}");
            return ExitCode::from(2);
        }
    };
    match run(&args) {
        Ok(_) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("holdfast-guard: {message}");
            ExitCode::FAILURE
        }
    }
}
