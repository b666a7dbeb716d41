//! Does the work that `holdfast setup` and systemd do elsewhere, for a daemon that has generated its node file.
//!
//! The session database is in `/run/holdfast-memory`, which must be a mount of the host's memory so that it outlives a
//! killed container. Without that mount, it is written to the volume. A daemon that runs with `--config` behind an init
//! process uses `/dev/shm` instead, which must keep its default of 64 MiB or be mounted from the host.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_config::{GENERATED_NODE_FILE, LIST_WRITER_LOCK, NodeSpec, parse_node};
use holdfast_node_os::netlink::Netlink;
use holdfast_node_os::netlink::rules::Rules;
use holdfast_node_traffic::forward::use_worker_priority;
use holdfast_state_store::storage::sessions::SessionFiles;
use nix::fcntl::{Flock, FlockArg};

use super::{install, peers};

const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// How long a stopped director waits for the last list of peers. Its writer needs at most 3 s, unless it keeps running.
const LAST_LIST_WAIT: Duration = Duration::from_secs(4);

/// The directory for the session database. A container's `/dev/shm` ends with its daemon, so a container needs a mount of
/// the host's memory instead. The first process of a PID namespace is in a container even with its own node file.
pub fn memory_dir(has_generated_node_file: bool) -> &'static str {
    let is_container = has_generated_node_file || std::process::id() == 1;
    if is_container { "/run/holdfast-memory" } else { "/dev/shm" }
}

/// Locks a folder. A daemon holds a shared lock, so that [`purge`] waits for its end.
fn lock(folder: &Path, kind: FlockArg) -> std::io::Result<Flock<File>> {
    Ok(Flock::lock(File::open(folder)?, kind).map_err(|(_, error)| error)?)
}

/// Saves the node file for `holdfast` and [`purge`], and starts BIRD if the file declares BGP peers. The caller keeps the
/// result until it exits.
pub fn prepare(text: &str, spec: &NodeSpec) -> anyhow::Result<Flock<File>> {
    let path = Path::new(GENERATED_NODE_FILE);
    let folder = path.parent().unwrap_or(path);
    let lock = fs::create_dir_all(folder).and_then(|()| lock(folder, FlockArg::LockShared));
    let lock = lock.with_context(|| format!("cannot use {}", folder.display()))?;
    // An unchanged file is not written, so that a director can start on a full disk.
    if fs::read_to_string(path).ok().as_deref() != Some(text) {
        holdfast_common::file::replace(path, 0o600, text.as_bytes())
            .with_context(|| format!("cannot write {GENERATED_NODE_FILE}"))?;
    }
    if spec.announce.as_ref().is_some_and(|announce| !announce.peers.is_empty()) {
        let program = std::env::current_exe()?.with_file_name("holdfast");
        std::thread::Builder::new().name("hf-bird".to_owned()).spawn(move || run_bird(&program))?;
    }
    Ok(lock)
}

/// Keeps BIRD running. It inherits this thread's priority, so that the workers cannot delay BFD, and ends with the thread.
fn run_bird(program: &Path) {
    use_worker_priority();
    loop {
        match Command::new(program).args(["container", "bird"]).status() {
            Ok(status) => tracing::warn!(%status, "BIRD has ended; restarting it"),
            Err(error) => {
                tracing::error!(%error, program = %program.display(), "cannot start BIRD")
            }
        }
        std::thread::sleep(RESTART_PAUSE);
    }
}

/// Purges the volume of a stopped director that a Kubernetes controller no longer lists, or that its cluster has removed.
/// The caller must have dropped the result of [`prepare`].
pub async fn purge_if_unwanted(spec: &NodeSpec, is_removed: bool) -> anyhow::Result<()> {
    let Ok(writer) = File::open(LIST_WRITER_LOCK) else { return Ok(()) };
    if !is_removed {
        let (sender, finished) = mpsc::channel();
        std::thread::spawn(move || sender.send(writer.lock_shared()));
        let _ = finished.recv_timeout(LAST_LIST_WAIT);
        if !peers::is_unlisted(spec) {
            return Ok(());
        }
    }
    tracing::info!("this node no longer runs a director; removing its data and its rules");
    let path = Path::new(GENERATED_NODE_FILE);
    purge(path.parent().unwrap_or(path)).await
}

/// Waits until no daemon uses a volume, and removes the volume's contents and the daemon's state in the kernel.
pub async fn purge(folder: &Path) -> anyhow::Result<()> {
    let _lock = match lock(folder, FlockArg::LockExclusive) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        lock => lock?,
    };
    let path = folder.join(Path::new(GENERATED_NODE_FILE).file_name().unwrap_or_default());
    let mut entries = fs::read_dir(folder)?
        .map(|entry| Ok(entry?.path()))
        .collect::<std::io::Result<Vec<_>>>()?;
    if !entries.is_empty() {
        ensure!(
            path.exists(),
            "it is not the volume of a director, because it lacks {}",
            path.display()
        );
        let spec = parse_node(&fs::read_to_string(&path)?, &path.to_string_lossy())?;
        install::clean_up(&spec).await?;
        SessionFiles::of(folder).purge_memory()?;
        if let Some(announce) = &spec.announce {
            Rules::from_spec(&spec, announce).remove(&Netlink::open()?).await?;
        }
    }
    // The node file goes last, so that an interrupted run can be repeated.
    entries.sort_by_key(|entry| *entry == path);
    for entry in entries {
        if entry.is_dir() { fs::remove_dir_all(entry) } else { fs::remove_file(entry) }?;
    }
    match fs::remove_dir(folder) {
        // The folder is a mount point.
        Err(error)
            if matches!(error.kind(), ErrorKind::ResourceBusy | ErrorKind::ReadOnlyFilesystem) =>
        {
            Ok(())
        }
        result => Ok(result?),
    }
}
