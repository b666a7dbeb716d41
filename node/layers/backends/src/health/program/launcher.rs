//! Implements the *launcher*, the process that gives up the daemon's privileges and then executes a check program.
//!
//! `holdfastd` acts as the launcher if it is started under the name [`NAME`]. The arguments are the user, the program's
//! path and the program's arguments. Standard error carries only the launcher's own errors, so that the daemon can
//! distinguish them from a failed check. Both output streams of the program go to standard output.

use std::convert::Infallible;
use std::ffi::CString;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use caps::{CapSet, Capability};
use holdfast_node_os::sys;
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::unistd::{self, User};

/// The launcher's `argv[0]`.
pub const NAME: &str = "holdfast-check-launcher";

/// The capabilities that a daemon that runs as root needs in order to start and to kill another user's process.
const CAPABILITIES: [Capability; 3] =
    [Capability::CAP_SETUID, Capability::CAP_SETGID, Capability::CAP_KILL];

/// Whether this process was started as the launcher.
pub fn is_requested() -> bool {
    std::env::args_os().next().is_some_and(|name| name == NAME)
}

/// Executes the program, and returns only if that fails. Call this function before the process opens any descriptor or
/// starts a thread.
pub fn run() -> ExitCode {
    sys::close_all_but([]);
    // The copy is closed when the program is executed.
    match io::stderr().as_fd().try_clone_to_owned() {
        Ok(errors) => {
            let Err(error) = launch();
            let _ = File::from(errors).write_all(format!("{error:#}\n").as_bytes());
        }
        Err(error) => eprintln!("{error}"),
    }
    ExitCode::FAILURE
}

fn launch() -> Result<Infallible> {
    let arguments = std::env::args_os().skip(1).map(|argument| CString::new(argument.into_vec()));
    let arguments = arguments.collect::<Result<Vec<_>, _>>()?;
    let [user, command @ ..] = arguments.as_slice() else { bail!("the user is missing") };
    let program = command.first().context("the program is missing")?;
    let daemon = unistd::getppid();
    // The new session is also the process group that the daemon kills.
    unistd::setsid().context("setsid")?;
    unistd::dup2_stderr(io::stdout()).context("dup2")?;
    unistd::chdir("/").context("chdir")?;
    sys::reset_inherited_settings();
    if unistd::geteuid().is_root() {
        become_user(user.to_str()?)?;
    }
    for set in [CapSet::Ambient, CapSet::Inheritable, CapSet::Effective, CapSet::Permitted] {
        caps::clear(None, set).context("cannot drop capabilities")?;
    }
    prctl::set_no_new_privs().context("cannot set no_new_privs")?;
    // A change of the user clears this setting, so it comes last.
    prctl::set_pdeathsig(Signal::SIGKILL).context("prctl")?;
    ensure!(unistd::getppid() == daemon, "the daemon has exited");
    // Unlike execvp, execv does not pass a file of an unknown format to a shell.
    let Err(errno) = unistd::execv(program, command);
    let exists = unistd::access(program.as_c_str(), unistd::AccessFlags::F_OK).is_ok();
    if errno == nix::errno::Errno::ENOENT && exists {
        bail!(
            "its interpreter does not exist; check the #! line, and that the file has no CRLF line ends"
        );
    }
    Err(io::Error::from(errno).into())
}

fn become_user(name: &str) -> Result<()> {
    for capability in CAPABILITIES {
        let held = caps::has_cap(None, CapSet::Effective, capability)?;
        ensure!(held, "holdfastd lacks {capability}; add it to the unit's CapabilityBoundingSet");
    }
    let user = User::from_name(name).context("cannot look up `check-user`")?;
    let User { uid, gid, .. } =
        user.with_context(|| format!("`check-user` is \"{name}\", but there is no such user"))?;
    ensure!(!uid.is_root(), "`check-user` is \"{name}\", which has user ID 0");
    unistd::setgroups(&[]).context("setgroups")?;
    unistd::setresgid(gid, gid, gid).context("setresgid")?;
    unistd::setresuid(uid, uid, uid).context("setresuid")
}
