//! Opens the file or pipe that receives a capture. Captures contain payload, so only the owner may read a file.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use crate::failure::Failure;

pub enum Destination {
    Stdout,
    /// A named pipe or a device. It is opened before the capture starts, because opening a pipe waits for its reader.
    Special(File),
    /// A regular file. It is replaced only after the capture has started.
    Regular(PathBuf),
}

pub fn failure(path: &Path, error: &io::Error) -> Failure {
    Failure::error(
        format!("cannot write {}: {error}", path.display()),
        "choose another file with -w",
    )
}

impl Destination {
    /// Examines a path without changing any file.
    pub fn check(path: &Path) -> Result<Destination, Failure> {
        if path.as_os_str() == "-" {
            let hint = "use `-w FILE`, or add `| tshark -r -` or `| wireshark -k -i -`";
            return if io::stdout().is_terminal() {
                Err(Failure::usage("a capture is binary, and standard output is a terminal", hint))
            } else {
                Ok(Destination::Stdout)
            };
        }
        if fs::metadata(path).is_ok_and(|found| !found.is_file()) {
            let opened = OpenOptions::new().write(true).open(path);
            return opened.map(Destination::Special).map_err(|error| failure(path, &error));
        }
        Ok(Destination::Regular(path.to_owned()))
    }

    pub fn is_stdout(&self) -> bool {
        matches!(self, Destination::Stdout)
    }

    pub fn open(self) -> io::Result<Box<dyn Write>> {
        Ok(match self {
            Destination::Stdout => Box::new(io::stdout()),
            Destination::Special(file) => Box::new(file),
            Destination::Regular(path) => Box::new(replace(&path)?),
        })
    }
}

fn replace(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).mode(0o600);
    match fs::symlink_metadata(path) {
        // A link such as /dev/stdout must stay.
        Ok(found) if found.is_symlink() => {
            let file = options.create(true).truncate(true).open(path)?;
            file.set_permissions(Permissions::from_mode(0o600))?;
            return Ok(file);
        }
        // Another user may own the old file, or have it open.
        Ok(_) => fs::remove_file(path)?,
        Err(_) => {}
    }
    options.create_new(true).open(path)
}
