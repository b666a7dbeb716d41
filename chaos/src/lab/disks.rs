//! Provides disks that a test can fill or freeze. Each disk is a small file system in an image file, mounted as a
//! director's data directory.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::plan::{Machine, Plan, run_dir};
use crate::command::run;

/// The size of a disk, which is several times what a lab director needs.
const SIZE: u64 = 256 << 20;
/// The name of the file that fills a disk.
const FILLER: &str = "filler";

fn data_dir(plan: &Plan, machine: Machine) -> PathBuf {
    plan.file(&machine.name(), "data")
}

/// Creates a disk and mounts it as a director's data directory. Call this before the director's daemon starts.
pub async fn attach(plan: &Plan, machine: Machine) -> Result<()> {
    let dir = data_dir(plan, machine);
    std::fs::create_dir_all(&dir)?;
    let image = plan.file(&machine.name(), "disk.img");
    std::fs::File::create(&image)?.set_len(SIZE)?;
    let (image, dir) = (image.display().to_string(), dir.display().to_string());
    // Disable extents to prevent preallocation. If the daemon could preallocate a few megabytes for a log, writes to
    // that log would keep succeeding for a long time after the disk became full.
    run(&["mkfs.ext4", "-q", "-F", "-m", "0", "-O", "^extent,^64bit", &image]).await?;
    mount(plan, machine).await?;
    // Remove `lost+found`, because the daemon considers a non-empty data directory to be in use.
    std::fs::remove_dir(Path::new(&dir).join("lost+found")).ok();
    Ok(())
}

async fn mount(plan: &Plan, machine: Machine) -> Result<()> {
    let [image, dir] =
        ["disk.img", "data"].map(|f| plan.file(&machine.name(), f).display().to_string());
    let argv = ["mount", "-o", "loop,errors=remount-ro", &image, &dir];
    run(&argv).await.context("mounting a disk").map(drop)
}

/// Makes a director's disk read-only, as the kernel does after an error of the file system.
pub async fn abort(plan: &Plan, machine: Machine) -> Result<()> {
    let dir = data_dir(plan, machine).display().to_string();
    run(&["mount", "-o", "remount,abort", &dir]).await.map(drop)
}

/// Undoes [`abort`]. The director's daemon must not be running.
pub async fn mount_again(plan: &Plan, machine: Machine) -> Result<()> {
    let dir = data_dir(plan, machine);
    run(&["umount", &dir.display().to_string()]).await?;
    // Mount a copy of the image, because the aborted file system may still be mounted in the other machines' mount
    // namespaces.
    let [image, copy] =
        ["disk.img", "copy.img"].map(|f| plan.file(&machine.name(), f).display().to_string());
    run(&["cp", "--sparse=always", &image, &copy]).await?;
    std::fs::rename(copy, image)?;
    mount(plan, machine).await
}

/// Fills a director's disk completely. Returns the number of bytes written.
pub fn fill(plan: &Plan, machine: Machine) -> Result<u64> {
    use std::io::Write;
    let mut file = std::fs::File::create(data_dir(plan, machine).join(FILLER))?;
    let (chunk, mut written) = (vec![0; 64 << 10], 0);
    let mut size = chunk.len();
    loop {
        match file.write(&chunk[..size]) {
            Ok(0) => break,
            Ok(n) => written += n as u64,
            Err(error) if error.raw_os_error() == Some(libc::ENOSPC) && size > 1 => size /= 2,
            Err(error) if error.raw_os_error() == Some(libc::ENOSPC) => break,
            Err(error) => return Err(error).context("filling a disk"),
        }
    }
    // Buffered data takes no disk space until it is flushed.
    file.sync_all().ok();
    Ok(written)
}

/// Undoes [`fill`].
pub fn free_space(plan: &Plan, machine: Machine) -> Result<()> {
    std::fs::remove_file(data_dir(plan, machine).join(FILLER)).context("emptying a disk")
}

/// Corrupts a byte in the middle of the control log, which stores membership and configuration. The director's daemon
/// must not be running.
pub fn damage_log(plan: &Plan, machine: Machine) -> Result<()> {
    let files = std::fs::read_dir(data_dir(plan, machine).join("control"))?;
    let logs = files.flatten().map(|file| file.path());
    let log = logs.filter(|path| path.extension().is_some_and(|e| e == "log")).max();
    let log = log.context("there is no control log")?;
    let file = std::fs::File::options().read(true).write(true).open(&log)?;
    let (middle, mut byte) = (file.metadata()?.len() / 2, [0]);
    file.read_exact_at(&mut byte, middle)?;
    file.write_all_at(&[byte[0] ^ 0x55], middle)
        .with_context(|| format!("damaging {}", log.display()))
}

/// Blocks all writes to a director's disk.
pub async fn freeze(plan: &Plan, machine: Machine) -> Result<()> {
    run(&["fsfreeze", "-f", &data_dir(plan, machine).display().to_string()]).await.map(|_| ())
}

/// Undoes [`freeze`].
pub async fn thaw(plan: &Plan, machine: Machine) -> Result<()> {
    run(&["fsfreeze", "-u", &data_dir(plan, machine).display().to_string()]).await.map(|_| ())
}

/// Thaws all disks of a run. Not even SIGKILL ends a process that is blocked on a frozen disk.
pub async fn thaw_all(run_id: &str) {
    for dir in mounted(run_id) {
        run(&["fsfreeze", "-u", &dir]).await.ok();
    }
}

/// Unmounts the disks and other mounts of a run. No process may still be using these mounts.
pub async fn detach_all(run_id: &str) -> Result<()> {
    for dir in mounted(run_id) {
        run(&["umount", &dir]).await.with_context(|| format!("unmounting {dir}"))?;
    }
    Ok(())
}

fn mounted(run_id: &str) -> Vec<String> {
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    mount_points_under(&mounts, &run_dir(run_id))
}

/// The mount points in a directory.
fn mount_points_under(mounts: &str, directory: &Path) -> Vec<String> {
    let points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
    points.filter(|point| Path::new(point).starts_with(directory)).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_of_other_runs_are_excluded() {
        let mounts = "/dev/loop0 /tmp/hf-xab12/d2/data ext4 rw 0 0\n\
                      /dev/loop1 /tmp/hf-xab1/d2/data ext4 rw 0 0\n\
                      tmpfs /tmp tmpfs rw 0 0\n";
        assert_eq!(
            mount_points_under(mounts, Path::new("/tmp/hf-xab12")),
            ["/tmp/hf-xab12/d2/data"]
        );
        assert_eq!(mount_points_under(mounts, Path::new("/tmp/hf-xab1")), ["/tmp/hf-xab1/d2/data"]);
    }
}
