//! Starts long-running processes and inspects existing ones.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::plan::run_dir;
use crate::command::{command, run};

/// The command prefix for lab processes. It gives the process its own session and raises its open file limit to the
/// maximum, because opening many connections at once needs thousands of files. If the kernel schedules each session as
/// a group (CONFIG_SCHED_AUTOGROUP), the prefix also gives the process a larger CPU share.
pub const LAUNCH_PREFIX: [&str; 5] = [
    "setsid",
    "sh",
    "-c",
    "ulimit -n \"$(ulimit -Hn)\"; { echo -10 >/proc/self/autogroup; } 2>/dev/null; exec \"$@\"",
    "lab",
];

/// The scheduling priority of a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Priority {
    /// The default priority.
    Normal,
    /// Real-time priority (SCHED_FIFO), where the system permits it.
    High,
}

/// Starts a process in a namespace, detached from this process and from the terminal, and returns its PID. Its
/// output is appended to `log`.
pub async fn spawn(
    netns: &str,
    argv: &[&str],
    priority: Priority,
    log: &Path,
    env: &[(&str, &str)],
) -> Result<u32> {
    if let Some(parent) = log.parent() {
        std::fs::create_dir_all(parent)?;
    }
    let open = || std::fs::OpenOptions::new().create(true).append(true).open(log);
    let out = open().with_context(|| format!("opening {}", log.display()))?;
    let err = open().with_context(|| format!("opening {}", log.display()))?;
    // Each wrapper execs the next, so the PID does not change. `setsid` also gives each process its own scheduling
    // group, which imitates separate machines. The group gets a larger CPU share, because a real director would not
    // compete for its CPUs with other work on this host, such as a compiler.
    let mut full_argv = LAUNCH_PREFIX.to_vec();
    if priority == Priority::High && is_realtime_allowed().await {
        full_argv.extend(["chrt", "-f", "1"]);
    }
    full_argv.extend(["ip", "netns", "exec", netns]);
    full_argv.extend(argv);
    let child = command(&full_argv)
        .envs(env.iter().copied())
        .stdin(Stdio::null())
        .stdout(out)
        .stderr(err)
        .spawn()
        .with_context(|| format!("cannot start `{}`", argv.join(" ")))?;
    child.id().with_context(|| format!("`{}` exited immediately", argv.join(" ")))
}

/// Whether this system grants real-time priority (containers often do not).
async fn is_realtime_allowed() -> bool {
    run(&["chrt", "-f", "1", "true"]).await.is_ok()
}

/// A process in a namespace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Process {
    /// The process's pid.
    pub pid: u32,
    /// The process name as the kernel reports it, truncated to 15 bytes.
    pub name: String,
}

/// The processes in a namespace.
pub async fn processes(netns: &str) -> Result<Vec<Process>> {
    let pids = run(&["ip", "netns", "pids", netns]).await?;
    let named = pids.split_whitespace().filter_map(|pid| {
        let pid: u32 = pid.parse().ok()?;
        let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
        Some(Process { pid, name: name.trim().to_owned() })
    });
    Ok(named.collect())
}

/// Sends a signal. It is not an error if the process has already exited.
pub fn signal(pid: u32, signal: Signal) -> Result<()> {
    match kill(Pid::from_raw(pid as i32), signal) {
        Ok(()) | Err(nix::errno::Errno::ESRCH) => Ok(()),
        Err(error) => Err(error).with_context(|| format!("sending {signal} to process {pid}")),
    }
}

/// The state letter of a process (`R`, `S`, `T` for stopped, `Z`), if the process exists.
pub fn state(pid: u32) -> Option<char> {
    stat_fields(pid)?.first()?.chars().next()
}

/// Whether any thread of a process is in uninterruptible sleep, waiting for a device.
pub fn is_blocked_on_io(pid: u32) -> bool {
    let Ok(tasks) = std::fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    tasks.flatten().any(|task| {
        let status = std::fs::read_to_string(task.path().join("status")).unwrap_or_default();
        status.lines().any(|line| line.starts_with("State:\tD"))
    })
}

/// The start time of a process, in clock ticks since boot. Returns `None` if the process does not exist.
pub fn start_time(pid: u32) -> Option<u64> {
    // The start time is field 22 in proc(5), and the list from `stat_fields` begins with field 3.
    stat_fields(pid)?.get(19)?.parse().ok()
}

/// Whether a process is running. A zombie does not count.
pub fn alive(pid: u32) -> bool {
    state(pid).is_some_and(|s| s != 'Z' && s != 'X')
}

/// Whether a process's last thread has exited. Until then, its sockets and files stay open.
pub fn has_exited(pid: u32) -> bool {
    !std::fs::read_dir(format!("/proc/{pid}/task"))
        .is_ok_and(|tasks| tasks.count() > 1 || alive(pid))
}

