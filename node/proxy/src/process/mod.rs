//! Implements the program around the library's server.
//!
//! [`enrol`] creates the [`identity`]. [`run`] starts the server and the [`status`] port, and hands both to the
//! [`supervisor`]. The supervisor follows the cluster through the [`feed`], keeps the [`saved`] state current, and
//! stops or [`upgrade`]s the process on a signal.

mod arguments;
mod descriptors;
mod enrol;
mod feed;
mod files;
mod generation;
mod identity;
mod privileges;
mod run;
mod saved;
mod sockets;
mod status;
mod supervisor;
mod upgrade;

use anyhow::Result;
pub use arguments::Arguments;
use arguments::Command;
use privileges::Account;

/// The error of a proxy that is not a member of a cluster. A restart cannot correct it.
#[derive(Debug, thiserror::Error)]
#[error("{0}; get a token with `holdfast proxy add NAME`, and run `holdfast-proxy enrol`")]
pub struct NotEnrolled(String);

/// Runs the command as an unprivileged user.
pub fn execute(arguments: Arguments) -> Result<()> {
    let Arguments { state_dir, user, command } = arguments;
    let account = Account::required(&user)?;
    match command {
        Command::Enrol(options) => {
            // The token's file may be readable only by root.
            let request = enrol::Request::validate(options)?;
            if let Some(account) = account {
                account.provide(&state_dir, 0o700)?;
                account.assume()?;
            }
            enrol::enrol(&request, &state_dir)
        }
        Command::Run(options) => {
            if let Some(account) = account {
                if identity::exists(&state_dir)
                    && let Err(error) = account.provide(&options.log_dir, 0o750)
                {
                    tracing::warn!("access logs cannot be written to files: {error:#}");
                }
                account.assume()?;
            }
            run::run(&options, &state_dir)
        }
    }
}
