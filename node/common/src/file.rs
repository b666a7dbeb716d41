//! Replaces files atomically and durably: after a crash, a file has either its old or its new contents.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Replaces a file through a temporary file with the extension `new`. The umask applies to `mode`.
///
/// The caller must be the only writer of the file.
pub fn replace(path: &Path, mode: u32, contents: &[u8]) -> io::Result<()> {
    replace_through(&path.with_extension("new"), path, mode, |file| file.write_all(contents))
}

/// Creates `temporary`, lets `write` fill it, and renames it to `path`, which must be in the same directory.
pub fn replace_through(
    temporary: &Path,
    path: &Path,
    mode: u32,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    // Remove any temporary file that a crash has left behind. It cannot be reused, because `mode` applies only to a new
    // file.
    let _ = fs::remove_file(temporary);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(temporary)?;
    write(&mut file)
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(temporary, path))
        .inspect_err(|_| drop(fs::remove_file(temporary)))?;
    File::open(temporary.with_file_name("."))?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn leftover_temporary_file_does_not_set_mode() {
        let dir = tempfile::tempdir().unwrap();
        let (path, leftover) = (dir.path().join("key.pem"), dir.path().join("key.new"));
        fs::write(&leftover, "a longer text").unwrap();
        fs::set_permissions(&leftover, fs::Permissions::from_mode(0o644)).unwrap();
        replace(&path, 0o600, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(!leftover.exists());
    }

    #[test]
    fn failed_write_keeps_old_contents() {
        let dir = tempfile::tempdir().unwrap();
        let (path, temporary) = (dir.path().join("state"), dir.path().join("state.new"));
        fs::write(&path, "old").unwrap();
        let fail = |file: &mut File| file.write_all(b"n").and(Err(io::Error::other("full")));
        assert!(replace_through(&temporary, &path, 0o600, fail).is_err());
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert!(!temporary.exists());
    }
}
