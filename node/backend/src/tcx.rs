//! Attaches BPF programs to interfaces with tcx (Linux 6.6). Such programs run before all tc filters and need no qdisc.
//!
//! Without tcx, the agent uses tc filters with priority 7. `holdfast-backend check` fails if another program sees
//! packets first, because that program can prevent decapsulation.

use std::io::ErrorKind;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use anyhow::Context;
use aya::programs::{SchedClassifier, TcAttachType};

use crate::machine::{Direction, LOOPBACK};
use crate::maps::folder;
use crate::sys;

/// Returns the kernel's attach type for a direction: `BPF_TCX_INGRESS` or `BPF_TCX_EGRESS`.
fn attach_type(direction: Direction) -> u32 {
    match direction {
        Direction::In => 46,
        Direction::Out => 47,
    }
}

fn pin_path(pins: &Path, index: u32, direction: Direction) -> PathBuf {
    folder(pins).join(format!("tcx_{index}_{}", direction.name()))
}

fn pinned_link(path: &Path) -> anyhow::Result<Option<OwnedFd>> {
    match sys::open_pinned(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        link => link.map(Some).with_context(|| format!("cannot open {}", path.display())),
    }
}

/// Whether the kernel has tcx.
pub fn is_supported() -> bool {
    sys::tcx_programs(LOOPBACK, attach_type(Direction::In)).is_ok()
}

/// The IDs of all tcx programs of a direction, in the order in which they run.
pub fn programs(index: u32, direction: Direction) -> anyhow::Result<Vec<u32>> {
    match sys::tcx_programs(index, attach_type(direction)) {
        // The kernel lacks tcx, the interface does not exist, or a capability is missing. Other checks report the last
        // two cases.
        Err(error)
            if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::ENODEV | libc::EPERM)) =>
        {
            Ok(Vec::new())
        }
        ids => ids.with_context(|| format!("cannot list the tcx programs of interface {index}")),
    }
}

/// The number of programs that run before ours, or `None` if ours is not attached.
pub fn position(pins: &Path, index: u32, direction: Direction) -> anyhow::Result<Option<usize>> {
    let ids = programs(index, direction)?;
    if ids.is_empty() {
        return Ok(None);
    }
    let Some(link) = pinned_link(&pin_path(pins, index, direction))? else { return Ok(None) };
    let own_id = sys::program_of(link.as_fd())?;
    Ok(ids.iter().position(|id| *id == own_id))
}

/// Whether our program is attached.
pub fn is_attached(pins: &Path, index: u32, direction: Direction) -> anyhow::Result<bool> {
    Ok(position(pins, index, direction)?.is_some())
}

/// Describes the programs with the given IDs for the operator. The descriptions include the programs' names only if
/// this process has `CAP_SYS_ADMIN`.
pub fn describe(index: u32, direction: Direction, ids: &[u32]) -> Vec<String> {
    if ids.is_empty() {
        return Vec::new();
    }
    let hook =
        if direction == Direction::In { TcAttachType::Ingress } else { TcAttachType::Egress };
    let (_, infos) = SchedClassifier::query_tcx(index, hook).unwrap_or_default();
    let describe = |id: &u32| match infos
        .iter()
        .find(|info| info.id() == *id)
        .and_then(|info| info.name_as_str())
    {
        Some(name) => format!("the tcx program {name:?} (ID {id})"),
        None => format!("the tcx program with ID {id}"),
    };
    ids.iter().map(describe).collect()
}

/// Attaches a program ahead of all other programs. The previous version of our program is detached only afterwards, so
/// that every packet passes through at least one version.
pub fn attach(
    pins: &Path,
    program: BorrowedFd<'_>,
    index: u32,
    direction: Direction,
) -> anyhow::Result<()> {
    let path = pin_path(pins, index, direction);
    let staged = staging_path(&path);
    remove(&staged)?;
    let old = pinned_link(&path)?;
    let link = sys::link_first(program, index, attach_type(direction))?;
    sys::pin(link.as_fd(), &staged)
        .and_then(|()| std::fs::rename(&staged, &path))
        .with_context(|| format!("cannot pin {}", path.display()))?;
    Ok(old.map_or(Ok(()), |old| sys::detach_link(old.as_fd()))?)
}

/// Detaches our program, if it is attached.
pub fn detach(pins: &Path, index: u32, direction: Direction) -> anyhow::Result<()> {
    let path = pin_path(pins, index, direction);
    remove(&staging_path(&path))?;
    remove(&path)
}

/// The path at which a new link is pinned until it replaces the old link. The path may already exist if an earlier
/// process was killed.
fn staging_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push("_new");
    name.into()
}

fn remove(path: &Path) -> anyhow::Result<()> {
    let Some(link) = pinned_link(path)? else { return Ok(()) };
    sys::detach_link(link.as_fd())
        .and_then(|()| std::fs::remove_file(path))
        .with_context(|| format!("cannot detach {}", path.display()))
}
