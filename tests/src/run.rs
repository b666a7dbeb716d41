//! Runs commands for tests, either in the foreground with a deadline or in the background.

use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::check::{ensure_contains, eventually};
use crate::cluster::TIMEOUT;

/// Returns the path of one of Holdfast's binaries.
pub fn binary(name: &str) -> PathBuf {
    // Start watching for pauses of the machine here, because every test with a lab calls this function first.
    crate::pauses::watch();
    let dir = match std::env::var_os("HOLDFAST_BIN_DIR") {
        Some(dir) => PathBuf::from(dir),
        None => {
            let exe =
                std::env::current_exe().expect("cannot determine the path of the test program");
            let build = exe.ancestors().find(|dir| dir.ends_with("build"));
            let profile = build.and_then(|build| build.parent());
            profile.expect("the test program must be under target/PROFILE/build").into()
        }
    };
    let path = dir.join(name);
    assert!(path.exists(), "{} does not exist: `make test` builds it", path.display());
    path
}

/// Returns the directory with the programs of the release before [`previous_release`].
pub fn older_release() -> Result<String> {
    std::env::var("HOLDFAST_OLD_BIN").context(
        "HOLDFAST_OLD_BIN is not set; `tests/older-release.sh target VERSION` creates the directory for it",
    )
}

/// Returns the directory with the programs of the latest release before this one.
pub fn previous_release() -> Result<String> {
    std::env::var("HOLDFAST_PREVIOUS_BIN").context(
        "HOLDFAST_PREVIOUS_BIN is not set; `tests/older-release.sh target VERSION` creates the directory for it",
    )
}

/// Writes an executable script. A separate process creates the file. If the test process created it, a child started by
/// another thread could inherit the open file, and running the script would fail with "Text file busy".
pub fn script(program: &Path, text: &str) -> Result<()> {
    let source = program.with_extension("text");
    std::fs::write(&source, text)?;
    stdout_of(Command::new("install").args(["-m", "755"]).arg(source.as_path()).arg(program))?;
    Ok(std::fs::remove_file(source)?)
}

/// The exit code and output of a command that has ended.
#[derive(Debug)]
pub struct CommandOutput {
    /// The command line.
    pub command: String,
    /// The exit code; -1 if a signal ended the command.
    pub code: i32,
    /// The command's standard output.
    pub stdout: String,
    /// The command's standard error.
    pub stderr: String,
}

impl CommandOutput {
    /// Returns the standard output on success, and otherwise an error that contains both outputs.
    pub fn ok(self) -> Result<String> {
        if self.code != 0 {
            bail!("`{}` exited with {}\n{}{}", self.command, self.code, self.stdout, self.stderr);
        }
        Ok(self.stdout)
    }

    /// The standard output, followed by the standard error.
    pub fn text(&self) -> String {
        format!("{}{}", self.stdout, self.stderr)
    }

    /// Checks the exit code, and that one of the outputs contains `text`.
    pub fn expect(&self, code: i32, text: &str) -> Result<()> {
        ensure!(self.code == code, "expected the exit code {code}: {self:?}");
        ensure_contains(self.text(), &[text]).with_context(|| self.command.clone())
    }
}

/// The time that a command gets to clean up after SIGTERM.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a command to completion. If the command takes longer than `deadline`, terminates it and returns an error.
pub fn run(command: &mut Command, deadline: Duration) -> Result<CommandOutput> {
    let _step = crate::pauses::step();
    let name = format!("{command:?}");
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot start {name}"))?;
    let stdout = read_in_background(child.stdout.take().expect("the output is piped"));
    let stderr = read_in_background(child.stderr.take().expect("the output is piped"));
    let started = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if started.elapsed() > deadline {
            terminate(&mut child);
            bail!("`{name}` did not end within {deadline:?}\n{}{}", stdout.recv()?, stderr.recv()?);
        }
        std::thread::sleep(
            (started.elapsed() / 8).clamp(Duration::from_millis(2), Duration::from_millis(20)),
        );
    };
    Ok(CommandOutput {
        command: name,
        code: status.code().unwrap_or(-1),
        stdout: stdout.recv()?,
        stderr: stderr.recv()?,
    })
}

/// Sends SIGTERM so that the process can clean up, and kills it if it does not exit in time.
fn terminate(child: &mut Child) {
    signal(child.id(), "TERM").ok();
    eventually("the command ends", CLEANUP_TIMEOUT, || child.try_wait()?.context("it runs")).ok();
    child.kill().ok();
    child.wait().ok();
}

fn read_in_background(mut from: impl Read + Send + 'static) -> Receiver<String> {
    let (tx, rx) = channel();
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes).ok();
        tx.send(String::from_utf8_lossy(&bytes).into_owned()).ok();
    });
    rx
}

/// Runs a command that must succeed, and returns its standard output.
pub fn stdout_of(command: &mut Command) -> Result<String> {
    run(command, TIMEOUT).and_then(CommandOutput::ok)
}

/// Splits a command line at white space. Text in single quotes is one word.
pub fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split('\'').enumerate().flat_map(|(index, part)| match index % 2 {
        0 => part.split_whitespace().collect(),
        _ => vec![part],
    })
}

/// Builds a command that runs `program` in a namespace.
pub fn command_in(netns: &str, program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", netns]).arg(program);
    command
}

