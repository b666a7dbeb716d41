//! Removes a lab completely. Removal works in any state and is idempotent.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};

use super::disks;
use super::plan::{PLAN_FILE, Plan, RUN_PARENT_DIR, run_dir, run_id_from_netns};
use super::spawn::{kill_all, kill_strays, start_time};
use crate::command::run;

const NETNS_DIR: &str = "/run/netns";

/// Whether `/run/netns` is a mount point. `ip netns` mounts it when it creates the first namespace.
pub fn netns_is_mounted() -> bool {
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    mounts.lines().any(|line| line.split(' ').nth(1) == Some(NETNS_DIR))
}

/// Whether there is a network namespace of this name.
pub fn netns_exists(netns: &str) -> bool {
    Path::new(NETNS_DIR).join(netns).exists()
}

/// Whether this process runs in the network namespace of this name.
fn is_own_netns(netns: &str) -> bool {
    let identity = |path: &Path| std::fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let own = identity(Path::new("/proc/self/ns/net"));
    own.is_some() && own == identity(&Path::new(NETNS_DIR).join(netns))
}

/// Unmounts the namespace directory if no namespace is left, which restores the machine's original state.
pub async fn unmount_netns() -> Result<()> {
    if !namespaces().is_empty() {
        return Ok(());
    }
    if netns_is_mounted() {
        run(&["umount", NETNS_DIR]).await?;
    }
    std::fs::remove_dir(NETNS_DIR).ok();
    Ok(())
}

/// The names of all named network namespaces.
pub fn namespaces() -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(NETNS_DIR) else { return Vec::new() };
    entries.filter_map(|e| e.ok()?.file_name().into_string().ok()).collect()
}

/// Removes a run: its processes, namespaces (and with them links, rules and routes), and its directory.
pub async fn remove(run_id: &str) -> Result<()> {
    let plan = Plan::load(run_id).ok();
    let run_namespaces = || -> Vec<String> {
        namespaces().into_iter().filter(|n| run_id_from_netns(n) == Some(run_id)).collect()
    };
    // Removing a namespace kills its processes, so this process would die before it has finished.
    if let Some(netns) = run_namespaces().iter().find(|netns| is_own_netns(netns)) {
        bail!(
            "a lab cannot be removed from one of its own machines ({netns}): leave the shell with `exit` first"
        );
    }
    let directory = run_dir(run_id);
    disks::thaw_all(run_id).await;
    // Repeat, because a command that was running when the run was interrupted may still add a namespace.
    for _ in 0..10 {
        // Kill the processes that have not entered their namespace yet, because `remove_netns` would miss them.
        kill_strays(run_id).await?;
        let left = run_namespaces();
        if left.is_empty() {
            break;
        }
        for netns in &left {
            remove_netns(netns).await?;
        }
    }
    let left = run_namespaces();
    if !left.is_empty() {
        bail!(
            "these namespaces could not be removed: {}; remove each with `ip netns del NAME`",
            left.join(", ")
        );
    }
    if plan.is_some_and(|plan| plan.made_netns_mount) {
        unmount_netns().await?;
    }
    remove_session_databases(&directory)?;
    disks::detach_all(run_id).await?;
    remove_directory(&directory)
}

/// Removes the folders that killed daemons have left in memory. The file `data-dir` in each names its director.
fn remove_session_databases(directory: &Path) -> Result<()> {
    for entry in std::fs::read_dir("/dev/shm").into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with("holdfast-sessions.")
            && let Ok(owner) = std::fs::read_to_string(entry.path().join("data-dir"))
            && Path::new(&owner).starts_with(directory)
        {
            remove_directory(&entry.path())?;
        }
    }
    Ok(())
}

/// Kills the processes in a namespace and removes it, together with its links, rules and routes.
pub async fn remove_netns(netns: &str) -> Result<()> {
    kill_all(netns).await.with_context(|| format!("killing the processes in {netns}"))?;
    if let Err(error) = run(&["ip", "netns", "del", netns]).await {
        // It is not an error if the namespace has disappeared in the meantime.
        tokio::time::sleep(Duration::from_millis(100)).await;
        if netns_exists(netns) {
            eprintln!("warning: {error:#}");
        }
    }
    Ok(())
}

/// Removes a directory recursively. A missing directory is not an error.
pub fn remove_directory(directory: &Path) -> Result<()> {
    match std::fs::remove_dir_all(directory) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("removing {}", directory.display()))
        }
        _ => Ok(()),
    }
}

/// The runs that have a directory or a namespace.
pub fn all_runs() -> BTreeSet<String> {
    let mut runs: BTreeSet<String> =
        namespaces().iter().filter_map(|n| run_id_from_netns(n)).map(str::to_owned).collect();
    if let Ok(entries) = std::fs::read_dir(RUN_PARENT_DIR) {
        runs.extend(entries.filter_map(|entry| {
            let entry = entry.ok()?;
            let name = entry.file_name().into_string().ok()?;
            let run = run_id_from_netns(&format!("{name}-r1"))?.to_owned();
            entry.path().join(PLAN_FILE).is_file().then_some(run)
        }));
    }
    runs
}

/// The runs that were abandoned, because their owning process has exited or their plan file is missing.
pub fn stale_runs() -> Vec<String> {
    all_runs().into_iter().filter(|run| is_stale(Plan::load(run).ok().as_ref())).collect()
}

fn is_stale(plan: Option<&Plan>) -> bool {
    match plan {
        // If a run has namespaces but no plan file, its directory was removed manually.
        None => true,
        Some(plan) if plan.persistent => false,
        Some(plan) => start_time(plan.owner.0) != Some(plan.owner.1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(owner: (u32, u64), persistent: bool) -> Plan {
        Plan { owner, persistent, ..Plan::default() }
    }

    #[test]
    fn run_is_stale_after_its_owner_exits() {
        let pid = std::process::id();
        let started = start_time(pid).unwrap();
        assert!(!is_stale(Some(&plan((pid, started), false))));
        assert!(is_stale(Some(&plan((pid, started + 1), false))), "the PID was reused");
        assert!(is_stale(Some(&plan((u32::MAX / 4, 1), false))));
        assert!(!is_stale(Some(&plan((u32::MAX / 4, 1), true))), "a persistent lab is never stale");
        assert!(is_stale(None));
    }
}
