//! Reads the password files of health checks.
//!
//! A file is read for each check, and has one line of UTF-8. Symbolic links are followed. Root must own the folder and
//! the file, because the daemon lacks `CAP_DAC_OVERRIDE`. A director without a valid file runs the check without
//! logging in, so a backend returns to service only if some director has the file.
//!
//! If a check fails after a login, it shows the server's error code but not its text, which could repeat the password.
//! `holdfast config check` warns if Redis would receive a password unverified, and `holdfast status` names the groups
//! that have `unverified-password`.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::SystemTime;

use holdfast_config::{TextError, decode};
use holdfast_schema::config::check_name;

use super::failure::Failure;

/// The maximum size of a password file. Bearer tokens can have several kilobytes.
const MAX_BYTES: u64 = 8 * 1024;

/// The content of a password file. This type does not implement `Debug`, so that it cannot be logged.
#[derive(PartialEq, Eq)]
pub struct Password {
    text: String,
    /// The file's modification time. Checks pause after a rejected login. A newly saved file counts as a new password,
    /// so an operator can end that pause by saving the file again.
    modified: SystemTime,
}

impl Password {
    /// Reads the file `name` in `folder`.
    pub async fn read(folder: &Path, name: &str) -> Result<Password, Failure> {
        // A valid name has no slash and does not begin with a dot, so it cannot lead out of the folder.
        check_name(name)
            .map_err(|error| Failure::Setup(format!("health `password-file` {error}")))?;
        let (folder, path) = (folder.to_owned(), folder.join(name));
        let operation = format!("cannot use {}", path.display());
        let task = tokio::task::spawn_blocking(move || read_file(&folder, &path));
        let read = task.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        read.map_err(|error| Failure::of_local_io(&operation, &error))
    }

    /// The password, which must be used only in messages to the backend.
    pub fn expose(&self) -> &str {
        &self.text
    }
}

fn read_file(folder: &Path, path: &Path) -> io::Result<Password> {
    // Without O_NONBLOCK, opening a FIFO would block this thread for ever.
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    // Refuse a world-writable file or folder. In such a folder, any user could add a link to a file that only the
    // daemon can read.
    if (folder.metadata()?.permissions().mode() | metadata.permissions().mode()) & libc::S_IWOTH
        != 0
    {
        return Err(io::Error::other("every user can write to it or to its folder"));
    }
    let mut bytes = Vec::new();
    if file.take(MAX_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_BYTES {
        return Err(io::Error::other(format!("it is larger than {MAX_BYTES} bytes")));
    }
    Ok(Password { text: parse(bytes).map_err(io::Error::other)?, modified: metadata.modified()? })
}

/// Decodes the file, and removes trailing newlines. Spaces are part of the password.
fn parse(bytes: Vec<u8>) -> Result<String, String> {
    let text = decode(bytes).map_err(|_| format!("it is not UTF-8 text; {}", TextError::HINT))?;
    match text.trim_end_matches(['\r', '\n']) {
        "" => Err("it is empty".to_owned()),
        line if line.contains(['\r', '\n']) => Err("it has more than one line".to_owned()),
        line => Ok(line.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};

    use super::*;

    async fn error(folder: &Path, name: &str) -> String {
        match Password::read(folder, name).await {
            Err(Failure::Setup(reason)) => reason,
            Err(other) => panic!("{other:?}"),
            Ok(_) => panic!("{name} was read"),
        }
    }

    #[test]
    fn line_ends_and_byte_order_mark_are_removed() {
        for saved in [" sé cret ", " sé cret \n", " sé cret \r\n\r\n", "\u{feff} sé cret \r\n"]
        {
            assert_eq!(parse(saved.into()).as_deref(), Ok(" sé cret "));
        }
    }

    #[tokio::test]
    async fn unusable_file_is_reported_without_its_content() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        for (content, cause) in [
            (&b"\r\n"[..], "empty"),
            (b"hunter\nhunter\n", "more than one line"),
            (b"\xff\xfeh\0u\0", "save it as UTF-8"),
            (b"hunter\xe9", "save it as UTF-8"),
            (&b"hunter".repeat(2_000), "larger than"),
        ] {
            fs::write(folder.join("file"), content).unwrap();
            let error = error(folder, "file").await;
            assert!(error.contains(cause) && !error.contains("hunter"), "{error}");
        }
        assert!(error(folder, "absent").await.contains("absent: No such file"));
        nix::unistd::mkfifo(&folder.join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert!(error(folder, "fifo").await.contains("not a regular file"));
    }

    #[tokio::test]
    async fn only_files_of_a_protected_folder_are_read() {
        let parent = tempfile::tempdir().unwrap();
        let (folder, outside) = (parent.path().join("passwords"), parent.path().join("outside"));
        fs::create_dir(&folder).unwrap();
        fs::write(&outside, "a").unwrap();
        for name in ["../outside", outside.to_str().unwrap()] {
            assert!(error(&folder, name).await.contains("a name has"));
        }
        fs::write(folder.join("inside"), "a").unwrap();
        assert!(Password::read(&folder, "inside").await.is_ok());
        fs::set_permissions(&folder, Permissions::from_mode(0o777)).unwrap();
        assert!(error(&folder, "inside").await.contains("every user can write"));
    }
}
