//! Runs external tools, such as `ip`, `nft`, `ethtool`, `birdc` and `holdfast`, with a timeout.

use std::ffi::OsStr;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// The default timeout of a tool.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns `PATH` with Debian's `sbin` directories appended, because not every user has them on the `PATH`.
pub fn search_path() -> String {
    let path = std::env::var("PATH").unwrap_or_default();
    format!("{path}:/usr/local/sbin:/usr/sbin:/sbin")
}

/// The path of a program, if it is installed.
pub fn find(program: &str) -> Option<std::path::PathBuf> {
    std::env::split_paths(&search_path()).map(|dir| dir.join(program)).find(|path| path.is_file())
}

/// Builds a command with the extended PATH and the time zone set to UTC.
pub fn command<S: AsRef<OsStr>>(argv: &[S]) -> Command {
    let (program, args) = argv.split_first().expect("a command has a program");
    let mut command = Command::new(program);
    command.args(args).env("PATH", search_path()).env("TZ", "UTC");
    command
}

/// Returns the command line that runs `argv` in a network namespace.
pub fn in_netns(netns: &str, argv: &[&str]) -> Vec<String> {
    ["ip", "netns", "exec", netns].iter().chain(argv).map(|s| (*s).to_owned()).collect()
}

/// The exit code and output of a command that has ended.
#[derive(Debug)]
pub struct CommandOutput {
    /// The exit code, or -1 if a signal ended the command.
    pub code: i32,
    /// The command's standard output.
    pub stdout: String,
    /// The command's standard error.
    pub stderr: String,
}

/// Runs a command to completion, and accepts any exit code. Kills the command if it takes longer than `deadline`.
pub async fn run_unchecked<S: AsRef<OsStr>>(
    argv: &[S],
    stdin: Option<&str>,
    deadline: Duration,
) -> Result<CommandOutput> {
    let line = describe(argv);
    let mut child = command(argv)
        .stdin(if stdin.is_some() { Stdio::piped() } else { Stdio::null() })
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("cannot start `{line}`"))?;
    let to = child.stdin.take();
    let feed = async {
        if let (Some(mut to), Some(text)) = (to, stdin) {
            // Ignore a write error. It means that the tool exited early, and the tool's exit code reports the cause.
            to.write_all(text.as_bytes()).await.ok();
        }
    };
    let both = async { tokio::join!(feed, child.wait_with_output()).1 };
    let output = match tokio::time::timeout(deadline, both).await {
        Ok(output) => output.with_context(|| format!("waiting for `{line}`"))?,
        Err(_) => bail!("`{line}` did not finish within {deadline:?}"),
    };
    Ok(CommandOutput {
        code: output.status.code().unwrap_or(-1),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}

/// Runs a command and returns its output. Fails if the command fails.
pub async fn run_within<S: AsRef<OsStr>>(
    argv: &[S],
    stdin: Option<&str>,
    deadline: Duration,
) -> Result<String> {
    let done = run_unchecked(argv, stdin, deadline).await?;
    if done.code != 0 {
        let message = if done.stderr.trim().is_empty() { &done.stdout } else { &done.stderr };
        bail!("`{}` exited with {}: {}", describe(argv), done.code, message.trim());
    }
    Ok(done.stdout)
}

/// Like [`run_within`], with the default timeout.
pub async fn run<S: AsRef<OsStr>>(argv: &[S]) -> Result<String> {
    run_within(argv, None, DEFAULT_TIMEOUT).await
}

/// Runs `lines` with `ip -batch` in the namespace `netns`, or in the current namespace if `netns` is `None`. Stops at
/// the first line that fails.
pub async fn ip_batch(netns: Option<&str>, lines: &str) -> Result<String> {
    let mut argv = vec!["ip"];
    if let Some(netns) = netns {
        argv.extend(["-n", netns]);
    }
    argv.extend(["-batch", "-"]);
    run_within(&argv, Some(lines), DEFAULT_TIMEOUT)
        .await
        .with_context(|| format!("in the batch\n{lines}"))
}

/// Runs a command in a namespace. Fails if the command fails.
pub async fn run_in(netns: &str, argv: &[&str]) -> Result<String> {
    run(&in_netns(netns, argv)).await
}

fn describe<S: AsRef<OsStr>>(argv: &[S]) -> String {
    let args: Vec<_> = argv.iter().map(|w| w.as_ref().to_string_lossy()).collect();
    args.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn error_includes_tool_stderr() {
        let error = run(&["sh", "-c", "echo no such thing >&2; exit 3"]).await.unwrap_err();
        let text = error.to_string();
        assert!(text.contains("exited with 3: no such thing"), "{text}");
        let error = run(&["/nonexistent/tool"]).await.unwrap_err();
        assert!(error.to_string().contains("cannot start `/nonexistent/tool`"));
    }

    #[tokio::test]
    async fn stdin_is_passed_and_timeout_is_enforced() {
        let text = run_within(&["cat"], Some("line"), DEFAULT_TIMEOUT).await.unwrap();
        assert_eq!(text, "line");
        let late =
            run_unchecked(&["sleep", "60"], None, Duration::from_millis(50)).await.unwrap_err();
        assert!(late.to_string().contains("did not finish within"));
    }
}
