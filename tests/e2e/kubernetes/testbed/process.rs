//! Runs programs on the lab's machines. Their working directory and home is the lab's temporary directory.

use std::ffi::OsStr;
use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use holdfast_tests::prelude::*;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Builds a command. `arguments` is split at white space.
pub fn command(lab: &Lab, netns: &str, program: impl AsRef<OsStr>, arguments: &str) -> Command {
    // Use `setsid` to give the program its own share of the processors. The kernel's autogroup scheduling divides CPU
    // time among process sessions.
    let mut command = command_in(netns, "setsid");
    command.arg(program).args(arguments.split_whitespace()).current_dir(lab.dir());
    // Clear the environment, because the user's variables could select an HTTP proxy or another Kubernetes cluster.
    command
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap_or_default())
        .env("HOME", lab.dir());
    command
}

/// Runs each line as an `ip` command.
pub fn ip(lab: &Lab, netns: &str, lines: &str) -> Result<()> {
    let file = tempfile::NamedTempFile::new_in(lab.dir())?;
    std::fs::write(&file, lines)?;
    stdout_of(Command::new("ip").args(["-n", netns, "-batch"]).arg(file.path())).map(drop)
}

/// A server that writes to a log file, and is killed when this value is dropped.
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    pub fn start(lab: &Lab, name: &str, mut command: Command) -> Result<Process> {
        let log = lab.dir().join(format!("{name}.log"));
        let file = File::options().create(true).append(true).open(&log)?;
        let child = command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).spawn()?;
        Ok(Process { child, log })
    }

    /// Waits until `is_ready` succeeds. On failure, the error includes the end of the program's log.
    pub fn wait_until(&mut self, mut is_ready: impl FnMut() -> Result<()>) -> Result<()> {
        let result =
            eventually("the program starts", 2 * TIMEOUT, || match self.child.try_wait()? {
                Some(status) => Ok(Err(anyhow::anyhow!("the program ended with {status}"))),
                None => is_ready().map(Ok),
            });
        result.and_then(|inner| inner).with_context(|| self.log_tail())
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill(Pid::from_raw(self.child.id().try_into()?), signal)?)
    }

    /// Sends SIGTERM, and requires that the program exits successfully.
    pub fn stop(mut self) -> Result<()> {
        self.signal(Signal::SIGTERM)?;
        let status = eventually("the program ends", TIMEOUT, || {
            self.child.try_wait()?.context("it is running")
        })?;
        ensure!(status.success(), "{status}\n{}", self.log_tail());
        Ok(())
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub fn log_tail(&self) -> String {
        format!("{}:\n{}", self.log.display(), holdfast_chaos::last_lines(&self.log, 20))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}
