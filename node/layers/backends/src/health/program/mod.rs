//! Runs the programs of health checks.
//!
//! The daemon does not fork, because copying its page tables would stall its threads. It starts its own executable with
//! posix_spawn instead. That process, the [`launcher`], gives up its privileges and then executes the program.
//!
//! Symbolic links in the folder are followed, and a folder or program to which every user can write is refused. A
//! program has no inherited descriptors, and no supplementary groups if the daemon runs as root. It may write 1 MiB of
//! output, and open 1,024 files. Its process group is killed at `timeout` or when the program exits, but a process that
//! leaves the group survives.
//!
//! A director that lacks the program, the `check-user` account or a required capability does not report on the backend,
//! so the other directors decide.

pub mod launcher;

use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};

use holdfast_config::NodeSpec;
use holdfast_node_os::sys;
use holdfast_schema::config::check_name;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};

use super::failure::Failure;
use super::target::Target;

/// The maximum number of bytes of a program's output that are kept.
const MAX_KEPT_BYTES: usize = 1024;

/// The maximum number of bytes that a program may write.
const MAX_OUTPUT_BYTES: usize = 1 << 20;

/// The search path in a program's environment.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// This director's settings for check programs.
#[derive(Clone, Debug, Default)]
pub struct Programs {
    /// The folder of the programs. With `None`, no program is run.
    pub folder: Option<PathBuf>,
    /// The user as which programs run if the daemon runs as root.
    pub user: String,
    /// The path of `holdfastd`, which serves as the launcher.
    pub launcher: PathBuf,
}

impl Programs {
    /// The settings of the running daemon.
    pub fn of_daemon(spec: &NodeSpec) -> Programs {
        Programs {
            folder: spec.check_programs.clone(),
            user: spec.check_user.clone(),
            // This path remains valid after an upgrade has replaced the file.
            launcher: "/proc/self/exe".into(),
        }
    }

    /// Runs a target's program. Its process group is killed when the program exits or this future is dropped.
    pub async fn run(&self, target: &Target) -> Result<(), Failure> {
        let port = Some(target.address.port()).filter(|port| *port != 0);
        let variables = [
            ("HOLDFAST_ADDRESS", target.address.ip().to_string()),
            ("HOLDFAST_PORT", port.map(|port| port.to_string()).unwrap_or_default()),
            ("HOLDFAST_BACKEND", target.name.to_string()),
            ("HOLDFAST_GROUP", target.group.to_string()),
        ];
        let check = &target.health.check;
        self.run_named(check.program.as_deref().unwrap_or_default(), &check.arguments, &variables)
            .await
    }

    /// Like [`Programs::run`], but runs the program `name` from the folder of check programs.
    pub async fn run_named(
        &self,
        name: &str,
        arguments: &[String],
        variables: &[(&str, String)],
    ) -> Result<(), Failure> {
        let path = self.find(name)?;
        let failed = |error| Failure::of_local_io(&format!("run {}", path.display()), &error);
        let (mut process, mut output, errors) =
            self.start(&path, arguments, variables).map_err(failed)?;
        let mut kept = Vec::new();
        let status = tokio::select! {
            status = process.wait() => status.map_err(failed)?,
            failure = read_output(&mut output, &mut kept) => return Err(failure),
        };
        if let Some(error) = first_line(&buffered(&errors)) {
            return Err(Failure::Setup(format!("cannot run {}: {error}", path.display())));
        }
        // The end of the output is not awaited, because a process that has left the group may keep the pipe open.
        kept.extend(buffered(&output));
        result(status, &kept)
    }