/// Runs a shell script in a namespace, and returns its output. The script must succeed. Wildcards are not expanded.
pub fn run_in(netns: &str, script: &str) -> Result<String> {
    stdout_of(command_in(netns, "sh").args(["-efc", script]))
}

/// Starts a shell's command line in a namespace.
pub fn start_in(netns: &str, line: &str) -> Result<Background> {
    Background::start(command_in(netns, "sh").args(["-fc", &format!("exec {line}")]))
}

/// Sends a signal by its name (`INT`, `TERM`, `KILL`).
pub fn signal(pid: u32, name: &str) -> Result<()> {
    let signal: Signal = format!("SIG{name}").parse()?;
    kill(Pid::from_raw(pid.try_into()?), signal).with_context(|| format!("{signal} for {pid}"))
}

/// Runs `work` for all items at once, and returns the results in order.
pub fn concurrently<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> Result<T> + Sync,
) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| work(item))).collect();
        threads.into_iter().map(|thread| thread.join().expect("the thread panicked")).collect()
    })
}

/// A command that runs in the background. Dropping this value kills the command.
pub struct Background {
    child: Child,
    stdin: Option<ChildStdin>,
    lines: Receiver<String>,
    name: String,
}

impl Background {
    /// Starts the command. Its standard output and standard error can be read line by line.
    pub fn start(command: &mut Command) -> Result<Background> {
        let name = format!("{command:?}");
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot start {name}"))?;
        let (tx, lines) = channel();
        let streams: [Box<dyn Read + Send>; 2] = [
            Box::new(child.stdout.take().expect("the output is piped")),
            Box::new(child.stderr.take().expect("the output is piped")),
        ];
        for stream in streams {
            let tx = tx.clone();
            std::thread::spawn(move || {
                for line in BufReader::new(stream).lines().map_while(|l| l.ok()) {
                    if tx.send(line).is_err() {
                        break;
                    }
                }
            });
        }
        let stdin = child.stdin.take();
        Ok(Background { child, stdin, lines, name })
    }

    /// The command's process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Writes a line to the command's standard input.
    pub fn type_line(&mut self, line: &str) -> Result<()> {
        let stdin = self.stdin.as_mut().context("standard input is closed")?;
        writeln!(stdin, "{line}").with_context(|| format!("cannot write to {}", self.name))?;
        stdin.flush().with_context(|| format!("cannot write to {}", self.name))
    }

    /// Waits for a line that `matcher` accepts, skipping all others.
    pub fn wait_for_line<T>(
        &mut self,
        deadline: Duration,
        mut matcher: impl FnMut(&str) -> Option<T>,
    ) -> Result<T> {
        let until = Instant::now() + deadline;
        let mut seen = Vec::new();
        loop {
            let left = until.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(left) {
                Ok(line) => match matcher(&line) {
                    Some(found) => return Ok(found),
                    None => seen.push(line),
                },
                Err(_) => bail!(
                    "{}: the expected line did not appear within {deadline:?}; output so far:\n{}",
                    self.name,
                    seen.join("\n")
                ),
            }
        }
    }

    /// Waits for a line that contains `text`, skipping all others.
    pub fn wait_for_text(&mut self, deadline: Duration, text: &str) -> Result<()> {
        self.wait_for_line(deadline, |line| ensure_contains(line, &[text]).ok())
    }

    /// Waits for the command to exit and returns its exit code, or -1 if a signal ended it.
    pub fn wait(&mut self, deadline: Duration) -> Result<i32> {
        self.stdin = None;
        eventually(&format!("`{}` ends", self.name), deadline, || {
            Ok(self.child.try_wait()?.context("it runs")?.code().unwrap_or(-1))
        })
    }

    /// Sends a [`signal`].
    pub fn signal(&self, name: &str) -> Result<()> {
        signal(self.pid(), name)
    }

    /// Sends SIGTERM, and checks that the command exits successfully.
    pub fn stop(mut self) -> Result<()> {
        self.signal("TERM")?;
        ensure!(self.wait(TIMEOUT)? == 0, "`{}` did not exit cleanly", self.name);
        Ok(())
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timed_out_command_gets_sigterm_before_kill() {
        let dir = tempfile::tempdir().unwrap();
        let (ready, cleaned) = (dir.path().join("ready"), dir.path().join("cleaned"));
        let script = format!(
            "trap 'touch {}; exit 1' TERM; touch {}; while :; do sleep 0.05; done",
            cleaned.display(),
            ready.display()
        );
        let error = run(Command::new("sh").args(["-c", &script]), Duration::from_secs(1));
        let text = format!("{:#}", error.unwrap_err());
        assert!(text.contains("did not end within 1s"), "{text}");
        assert!(ready.exists() && cleaned.exists(), "the command was killed without SIGTERM");
    }

    #[test]
    fn newly_written_script_runs_while_other_threads_spawn_processes() {
        let dir = tempfile::tempdir().unwrap();
        std::thread::scope(|threads| {
            for thread in 0..4 {
                let dir = dir.path();
                threads.spawn(move || {
                    for n in 0..50 {
                        let program = dir.join(format!("{thread}-{n}"));
                        script(&program, "#!/bin/sh\necho here\n").unwrap();
                        let output =
                            run(&mut Command::new(program), TIMEOUT).unwrap().ok().unwrap();
                        assert_eq!(output, "here\n");
                    }
                });
            }
        });
    }
}
