//! Implements `lab shell`, which runs a shell or a command in the network namespace of a lab machine.

use std::convert::Infallible;
use std::ffi::OsString;
use std::io::IsTerminal;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use super::certificate::Certificate;
use super::plan::{MachineKind, Plan, director};
use crate::command::search_path;

/// The environment variable from which `holdfast` takes the path of the admin socket.
pub const SOCKET_VARIABLE: &str = "HOLDFAST_SOCKET";

/// The admin socket of the lab's first director.
pub fn default_socket(plan: &Plan) -> PathBuf {
    plan.admin_socket(plan.directors().next().unwrap_or(director(1)))
}

/// Returns the namespace of the machine `name`, and the admin socket that commands on that machine should use.
fn find_machine(plan: &Plan, name: &str) -> Result<(String, PathBuf)> {
    let machines =
        || plan.directors().chain(plan.backends()).chain(plan.clients()).chain(plan.routers());
    let Some(machine) = machines().find(|machine| machine.name() == name) else {
        let names: Vec<String> = machines().map(|machine| machine.name()).collect();
        bail!("the lab has no machine \"{name}\"; its machines are {}", names.join(", "));
    };
    let socket = match machine.kind {
        MachineKind::Director => plan.admin_socket(machine),
        _ => default_socket(plan),
    };
    Ok((plan.netns(machine), socket))
}

/// Replaces this process with `command`, or with the user's shell if `command` is empty. The caller of this program
/// therefore receives the command's exit code, and signals reach the command directly.
pub fn exec(plan: &Plan, machine: &str, command: &[OsString]) -> Result<Infallible> {
    let (netns, socket) = find_machine(plan, machine)?;
    ensure!(
        nix::unistd::geteuid().is_root(),
        "entering a network namespace requires root: run this command as root or through sudo"
    );
    let shell = std::env::var_os("SHELL").filter(|shell| !shell.is_empty());
    let shell = [shell.unwrap_or_else(|| "/bin/sh".into())];
    if command.is_empty() && std::io::stdin().is_terminal() {
        eprintln!("Starting a shell on {machine}. Type `exit` to leave it.");
    }
    let error = Command::new("ip")
        .args(["netns", "exec", &netns])
        .args(if command.is_empty() { &shell } else { command })
        .env("PATH", format!("{}:{}", plan.bin_dir.display(), search_path()))
        .env(SOCKET_VARIABLE, socket)
        .envs(plan.proxies.then(|| ("CURL_CA_BUNDLE", Certificate::of(plan).ca)))
        .exec();
    Err(error).context("cannot start `ip netns exec`")
}
