//! Examines the file system of the data directory.

use std::path::Path;

use nix::sys::statvfs::{FsFlags, statvfs};

/// The free space below which the store does not start, because one of its first writes would fail.
const MIN_FREE_BYTES: u64 = 8 << 20;

/// The free space below which `holdfast status` warns.
const LOW_FREE_BYTES: u64 = 512 << 20;

/// The part of the reserved blocks that ext4 keeps even from root.
const KERNEL_RESERVE_BYTES: u64 = 16 << 20;

/// The state of a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Disk {
    /// The space that this process can use. It is 0 if no file can be created.
    pub free_bytes: u64,
    /// Whether the file system is mounted read-only.
    pub is_read_only: bool,
}

impl Disk {
    /// Returns `None` if the path does not exist.
    pub fn of(path: &Path) -> Option<Disk> {
        let stat = statvfs(path).ok()?;
        // A total of 0 inodes means that the file system has no fixed limit.
        let has_inodes = stat.files() == 0 || stat.files_available() > 0;
        let [available, free] = [stat.blocks_available(), stat.blocks_free()]
            .map(|n| n.saturating_mul(stat.fragment_size()));
        let for_root = if nix::unistd::geteuid().is_root() {
            free.saturating_sub(KERNEL_RESERVE_BYTES)
        } else {
            0
        };
        let free_bytes = available.max(for_root) * u64::from(has_inodes);
        Some(Disk { free_bytes, is_read_only: stat.flags().contains(FsFlags::ST_RDONLY) })
    }

    /// Like [`Disk::of`], but also opens the data directory's file `format` for writing, because after an error ext4
    /// refuses writes while still reporting that it is writable. This call writes nothing, but can block on a stalled disk.
    pub fn tested(path: &Path) -> Option<Disk> {
        let opened = std::fs::File::options().write(true).open(path.join("format"));
        let refuses =
            opened.is_err_and(|e| matches!(e.raw_os_error(), Some(libc::EROFS | libc::EIO)));
        Disk::of(path).map(|disk| Disk { is_read_only: disk.is_read_only || refuses, ..disk })
    }

    /// The reason why the store cannot run.
    pub fn problem(self) -> Option<&'static str> {
        match self {
            Disk { is_read_only: true, .. } => Some("the disk is read-only"),
            Disk { free_bytes: ..MIN_FREE_BYTES, .. } => Some("the disk is full"),
            _ => None,
        }
    }

    /// Whether the disk is usable enough to restart the store. The threshold is well above `MIN_FREE_BYTES`, so that a
    /// nearly full disk does not cause repeated restarts.
    pub fn has_recovered(self) -> bool {
        !self.is_read_only && self.free_bytes >= 4 * MIN_FREE_BYTES
    }

    /// The warning about a disk that is nearly full, or unusable.
    pub fn warning(self, path: &Path) -> Option<String> {
        let low = || format!("the disk has only {} MiB free", self.free_bytes >> 20);
        let state =
            self.problem().map(str::to_owned).or((self.free_bytes < LOW_FREE_BYTES).then(low))?;
        Some(format!(
            "data directory {}: {state}; without space, a director can neither replicate nor change",
            path.display()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_precedes_the_problem_and_recovery_needs_a_margin() {
        let disk = |mib: u64| Disk { free_bytes: mib << 20, is_read_only: false };
        let state = |mib| {
            (
                disk(mib).problem(),
                disk(mib).has_recovered(),
                disk(mib).warning(Path::new("/d")).is_some(),
            )
        };
        assert_eq!(state(7), (Some("the disk is full"), false, true));
        assert_eq!(state(8), (None, false, true));
        assert_eq!(state(511), (None, true, true));
        assert_eq!(state(512), (None, true, false));
        assert_eq!(
            Disk { is_read_only: true, ..disk(512) }.problem(),
            Some("the disk is read-only")
        );
    }
}
