//! Writes output files and saves logs. Under sudo, the files are owned by the user who invoked sudo.

use std::path::Path;

use anyhow::{Context, Result};

/// Writes a file. Under sudo, the invoking user becomes the file's owner.
pub fn write_as_sudo_user(file: &Path, text: &str) -> Result<()> {
    std::fs::write(file, text).with_context(|| format!("writing {}", file.display()))?;
    chown_to_sudo_user(file);
    Ok(())
}

/// Removes a file. A missing file is not an error.
pub fn remove(file: &Path) -> Result<()> {
    match std::fs::remove_file(file) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("removing {}", file.display()))
        }
        _ => Ok(()),
    }
}

/// Under sudo, makes the invoking user the owner of a file or directory.
pub fn chown_to_sudo_user(path: &Path) {
    let id = |name: &str| std::env::var(name).ok()?.parse::<u32>().ok();
    if let (Some(uid), Some(gid)) = (id("SUDO_UID"), id("SUDO_GID")) {
        // Ignore errors, because some file systems do not support ownership.
        std::os::unix::fs::chown(path, Some(uid), Some(gid)).ok();
    }
}

/// The directory for the logs of failed runs. It is inside cargo's target directory, which version control ignores.
/// Returns `None` if this program does not run from a target directory.
pub fn saved_logs_dir() -> Option<std::path::PathBuf> {
    let exe = std::env::current_exe().ok()?;
    let build = exe.parent()?.parent()?;
    build.join("CACHEDIR.TAG").is_file().then(|| build.join("chaos-logs"))
}

/// Copies the logs and configuration files from a run's directory to `to`. The directors' stored data is not copied.
pub fn copy_logs(from: &Path, to: &Path) -> Result<()> {
    for machine in std::fs::read_dir(from)?.flatten() {
        let Ok(files) = std::fs::read_dir(machine.path()) else { continue };
        for file in files.flatten() {
            let name = file.file_name();
            let keep = [".log", ".out", ".conf", ".toml", ".prom", ".json"];
            let Some(text) = name.to_str().filter(|n| keep.iter().any(|k| n.ends_with(k))) else {
                continue;
            };
            let dir = to.join(machine.file_name());
            std::fs::create_dir_all(&dir)?;
            chown_to_sudo_user(&dir);
            std::fs::copy(file.path(), dir.join(text))?;
            chown_to_sudo_user(&dir.join(text));
        }
    }
    chown_to_sudo_user(to);
    Ok(())
}

/// Copies a run's logs to `to`, or by default to a directory that version control ignores, and prints the destination.
pub fn save_logs(from: &Path, to: Option<&Path>, run: &str) {
    let Some(to) = to.map(Path::to_owned).or_else(|| Some(saved_logs_dir()?.join(run))) else {
        return;
    };
    if !from.exists() {
        return;
    }
    match copy_logs(from, &to) {
        Ok(()) => eprintln!("logs were saved in {}", to.display()),
        Err(error) => eprintln!("warning: logs could not be saved: {error:#}"),
    }
    if let Some(folder) = saved_logs_dir() {
        chown_to_sudo_user(&folder);
    }
}
