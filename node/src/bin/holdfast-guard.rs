//! The program `holdfast-guard` holds the TUN device that carries a director's routes. When holdfastd crashes or hangs,
//! the program closes the device, which withdraws the routes. holdfastd starts this program; operators do not.

use std::process::ExitCode;

use holdfast_node::guard::run::{Arguments, run};

fn main() -> ExitCode {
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