    fn find(&self, name: &str) -> Result<PathBuf, Failure> {
        let folder = self.folder.as_ref().ok_or_else(|| {
            Failure::Setup("this director's node file has no `check-programs`".to_owned())
        })?;
        // A valid name has no slash and does not begin with a dot, so it cannot lead out of the folder.
        check_name(name).map_err(|error| Failure::Setup(format!("health `program` {error}")))?;
        let program = folder.join(name);
        for path in [folder, &program] {
            let operation = format!("cannot use {}", path.display());
            let metadata = path.metadata().map_err(|e| Failure::of_local_io(&operation, &e))?;
            if metadata.permissions().mode() & libc::S_IWOTH != 0 {
                return Err(Failure::Setup(format!("{operation}: every user can write to it")));
            }
        }
        Ok(program)
    }

    /// Starts the launcher. Returns the process, the pipe of the program's output, and the pipe of the launcher's
    /// errors.
    fn start(
        &self,
        program: &Path,
        arguments: &[String],
        variables: &[(&str, String)],
    ) -> io::Result<(Process, pipe::Receiver, pipe::Receiver)> {
        let ((output_writer, output), (error_writer, errors)) = (pipe::pipe()?, pipe::pipe()?);
        // Options such as `uid` and `pre_exec` must not be used here, because they make the standard library fork.
        let child = Command::new(&self.launcher)
            .arg0(launcher::NAME)
            .arg(&self.user)
            .arg(program)
            .args(arguments)
            .env_clear()
            .env("PATH", PATH)
            .envs(variables.iter().cloned())
            .stdin(Stdio::null())
            .stdout(output_writer.into_blocking_fd()?)
            .stderr(error_writer.into_blocking_fd()?)
            .spawn()?;
        Ok((Process(child), output, errors))
    }
}

/// A launcher or its program. Dropping this value kills the process group; tokio then reaps the process.
struct Process(Child);

impl Process {
    /// Waits for the process to exit, and kills the rest of its group. The process is reaped only after that, so that
    /// the group's ID cannot have been reused.
    async fn wait(&mut self) -> io::Result<ExitStatus> {
        if let Some(pid) = self.0.id() {
            sys::wait_for_exit(pid).await?;
            self.kill_group();
        }
        self.0.wait().await
    }

    fn kill_group(&self) {
        let Some(pid) = self.0.id().map(|pid| Pid::from_raw(pid as i32)) else { return };
        // The launcher may not have created its group yet, so it is also killed individually.
        let _ = kill(pid, Signal::SIGKILL);
        let _ = killpg(pid, Signal::SIGKILL);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill_group();
    }
}

/// Reads a program's output, and keeps its beginning. Returns only if the program writes too much.
async fn read_output(output: &mut pipe::Receiver, kept: &mut Vec<u8>) -> Failure {
    let (mut chunk, mut total) = ([0u8; 4096], 0);
    while total <= MAX_OUTPUT_BYTES {
        let Ok(count @ 1..) = output.read(&mut chunk).await else {
            return std::future::pending().await;
        };
        kept.extend_from_slice(&chunk[..count.min(MAX_KEPT_BYTES - kept.len())]);
        total += count;
    }
    Failure::Backend(format!("the program wrote more than {} MiB", MAX_OUTPUT_BYTES >> 20))
}

/// Reads the first bytes that a pipe holds, without waiting.
fn buffered(pipe: impl AsFd) -> Vec<u8> {
    let mut bytes = [0u8; MAX_KEPT_BYTES];
    let count = nix::unistd::read(pipe, &mut bytes).unwrap_or(0);
    bytes[..count].to_vec()
}

/// The first line that is not empty.
fn first_line(output: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(output);
    text.lines().map(str::trim).find(|line| !line.is_empty()).map(str::to_owned)
}

fn result(status: ExitStatus, output: &[u8]) -> Result<(), Failure> {
    let end = match (status.code(), status.signal()) {
        (Some(0), _) => return Ok(()),
        (Some(code), _) => format!("the program exited with {code}"),
        (None, signal) => format!("the program was ended by signal {}", signal.unwrap_or(0)),
    };
    let line = first_line(output).map(|line| format!(": {line}")).unwrap_or_default();
    Err(Failure::Backend(end + &line))
}
