//! Reads and writes the files of the state directory.
//!
//! `identity.json` contains the proxy's private key, and `state.bin` its last configuration, encrypted. If `state.bin`
//! is damaged, the proxy waits for a director.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use anyhow::{Result, anyhow};

/// Adds the path to an error, and the remedy if a permission is missing.
pub fn explain(action: &str, path: &Path, error: io::Error) -> anyhow::Error {
    let remedy = match error.kind() {
        ErrorKind::PermissionDenied => {
            "; the state directory and its files must belong to the user that the proxy runs as (--user)"
        }
        _ => "",
    };
    anyhow!("cannot {action} {}: {error}{remedy}", path.display())
}

/// Returns `None` if the file does not exist.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(explain("read", path, error)),
    }
}

/// Replaces a file atomically and durably. Only the owner can read the new file.
pub fn replace(path: &Path, content: &[u8]) -> Result<()> {
    let write = || {
        // During an upgrade, two processes write to the directory.
        let directory = File::open(path.with_file_name("."))?;
        let _lock = nix::fcntl::Flock::lock(directory, nix::fcntl::FlockArg::LockExclusive)
            .map_err(|(_, errno)| errno)?;
        holdfast_common::file::replace(path, 0o600, content)
    };
    write().map_err(|error| explain("write", path, error))
}

/// Removes a file, if it exists.
pub fn remove(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(explain("remove", path, error)),
        _ => Ok(()),
    }
}