fn stat_fields(pid: u32) -> Option<Vec<String>> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name is in parentheses and may contain anything.
    let rest = stat.rsplit_once(')')?.1;
    Some(rest.split_whitespace().map(str::to_owned).collect())
}

/// Kills all processes in a namespace and waits until they have exited.
pub async fn kill_all(netns: &str) -> Result<()> {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
    let mut left: Vec<Process> = Vec::new();
    loop {
        // A process is no longer listed in its namespace once its main thread has exited. Keep waiting for it until its
        // other threads have exited too.
        left.retain(|process| !has_exited(process.pid));
        let found = processes(netns).await?;
        left.retain(|process| !found.contains(process));
        left.extend(found);
        if left.is_empty() {
            return Ok(());
        }
        for process in &left {
            signal(process.pid, Signal::SIGKILL)?;
        }
        if tokio::time::Instant::now() > deadline {
            anyhow::bail!("processes in {netns} did not exit: {left:?}");
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Kills the processes of a run that are outside its named namespaces: those about to enter a namespace, and those
/// in a namespace whose name has been deleted.
pub async fn kill_strays(run_id: &str) -> Result<()> {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
    let own_netns = netns_of("self");
    loop {
        let mut left = Vec::new();
        for entry in std::fs::read_dir("/proc")?.flatten() {
            let Some(pid) = entry.file_name().to_str().and_then(|n| n.parse::<u32>().ok()) else {
                continue;
            };
            let line = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
            let in_other_netns =
                || netns_of(&pid.to_string()).is_some_and(|ns| Some(ns) != own_netns);
            if is_stray(&line, run_id, in_other_netns) && pid != std::process::id() && alive(pid) {
                left.push(pid);
            }
        }
        if left.is_empty() {
            return Ok(());
        }
        for pid in &left {
            signal(*pid, Signal::SIGKILL)?;
        }
        if tokio::time::Instant::now() > deadline {
            anyhow::bail!("processes of lab {run_id} did not exit: {left:?}");
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn netns_of(pid: &str) -> Option<std::path::PathBuf> {
    std::fs::read_link(format!("/proc/{pid}/ns/net")).ok()
}

/// Whether a command line belongs to a process that `kill_strays` must kill. The run's directory on the command line is
/// not enough, because a log viewer has it too. Such a process must also be in a different namespace than this program.
fn is_stray(line: &[u8], run_id: &str, in_other_netns: impl FnOnce() -> bool) -> bool {
    let has = |needle: String| line.windows(needle.len()).any(|w| w == needle.as_bytes());
    has(format!("netns\0exec\0hf-{run_id}-"))
        || has(format!("{}/", run_dir(run_id).display())) && in_other_netns()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_viewer_is_not_a_lab_process() {
        let entering = b"setsid\0sh\0-c\0x\0lab\0ip\0netns\0exec\0hf-xab12-b1\0server";
        assert!(is_stray(entering, "xab12", || false));
        assert!(!is_stray(entering, "xab1", || true), "the process belongs to another run");
        let daemon = b"holdfastd\0--config\0/tmp/hf-xab12/d1/node.toml";
        assert!(is_stray(daemon, "xab12", || true), "a daemon in a deleted namespace is a stray");
        assert!(!is_stray(b"tail\0-f\0/tmp/hf-xab12/d1/holdfastd.log", "xab12", || false));
        assert!(!is_stray(daemon, "xab1", || true), "the process belongs to another run");
    }

    #[tokio::test]
    async fn process_about_to_enter_namespace_is_killed() {
        let mut other = command(&["sleep", "60"]).kill_on_drop(true).spawn().unwrap();
        let argv = ["sh", "-c", "sleep 60; :", "ip", "netns", "exec", "hf-xzzzz-d1"];
        let mut stray = command(&argv).kill_on_drop(true).spawn().unwrap();
        // The command line shows the shell only after the exec.
        let line = format!("/proc/{}/cmdline", stray.id().unwrap());
        while !std::fs::read(&line).unwrap().starts_with(b"sh\0") {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let ended = tokio::time::timeout(Duration::from_secs(10), stray.wait());
        let (killed, status) = tokio::join!(kill_strays("xzzzz"), ended);
        killed.unwrap();
        assert!(!status.unwrap().unwrap().success());
        assert!(other.try_wait().unwrap().is_none());
    }

    #[test]
    fn process_states_are_read() {
        let pid = std::process::id();
        assert!(alive(pid));
        assert!(start_time(pid).is_some_and(|t| t > 0));
        assert!(state(pid).is_some());
        assert!(!alive(u32::MAX / 4));
        assert!(
            signal(u32::MAX / 4, Signal::SIGTERM).is_ok(),
            "signalling a missing process succeeds"
        );
    }
}
