//! Reads and writes key and certificate files. Writes are atomic, and private files are accessible only to their owner.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::PkiError;

fn file_error(path: &Path) -> impl FnOnce(io::Error) -> PkiError + '_ {
    move |cause| PkiError::File { path: path.display().to_string(), cause }
}

/// Replaces a file atomically: after a crash it has either the old or the new contents.
pub(crate) fn write(path: &Path, contents: &[u8], private: bool) -> Result<(), PkiError> {
    let mode = if private { 0o600 } else { 0o644 };
    holdfast_common::file::replace(path, mode, contents).map_err(file_error(path))
}

/// The contents of a file; `None` if it does not exist.
pub(super) fn read(path: &Path) -> Result<Option<String>, PkiError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(file_error(path)(e)),
    }
}

/// Reads a private file. Fails if users other than the owner have access to it.
pub(super) fn read_private(path: &Path) -> Result<Option<String>, PkiError> {
    let Some(text) = read(path)? else { return Ok(None) };
    let mode = fs::metadata(path).map_err(file_error(path))?.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        return Err(PkiError::Permissions { path: path.display().to_string(), mode });
    }
    Ok(Some(text))
}

/// Creates a directory for private files, if it does not exist.
pub(super) fn make_folder(path: &Path) -> Result<(), PkiError> {
    use std::os::unix::fs::DirBuilderExt;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(file_error(path))
}
